{{- if .Values.agent.enabled }}
{{- $name := printf "%s-%s-agent" .Release.Namespace .Release.Name }}
{{ include "holdfast.role" (list . "agent") }}
rules:
  - apiGroups: [""]
    resources: [pods, persistentvolumeclaims, configmaps]
    verbs: [get, list, watch, create, patch, delete]
  # The readiness gate.
  - { apiGroups: [""], resources: [pods/status], verbs: [patch] }
  # Probes and hooks.
  - { apiGroups: [""], resources: [pods/exec], verbs: [get, create] }
  - { apiGroups: [""], resources: [pods/log], verbs: [get] }
---
# The nodes' zones and capacity.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: {{ $name }} }
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get, list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: {{ $name }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }} }
subjects: [{ kind: ServiceAccount, name: {{ .Release.Name }}-agent, namespace: {{ quote .Release.Namespace }} }]
{{- end }}
