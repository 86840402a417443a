//! Client workloads for fault-injection tests, each with the checker for its history.
//!
//! The simulator and the Jepsen-style tests run the same workloads. To add one, create a module and register
//! it in `workloads!` below.
//!
//! An operation that may have taken effect must never be recorded as failed (see [`record`]).

pub mod append;
pub mod archive;
pub mod artifacts;
pub mod balancer;
pub mod bank;
pub mod client;
pub mod compact;
pub mod continuity;
pub mod counter;
pub mod entities;
pub mod etcd;
pub mod groups;
pub mod hosts;
pub mod identity;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod log;
pub mod moves;
pub mod outages;
pub mod process;
pub mod random;
pub mod record;
pub mod register;
pub mod services;
pub mod set;
pub mod sites;
pub mod snapshots;
pub mod space;
pub mod tasks;
pub mod unique;
pub mod watch;

use std::sync::Arc;

use async_trait::async_trait;
use checker::Verdict;
use checker::page::Failure;

pub use client::{Client, ClientContext};
use record::DynRecorder;

/// The workloads that add hosts, settings or kinds of fault, or that need moves to be of use. With real processes, they run only if they are named.
pub const ON_REQUEST: &[&str] = &[
    archive::NAME,
    balancer::NAME,
    continuity::NAME,
    entities::NAME,
    outages::NAME,
];

/// A violation, or an inconclusive check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Describes the problem.
    pub text: String,
    /// The location in the history, if the checker can identify one.
    pub at: Option<Failure>,
}

impl Finding {
    /// Creates a finding without a location.
    pub fn new(text: String) -> Finding {
        Finding { text, at: None }
    }

    /// Creates a finding about `key` at the operation with the given history index.
    pub fn at(key: &str, operation: usize, text: &str) -> Finding {
        Finding {
            text: format!("{key}: operation {operation}: {text}"),
            at: Some(Failure {
                key: key.to_owned(),
                operation,
                ..Failure::default()
            }),
        }
    }

    /// Creates a finding for an inconclusive check, which fails the run too. The Jepsen harness recognizes it
    /// by the text `undecided: `.
    pub fn undecided(reason: &str) -> Finding {
        Finding::new(format!("undecided: {reason}"))
    }

    /// Converts a verdict to findings. A valid verdict has none.
    pub fn from_verdict<V>(verdict: Verdict<Vec<V>>, to_finding: impl FnMut(V) -> Finding) -> Vec<Finding> {
        match verdict {
            Verdict::Valid => Vec::new(),
            Verdict::Unknown(reason) => vec![Finding::undecided(&reason)],
            Verdict::Violated(found) => found.into_iter().map(to_finding).collect(),
        }
    }
}

/// Operation counts by outcome. A run without successful operations proves nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Operations that succeeded.
    pub ok: u64,
    /// Operations that definitely had no effect.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
}

/// A kind of client load, with its own history.
#[async_trait]
pub trait Workload: Send + Sync + 'static {
    /// The name used on the command line and in file names.
    fn name(&self) -> &'static str;
    /// Whether the workload reconfigures the cluster, which cannot converge until it stops.
    fn reconfigures_cluster(&self) -> bool {
        false
    }
    /// The namespace that the workload uses exclusively.
    fn namespace(&self) -> &'static str {
        self.name()
    }
    /// Whether the workload's requests go to the meta partition instead of its namespace's partition.
    fn uses_meta_partition(&self) -> bool {
        false
    }
    /// Sets up the initial state before any client starts. Retried until it succeeds.
    async fn prepare(&self, _client: &Client) -> Result<(), tonic::Status> {
        Ok(())
    }
    /// Runs one client until it is told to stop.
    async fn work(&self, client: Client);
    /// Performs the final reads after all faults have been healed. Retried until it succeeds.
    async fn finish(&self, _client: &Client) -> Result<(), String> {
        Ok(())
    }
    /// Returns the recorded history and its checker.
    fn recorder(&self) -> &dyn DynRecorder;
}

/// Registers the workloads under their module names.
macro_rules! workloads {
    ($($module:ident::$workload:ident,)*) => {
        /// The names of all workloads.
        pub const NAMES: &[&str] = &[$(stringify!($module)),*];

        /// Creates a new instance of the named workload.
        pub fn named(name: &str) -> Option<Arc<dyn Workload>> {
            $(if name == stringify!($module) {
                return Some(Arc::<$module::$workload>::default());
            })*
            None
        }
    };
}

workloads! {
    append::Append,
    archive::Archive,
    balancer::Balancer,
    bank::Bank,
    compact::Compaction,
    continuity::Continuity,
    counter::Counter,
    entities::Entities,
    groups::Groups,
    kv::Kv,
    lease::Leases,
    lock::Locks,
    moves::Moves,
    outages::Outages,
    register::Registers,
    services::Services,
    set::Set,
    sites::Sites,
    snapshots::Snapshots,
    tasks::Tasks,
    unique::Unique,
    watch::Watches,
}
