//! The labels, annotations and finalizer on the objects that the driver manages.

/// Label that is `true` on every Pod and claim of an instance. The webhook selects objects by it.
pub const MANAGED: &str = "holdfast.io/managed";
/// Label with the ID of the agent's host. An agent ignores the objects of other hosts.
pub const HOST: &str = "holdfast.io/host";
/// Label and annotation with the service's namespace. The label's value may be shortened.
pub const NAMESPACE: &str = "holdfast.io/namespace";
/// Label and annotation with the service's name. The label's value may be shortened.
pub const SERVICE: &str = "holdfast.io/service";
/// Label with the ID of the service's key space, which unlike its name is never reused.
pub const SPACE: &str = "holdfast.io/space";
/// Label of the ConfigMaps with a host's records. Its value is derived from the host's name.
pub const AGENT: &str = "holdfast.io/agent";
/// Label with the instance's component. Absent for a service without components.
pub const COMPONENT: &str = "holdfast.io/component";
/// Label with the instance's shard. Absent for a service without components.
pub const SHARD: &str = "holdfast.io/shard";
/// Label with the instance's ordinal.
pub const ORDINAL: &str = "holdfast.io/ordinal";
/// Label of a Pod whose role is established: `primary` or `replica`.
pub const ROLE: &str = "holdfast.io/role";

/// Annotation with the instance ID, in decimal. A claim has that of the last instance that used it.
pub const INSTANCE: &str = "holdfast.io/instance";
/// Annotation with the incarnation, in decimal.
pub const INCARNATION: &str = "holdfast.io/incarnation";
/// Annotation that identifies the claim or ConfigMap that holds the instance's record.
pub const HOLDER: &str = "holdfast.io/holder";
/// Annotation of that claim or ConfigMap, with the record of the last start.
pub const RECORD: &str = "holdfast.io/record";
/// Annotation of a Pod or a Service, with the highest fencing token of an agent that has managed it.
pub const EPOCH: &str = "holdfast.io/epoch";
/// Annotation of a listener's Service, with its name in the namespace of a `HoldfastService`.
pub const ALIAS: &str = "holdfast.io/alias";
/// Annotation by which an operator confirms that a lost Pod no longer runs. Its value is the Pod's name.
pub const CONFIRMED_STOPPED: &str = "holdfast.io/confirmed-stopped";

/// Keeps a Pod until its end is recorded, and a claim or ConfigMap until its record is no longer needed.
pub const FINALIZER: &str = "holdfast.io/agent";
/// The readiness gate of a Pod, which follows the instance's readiness.
pub const READY: &str = "holdfast.io/ready";
