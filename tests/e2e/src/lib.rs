//! Shared harness for black-box tests of the `holdfast` binary.
//!
//! Nothing here links the server. A cluster consists of real processes, which are killed with real signals.

pub mod cli;
pub mod cluster;
pub mod daemon;
pub mod demo;
pub mod etcd;
pub mod fake_agent;
pub mod http;
pub mod load;
pub mod native;
pub mod net;
pub mod raw;
pub mod retry;
pub mod s3;
pub mod secure;
pub mod tool;
pub mod until;
pub mod volume;

pub use cluster::Cluster;
pub use retry::retry;
pub use until::{until, until_conclusive};
