{{- if .Values.controller.enabled }}
{{- $part := list . "controller" }}
{{- $name := printf "%s-controller" .Release.Name }}
{{- $values := .Values.controller }}
{{- $keyring := $values.keyringSecret | default (include "holdfast.generatedKeyring" .) }}
{{- $zoneLabel := "topology.kubernetes.io/zone" }}
{{- if and $values.restore (include "holdfast.generatedKeyring" .) }}
{{- fail "controller.restore needs the lost cluster's keyring in controller.keyringSecret" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $values.replicas }}
  # No controller is ready without a quorum, so they have to start together.
  podManagementPolicy: Parallel
  # With that policy, a rolling update deletes a healthy Pod while another is down. The maintainer deletes them instead.
  updateStrategy: { type: OnDelete, rollingUpdate: null }
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "holdfast.selector" $part | nindent 6 }}
  volumeClaimTemplates:
    - {{- include "holdfast.claim" $values | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.selector" $part | nindent 8 }}
    spec:
      {{- include "holdfast.pod" $part | nindent 6 }}
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity:
          {{- if $values.requireSeparateNodes }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "holdfast.selector" $part | nindent 18 }}
          {{- else }}
          {{- include "holdfast.spread" $part | nindent 10 }}
          {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ $zoneLabel }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "holdfast.selector" $part | nindent 14 }}
      containers:
        - {{- include "holdfast.container" $part | nindent 10 }}
          command:
            - bash
            - -ec
            - |
              {{- if $values.bootstrap }}
              {{- $others := include "holdfast.controllers" (list . 2381) | splitList "," | rest | join "," }}
              if [ "$HOLDFAST_NODE_NAME" = {{ $name }}-0 ] && [ ! -e "$HOLDFAST_DATA_DIR/identity" ]; then
                if [ "$(</etc/holdfast/bootstrap/state)" = pending ]; then
                  {{- if $values.restore }}
                  bootstrap.sh {{ quote $others }} restore --without-hosts --from "$HOLDFAST_SNAPSHOTS_REPOSITORY" \
                    --keyring "$HOLDFAST_AUTH_KEYRING" ${RESTORE_TO:+--to "$RESTORE_TO"}
                  {{- else }}
                  bootstrap.sh {{ quote $others }}{{ with int $values.partitions }} --partitions {{ . }}{{ end }}
                  {{- end }}
                else
                  echo "joining the cluster that the ConfigMap {{ .Release.Name }}-bootstrap records; to start a new one, delete that" >&2
                fi
              fi
              {{- end }}
              [ -n "$HOLDFAST_NODE_ZONE" ] || unset HOLDFAST_NODE_ZONE
              exec holdfast serve
          env:
            - { name: HOLDFAST_NODE_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- if not (hasKey $values.env "HOLDFAST_NODE_ZONE") }}
            - name: HOLDFAST_NODE_ZONE
              valueFrom: { fieldRef: { fieldPath: {{ printf "metadata.labels['%s']" $zoneLabel | quote }} } }
            {{- end }}
            - { name: HOLDFAST_DATA_DIR, value: /data/holdfast }
            {{- if and $values.restore (ne (toString $values.restore) "latest" ) (ne (toString $values.restore) "true") }}
            - { name: RESTORE_TO, value: {{ quote $values.restore }} }
            {{- end }}
            - { name: HOLDFAST_JOIN, value: {{ include "holdfast.controllers" (list . 2380) | quote }} }
            {{- range $listener, $port := dict "CLIENT" 2379 "PEER" 2380 "HTTP" 2381 }}
            - { name: HOLDFAST_LISTEN_{{ $listener }}, value: "0.0.0.0:{{ $port }}" }
            - name: HOLDFAST_ADVERTISE_{{ $listener }}
              value: $(HOLDFAST_NODE_NAME).{{ include "holdfast.controllerDomain" $ }}:{{ $port }}
            {{- end }}
            - { name: HOLDFAST_TLS_CA, value: /etc/holdfast/tls/ca.crt }
            - { name: HOLDFAST_TLS_CERT, value: /etc/holdfast/tls/tls.crt }
            - { name: HOLDFAST_TLS_KEY, value: /etc/holdfast/tls/tls.key }
            - { name: HOLDFAST_AUTH_REQUIRED, value: "true" }
            {{- if .Values.publicMetrics }}
            - { name: HOLDFAST_TLS_PRIVATE_METRICS, value: "false" }
            {{- end }}
            - { name: HOLDFAST_LOG_LEVEL, value: {{ quote .Values.logLevel }} }
            {{- if $keyring }}
            - { name: HOLDFAST_AUTH_KEYRING, value: /etc/holdfast/keyring/keyring }
            {{- end }}
            {{- range $key, $value := $values.env }}
            {{- /* Helm reads numbers as floats, and would print large ones with an exponent. */}}
            - { name: {{ quote $key }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
            {{- end }}
          envFrom: {{ toJson $values.envFrom }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: http, containerPort: 2381 }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: bootstrap, mountPath: /etc/holdfast/bootstrap, readOnly: true }
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
            {{- if $keyring }}
            - { name: keyring, mountPath: /etc/holdfast/keyring, readOnly: true }
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        - { name: bootstrap, configMap: { name: {{ .Release.Name }}-bootstrap } }
        - { name: tls, secret: { secretName: {{ quote $values.tlsSecret }}, defaultMode: 0440 } }
        {{- with $keyring }}
        - { name: keyring, secret: { secretName: {{ quote . }}, defaultMode: 0440 } }
        {{- end }}
---
# Gives each controller its name, which the others need before it is ready.
apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" $part | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "holdfast.selector" $part | nindent 4 }}
  ports:
    - { name: client, port: 2379 }
    - { name: peer, port: 2380 }
    - { name: http, port: 2381 }
---
{{ include "holdfast.disruptionBudget" $part }}
{{- if $values.externalServiceType }}
{{- range until (int $values.replicas) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "holdfast.selector" $part | nindent 4 }}
  annotations: {{ toJson $values.externalServiceAnnotations }}
spec:
  type: {{ $values.externalServiceType }}
  selector: { statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }} }
  ports: [{ name: client, port: 2379 }]
{{- end }}
{{- end }}
{{- end }}
