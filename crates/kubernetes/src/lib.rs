//! The Kubernetes driver and the admission webhook. See `docs/design/kubernetes.md`.

mod client;
mod driver;
pub mod labels;
pub mod webhook;

pub use client::{ConnectError, allocatable, connect};
pub use driver::{DriverConfig, KubernetesDriver};
