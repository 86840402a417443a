//! Cluster management: the `holdfast.v1.Cluster` service, and the reconcilers behind it. The leader of each
//! partition changes its Raft membership, compares its replicas, moves its slots, expires its leases and compacts its
//! history. The leader of the meta partition plans the placement of replicas and leaders, decides on splits and merges,
//! and raises the cluster version. Every node scrubs its own stores.
//!
//! Each reconcile pass starts from the cluster map and the observed state, so nothing here must survive a
//! restart.

mod balancer;
mod clocks;
mod consistency;
mod diagnostics;
mod doubts;
mod failed_targets;
mod housekeeping;
mod membership;
mod moves;
mod observe;
mod placement;
mod scrub;
mod service;
mod statistics;
mod survivability;
mod version;

use std::time::Duration;

use node::{KeySpace, Registry};

pub use balancer::BalancerConfig;
use consistency::compare;
pub use diagnostics::register_diagnostics;
pub use housekeeping::register_housekeeping;
pub use observe::{observed, without_stale_leaders};
use placement::{LeaderMove, balance_once};
pub use service::namespace::namespace_stats;

/// Registers the service and the reconcilers. Any role may read the status, which therefore names only the key spaces that
/// its caller `may_see`.
pub fn register(registry: &mut Registry<'_>, settings: &BalancerConfig, may_see: fn(&KeySpace) -> bool) {
    let core = registry.core;
    let limits = &registry.config.limits;
    let balancer = balancer::register(registry, settings, may_see);
    registry.grpc(service::server(core.clone(), balancer.clone()));
    statistics::register(registry);
    moves::register(registry);
    registry.task(membership::run(core.clone()));
    let gauges = survivability::Gauges::register(registry);
    registry.task(placement::run(core.clone(), balancer, gauges));
    registry.task(consistency::run(
        core.clone(),
        Duration::from_millis(limits.compare_replicas_ms),
    ));
    registry.task(scrub::run(core.clone(), Duration::from_millis(limits.scrub_ms)));
}
