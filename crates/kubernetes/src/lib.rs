//! The Kubernetes driver, the turns of its agents, and the admission webhook. See `docs/design/kubernetes.md`.

mod agents;
mod cache;
mod client;
mod driver;
pub mod labels;
mod names;
pub mod webhook;

pub use agents::Agents;
pub use cache::Cache;
pub use client::{ConnectError, allocatable, connect};
pub use driver::{DriverConfig, KubernetesDriver, api};
