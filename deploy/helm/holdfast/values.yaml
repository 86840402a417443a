# See docs/guides/kubernetes.md. Every tlsSecret names a Secret in the release's namespace with ca.crt, tls.crt and tls.key.
# A renewed certificate takes effect without a restart.

# Build it with `make image`, and push it to your registry.
image:
  repository: holdfast
  tag: latest
  pullPolicy: IfNotPresent
imagePullSecrets: []
clusterDomain: cluster.local
logLevel: info

# The controllers' client addresses, for the agent and the webhook. Default: the controllers of this release.
endpoints: []

controller:
  enabled: true
  # Before lowering this, drain and remove the last controllers with `holdfast node`.
  replicas: 3
  # Lets the first Pod create a cluster once all Pods have said that their volumes are empty. Set it to false after
  # the installation, so that losing all volumes does not start an empty cluster.
  bootstrap: true
  # The initial number of partitions. With 0, the cluster splits and merges them by itself.
  partitions: 0
  # A controller certificate that is valid for RELEASE-controller-N.RELEASE-controller.NAMESPACE.svc.CLUSTER_DOMAIN
  # and for every name that clients use.
  tlsSecret: holdfast-controller-tls
  # A Secret with the key `keyring`, from `holdfast tls keygen`. Holdfast's secrets need it.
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
  # Required. The site, which is also the name of the host and of the agent's certificate.
  site: ""
  # The namespace of the instances. It must exist, and should hold nothing else.
  namespace: holdfast-instances
  # The agent's certificate. The webhook uses it too.
  tlsSecret: holdfast-agent-tls
  # The agent's own volume, which holds the identity of the host.
  storage: 1Gi
  storageClass: ""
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
  # Its CA, as PEM. Default: ca.crt of that Secret, which `helm template` cannot read.
  caBundle: ""
  # Annotations of the ValidatingWebhookConfiguration, such as cert-manager.io/inject-ca-from.
  annotations: {}
  # Anyone who can call the webhook can restart instances, so one of the next three settings is required.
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
