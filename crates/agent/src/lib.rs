//! The host agent: runs the instances that controllers assign to this host and reports their status.
//!
//! ```no_run
//! # async fn start() -> Result<(), agent::Error> {
//! let config = agent::Config {
//!     name: "host-1".into(),
//!     data_dir: "agent-data".into(),
//!     controllers: vec!["127.0.0.1:2379".into()],
//!     ..agent::Config::default()
//! };
//! agent::run(config, env::Env::production(), async { /* wait for a shutdown signal */ }).await
//! # }
//! ```
//!
//! **Level-triggered.** Every message from a controller carries the host's complete assignments for a
//! service, and every status report covers all of that service's instances. A lost message is therefore
//! superseded by the next. The next step depends only on the desired and the observed state (`step`), so an
//! agent that was killed resumes where it stopped.
//!
//! **Fencing.** Assignments carry a fencing token: the cluster's restore epoch, the service owner's epoch and
//! the service's generation. Assignments with a stale token are rejected (`service`).
//!
//! **At most once.** Each start of an instance has a monotonically increasing id. The id is persisted before
//! a driver sees it, and a driver launches each id at most once.
//!
//! **Data outlives assignments.** Omitting an instance only stops it. Its directory is retained and reported
//! until a controller names it for erasure or deletes the service (`agent::volumes`).
//!
//! **Each template has its own files.** Artifacts and `setup` fill a directory that no other version writes to
//! (`template`).
//!
//! **Roles are desired state.** For a member of a group, the agent probes the role, runs hooks until the
//! probe agrees with the assignment, and keeps the topology and rendered files up to date (`group`).
//!
//! **Static stability.** Without controllers, the agent keeps its last assignments, and restarts the
//! instances that exit (`attempts`). Instances also outlive the agent, so a systemd unit needs `KillMode=process`. The exit status of an instance started by an
//! earlier agent process is available only for tasks.
//!
//! Drivers start and stop instances. The built-in `exec` driver runs local processes. External drivers serve
//! `holdfast.driver.v1` and must pass the conformance [`suite`]. A driver whose instances run elsewhere, such as
//! in Pods, is a [`SandboxDriver`].

mod access;
mod agent;
mod artifact;
mod attempts;
mod backup;
mod cancel;
mod cluster;
mod command;
mod command_runner;
mod config;
mod devices;
mod digests;
mod disk;
mod docker;
mod drivers;
mod environment;
mod error;
mod exec;
mod expand;
mod files;
mod group;
mod links;
mod monitor;
mod ports;
mod privacy;
mod probe;
mod redact;
mod renewal;
mod sandbox;
mod secrets;
mod service;
pub mod shared;
pub mod shell;
mod start;
mod startup;
mod status;
mod step;
mod store;
pub mod suite;
mod task;
mod template;
mod utilization;
mod variables;
mod volume;

pub use access::{
    CommandInput, CommandOutputs, CommandStreams, InstanceAccess, Sample, UserCommand, while_running,
};
pub use agent::Stop;
pub use command::CommandSpec;
pub use command_runner::{CommandRunner, OutputSink};
pub use config::Config;
pub use docker::DockerDriver;
pub use drivers::{Drivers, RemoteDriver};
pub use error::Error;
pub use exec::sockets::parse_busy_ports;
pub use exec::user::{UserRestriction, create_account};
pub use exec::watchdog::run as run_watchdog;
pub use exec::{ExecDriver, LogRotation};
pub use files::FileError;
pub use monitor::Monitor;
pub use sandbox::{ResponseStream, SandboxDriver};
pub use start::StartId;
pub use startup::{Turn, run, run_kubernetes, run_monitored, run_with, run_with_runner};
pub use store::{FencingTokens, read_fencing_tokens};
