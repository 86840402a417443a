{{- $name := "holdfastservices.holdfast.io" }}
{{- if and .Values.operator.enabled (include "holdfast.isOwn" (list . (lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $name))) }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {{ $name }}
  annotations: {{- include "holdfast.keep" . | nindent 4 }}
spec:
  group: holdfast.io
  scope: Namespaced
  names: { kind: HoldfastService, plural: holdfastservices, singular: holdfastservice, shortNames: [hfs] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Health, type: string, jsonPath: .status.health }
        - { name: Ready, type: string, jsonPath: .status.ready }
        - { name: Version, type: integer, jsonPath: .status.version }
        - { name: Status, type: string, jsonPath: ".status.conditions[?(@.type=='Ready')].reason" }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
        - { name: Message, type: string, priority: 1, jsonPath: ".status.conditions[?(@.type=='Ready')].message" }
      schema:
        openAPIV3Schema:
          type: object
          description: A Holdfast service, such as a database.
          required: [spec]
          properties:
            spec:
              type: object
              # Pruning would silently drop a misspelled field. The operator's webhook rejects it.
              x-kubernetes-preserve-unknown-fields: true
              required: [service]
              properties:
                service:
                  type: object
                  description: A service file. Its name defaults to that of the resource.
                  x-kubernetes-preserve-unknown-fields: true
                deletionPolicy:
                  type: string
                  enum: [Retain, Delete]
                  description: >-
                    With Delete, and the service's name in the annotation holdfast.io/erase, deleting the resource deletes the
                    service and its data. By default the service keeps running.
                adopt:
                  type: boolean
                  description: Lets the resource manage an existing service that no resource manages.
            status:
              type: object
              default: { observedGeneration: 0 }
              properties:
                observedGeneration: { type: integer, format: int64 }
                service: { type: string, description: The Holdfast namespace and name of the service. }
                version: { type: integer, format: int64, description: The service's desired version. }
                health: { type: string }
                ready: { type: string, description: The ready and the desired instances. }
                ca: { type: string, description: The CA with which clients verify the instances. }
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: { type: string, description: "Ready, Reconciling or Stalled." }
                      status: { type: string }
                      reason: { type: string }
                      message: { type: string }
                      observedGeneration: { type: integer, format: int64 }
                      lastTransitionTime: { type: string, format: date-time }
{{- end }}
