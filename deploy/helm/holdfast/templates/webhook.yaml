{{- if .Values.webhook.enabled }}
{{- $part := list . "webhook" }}
{{- $values := .Values.webhook }}
{{- $token := include "holdfast.webhookToken" . }}
{{ include "holdfast.role" $part }}
rules:
  # An eviction names its Pod, but has none of its labels.
  - { apiGroups: [""], resources: [pods], verbs: [get] }
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  replicas: {{ $values.replicas }}
  selector:
    matchLabels: {{- include "holdfast.selector" $part | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.selector" $part | nindent 8 }}
    spec:
      {{- include "holdfast.pod" $part | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-webhook
      affinity:
        podAntiAffinity: {{- include "holdfast.spread" $part | nindent 10 }}
      containers:
        - {{- include "holdfast.container" $part | nindent 10 }}
          command: [holdfast, webhook]
          args:
            - --listen=0.0.0.0:8443
            - --listen-http=0.0.0.0:2381
            - --tls-cert=/etc/holdfast/serving/tls.crt
            - --tls-key=/etc/holdfast/serving/tls.key
            - --agent-user=system:serviceaccount:{{ .Release.Namespace }}:{{ .Release.Name }}-agent
            {{- if $values.clientCASecret }}
            - --tls-client-ca=/etc/holdfast/client-ca/ca.crt
            {{- end }}
            {{- if $token }}
            - --path-token-file=/etc/holdfast/token/token
            {{- end }}
            {{- range $values.clientNames }}
            - {{ print "--tls-client-name=" . | quote }}
            {{- end }}
          env: {{- include "holdfast.clientEnv" . | nindent 12 }}
          # Keeps serving until the API server has seen that the Pod is no longer an endpoint.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          ports:
            - { name: https, containerPort: 8443 }
            - { name: http, containerPort: 2381 }
          volumeMounts:
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
            - { name: serving, mountPath: /etc/holdfast/serving, readOnly: true }
            {{- if $values.clientCASecret }}
            - { name: client-ca, mountPath: /etc/holdfast/client-ca, readOnly: true }
            {{- end }}
            {{- if $token }}
            - { name: token, mountPath: /etc/holdfast/token, readOnly: true }
            {{- end }}
      volumes:
        {{- with $token }}
        - { name: token, secret: { secretName: {{ . }}, defaultMode: 0440 } }
        {{- end }}
        - { name: tls, secret: { secretName: {{ quote .Values.agent.tlsSecret }}, defaultMode: 0440 } }
        - { name: serving, secret: { secretName: {{ quote $values.tlsSecret }}, defaultMode: 0440 } }
        {{- with $values.clientCASecret }}
        - { name: client-ca, secret: { secretName: {{ quote . }}, items: [{ key: ca.crt, path: ca.crt }] } }
        {{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  selector: {{- include "holdfast.selector" $part | nindent 4 }}
  ports: [{ name: https, port: 443, targetPort: https }]
---
{{ include "holdfast.disruptionBudget" $part }}
{{- if $values.allowedCIDRs }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "holdfast.selector" $part | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: http }]
    - ports: [{ port: https }]
      from:
        {{- range $values.allowedCIDRs }}
        - ipBlock: { cidr: {{ quote . }} }
        {{- end }}
        {{- range $values.tunnelPods }}
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: {{ quote .namespace }} }
          podSelector:
            matchLabels: {{- toYaml .labels | nindent 14 }}
        {{- end }}
{{- end }}
{{- end }}
