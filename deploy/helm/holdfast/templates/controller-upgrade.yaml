{{- include "holdfast.defaults" . }}
{{- $controllers := printf "%s-controller" .Release.Name }}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace $controllers }}
{{- if and .Values.controller.enabled (dig "spec" "updateStrategy" "rollingUpdate" nil $existing) }}
{{- $part := list . "maintainer" }}
{{- $name := printf "%s-upgrade" .Release.Name }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := dict "name" $name "namespace" .Release.Namespace "annotations" $hook | toJson }}
# The StatefulSet of an earlier chart has a default `rollingUpdate`. That is invalid beside `OnDelete`, and a server-side apply
# cannot remove a field that it does not own.
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules: [{ apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $controllers }}], verbs: [patch] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }]
---
apiVersion: batch/v1
kind: Job
metadata: {{ $metadata }}
spec:
  template:
    spec:
      {{- include "holdfast.pod" $part | nindent 6 }}
      serviceAccountName: {{ $name }}
      restartPolicy: OnFailure
      containers:
        - {{- omit (include "holdfast.container" $part | fromYaml) "readinessProbe" "livenessProbe" | toYaml | nindent 10 }}
          command: [holdfast, operator, disable-rolling-updates, {{ quote .Release.Namespace }}, {{ $controllers }}]
{{- end }}
