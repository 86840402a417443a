//! The deterministic state machine of one partition: MVCC key spaces, leases, sessions and, in partition 0, the
//! cluster's metadata. It computes changes and leaves all I/O to the caller. Services and entities are
//! [extensions](extension) in crates of their own.
//!
//! [`Machine::apply`] is synchronous and defined for every input. A rejected command
//! is not an error: its reply is a [`outcome::Refusal`]. `apply` fails only if `view` cannot be read or the
//! batch needs a newer build, and the replica then stops.
//!
//! This crate must never read a clock, draw a random number, do I/O, log, or iterate an unordered map.
//!
//! Invariant: two replicas that have applied the same log entries hold the same records and the same state
//! hash, even if they run different builds. The consistency check in `cluster` verifies this. Some message
//! strings are part of the state and cannot be reworded; the [`mod@apply`] module lists them.
//!
//! # Terms
//!
//! - **Key space**: the keys, history, leases and sessions of one namespace or one service. It behaves like
//!   one etcd and has its own sequence of revisions.
//! - **Partition clock**: a monotonic millisecond counter that advances only through the log. All deadlines
//!   use it. Wall-clock time is stored separately, for display and for calendar schedules.
//! - **Cluster map**: the nodes, partitions, namespaces and hosts recorded in partition 0, the meta
//!   partition.
//!
//! Start with [`command`] (the input), [`mod@apply`] (the transition function) and [`record`] (the stored
//! state). See also docs/design/state-machine.md.

pub mod apply;
pub mod command;
pub mod extension;
pub mod guard;
pub mod invariant;
pub mod memory;
pub mod outcome;
pub mod overlay;
pub mod query;
pub mod record;
pub mod replay;
pub mod restore;
pub mod testing;
pub mod transfer;
pub mod validation;
pub mod view;
pub mod week;
pub mod write_set;

pub use command::{Batch, Command};
pub use extension::Machine;
pub use memory::MemView;
pub use outcome::{Change, Effect, Event, EventKind, Events, LogPosition, Outcome, Reply};
pub use query::{Query, QueryResponse, execute_query};
pub use view::{ApplyError, View, ViewError};
pub use write_set::WriteSet;
