{{- if .Values.agent.enabled }}
{{ include "holdfast.role" (list . "agent") }}
rules:
  - apiGroups: [""]
    resources: [pods, persistentvolumeclaims]
    verbs: [get, list, watch, create, patch, delete]
  # The records, and the listeners.
  - apiGroups: [""]
    resources: [configmaps, services]
    verbs: [get, list, watch, create, patch, update, delete]
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update] }
  # The readiness gate.
  - { apiGroups: [""], resources: [pods/status], verbs: [patch] }
  # Probes and hooks.
  - { apiGroups: [""], resources: [pods/exec], verbs: [get, create] }
  - { apiGroups: [""], resources: [pods/log], verbs: [get] }
---
# The nodes' zones and capacity.
{{ include "holdfast.clusterRole" (list . "agent") }}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get, list] }
{{- end }}
