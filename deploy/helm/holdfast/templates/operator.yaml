{{- if .Values.operator.enabled }}
{{- $part := list . "operator" }}
{{- $name := printf "%s-operator" .Release.Name }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
---
{{ include "holdfast.clusterRole" $part }}
rules:
  - { apiGroups: [holdfast.io], resources: [holdfastservices], verbs: [list, watch, patch] }
  - { apiGroups: [holdfast.io], resources: [holdfastservices/status], verbs: [patch] }
  # It selects Secrets by the label holdfast.io/secret, which a role cannot express.
  - { apiGroups: [""], resources: [secrets], verbs: [list, watch] }
  - { apiGroups: [""], resources: [services], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ .Release.Name }}-edit
  labels:
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
  - apiGroups: [holdfast.io]
    resources: [holdfastservices]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels: {{- include "holdfast.selector" $part | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.selector" $part | nindent 8 }}
    spec:
      {{- include "holdfast.pod" $part | nindent 6 }}
      serviceAccountName: {{ $name }}
      containers:
        - {{- include "holdfast.container" $part | nindent 10 }}
          command: [holdfast, operator, services]
          args:
            - {{ print "--site=" (include "holdfast.site" .) | quote }}
            - --instance-namespace={{ .Values.agent.namespace }}
            - --cluster-domain={{ .Values.clusterDomain }}
            - --listen=0.0.0.0:8443
            - --listen-http=0.0.0.0:2381
            - --tls-cert=/etc/holdfast/serving/tls.crt
            - --tls-key=/etc/holdfast/serving/tls.key
            - --path-token-file=/etc/holdfast/token/token
          env: {{- include "holdfast.endpointsEnv" . | nindent 12 }}
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          ports:
            - { name: https, containerPort: 8443 }
            - { name: http, containerPort: 2381 }
          volumeMounts:
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
            - { name: serving, mountPath: /etc/holdfast/serving, readOnly: true }
            - { name: token, mountPath: /etc/holdfast/token, readOnly: true }
      volumes:
        # It has no certificate of its own for the controllers.
        - { name: tls, secret: { secretName: {{ quote .Values.agent.tlsSecret }}, items: [{ key: ca.crt, path: ca.crt }] } }
        - { name: serving, secret: { secretName: {{ $name }}-tls, defaultMode: 0440 } }
        - { name: token, secret: { secretName: {{ $name }}-token, defaultMode: 0440 } }
---
apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  selector: {{- include "holdfast.selector" $part | nindent 4 }}
  ports: [{ name: https, port: 443, targetPort: https }]
---
# The maintainer sets the caBundle and the path.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: { name: {{ .Release.Namespace }}-{{ $name }} }
webhooks:
  - name: resources.guard.holdfast.io
    admissionReviewVersions: [v1]
    failurePolicy: Fail
    sideEffects: None
    timeoutSeconds: 10
    clientConfig:
      service: { namespace: {{ quote .Release.Namespace }}, name: {{ $name }} }
    rules:
      - { apiGroups: [holdfast.io], apiVersions: [v1alpha1], resources: [holdfastservices], operations: [CREATE, UPDATE, DELETE] }
    # What changes no service passes while the operator is down, so that a namespace can always be deleted.
    matchConditions:
      - name: changes-a-service
        expression: >-
          request.operation == 'CREATE'
          || (request.operation == 'UPDATE' && object.spec != oldObject.spec)
          || (request.operation == 'UPDATE' && object.metadata.?annotations[?'holdfast.io/erase'].hasValue()
          && object.metadata.annotations != oldObject.metadata.?annotations.orValue({}))
          || (request.operation == 'DELETE' && oldObject.metadata.?annotations[?'holdfast.io/erase'].hasValue())
{{- end }}
