{{- if .Values.agent.enabled }}
{{- $part := list . "agent" }}
{{- $values := .Values.agent }}
{{- $site := required "set agent.site to the name of this Kubernetes cluster's site" $values.site }}
# A Kubernetes cluster is one host, so it has one agent. Instances keep running while it restarts.
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}-agent
  replicas: 1
  selector:
    matchLabels: {{- include "holdfast.selector" $part | nindent 6 }}
  volumeClaimTemplates:
    - {{- include "holdfast.claim" $values | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.selector" $part | nindent 8 }}
    spec:
      {{- include "holdfast.pod" $part | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-agent
      containers:
        - {{- include "holdfast.container" $part | nindent 10 }}
          command: [holdfast, agent]
          args:
            - {{ print "--name=" $site | quote }}
            - {{ print "--site=" $site | quote }}
            - --kubernetes
            - --kubernetes-namespace={{ $values.namespace }}
            - --data-dir=/data/agent
            - --listen-http=0.0.0.0:2381
            {{- range $values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env: {{- include "holdfast.clientEnv" . | nindent 12 }}
          # A drain evicts this Pod at the same time as it starts the switchovers of its node's primaries, which need the agent.
          lifecycle: { preStop: { sleep: { seconds: 20 } } }
          ports: [{ name: http, containerPort: 2381 }]
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
      volumes:
        - { name: tmp, emptyDir: {} }
        - { name: tls, secret: { secretName: {{ quote $values.tlsSecret }}, defaultMode: 0440 } }
{{- end }}
