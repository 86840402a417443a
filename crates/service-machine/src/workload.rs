//! The optional parts of a spec. They match `proto/holdfast/v1/workloads.proto` tag for tag.

use std::collections::BTreeMap;

use super::spec::Spec;

/// The label that marks a host as preemptible, with the value `true`.
pub const PREEMPTIBLE_LABEL: &str = "holdfast.io/preemptible";
/// The value of `anti_affinity` that separates instances by host instead of by a label.
pub const BY_HOST: &str = "host";
/// The role that accepts writes.
pub const PRIMARY: &str = "primary";
/// The role that copies the primary.
pub const REPLICA: &str = "replica";
/// The value of [`Spec::restore_to_wall_ms`] that replays the whole archive. It is exact as a JSON number.
pub const END_OF_ARCHIVE: u64 = (1 << 53) - 1;

/// The names of the lifecycle hooks. See docs/guides/stateful-services.md.
pub mod hook {
    /// Initializes a new group, on one instance.
    pub const BOOTSTRAP: &str = "bootstrap";
    /// Adds the instance to its group.
    pub const MEMBER_JOIN: &str = "member_join";
    /// Removes another instance from the group.
    pub const MEMBER_LEAVE: &str = "member_leave";
    /// Stops writes and replication.
    pub const FENCE: &str = "fence";
    /// Makes the instance the primary.
    pub const PROMOTE: &str = "promote";
    /// Makes the instance a replica of the primary.
    pub const FOLLOW: &str = "follow";
    /// Hands the primary's role to a candidate, or prepares for that.
    pub const SWITCHOVER: &str = "switchover";
    /// Moves data to a new shard.
    pub const SHARD_ADD: &str = "shard_add";
    /// Moves all data off a shard.
    pub const SHARD_REMOVE: &str = "shard_remove";
    /// Writes a backup.
    pub const DUMP: &str = "dump";
    /// Initializes a new group from a backup.
    pub const LOAD: &str = "load";
    /// Makes the instance read its changed files.
    pub const RECONFIGURE: &str = "reconfigure";
    /// Checks a version before any instance gets it.
    pub const VALIDATE: &str = "validate";
    /// Runs before the instance is permanently removed.
    pub const PRE_TERMINATE: &str = "pre_terminate";
    /// Prints the database's metrics.
    pub const METRICS: &str = "metrics";
    /// Verifies the data that a restore drill has loaded.
    pub const CHECK: &str = "check";
    /// Checks that the instance can take part in an upgrade of the data.
    pub const UPGRADE_CHECK: &str = "upgrade_check";
    /// Makes an upgraded copy of the fenced primary's data.
    pub const UPGRADE: &str = "upgrade";

    /// The hooks that may copy all of an instance's data, and therefore have a long default timeout.
    pub const MOVING_DATA: [&str; 11] = [
        BOOTSTRAP,
        MEMBER_JOIN,
        MEMBER_LEAVE,
        FOLLOW,
        SHARD_ADD,
        SHARD_REMOVE,
        DUMP,
        LOAD,
        CHECK,
        UPGRADE_CHECK,
        UPGRADE,
    ];
    /// The remaining hooks.
    pub const QUICK: [&str; 7] = [
        FENCE,
        PROMOTE,
        SWITCHOVER,
        VALIDATE,
        RECONFIGURE,
        PRE_TERMINATE,
        METRICS,
    ];
}

/// A part of a service with its own program. Each of its shards is a group of `spec.scaling.min` instances.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Component {
    /// Unique name: 1 to 32 lower-case letters, digits or dashes, starting with a letter.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Number of shards, at most 32,768.
    #[prost(uint32, tag = "2")]
    pub shards: u32,
    /// Components that start and are updated before this one, and stop after it. Its instances see their
    /// groups in their topology.
    #[prost(string, repeated, tag = "3")]
    pub after: Vec<String>,
    /// Further components whose groups its instances see. May include this one, to see the other shards.
    #[prost(string, repeated, tag = "4")]
    pub discover: Vec<String>,
    /// The specification of each shard. It has a fixed number of instances, and no components, schedule,
    /// downtime, canary or backup policy.
    #[prost(message, required, tag = "5")]
    pub spec: Spec,
    /// Whether clients find a key's shard from the number of shards. Changing that number then needs `force`.
    #[prost(bool, tag = "6")]
    pub fixed_shards: bool,
}

/// A command that prepares a host. It runs once per host for each distinct `Launch`, before the first
/// start.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Setup {
    /// Program and arguments.
    #[prost(string, repeated, tag = "1")]
    pub command: Vec<String>,
    /// Time limit in milliseconds.
    #[prost(uint64, tag = "2")]
    pub timeout_ms: u64,
}

/// A file that the agent fetches, verifies and caches.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Artifact {
    /// An `http://`, `https://`, `s3://` or `file://` URL.
    #[prost(string, tag = "1")]
    pub url: String,
    /// The SHA-256 digest of the file, in hexadecimal.
    #[prost(string, tag = "2")]
    pub sha256: String,
    /// Whether the file is an archive, whose contents are placed instead.
    #[prost(bool, tag = "3")]
    pub unpack: bool,
}

/// Lets an instance run only under a lease.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct OnDisconnect {
    /// The length of the lease, in milliseconds.
    #[prost(uint64, tag = "1")]
    pub stop_after_ms: u64,
}

/// Enforced limits on all processes of an instance together.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResourceLimits {
    /// CPU time, in thousandths of a core. At least 10. 0 means no limit.
    #[prost(uint64, tag = "1")]
    pub cpu_milli: u64,
    /// Memory in bytes, above which the instance is killed. 0 means no limit.
    #[prost(uint64, tag = "2")]
    pub memory_bytes: u64,
}

/// The request of an HTTP probe, apart from its port and path.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HttpOptions {
    /// Request method.
    #[prost(string, tag = "1")]
    pub method: String,
    /// Request headers. `${NAME}` in a value is expanded from the instance's environment.
    #[prost(btree_map = "string, string", tag = "2")]
    pub headers: BTreeMap<String, String>,
    /// Request body.
    #[prost(string, tag = "3")]
    pub body: String,
}

/// Makes a service prefer preemptible hosts. Other services never run on them.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Preemptible {
    /// Number of instances to keep on regular hosts.
    #[prost(uint32, tag = "1")]
    pub min_regular: u32,
}

/// Holds a rolling update after its first instances, until it is promoted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Canary {
    /// Number of instances that run the new version before the promotion.
    #[prost(uint32, tag = "1")]
    pub instances: u32,
    /// Percentage of requests for those instances together, from 1 to 99. 0 gives each an equal share.
    #[prost(uint32, tag = "2")]
    pub traffic_percent: u32,
    /// Promotes the update once they have been ready for this many milliseconds. 0 waits for
    /// `Rollouts.Promote`.
    #[prost(uint64, tag = "3")]
    pub promote_after_ms: u64,
}

/// Makes a service stateful: each instance is pinned to the host of its volume.
#[derive(Clone, PartialEq, prost::Message)]
pub struct VolumePolicy {
    /// How long a volume is retained after its instance is removed, in milliseconds. Unset retains it until
    /// it is deleted.
    #[prost(uint64, optional, tag = "1")]
    pub retain_ms: Option<u64>,
    /// Replaces an instance whose host has been unreachable for this many milliseconds, provided that a
    /// ready peer has a copy of the data. 0 waits for an operator.
    #[prost(uint64, tag = "2")]
    pub replace_after_ms: u64,
}

/// Settings that differ for some instances. If several entries match an instance, later ones win.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InstanceOverride {
    /// The ordinals to which it applies.
    #[prost(uint32, repeated, tag = "1")]
    pub ordinals: Vec<u32>,
    /// Replaces `Launch.command`, unless empty.
    #[prost(string, repeated, tag = "2")]
    pub command: Vec<String>,
    /// Added to `Launch.environment`.
    #[prost(btree_map = "string, string", tag = "3")]
    pub environment: BTreeMap<String, String>,
    /// Replaces `Launch.cpu_milli`, unless 0.
    #[prost(uint64, tag = "4")]
    pub cpu_milli: u64,
    /// Replaces `Launch.memory_bytes`, unless 0.
    #[prost(uint64, tag = "5")]
    pub memory_bytes: u64,
    /// Added to `Placement.labels`.
    #[prost(btree_map = "string, string", tag = "6")]
    pub labels: BTreeMap<String, String>,
}

/// Gives each group one primary, and makes the other instances its replicas.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Roles {
    /// Who chooses the primary.
    #[prost(enumeration = "Election", tag = "1")]
    pub election: i32,
    /// Number of replicas that acknowledge each write. Less than the number of instances. 0 means
    /// asynchronous replication.
    #[prost(uint32, tag = "2")]
    pub acks: u32,
    /// A command that prints the instance's role as `key=value` words: `role` (`primary`, `replica` or
    /// `none`), and optionally others. See docs/guides/stateful-services.md.
    #[prost(string, repeated, tag = "3")]
    pub probe: Vec<String>,
    /// Time between probes, in milliseconds. At least 100.
    #[prost(uint64, tag = "4")]
    pub period_ms: u64,
    /// Timeout of one probe, in milliseconds.
    #[prost(uint64, tag = "5")]
    pub timeout_ms: u64,
    /// How long the primary or its host may be unresponsive before a failover, in milliseconds. At least
    /// 2,000.
    #[prost(uint64, tag = "6")]
    pub failover_after_ms: u64,
    /// Which instances are preferred as the primary.
    #[prost(message, repeated, tag = "7")]
    pub priorities: Vec<FailoverPriority>,
    /// Whether a replica that was fenced and restarted reports the position that it had.
    #[prost(bool, tag = "8")]
    pub position_survives_restart: bool,
    /// How far a ready replica may be behind its primary, in milliseconds. 0 leaves it to the agent's default.
    #[prost(uint64, tag = "9")]
    pub max_lag_ms: u64,
}

/// The preference for some instances as the primary.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FailoverPriority {
    /// Empty matches all.
    #[prost(uint32, repeated, tag = "1")]
    pub ordinals: Vec<u32>,
    /// Empty matches all.
    #[prost(string, tag = "2")]
    pub site: String,
    /// The highest is preferred. 0 means never.
    #[prost(uint32, tag = "3")]
    pub priority: u32,
}

impl Roles {
    /// The failover priority of an instance. 0 means that it must not serve as the primary.
    pub fn priority(&self, ordinal: u32, site: &str) -> u32 {
        let matches = |entry: &&FailoverPriority| {
            (entry.ordinals.is_empty() || entry.ordinals.contains(&ordinal))
                && (entry.site.is_empty() || entry.site == site)
        };
        self.priorities
            .iter()
            .rfind(matches)
            .map_or(1, |entry| entry.priority)
    }
}

/// The recipe from which a component was expanded.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RecipeOrigin {
    #[prost(string, tag = "1")]
    pub recipe: String,
    #[prost(uint32, tag = "2")]
    pub version: u32,
}

/// Continuous archiving.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ArchivePolicy {
    /// How far back a restore can go, in milliseconds.
    #[prost(uint64, tag = "1")]
    pub retain_ms: u64,
}

/// A command that an agent runs at a point in an instance's lifecycle. It is repeated until it succeeds,
/// and must be idempotent.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Hook {
    /// Program and arguments.
    #[prost(string, repeated, tag = "1")]
    pub command: Vec<String>,
    /// Time limit of one attempt, in milliseconds.
    #[prost(uint64, tag = "2")]
    pub timeout_ms: u64,
    /// For `dump` and `load`, whether the backup may be a named pipe.
    #[prost(bool, tag = "3")]
    pub stream: bool,
}

/// A file that the agent renders from the topology, and keeps up to date.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileTemplate {
    /// A Jinja template.
    #[prost(string, tag = "1")]
    pub template: String,
    /// If true, a change of the content restarts the instances one at a time. Otherwise it runs the
    /// `reconfigure` hook.
    #[prost(bool, tag = "2")]
    pub restart: bool,
}

/// A TCP address on which load balancers accept connections for instances with a role.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Listener {
    /// Listen address, as `host:port`. In a component with several shards, shard N listens on port + N.
    #[prost(string, tag = "1")]
    pub address: String,
    /// `primary` or `replica`. Empty selects all ready instances.
    #[prost(string, tag = "2")]
    pub role: String,
    /// Name of the instances' port.
    #[prost(string, tag = "3")]
    pub port: String,
    /// Name of the component. Output only.
    #[prost(string, tag = "4")]
    pub component: String,
    /// Number of the shard. Output only.
    #[prost(uint32, tag = "5")]
    pub shard: u32,
}

/// Scheduled backups. See [`super::backup`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct BackupPolicy {
    /// Interval in milliseconds, at least 10,000. 0 selects the default.
    #[prost(uint64, tag = "1")]
    pub every_ms: u64,
    /// Number of complete backups to retain. 0 retains all but the older ones of the default schedule.
    #[prost(uint32, tag = "2")]
    pub keep: u32,
    /// Number of complete backups after which a restore drill starts. 0 starts none.
    #[prost(uint32, tag = "3")]
    pub drill_every: u32,
    /// Whether the service has opted out of scheduled backups.
    #[prost(bool, tag = "4")]
    pub off: bool,
}

/// Who chooses a group's primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Election {
    /// The partition's leader.
    Holdfast = 0,
    /// The instances themselves.
    Instances = 1,
}
