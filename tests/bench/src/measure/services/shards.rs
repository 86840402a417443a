//! A sharded service with roles, its endpoints, and the time of its failovers.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{Client, EndpointStream, ServiceName, v1};
use tokio::time::Instant;

use super::NAMESPACE;
use super::hosts::Hosts;
use crate::measure::wait_until;
use crate::{Options, progress};

/// Instances per shard.
pub(super) const INSTANCES: u32 = 5;
const SINGLE: &str = "single";
const FAILOVERS_PER_ROUND: usize = 7;
/// Pause before each failover. It is no multiple of the heartbeat period, so that all phases occur.
const PAUSE: Duration = Duration::from_millis(370);
const TIMEOUT: Duration = Duration::from_secs(300);

/// Like [`time_failovers`], in a temporary service of one shard. The hosts must run nothing else.
pub(super) async fn time_failovers_of_one_shard(
    options: &Options,
    client: &Client,
    hosts: &Hosts,
) -> anyhow::Result<Vec<f64>> {
    client
        .apply_service(single_shard())
        .await
        .context("apply the service")?;
    let mut endpoints = Subscriber::new(client, SINGLE, 1).await?;
    let times_ms = time_failovers(options, hosts, &mut endpoints).await?;
    let name = ServiceName::new(NAMESPACE, SINGLE);
    client
        .set_service_state(&name, v1::Desired::Deleted)
        .await
        .context("delete the service")?;
    wait_until("the service is gone", || hosts.incarnations().is_empty()).await?;
    Ok(times_ms)
}

/// Fails the primaries of random shards in turn. Returns the milliseconds until the subscriber has received each successor.
pub(super) async fn time_failovers(
    options: &Options,
    hosts: &Hosts,
    endpoints: &mut Subscriber,
) -> anyhow::Result<Vec<f64>> {
    let mut times_ms = Vec::new();
    for _ in 0..options.rounds * FAILOVERS_PER_ROUND {
        tokio::time::sleep(PAUSE).await;
        let shard = rand::random_range(0..endpoints.shards);
        let old = *endpoints
            .primaries
            .get(&shard)
            .context("the shard has no primary")?;
        ensure!(
            hosts.fail_instance(endpoints.space, old),
            "no host runs instance {old}"
        );
        // The report is sent only once this task yields.
        let start = Instant::now();
        let replaced =
            |endpoints: &Subscriber| endpoints.primaries.get(&shard).is_some_and(|new| *new != old);
        endpoints.wait("the shard has a new primary", replaced).await?;
        times_ms.push(start.elapsed().as_secs_f64() * 1000.0);
        endpoints
            .wait("the old primary has rejoined", Subscriber::is_complete)
            .await?;
    }
    progress(format!("  failovers in ms: {times_ms:.0?}"));
    Ok(times_ms)
}

/// The specification of a replicated, stateful component.
pub(super) fn component_spec() -> v1::Spec {
    let command = || vec!["true".to_owned()];
    let hook = v1::Hook {
        command: command(),
        ..v1::Hook::default()
    };
    let hooks = ["fence", "promote", "follow"].map(|name| (name.to_owned(), hook.clone()));
    v1::Spec {
        launch: Some(v1::Launch {
            command: command(),
            ports: vec![v1::Port {
                name: "data".to_owned(),
                port: 0,
            }],
            ..v1::Launch::default()
        }),
        scaling: Some(v1::Scaling {
            min: INSTANCES,
            max: INSTANCES,
            ..v1::Scaling::default()
        }),
        restarts: Some(v1::Restarts {
            max: Some(100),
            backoff_min_ms: 300,
            backoff_max_ms: 300,
            ..v1::Restarts::default()
        }),
        placement: Some(v1::Placement {
            anti_affinity: "host".to_owned(),
            ..v1::Placement::default()
        }),
        volume: Some(v1::VolumePolicy::default()),
        roles: Some(v1::Roles {
            acks: 1,
            probe: command(),
            ..v1::Roles::default()
        }),
        hooks: hooks.into_iter().collect(),
        ..v1::Spec::default()
    }
}

fn single_shard() -> v1::ApplyServiceRequest {
    let component = v1::Component {
        name: "data".to_owned(),
        shards: 1,
        spec: Some(component_spec()),
        ..v1::Component::default()
    };
    v1::ApplyServiceRequest {
        namespace: NAMESPACE.to_owned(),
        name: SINGLE.to_owned(),
        spec: Some(v1::Spec {
            components: vec![component],
            ..v1::Spec::default()
        }),
        ..v1::ApplyServiceRequest::default()
    }
}

/// The service's endpoints, as a load balancer sees them.
pub(super) struct Subscriber {
    stream: EndpointStream,
    pub(super) space: u32,
    shards: u32,
    /// The endpoints that have a role, by instance.
    members: HashMap<u64, v1::Endpoint>,
    /// The primary of each shard that has one.
    primaries: BTreeMap<u32, u64>,
}

impl Subscriber {
    /// Subscribes to a service of `shards` shards, and waits until all its instances are ready.
    pub(super) async fn new(client: &Client, service: &str, shards: u32) -> anyhow::Result<Subscriber> {
        let mut subscriber = Subscriber {
            stream: client
                .watch_endpoints(&ServiceName::new(NAMESPACE, service))
                .await?,
            space: 0,
            shards,
            members: HashMap::new(),
            primaries: BTreeMap::new(),
        };
        subscriber
            .wait("all instances are ready", Subscriber::is_complete)
            .await?;
        Ok(subscriber)
    }

    /// Whether every shard has its primary and all its replicas.
    pub(super) fn is_complete(&self) -> bool {
        self.primaries.len() == self.shards as usize
            && self.members.len() == (self.shards * INSTANCES) as usize
    }

    pub(super) fn incarnation(&self, instance: u64) -> Option<u64> {
        self.members.get(&instance).map(|endpoint| endpoint.incarnation)
    }

    /// The primary of each shard, or one of its replicas.
    pub(super) fn one_per_shard(&self, is_primary: bool) -> Vec<u64> {
        let members = self
            .members
            .values()
            .filter(|member| (member.role == "primary") == is_primary);
        let by_shard: BTreeMap<u32, u64> = members.map(|member| (member.shard, member.instance)).collect();
        by_shard.into_values().collect()
    }

    /// Applies changes until `condition` holds.
    pub(super) async fn wait(
        &mut self,
        what: &str,
        condition: impl Fn(&Subscriber) -> bool,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + TIMEOUT;
        while !condition(self) {
            let change = tokio::time::timeout_at(end, self.stream.next()).await;
            let primaries = self.primaries.len();
            let instances = self.members.len();
            let change = change.with_context(|| {
                format!("timed out waiting until {what}: {primaries} primaries, {instances} instances")
            })?;
            self.apply(change?.context("the endpoint stream ended")?);
        }
        Ok(())
    }

    fn apply(&mut self, change: v1::EndpointsChange) {
        self.space = change.space;
        if change.whole {
            self.members.clear();
            self.primaries.clear();
        }
        let changed = change.endpoints.iter().map(|endpoint| endpoint.instance);
        for instance in changed.chain(change.gone) {
            if let Some(v1::Endpoint { shard, .. }) = self.members.remove(&instance)
                && self.primaries.get(&shard) == Some(&instance)
            {
                self.primaries.remove(&shard);
            }
        }
        for endpoint in change
            .endpoints
            .iter()
            .filter(|endpoint| !endpoint.role.is_empty())
        {
            self.members.insert(endpoint.instance, endpoint.clone());
            if endpoint.role == "primary" {
                self.primaries.insert(endpoint.shard, endpoint.instance);
            }
        }
    }
}
