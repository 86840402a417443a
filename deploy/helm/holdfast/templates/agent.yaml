{{/* The Pod of an agent. Takes the root context, its data volume and further arguments. */}}
{{- define "holdfast.agentPod" -}}
{{- $root := first . }}
{{- $part := list $root "agent" }}
{{- $values := $root.Values.agent }}
{{- $site := include "holdfast.site" $root }}
{{- include "holdfast.pod" $part }}
serviceAccountName: {{ $root.Release.Name }}-agent
containers:
  - {{- include "holdfast.container" $part | nindent 4 }}
    command: [holdfast, agent]
    args:
      - {{ print "--name=" $site | quote }}
      - {{ print "--site=" $site | quote }}
      - --kubernetes
      - --kubernetes-namespace={{ $values.namespace }}
      - --kubernetes-leader-election
      - --data-dir=/data/agent
      - --listen-http=0.0.0.0:2381
      {{- range concat ($values.extraArgs | default list) (last .) }}
      - {{ quote . }}
      {{- end }}
    env: {{- include "holdfast.clientEnv" $root | nindent 6 }}
    ports: [{ name: http, containerPort: 2381 }]
    volumeMounts:
      - { name: data, mountPath: /data }
      - { name: tmp, mountPath: /tmp }
      - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
volumes:
  - {{ merge (dict "name" "data") (index . 1) | toJson }}
  - { name: tmp, emptyDir: {} }
  - { name: tls, secret: { secretName: {{ quote $values.tlsSecret }}, defaultMode: 0440 } }
{{- end }}

{{- if .Values.agent.enabled }}
{{- $part := list . "agent" }}
# A Kubernetes cluster is one host. Its agents take turns under a Lease, and keep its records in ConfigMaps.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  replicas: {{ .Values.agent.replicas }}
  selector:
    matchLabels: {{- include "holdfast.selector" $part | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.selector" $part | nindent 8 }}
    spec:
      {{- include "holdfast.agentPod" (list . (dict "emptyDir" dict) list) | nindent 6 }}
      affinity:
        podAntiAffinity: {{- include "holdfast.spread" $part | nindent 10 }}
      # Counts only the Pods of one revision, so that an update does not leave both on one node.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {{- include "holdfast.selector" $part | nindent 14 }}
---
{{ include "holdfast.disruptionBudget" $part }}
{{- $earlier := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-agent-0" .Release.Name) }}
{{- with .Values.agent.importClaim | default (dig "metadata" "name" "" $earlier) }}
{{- $pod := include "holdfast.agentPod" (list $ (dict "persistentVolumeClaim" (dict "claimName" .)) (list "--kubernetes-import")) }}
---
# Moves the host's identity and records out of an earlier chart's volume. A Job cannot be changed, so its name follows its Pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-import-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ quote $.Release.Namespace }}
spec:
  template:
    spec:
      {{- $pod | nindent 6 }}
      restartPolicy: OnFailure
{{- end }}
{{- end }}
