//! What a change can endanger, and how an operator accepts that.
//!
//! Do not reword the texts: refusals and events are replicated state (see [`mod@machine::apply`]).

use types::ClusterVersion;

use crate::{GroupId, VolumeId};

/// The first version at which all controllers know [`SafetyCheck`].
pub const CHECKS_EVERY_CHANGE: ClusterVersion = ClusterVersion(16);

/// Maximum number of hazards that a refusal spells out.
const NAMED_HAZARDS: usize = 8;
const RETAINS_DATA: &str = " and leave the data behind as a retained volume";

/// One way in which a change can lose data. Instances are given by the names that users see.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Hazard {
    /// The quorum of a failover would be smaller than the writes so far need.
    #[error(
        "raising `acks` of {component} from {from} to {to} makes a failover wait for fewer replicas; first make the \
         database require {to} acknowledgements and let its replicas catch up"
    )]
    AcksRaised {
        /// Its name.
        component: String,
        /// The number before the change.
        from: u32,
        /// The number after it.
        to: u32,
    },
    /// Clients would look for keys in shards that do not have them.
    #[error(
        "{component} has `fixed_shards`: going from {from} to {to} shards moves no keys, so clients would no longer find \
         many of them; copy the data into a new service instead"
    )]
    KeysStranded {
        /// Its name.
        component: String,
        /// The number of shards before the change.
        from: u32,
        /// The number after it.
        to: u32,
    },
    /// The target has no place for a group's data.
    #[error("{action} would abandon the data of {instance}")]
    Abandoned {
        /// The part of the change that does so.
        action: &'static str,
        /// One of the instances that have the data.
        instance: String,
    },
    /// Like [`Hazard::Abandoned`], for a shard whose removal has just been taken back.
    #[error("{0} has yet to return from its removal, and the change would abandon its data")]
    AbandonedAgain(GroupId),
    /// A shard would be removed by a version that cannot move its data.
    #[error("removing {0} would abandon its data, because it would not have the `shard_remove` hook by then")]
    HookMissing(GroupId),
    /// An instance would be removed although no other has its data.
    #[error("{0} has the only copy of its data")]
    LastCopy(String),
    /// An instance would be removed while it is unknown which member has the last writes.
    #[error("{0} may have the only copy of some writes, because its group has no primary")]
    LastWrites(String),
    /// An asynchronous replica would succeed the primary without its last writes.
    #[error("the primary {0} would stop before it has handed over")]
    PrimaryStops(String),
    /// A member would be dropped before the others have copied what it has acknowledged.
    #[error("a failover of {0} would no longer wait for a member that may have acknowledged writes")]
    QuorumShrinks(GroupId),
    /// A volume would be attached to a replica.
    #[error(
        "an instance with volume {0} would join {1} as a replica, and the primary's data would overwrite the volume"
    )]
    VolumeOverwritten(VolumeId, GroupId),
    /// A step would release a volume that has not expired.
    #[error("volume {0} would be erased before its retention ends")]
    VolumeErased(VolumeId),
    /// A shard that has had data would be created again.
    #[error("{0} would start again without its data, because its removal is final")]
    RestartsEmpty(GroupId),
}

impl Hazard {
    /// The refusal of a command without a [`SafetyCheck`]. `None` if cluster version 15 does not know this hazard.
    pub(crate) fn refusal_at_version_15(&self) -> Option<String> {
        match self {
            Hazard::AcksRaised { .. } => Some(format!("{self}, then pass --force")),
            Hazard::Abandoned { .. } | Hazard::LastCopy(_) | Hazard::LastWrites(_) => {
                Some(format!("{self}; pass --force to proceed{RETAINS_DATA}"))
            }
            _ => None,
        }
    }

    fn retains_data(&self) -> bool {
        !matches!(
            self,
            Hazard::AcksRaised { .. } | Hazard::KeysStranded { .. } | Hazard::VolumeOverwritten(..)
        )
    }
}

/// Subjects a command to the whole check. Logs from before [`CHECKS_EVERY_CHANGE`] lack it, and replay as they were applied.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SafetyCheck {
    /// The [`token`] of the hazards that the operator accepts; 0 for none.
    #[prost(fixed32, tag = "1")]
    pub accepted: u32,
    /// Those hosts of the service's instances that have left the cluster map, which a service's partition cannot read. A
    /// host's id is never used again, so this cannot become wrong before the command is applied.
    #[prost(uint64, repeated, tag = "2")]
    pub removed_hosts: Vec<u64>,
}

impl SafetyCheck {
    /// The refusal of a command with these hazards, unless they are exactly those that the operator accepts.
    pub fn refusal<T: ToString>(&self, hazards: &[T], retains_data: bool) -> Option<String> {
        let token = token(hazards);
        if hazards.is_empty() || token == self.accepted {
            return None;
        }
        let outcome = if retains_data { RETAINS_DATA } else { "" };
        Some(format!(
            "{}; pass --force={token:08x} to proceed{outcome}",
            describe(hazards)
        ))
    }

    /// Like [`SafetyCheck::refusal`], for the hazards of one service.
    pub fn judge(&self, hazards: &[Hazard]) -> Option<String> {
        self.refusal(hazards, hazards.iter().any(Hazard::retains_data))
    }
}

/// Lists hazards for a message.
pub fn describe<T: ToString>(hazards: &[T]) -> String {
    let mut texts: Vec<String> = hazards.iter().take(NAMED_HAZARDS).map(T::to_string).collect();
    if hazards.len() > NAMED_HAZARDS {
        texts.push(format!("and {} more", hazards.len() - NAMED_HAZARDS));
    }
    texts.join("; ")
}

/// Identifies a list of hazards. It is never 0.
pub fn token<T: ToString>(hazards: &[T]) -> u32 {
    let texts: Vec<String> = hazards.iter().map(T::to_string).collect();
    (xxhash_rust::xxh3::xxh3_64(texts.join("\n").as_bytes()) as u32).max(1)
}
