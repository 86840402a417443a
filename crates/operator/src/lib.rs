//! `holdfast operator`: manages services through `HoldfastService` resources, and maintains an installation of the Helm chart. See
//! `docs/design/operator.md`.
//!
//! It is an ordinary client of both APIs, and keeps nothing that a restart would lose. No failover depends on it.

mod admission;
mod aliases;
mod events;
pub mod installation;
mod reconcile;
mod resource;
mod status;
mod tenants;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use env::Env;
use futures::StreamExt;
use holdfast_client::{Credentials, v1};
use k8s_openapi::api::core::v1::Service;
use kube::api::DynamicObject;
use kube::{Api, ResourceExt};
use kubernetes::{Cache, labels};
use tokio::time::sleep;

use events::Events;
use reconcile::Memory;
pub use status::Progress;
use tenants::Tenants;

/// Interval at which the resources are checked for work that is due.
const TICK: Duration = Duration::from_millis(500);
/// Maximum number of resources that are reconciled concurrently.
const CONCURRENT_RESOURCES: usize = 16;

/// The operator's settings.
#[derive(Clone)]
pub struct Config {
    /// The site of this Kubernetes cluster, which tells its resources from their copies in others.
    pub site: String,
    /// The Kubernetes namespace of the agent's Pods and Services.
    pub instance_namespace: String,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// The controllers' addresses.
    pub endpoints: Vec<String>,
    /// How to verify the controllers. Each tenant's token is added to them.
    pub credentials: Credentials,
    /// Judges a service at a time in milliseconds since the Unix epoch, as `--wait` does.
    pub progress: fn(&v1::ServiceView, u64) -> Progress,
}

/// Reconciles the resources, and reviews their changes.
pub struct Operator {
    config: Config,
    env: Env,
    client: kube::Client,
    events: Events,
    tenants: Tenants,
    /// The agent's Services.
    listeners: Cache<Service>,
    /// Their aliases in the resources' namespaces.
    aliases: Cache<Service>,
}

impl Operator {
    /// Waits until the Secrets and the Services have been listed.
    pub async fn start(config: Config, env: Env, client: kube::Client) -> Arc<Operator> {
        let listeners = Api::namespaced(client.clone(), &config.instance_namespace);
        Arc::new(Operator {
            tenants: Tenants::start(&client, &config).await,
            listeners: Cache::start(listeners, (), labels::HOST).await,
            aliases: Cache::start(Api::all(client.clone()), (), aliases::LABEL).await,
            events: Events::new(&client),
            config,
            env,
            client,
        })
    }

    /// Reconciles the resources, forever.
    pub async fn run(&self) {
        let kind = resource::kind();
        let resources = Cache::start(
            Api::<DynamicObject>::all_with(self.client.clone(), &kind),
            kind,
            "",
        )
        .await;
        let mut memories: BTreeMap<String, Memory> = BTreeMap::new();
        loop {
            let steps = resources.objects().into_iter().map(|object| {
                let uid = object.uid().unwrap_or_default();
                let mut memory = memories.remove(&uid).unwrap_or_default();
                async move {
                    self.reconcile_if_due(&object, &mut memory).await;
                    (uid, memory)
                }
            });
            let steps: Vec<_> = steps.collect();
            memories = futures::stream::iter(steps)
                .buffer_unordered(CONCURRENT_RESOURCES)
                .collect()
                .await;
            sleep(TICK).await;
        }
    }
}
