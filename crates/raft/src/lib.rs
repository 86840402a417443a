//! Multi-Raft on top of openraft: connects it to Holdfast's storage, peer transport and state machine. No
//! other crate depends on openraft.
//!
//! A [`Node`] runs all Raft groups of a process, and a [`Replica`] is the local member of one group. Raft
//! node ids are replica ids, which are never reused, so a replica that was wiped or copied cannot vote under
//! an id that has voted before.
//!
//! Invariants:
//!
//! - A proposal succeeds only after its entry has been applied locally.
//! - A proposal whose outcome is unknown is never retried.
//! - Linearizable reads use ReadIndex, never a leader lease.

mod bootstrap;
mod clock;
mod cold_start;
mod commit_hint;
mod config;
mod confirm;
pub mod convert;
mod disk_latency;
mod error;
mod fork;
mod groups;
mod listener;
mod log_store;
mod membership;
mod network;
mod node;
mod offers;
pub mod peer;
mod propose;
mod purge;
mod quiescence;
mod read;
mod reclaim;
mod replica;
mod runtime;
mod state_machine;
mod step_down;
mod storage_errors;
mod ticks;
pub mod types;

pub use bootstrap::GroupBootstrap;
pub use cold_start::{ColdStart, VoteWait};
pub use config::{NodeConfig, Retention, Timing};
pub use disk_latency::DiskLatencyMonitor;
pub use error::{MembershipError, ProposeError, RaftError, ReadError, RequestError};
pub use listener::{ApplyListener, LogHold, RequestHandler};
pub use log_store::ReplicaLog;
pub use network::{AvailableSpace, ByteRateLimiter, SnapshotReceiver};
pub use node::{Node, NodeStats};
pub use offers::SnapshotOffer;
pub use peer::{FRAME_BYTES_MAX, KnownPeer, PeerState, PeerStatus};
pub use propose::{Priority, Proposed};
pub use read::ReadPoint;
pub use replica::{CommittedBatch, CommittedLog, LogIndexes, LogTail, Replica, ReplicaStatus};
pub use state_machine::{ApplyProgress, ReplicaStopped, StateMachine};
pub use storage_errors::StorageErrorHandler;
