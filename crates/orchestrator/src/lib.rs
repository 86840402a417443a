//! Service orchestration. Module `service` is the API through which users declare services, `agents` is the
//! API for hosts, and `reconciler` drives each service towards its desired state on the leader of its
//! partition.

mod agents;
mod capacity;
mod reconciler;
mod service;

use std::sync::{Arc, Weak};

use auth::Authorizer;
use machine::record::meta::service_of;
use machine::{Effect, Outcome};
use node::leaders::Leaders;
use node::{Hooks, KeySpace, Registry};
use proto::peer::NodeReport;
use types::PartitionId;
use watch::Hub;

use reconciler::ReconcilerState;
pub use reconciler::backup::{BackupCatalog, FinishedBackup};
pub use service::Service;

/// Registers the gRPC services and the reconciler. Returns a handle through which a restore creates services.
pub fn register(registry: &mut Registry<'_>, hub: &Arc<Hub>, authorizer: &Arc<Authorizer>) -> Service {
    let core = registry.core;
    let services = Arc::new(ReconcilerState::default());
    registry.hooks(Arc::new(OrchestratorHooks {
        services: services.clone(),
        leaders: core.leaders().clone(),
        authorizer: Arc::downgrade(authorizer),
    }));
    let store = authorizer.store().clone();
    // The core owns the hooks, so a strong reference would keep a stopped controller's storage open.
    services.store.get_or_init(|| Arc::downgrade(&store));
    let api = service::register(registry, hub.clone(), services.clone(), store.clone());
    registry.task(reconciler::rotation::watch_secrets(store, services.clone()));
    registry.grpc(agents::server(core.clone(), services.clone(), api.clone()));
    services.metrics.register(registry.metrics());
    let state = services.clone();
    registry.collector(move |core, page| state.metrics.collect(core, &state, page));
    registry.task(reconciler::run(core.clone(), services));
    api
}

struct OrchestratorHooks {
    services: Arc<ReconcilerState>,
    leaders: Arc<Leaders>,
    authorizer: Weak<Authorizer>,
}

impl Hooks for OrchestratorHooks {
    fn applied(&self, partition: PartitionId, outcome: &Arc<Outcome>) {
        let is_leader = || self.leaders.get(partition).is_local;
        for effect in &outcome.effects {
            match effect {
                Effect::ServiceChanged { namespace } if is_leader() => {
                    self.services.requests.add_service(*namespace);
                }
                Effect::Guard { namespace, events } if is_leader() => {
                    self.services.metrics.record_guard(events);
                    if let Some(authorizer) = self.authorizer.upgrade() {
                        reconciler::guard::audit(&authorizer, *namespace, events);
                    }
                }
                _ => {}
            }
        }
    }

    fn leadership_changed(&self, partition: PartitionId, leading: bool) {
        if leading {
            self.services.requests.add_partition(partition);
        }
    }

    fn report(&self, report: &mut NodeReport) {
        report.hosts = self.services.hosts.connected();
    }

    fn problems(&self, _: &std::collections::BTreeMap<types::NodeId, NodeReport>) -> Vec<String> {
        let hosts = &self.services.hosts;
        let connections = hosts
            .connected()
            .into_iter()
            .filter_map(|host| hosts.connection(host));
        let orphans = connections.flat_map(|connection| connection.orphans());
        match orphans.map(|orphan| orphan.running).sum::<u32>() {
            0 => Vec::new(),
            running => vec![format!(
                "hosts run {running} instances that this cluster has not assigned; see `holdfast host orphans`"
            )],
        }
    }

    fn draining(&self) {
        self.services.hosts.close_all();
    }
}

/// Whether a key space belongs to a service.
fn is_service(space: &KeySpace) -> bool {
    service_of(&space.name).is_some()
}

/// The namespace and the name of the service that owns a key space.
fn service_name(space: &KeySpace) -> (&str, &str) {
    service_of(&space.name).unwrap_or((&space.name, ""))
}
