//! Support for `holdfast dev`: the layout, processes and readiness of a local cluster.

pub mod child;
pub mod plan;
pub mod ready;
pub mod schedule;
pub mod secure;
