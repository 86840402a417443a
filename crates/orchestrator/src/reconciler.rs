//! The service reconciler. The leader of each partition drives that partition's services towards their
//! desired state.
//!
//! Leadership can change at any step, so the reconciler is level-triggered, like a Kubernetes controller. An
//! event only marks a service for reconciliation. Each pass then starts from the replicated records and the
//! hosts' latest status reports.
//!
//! ```text
//! record change   --.                                    .--> Raft log (next step)
//! new leadership  --+--> requests --> queue --> pass ----+--> hosts (assignments)
//! host report     --'                   ^                |
//!                                       `--- requeue ----'
//! ```
//!
//! - `requests`: collects reconcile requests without blocking the sender.
//! - `queue`: orders services by deadline.
//! - `pass`: reconciles one service, and fences off earlier leaders.
//! - `assignments`, `cache`, `residents`: what a pass sends to hosts, and what it keeps for the next one.
//! - `rotation`, `recipe_update`: roll out new versions of secrets, and the fixes of recipes.
//! - `guard`: copies cluster policies to services, and audits the guard's events.
//! - `hosts`: the agents' connections and status reports.
//!
//! Invariants:
//!
//! - A step is committed before it has any external effect. Hosts are sent only committed state.
//! - A node runs at most one pass per service at a time.
//! - No state here is durable. The next leader resumes from the same records.
//!
//! See `docs/design/services.md`.

pub(crate) mod assignments;
pub mod backup;
mod cache;
pub mod drill;
mod errands;
mod failover_spans;
pub mod guard;
pub mod hosts;
pub mod lost_data;
mod metrics;
mod pass;
mod prerequisite;
mod queue;
mod recipe_update;
mod requests;
mod residents;
pub mod rotation;
pub(crate) mod routes;
pub(crate) mod topology;
pub mod wire;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use machine::record::meta::{Host, Site, SlotMap};
use node::Core;
use service_machine::policy::GuardPolicy;
use tokio::task::JoinSet;
use tokio::time::Instant;

use cache::ServiceCache;
use hosts::Hosts;
use queue::ReconcileQueue;
use requests::ReconcileRequests;

use crate::is_service;

/// Maximum number of services reconciled concurrently.
const MAX_CONCURRENT_PASSES: usize = 64;
/// Maximum interval between passes over a managed service, even if nothing triggers one.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before retrying a service that is not in the local cluster map yet.
const MAP_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay of the pass after a report in which only replication positions have advanced.
const ROUTINE_DELAY: Duration = Duration::from_millis(250);

/// State shared by the reconciler, the gRPC services and the kernel hooks.
#[derive(Default)]
pub struct ReconcilerState {
    /// Pending requests to reconcile services.
    pub requests: ReconcileRequests,
    /// The hosts that run instances.
    pub hosts: Arc<Hosts>,
    /// The backups in the repository.
    pub catalog: OnceLock<Arc<dyn backup::BackupCatalog>>,
    /// This node's copy of the access policy, which has the versions of secrets.
    pub store: OnceLock<std::sync::Weak<auth::Store>>,
    /// Counters for `/metrics`.
    pub metrics: metrics::ServiceMetrics,
    /// Traces of failovers and switchovers.
    pub failovers: failover_spans::FailoverSpans,
}

/// Reconciles the services whose partitions this node leads. Never returns.
pub async fn run(core: Arc<Core>, services: Arc<ReconcilerState>) {
    let mut scheduler = Scheduler {
        services: services.clone(),
        ..Scheduler::default()
    };
    let mut map = core.map_changed();
    loop {
        let next = scheduler.next_wakeup();
        tokio::select! {
            () = services.requests.wait() => {}
            Ok(()) = map.changed() => {
                scheduler.sync_hosts(&core);
                scheduler.sync_policies(&core);
                scheduler.sync_slots(&core);
            }
            () = tokio::time::sleep_until(next) => {}
            // A task that panicked has aborted the process.
            Some(Ok((service, wait, cache))) = scheduler.running.join_next() => scheduler.finish_pass(service, wait, cache),
        }
        scheduler.enqueue_requests(&core);
        scheduler.start_passes(&core);
    }
}

/// Decides when each service is reconciled, and runs the passes.
#[derive(Default)]
struct Scheduler {
    services: Arc<ReconcilerState>,
    /// The hosts in the cluster map when it was last read.
    hosts: Vec<Host>,
    sites: Vec<Site>,
    /// The guard's policies in the cluster map when it was last read.
    policies: Vec<GuardPolicy>,
    slots: SlotMap,
    /// The services whose partitions this node leads.
    queue: ReconcileQueue,
    /// Each pass returns its service and the delay until the next pass, or `None` if none is needed.
    running: JoinSet<(u32, Option<Duration>, ServiceCache)>,
    /// The caches of the services that are not in a pass, if they have components or wait for a secret.
    caches: BTreeMap<u32, ServiceCache>,
}

impl Scheduler {
    /// Evicts removed hosts. If any host or site was added, removed or changed, requests a pass over every service.
    fn sync_hosts(&mut self, core: &Core) {
        let services = &self.services;
        // Read this before the map. A host is registered before it connects, so one that is known here but
        // missing from the later map must have been removed.
        let known = services.hosts.known();
        let map = core.map();
        let hosts = &map.hosts;
        for host in known {
            if map.host(host).is_none() {
                services.hosts.remove(host);
            }
        }
        if self.hosts != *hosts {
            self.hosts = hosts.clone();
            services.requests.add_all();
        }
        let sites = &core.map().sites;
        if self.sites != *sites {
            self.sites = sites.clone();
            services.requests.add_all();
        }
    }

    /// Requests a pass over every service if a policy has changed.
    fn sync_policies(&mut self, core: &Core) {
        let policies = &core.map().guard_policies;
        if self.policies != *policies {
            self.policies.clone_from(policies);
            self.services.requests.add_all();
        }
    }

    /// Requests a pass over every service if slots have moved.
    fn sync_slots(&mut self, core: &Core) {
        let slots = &core.map().slots;
        if self.slots != *slots {
            self.slots.clone_from(slots);
            self.services.requests.add_all();
        }
    }

    fn next_wakeup(&self) -> Instant {
        let idle = Instant::now() + RESYNC_INTERVAL;
        if self.running.len() >= MAX_CONCURRENT_PASSES {
            return idle;
        }
        self.queue.next_deadline().unwrap_or(idle)
    }

    /// Moves the pending requests into the queue.
    fn enqueue_requests(&mut self, core: &Core) {
        let pending = self.services.requests.take();
        let now = Instant::now();
        for service in pending.services {
            self.queue.enqueue(service, now);
        }
        for service in pending.routine {
            self.queue.enqueue(service, now + ROUTINE_DELAY);
        }
        if pending.all || !pending.partitions.is_empty() {
            let is_requested = |partition| {
                if pending.all {
                    core.leads(partition)
                } else {
                    pending.partitions.contains(&partition)
                }
            };
            for space in core.key_spaces(|space| is_service(space) && is_requested(space.partition)) {
                self.queue.enqueue(space.id.0, now);
            }
        }
    }

    fn start_passes(&mut self, core: &Arc<Core>) {
        let now = Instant::now();
        while self.running.len() < MAX_CONCURRENT_PASSES
            && let Some(service) = self.queue.start_next(now)
        {
            match core.key_space_by_id(service).filter(is_service) {
                Some(space) => {
                    let core = core.clone();
                    let services = self.services.clone();
                    let mut cache = self.caches.remove(&service).unwrap_or_default();
                    self.running.spawn(async move {
                        let wait = pass::reconcile(&core, &services, &space, &mut cache).await;
                        (service, wait, cache)
                    });
                }
                None if core.is_key_space_deleted(service) => {
                    self.finish_pass(service, None, ServiceCache::default())
                }
                None => self.queue.finish(service, Some(now + MAP_RETRY_DELAY)),
            }
        }
    }

    fn finish_pass(&mut self, service: u32, wait: Option<Duration>, cache: ServiceCache) {
        if wait.is_some() && (cache.has_components() || cache.accepted.is_some()) {
            self.caches.insert(service, cache);
        } else {
            self.services.hosts.stop_tracking(service);
        }
        let next = wait.map(|wait| Instant::now() + wait.min(RESYNC_INTERVAL));
        self.queue.finish(service, next);
    }
}
