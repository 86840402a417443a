{{/* Templates that take a list expect the root context, then the name of a part, such as agent. */}}

{{- define "holdfast.selector" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "holdfast.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "holdfast.selector" . | nindent 2 }}
{{- end }}

{{- define "holdfast.pod" -}}
{{- $values := (first .).Values -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson $values.imagePullSecrets }}
nodeSelector: {{ toJson (get $values (last .)).nodeSelector }}
tolerations: {{ toJson (get $values (last .)).tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "holdfast.container" -}}
{{- $values := (first .).Values -}}
name: {{ last . }}
image: {{ printf "%s:%s" $values.image.repository (toString $values.image.tag) | quote }}
imagePullPolicy: {{ $values.image.pullPolicy }}
resources: {{ toJson (get $values (last .)).resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
readinessProbe:
  httpGet: { path: /readyz, port: http }
  periodSeconds: 3
  timeoutSeconds: 5
livenessProbe:
  httpGet: { path: /livez, port: http }
  timeoutSeconds: 10
  failureThreshold: 12
{{- end }}

{{- define "holdfast.claim" -}}
metadata: { name: data }
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: {{ .storage | quote }} } }
  {{- with .storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
{{- end }}

{{/* Prefers different zones and nodes for the Pods of a part. */}}
{{- define "holdfast.spread" -}}
preferredDuringSchedulingIgnoredDuringExecution:
  {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
  - weight: 100
    podAffinityTerm:
      topologyKey: {{ . }}
      labelSelector:
        matchLabels: {{- include "holdfast.selector" $ | nindent 10 }}
  {{- end }}
{{- end }}

{{- define "holdfast.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "holdfast.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "holdfast.selector" . | nindent 6 }}
{{- end }}

{{- define "holdfast.controllerDomain" -}}
{{ .Release.Name }}-controller.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The controllers' addresses, separated by commas. Takes the root context and a port. */}}
{{- define "holdfast.controllers" -}}
{{- $root := first . }}
{{- range $index := until (int $root.Values.controller.replicas) }}
{{- if $index }},{{ end }}{{ $root.Release.Name }}-controller-{{ $index }}.{{ include "holdfast.controllerDomain" $root }}:{{ last $ }}
{{- end }}
{{- end }}

{{/* The variables with which a part finds the controllers. */}}
{{- define "holdfast.endpointsEnv" -}}
{{- if not (or .Values.endpoints .Values.controller.enabled) }}
{{- fail "set endpoints to the controllers' addresses, because controller.enabled is false" }}
{{- end -}}
- name: HOLDFAST_ENDPOINTS
  value: {{ join "," .Values.endpoints | default (include "holdfast.controllers" (list . 2379)) | quote }}
- { name: HOLDFAST_CACERT, value: /etc/holdfast/tls/ca.crt }
- { name: HOLDFAST_LOG_LEVEL, value: {{ quote .Values.logLevel }} }
{{- if .Values.publicMetrics }}
- { name: HOLDFAST_INSECURE, value: "true" }
{{- end }}
{{- end }}

{{/* Those, and its certificate. */}}
{{- define "holdfast.clientEnv" -}}
{{ include "holdfast.endpointsEnv" . }}
- { name: HOLDFAST_CERT, value: /etc/holdfast/tls/tls.crt }
- { name: HOLDFAST_KEY, value: /etc/holdfast/tls/tls.key }
{{- end }}

{{- define "holdfast.site" -}}
{{ required "set agent.site to the name of this Kubernetes cluster's site" .Values.agent.site }}
{{- end }}

{{/* The Secret with the token in the webhook's path, or nothing if the API server is authenticated otherwise. */}}
{{- define "holdfast.webhookToken" -}}
{{- $values := .Values.webhook }}
{{- if not (or $values.clientCASecret $values.allowedCIDRs $values.allowUnauthenticated) }}{{ .Release.Name }}-webhook-token{{ end }}
{{- end }}

{{/* The keyring that is generated, or nothing if the user has one. */}}
{{- define "holdfast.generatedKeyring" -}}
{{- $values := .Values.controller }}
{{- if not (or $values.keyringSecret (hasKey $values.env "HOLDFAST_AUTH_KEYRING")) }}{{ .Release.Name }}-keyring{{ end }}
{{- end }}

{{/* Annotations of an object whose removal would delete data, or the resources that describe it. */}}
{{- define "holdfast.keep" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Delete=false,Prune=false
{{- end }}

{{/* Prints something unless an object exists that is not this release's. Takes the root context and the result of lookup. */}}
{{- define "holdfast.isOwn" -}}
{{- $release := (first .).Release }}
{{- $annotations := dig "metadata" "annotations" dict (last .) }}
{{- $owner := list (get $annotations "meta.helm.sh/release-namespace") (get $annotations "meta.helm.sh/release-name") }}
{{- if or (not (last .)) (deepEqual $owner (list $release.Namespace $release.Name)) }}true{{ end }}
{{- end }}

{{/* A part's role in the whole cluster. The caller appends the rules. */}}
{{- define "holdfast.clusterRole" -}}
{{- $release := (first .).Release }}
{{- $name := printf "%s-%s-%s" $release.Namespace $release.Name (last .) -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: {{ $name }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }} }
subjects: [{ kind: ServiceAccount, name: {{ $release.Name }}-{{ last . }}, namespace: {{ quote $release.Namespace }} }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: {{ $name }} }
{{- end }}

{{- define "holdfast.instanceNamespace" -}}
{{- if eq .Values.agent.namespace .Release.Namespace }}
{{- fail "agent.namespace must differ from the release's namespace, whose Secrets a Pod there could read" }}
{{- end }}
{{- required "agent.namespace is required" .Values.agent.namespace | quote }}
{{- end }}

{{/* A part's service account, and its role in the instances' namespace. The caller appends the rules. */}}
{{- define "holdfast.role" -}}
{{- $root := first . }}
{{- $name := printf "%s-%s" $root.Release.Name (last .) -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.metadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: {{ $name }}, namespace: {{ include "holdfast.instanceNamespace" $root }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $root.Release.Namespace }} }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: {{ $name }}, namespace: {{ include "holdfast.instanceNamespace" $root }} }
{{- end }}
