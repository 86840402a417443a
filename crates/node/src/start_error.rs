//! Errors that prevent a node from starting.

use storage::OpenError;

use crate::config::InvalidSetting;
use crate::identity::IdentityError;
use crate::join::JoinError;

/// The reason that a controller failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("invalid configuration: {}", join_errors(.0))]
    Config(Vec<InvalidSetting>),
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A port cannot be bound.
    #[error("cannot bind {address}: {source}; check {config_key}")]
    Listen {
        /// The configuration key that sets the address.
        config_key: &'static str,
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The data directory has no identity, and there is no cluster to join.
    #[error(
        "{0} has no node identity; to add this host to a cluster, also after it was reinstalled, set cluster.join or --join. \
         Only if there is no cluster yet, create one with 'holdfast init'"
    )]
    NoIdentity(String),
    /// Joining the cluster failed.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The stores cannot be opened.
    #[error(transparent)]
    Storage(#[from] OpenError),
    /// The log is damaged, and no other node has a copy.
    #[error(
        "{0}. This is the cluster's only controller, so no other can replace its data. Keep its data directory, and use \
         `holdfast restore`, or `holdfast recover` to keep the writes before the damage"
    )]
    OnlyLogDamaged(String),
    /// Raft cannot be started.
    #[error("cannot start Raft: {0}")]
    Raft(#[from] raft::RaftError),
}

fn join_errors(faults: &[InvalidSetting]) -> String {
    let lines: Vec<String> = faults.iter().map(InvalidSetting::to_string).collect();
    lines.join("; ")
}
