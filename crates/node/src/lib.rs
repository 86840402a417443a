//! The kernel of a controller: the cluster map, request routing, proposals, reads, admission control and the
//! process lifecycle. It names no feature. A feature crate adds its gRPC services, HTTP routes, metrics,
//! tasks and [`Hooks`] to a [`Registry`], and crate `server` decides which features a controller has.
//!
//! Start reading at [`lifecycle`] for startup and shutdown, and at [`route`] for the path of a request. The
//! top-level modules import each other without cycles, which `xtask tidy` checks.

mod admin;
mod admission;
mod attempt;
mod batcher;
mod bootstrap;
mod client_port;
mod client_refusal;
pub mod config;
mod connections;
mod core;
pub mod disk_guard;
mod error;
mod exporter;
pub mod fd_limit;
mod fork_guard;
pub mod gateway;
mod handover;
pub mod hashes;
mod hooks;
pub mod host;
mod http;
pub mod identity;
mod interceptor;
mod join;
mod key_space;
pub mod leaders;
pub mod lifecycle;
mod listener;
mod locate;
mod map_index;
pub mod meta;
pub mod metrics;
mod middleware;
mod peer_handler;
mod peers;
mod ports;
mod read_batch;
pub mod reads;
mod recent_writes;
mod registry;
mod renewals;
mod replica_health;
mod replicas;
pub mod report;
pub mod request;
pub mod require_leader;
pub mod route;
mod router;
pub mod rpc;
mod standing;
mod start_error;
pub mod status;
pub mod stores;
pub mod tls;
mod transfers;
mod upgrade;
mod window;

pub use self::core::Core;
pub use admission::BUSY_RETRY_MS;
pub use batcher::Batcher;
pub use client_port::LocalGrpc;
pub use config::Config;
pub use connections::Connections;
pub use error::ServerError;
pub use exporter::MetricsPage;
pub use hooks::{Hooks, PeerStream, StateSource};
pub use host::Host;
pub use http::Introspection;
pub use http::not_ready_reasons;
pub use interceptor::{Interceptor, Next};
pub use key_space::{KeySpace, command, meta_command};
pub use lifecycle::Node;
pub use meta::MetaWriter;
pub use recent_writes::RecentWrites;
pub use registry::Registry;
pub use renewals::Renewals;
pub use report::Alarm;
pub use route::{Proposed, Queried};
pub use start_error::StartError;
pub use tls::{ClientInfo, NodeTls};
pub use transfers::TransferThrottle;
