{{- $part := list . "maintainer" }}
{{- $name := .Release.Name }}
{{- $site := include "holdfast.site" . }}
{{- $generate := .Values.maintainer.generateCertificates }}
{{- $authorities := list }}
{{- $webhooks := list }}
{{- $tenants := list }}
{{- $controllers := dict }}
{{- if .Values.controller.enabled }}
{{- $hosts := concat (list (print "*." (include "holdfast.controllerDomain" .)) "localhost" "127.0.0.1") (.Values.controller.hosts | default list) }}
{{- $certificates := list
  (dict "secret" .Values.controller.tlsSecret "kind" "controller" "name" "controller" "hosts" $hosts)
  (dict "secret" .Values.agent.tlsSecret "kind" "agent" "name" $site)
  (dict "secret" (print $name "-admin-tls") "kind" "admin" "name" "admin") }}
{{- $authorities = append $authorities (dict "secret" (print $name "-ca") "generate" $generate "certificates" $certificates) }}
{{- $controllers = dict
  "statefulSet" (print $name "-controller")
  "endpoints" (include "holdfast.controllers" (list . 2379) | splitList ",")
  "bootstrap" (print $name "-bootstrap")
  "keyring" (include "holdfast.generatedKeyring" .)
  "credentials" (list (print $name "-admin-tls") .Values.controller.tlsSecret)
  "directory" "/etc/holdfast/tls" }}
{{- end }}
{{- if .Values.webhook.enabled }}
{{- $webhooks = append $webhooks (printf "%s-%s" .Release.Namespace $name) }}
{{- $certificate := dict "secret" .Values.webhook.tlsSecret "kind" "server" "name" "webhook"
  "hosts" (list (printf "%s-webhook.%s.svc" $name .Release.Namespace))
  "webhook" (last $webhooks) "tokenSecret" (include "holdfast.webhookToken" .) }}
{{- $authorities = append $authorities (dict "secret" (print $name "-webhook-ca") "generate" $generate "certificates" (list $certificate)) }}
{{- end }}
{{- if .Values.operator.enabled }}
{{- $webhooks = append $webhooks (printf "%s-%s-operator" .Release.Namespace $name) }}
{{- $certificate := dict "secret" (print $name "-operator-tls") "kind" "server" "name" "operator"
  "hosts" (list (printf "%s-operator.%s.svc" $name .Release.Namespace))
  "webhook" (last $webhooks) "tokenSecret" (print $name "-operator-token") }}
{{- $authorities = append $authorities (dict "secret" (print $name "-operator-ca") "generate" true "certificates" (list $certificate)) }}
{{- $tenants = .Values.operator.namespaces | default list }}
{{- end }}
{{- if and $tenants (not $controllers) }}
{{- fail "operator.namespaces needs controller.enabled; in a member cluster, create each namespace's Secret holdfast-token" }}
{{- end }}
{{- if $authorities }}
{{- $installation := dict "namespace" .Release.Namespace "site" $site "authorities" $authorities "tenants" $tenants
  "lifetimeSeconds" (int64 .Values.maintainer.lifetimeSeconds) }}
{{- with $controllers }}{{ $_ := set $installation "controllers" . }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-maintainer }
subjects: [{ kind: ServiceAccount, name: {{ $name }}-maintainer, namespace: {{ quote .Release.Namespace }} }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
rules:
  - { apiGroups: [""], resources: [secrets, configmaps], verbs: [get, create, update] }
  - { apiGroups: [""], resources: [pods], verbs: [list, delete] }
  - { apiGroups: [apps], resources: [statefulsets], verbs: [get] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create] }
{{- if $webhooks }}
---
{{ include "holdfast.clusterRole" $part }}
rules:
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingwebhookconfigurations]
    resourceNames: {{ toJson $webhooks }}
    verbs: [get, patch]
  {{- with $tenants }}
  # A role in each namespace would be deleted with it.
  - { apiGroups: [""], resources: [namespaces], resourceNames: {{ toJson . }}, verbs: [get] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [holdfast-token], verbs: [get, update] }
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
  {{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  replicas: 1
  # Two could each restart a controller.
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "holdfast.selector" $part | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.selector" $part | nindent 8 }}
    spec:
      {{- include "holdfast.pod" $part | nindent 6 }}
      serviceAccountName: {{ $name }}-maintainer
      containers:
        - {{- include "holdfast.container" $part | nindent 10 }}
          command: [holdfast, operator, installation, --listen-http=0.0.0.0:2381]
          args: [{{ toJson $installation | quote }}]
          # It writes these files itself. `kubectl exec` can use them too.
          env: {{- include "holdfast.clientEnv" . | nindent 12 }}
          ports: [{ name: http, containerPort: 2381 }]
          volumeMounts: [{ name: tls, mountPath: /etc/holdfast/tls }]
      volumes: [{ name: tls, emptyDir: { medium: Memory } }]
{{- end }}
