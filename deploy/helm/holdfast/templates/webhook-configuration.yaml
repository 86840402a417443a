{{- if .Values.webhook.enabled }}
{{- $values := .Values.webhook }}
{{- $caBundle := $values.caBundle | b64enc }}
{{- if not (or $caBundle (hasKey $values.annotations "cert-manager.io/inject-ca-from")) }}
{{- $caBundle = lookup "v1" "Secret" .Release.Namespace $values.tlsSecret | dig "data" "ca.crt" "" }}
{{- end }}
# The maintainer sets the caBundle and the path if they are left out here.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: {{ .Release.Namespace }}-{{ .Release.Name }}
  annotations: {{ toJson $values.annotations }}
webhooks:
  {{- range list "objects" "evictions" }}
  - name: {{ . }}.guard.holdfast.io
    admissionReviewVersions: [v1]
    failurePolicy: Fail
    sideEffects: NoneOnDryRun
    timeoutSeconds: 10
    clientConfig:
      service:
        namespace: {{ quote $.Release.Namespace }}
        name: {{ $.Release.Name }}-webhook
        {{- if not (include "holdfast.webhookToken" $) }}
        path: /validate
        {{- end }}
      {{- with $caBundle }}
      caBundle: {{ . }}
      {{- end }}
    namespaceSelector:
      matchExpressions:
        - { key: kubernetes.io/metadata.name, operator: In, values: [{{ include "holdfast.instanceNamespace" $ }}] }
        - { key: holdfast.io/guard, operator: NotIn, values: [disabled] }
    {{- if eq . "evictions" }}
    # An eviction has no labels to select it by.
    rules:
      - { apiGroups: [""], apiVersions: [v1], resources: [pods/eviction], operations: [CREATE] }
    {{- else }}
    rules:
      - { apiGroups: [""], apiVersions: [v1], resources: [pods, persistentvolumeclaims], operations: [UPDATE, DELETE] }
    objectSelector:
      matchLabels: { holdfast.io/managed: "true" }
    # The API server exempts these itself, so that Holdfast can start and stop instances while the webhook is down.
    matchConditions:
      - name: not-the-agent
        expression: request.userInfo.username != 'system:serviceaccount:{{ $.Release.Namespace }}:{{ $.Release.Name }}-agent'
      - name: not-a-final-deletion
        expression: >-
          !(request.operation == 'DELETE' && has(oldObject.metadata.deletionTimestamp)
          && 'system:nodes' in request.userInfo.groups)
      - name: not-volume-management
        expression: >-
          !(request.operation == 'UPDATE' && request.resource.resource == 'persistentvolumeclaims'
          && request.userInfo.username in ['system:kube-scheduler', 'system:kube-controller-manager',
          'system:serviceaccount:kube-system:persistent-volume-binder',
          'system:serviceaccount:kube-system:pvc-protection-controller'])
    {{- end }}
  {{- end }}
{{- end }}
