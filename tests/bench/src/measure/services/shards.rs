//! Failover time in a service with thousands of shards, compared with a service of one shard.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{Client, EndpointStream, ServiceName, v1};
use tokio::time::Instant;

use super::hosts::Hosts;
use super::{NAMESPACE, PARTITIONS};
use crate::measure::median;
use crate::report::{Section, Target, medians, row};
use crate::system::{Kind, System};
use crate::{Options, process, progress};

pub(super) const HOSTS: u64 = 100;
/// Instances per shard.
pub(super) const INSTANCES: u32 = 5;
const FAILOVERS_PER_ROUND: usize = 7;
/// Pause before each failover. It is no multiple of the heartbeat period, so that all phases occur.
const PAUSE: Duration = Duration::from_millis(370);
const TIMEOUT: Duration = Duration::from_secs(300);

/// The results for one service.
struct Results {
    created_s: f64,
    failovers_ms: Vec<f64>,
    /// Maximum over the controllers, during the failovers.
    cpu_percent: f64,
    /// Maximum over the controllers.
    memory_mb: f64,
}

/// Measures both services, each on a new cluster.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let shards = options.shards;
    let one = measure(options, 1).await?;
    let many = measure(options, shards).await?;
    let ratio = median(many.failovers_ms.clone()) / median(one.failovers_ms.clone());
    let label = |label: &str| format!("{shards} shards, {label}");
    let ready = label("from `apply` to all instances ready");
    let rows = vec![
        medians("1 shard, failover", "ms", &one.failovers_ms, &[], Target::None),
        medians(&label("failover"), "ms", &many.failovers_ms, &[], Target::None),
        row(
            &label("failover relative to one shard"),
            "x",
            ratio,
            Target::AtMost(2.0),
        ),
        row(&ready, "s", many.created_s, Target::None),
        row(&label("CPU"), "% of a core", many.cpu_percent, Target::None),
        row(&label("memory"), "MB", many.memory_mb, Target::None),
    ];
    let note = format!(
        "One service with {INSTANCES} instances per shard on {HOSTS} simulated hosts, which speak the agent \
         protocol but run nothing. Every instance reports a new replication position each second, and its \
         role hooks take no time, so the figures are the controllers' share of a failover. The time runs from \
         the report that a primary has exited until an endpoint subscriber receives its successor, for {} \
         failovers in a row. CPU and memory are the maximum over the controllers during the failovers. \
         Command: `make bench ONLY=shards`.",
        one.failovers_ms.len()
    );
    Ok(Section {
        title: "Failover among many shards".to_string(),
        note,
        rows,
    })
}

async fn measure(options: &Options, shards: u32) -> anyhow::Result<Results> {
    progress(format!("shards: {shards} of {INSTANCES} instances"));
    let partitions = PARTITIONS;
    let system = System::start(options, Kind::Holdfast { partitions }).await?;
    let hosts = Hosts::start(&system.endpoints, HOSTS).await?;
    let client = Client::new(&system.endpoints, holdfast_client::Options::default())?;
    let start = Instant::now();
    client
        .apply_service(request(shards))
        .await
        .context("apply the service")?;
    let mut endpoints = Subscriber {
        stream: client
            .watch_endpoints(&ServiceName::new(NAMESPACE, "sharded"))
            .await?,
        space: 0,
        shards: HashMap::new(),
        primaries: BTreeMap::new(),
    };
    let all_ready = |endpoints: &Subscriber| {
        endpoints.primaries.len() == shards as usize
            && endpoints.shards.len() == (shards * INSTANCES) as usize
    };
    endpoints.wait("all instances are ready", all_ready).await?;
    let created_s = start.elapsed().as_secs_f64();
    progress(format!("  ready after {created_s:.1} s"));
    let each_node = |read: fn(u32) -> anyhow::Result<f64>| -> anyhow::Result<Vec<f64>> {
        system.pids.iter().map(|pid| read(*pid)).collect()
    };
    let began = Instant::now();
    let cpu_before = each_node(process::cpu_seconds)?;
    let mut failovers_ms = Vec::new();
    for _ in 0..options.rounds * FAILOVERS_PER_ROUND {
        tokio::time::sleep(PAUSE).await;
        failovers_ms.push(fail_over(&hosts, &mut endpoints, rand::random_range(0..shards)).await?);
        endpoints.wait("the old primary has rejoined", all_ready).await?;
    }
    progress(format!("  failovers in ms: {failovers_ms:.0?}"));
    let cpu = each_node(process::cpu_seconds)?.into_iter().zip(cpu_before);
    let cpu_s = cpu.map(|(after, before)| after - before).fold(0.0, f64::max);
    let memory_mb = each_node(|pid| Ok(process::resident_bytes(pid)? as f64 / 1e6))?;
    let results = Results {
        created_s,
        failovers_ms,
        cpu_percent: cpu_s * 100.0 / began.elapsed().as_secs_f64(),
        memory_mb: memory_mb.into_iter().fold(0.0, f64::max),
    };
    drop(hosts);
    system.stop().await?;
    Ok(results)
}

/// Fails a shard's primary. Returns the milliseconds until the subscriber receives another one.
async fn fail_over(hosts: &Hosts, endpoints: &mut Subscriber, shard: u32) -> anyhow::Result<f64> {
    let old = *endpoints
        .primaries
        .get(&shard)
        .context("the shard has no primary")?;
    let start = Instant::now();
    ensure!(
        hosts.fail_instance(endpoints.space, old),
        "no host runs instance {old}"
    );
    let replaced = |endpoints: &Subscriber| endpoints.primaries.get(&shard).is_some_and(|new| *new != old);
    endpoints.wait("the shard has a new primary", replaced).await?;
    Ok(start.elapsed().as_secs_f64() * 1000.0)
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

fn request(shards: u32) -> v1::ApplyServiceRequest {
    let component = v1::Component {
        name: "data".to_owned(),
        shards,
        spec: Some(component_spec()),
        ..v1::Component::default()
    };
    v1::ApplyServiceRequest {
        namespace: NAMESPACE.to_owned(),
        name: "sharded".to_owned(),
        spec: Some(v1::Spec {
            components: vec![component],
            ..v1::Spec::default()
        }),
        ..v1::ApplyServiceRequest::default()
    }
}

/// The service's endpoints, as a load balancer sees them.
struct Subscriber {
    stream: EndpointStream,
    space: u32,
    /// The shard of each instance that has a role.
    shards: HashMap<u64, u32>,
    /// The primary of each shard that has one.
    primaries: BTreeMap<u32, u64>,
}

impl Subscriber {
    /// Applies changes until `condition` holds.
    async fn wait(&mut self, what: &str, condition: impl Fn(&Subscriber) -> bool) -> anyhow::Result<()> {
        let end = Instant::now() + TIMEOUT;
        while !condition(self) {
            let change = tokio::time::timeout_at(end, self.stream.next()).await;
            let primaries = self.primaries.len();
            let instances = self.shards.len();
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
            self.shards.clear();
            self.primaries.clear();
        }
        let changed = change.endpoints.iter().map(|endpoint| endpoint.instance);
        for instance in changed.chain(change.gone) {
            if let Some(shard) = self.shards.remove(&instance)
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
            self.shards.insert(endpoint.instance, endpoint.shard);
            if endpoint.role == "primary" {
                self.primaries.insert(endpoint.shard, endpoint.instance);
            }
        }
    }
}
