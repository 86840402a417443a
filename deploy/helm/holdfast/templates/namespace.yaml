{{- if and .Values.agent.enabled (include "holdfast.isOwn" (list . (lookup "v1" "Namespace" "" .Values.agent.namespace))) }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ include "holdfast.instanceNamespace" . }}
  annotations: {{- include "holdfast.keep" . | nindent 4 }}
{{- end }}
