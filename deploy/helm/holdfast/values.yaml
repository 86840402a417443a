# See docs/guides/kubernetes.md. Every tlsSecret names a Secret in the release's namespace with ca.crt, tls.crt and tls.key.
# Those that do not exist are generated and renewed. A renewed certificate takes effect without a restart.

# Build it with `make image`, and push it to your registry.
image:
  repository: holdfast
  tag: latest
  pullPolicy: IfNotPresent
imagePullSecrets: []
clusterDomain: cluster.local
logLevel: info
# Serve /metrics in plaintext to anyone who reaches a Pod, and not only to holders of a client certificate.
publicMetrics: false

# The controllers' client addresses, for the other parts. Default: the controllers of this release.
endpoints: []

controller:
  enabled: true
  # Before lowering this, drain and remove the last controllers with `holdfast node`.
  replicas: 3
  # Lets the first Pod create a cluster once all Pods have said that their volumes are empty. That happens only once,
  # because the ConfigMap RELEASE-bootstrap records it.
  bootstrap: true
  # `latest` or a UTC time restores that cluster from HOLDFAST_SNAPSHOTS_REPOSITORY instead, with the data of its services.
  restore: ""
  # The initial number of partitions. With 0, the cluster splits and merges them by itself.
  partitions: 0
  # A controller certificate that is valid for RELEASE-controller-N.RELEASE-controller.NAMESPACE.svc.CLUSTER_DOMAIN
  # and for every name that clients use.
  tlsSecret: holdfast-controller-tls
  # Further names for a generated certificate, such as those of externalServiceType.
  hosts: []
  # A Secret with the key `keyring`, from `holdfast tls keygen`. Default: a generated RELEASE-keyring.
  keyringSecret: ""
  storage: 10Gi
  storageClass: ""
  # NodePort or LoadBalancer gives each controller a Service, for agents outside this Kubernetes cluster.
  externalServiceType: ""
  externalServiceAnnotations: {}
  # If false, controllers may share a node.
  requireSeparateNodes: true
  # Further settings, such as HOLDFAST_SNAPSHOTS_REPOSITORY, and their credentials.
  env: {}
  envFrom: []
  resources:
    requests: { cpu: 250m, memory: 1Gi }
  nodeSelector: {}
  tolerations: []

agent:
  enabled: true
  # One leads, and the others stand by.
  replicas: 2
  # The site, which is also the name of the host and of the agent's certificate. Each Kubernetes cluster needs its own.
  site: kubernetes
  # The namespace of the instances. It is created if it is missing, is never deleted, and should hold nothing else.
  namespace: holdfast-instances
  # The agent's certificate. The webhook uses it too.
  tlsSecret: holdfast-agent-tls
  # The claim of an earlier chart's agent, from which the host's identity is imported once. Default:
  # data-RELEASE-agent-0 if it exists, which `helm template` cannot find out.
  importClaim: ""
  # Such as --kubernetes-storage-class=fast, --kubernetes-host-network or --capacity=cpu=64,mem=256GiB.
  extraArgs: []
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  nodeSelector: {}
  tolerations: []

webhook:
  enabled: true
  replicas: 2
  # A server certificate for RELEASE-webhook.NAMESPACE.svc.
  tlsSecret: holdfast-webhook-tls
  # Its CA, as PEM. Default: ca.crt of that Secret.
  caBundle: ""
  # Annotations of the ValidatingWebhookConfiguration, such as cert-manager.io/inject-ca-from.
  annotations: {}
  # Anyone who can call the webhook can restart instances, so the API server presents a generated token, unless
  # clientCASecret, allowedCIDRs or allowUnauthenticated is set.
  # A Secret whose ca.crt verifies the API server's client certificate.
  clientCASecret: ""
  # The API server's addresses. A NetworkPolicy admits only those, and tunnelPods.
  allowedCIDRs: []
  # The Pods through which a managed API server reaches the cluster, on GKE and on AKS. Its calls have their addresses.
  tunnelPods:
    - { namespace: kube-system, labels: { k8s-app: konnectivity-agent } }
    - { namespace: kube-system, labels: { app: konnectivity-agent } }
  allowUnauthenticated: false
  # With clientCASecret, the accepted common names. Set them if that CA also signs other certificates.
  clientNames: []
  resources:
    requests: { cpu: 50m, memory: 64Mi }
  nodeSelector: {}
  tolerations: []

# Manages services through HoldfastService resources. Enable it in one release per Kubernetes cluster.
operator:
  enabled: true
  # The Kubernetes namespaces that get a token for a Holdfast namespace of the same name. It needs controller.enabled.
  namespaces: []
  resources:
    requests: { cpu: 50m, memory: 64Mi }
  nodeSelector: {}
  tolerations: []

# Generates certificates, records the bootstrap, and restarts the controllers after a change while the cluster is healthy.
maintainer:
  # Set it to false if your own Secrets may appear after the installation, as with cert-manager.
  generateCertificates: true
  # The lifetime of generated certificates and tokens. They are renewed after two thirds of it.
  lifetimeSeconds: 31536000
  resources:
    requests: { cpu: 10m, memory: 64Mi }
  nodeSelector: {}
  tolerations: []
