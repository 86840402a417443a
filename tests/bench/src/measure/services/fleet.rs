//! One service with thousands of shards over many sites: the time to plan an update, to roll it out, and to decide
//! on an eviction.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use holdfast_client::v1;
use holdfast_client::v1::changes_client::ChangesClient;
use holdfast_client::v1::guard_client::GuardClient;
use holdfast_client::v1::services_client::ServicesClient;
use holdfast_client::v1::sites_client::SitesClient;
use rand::seq::SliceRandom;
use testkit::Wait;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use super::hosts::Hosts;
use super::shards::{INSTANCES, component_spec};
use super::{NAMESPACE, PARTITIONS};
use crate::measure::{SETUP_TIMEOUT, largest, median, wait_until};
use crate::report::{Row, Section, medians, row};
use crate::system::{NODES, Setup, System};
use crate::{Options, process, progress};

pub(super) const SERVICE: &str = "fleet";
const HOSTS: u64 = 100;
pub(super) const SITES: u64 = 10;
/// The share of all instances that may be unavailable.
const TOTAL_PERCENT: u32 = 5;
/// The share of a site's instances that may be unavailable.
const SITE_PERCENT: u32 = 10;
/// The share of the shards in the first wave. With one instance each, they use up the total budget.
const FIRST_WAVE_PERCENT: u32 = TOTAL_PERCENT * INSTANCES;
/// The rollout counts as stuck after this multiple of its ideal time, plus [`SETUP_TIMEOUT`].
const TIMEOUT_FACTOR: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
/// The maximum number of evictions, each of another instance.
const EVICTIONS: usize = 1000;
const EVICTIONS_PER_SECOND: u32 = 40;

/// The cluster under test.
pub struct Fleet {
    /// The controllers.
    pub system: System,
    pub(super) hosts: Hosts,
    /// One channel to each controller.
    pub(super) channels: Vec<Channel>,
    shards: u32,
}

/// Creates the service on a new cluster and takes the three measurements.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let shards = options.shards;
    let start_s = options.start_seconds;
    let fleet = Fleet::create(options).await?;
    let start_time = Duration::from_secs(start_s.into());
    fleet.hosts.set_start_time(start_time);
    let mut rows = fleet.preview(options.rounds).await?;
    rows.extend(fleet.roll_out(start_time * ideal_starts(shards)).await?);
    rows.extend(fleet.evict().await?.rows());
    fleet.stop().await?;
    let note = format!(
        "One service with {shards} shards of {INSTANCES} instances on {HOSTS} simulated hosts in {SITES} sites. The \
         hosts speak the agent protocol but run nothing: an instance is ready {start_s} s after its start, and stops \
         and role hooks take no time. The guard lets one instance per shard, {SITE_PERCENT}% per site and \
         {TOTAL_PERCENT}% in total be unavailable. An update restarts every instance, with a switchover in each \
         shard, in two waves: {FIRST_WAVE_PERCENT}% of the shards and the rest. Its plan is timed as a call of \
         `Changes.Preview`, including the transfer of all steps. The rollout runs once, from `apply` until the plan \
         is done. Its ideal time is the sum over the waves of `start time * max(instances per shard, ceil(instances \
         in the wave / total limit))`, which leaves no time for switchovers or for the controllers. Afterwards, \
         `Guard.Admit` is called for up to {EVICTIONS} random instances at a fixed {EVICTIONS_PER_SECOND} calls per \
         second, through all controllers in turn, while the admitted instances restart. Command: \
         `make bench ONLY=fleet`."
    );
    Ok(Section {
        title: "Change plans and the guard over many sites".to_string(),
        note,
        rows,
    })
}

/// The fewest consecutive starts in which the limits allow all instances to restart.
fn ideal_starts(shards: u32) -> u32 {
    let share = |total: u32, percent: u32| (total * percent / 100).max(1);
    let limit = share(shards * INSTANCES, TOTAL_PERCENT);
    let first = share(shards, FIRST_WAVE_PERCENT);
    let waves = [first, shards - first].into_iter().filter(|shards| *shards > 0);
    waves
        .map(|shards| (shards * INSTANCES).div_ceil(limit).max(INSTANCES))
        .sum()
}

fn site_name(number: u64) -> String {
    format!("site-{}", number % SITES)
}

impl Fleet {
    /// Starts a cluster, and returns once all instances of the service are ready.
    pub async fn create(options: &Options) -> anyhow::Result<Fleet> {
        let fleet = Fleet::start(options, None, options.shards, HOSTS).await?;
        fleet.place().await?;
        Ok(fleet)
    }

    /// Starts a cluster and its hosts, without the service. It runs `program`, or else the build under test.
    pub(super) async fn start(
        options: &Options,
        program: Option<PathBuf>,
        shards: u32,
        hosts: u64,
    ) -> anyhow::Result<Fleet> {
        progress(format!(
            "fleet: {shards} shards of {INSTANCES} instances on {hosts} hosts"
        ));
        let setup = Setup {
            program,
            ..Setup::new(NODES, PARTITIONS)
        };
        let system = System::start_holdfast(options, &setup).await?;
        let mut channels = Vec::new();
        for endpoint in &system.endpoints {
            channels.push(
                Endpoint::from_shared(format!("http://{endpoint}"))?
                    .connect()
                    .await?,
            );
        }
        for number in 0..SITES {
            let site = v1::PutSiteRequest {
                name: site_name(number),
                ..v1::PutSiteRequest::default()
            };
            SitesClient::new(channels[0].clone())
                .put(site)
                .await
                .context("add a site")?;
        }
        let labels = |number| BTreeMap::from([("site".to_owned(), site_name(number))]);
        let start = Instant::now();
        let hosts = Hosts::start_labelled(&system.endpoints, hosts, labels).await?;
        progress(format!("  hosts attached after {:.1?}", start.elapsed()));
        Ok(Fleet {
            system,
            hosts,
            channels,
            shards,
        })
    }

    /// Creates the service, and returns the time until all its instances are ready.
    pub(super) async fn place(&self) -> anyhow::Result<Duration> {
        let start = Instant::now();
        self.apply(1).await?;
        self.wait_until_good(1, 3 * SETUP_TIMEOUT).await?;
        progress(format!("  ready after {:.1?}", start.elapsed()));
        Ok(start.elapsed())
    }

    /// Pauses a plan, and waits for the steps that have begun.
    pub(super) async fn pause(&self, plan: u64) -> anyhow::Result<()> {
        let request = v1::ChangeRequest {
            namespace: NAMESPACE.to_owned(),
            name: SERVICE.to_owned(),
            id: plan,
        };
        ChangesClient::new(self.channels[0].clone())
            .pause(request)
            .await
            .context("pause the update")?;
        self.hosts.wait_ready(self.instances() as usize).await
    }

    /// The number of instances of the service.
    pub fn instances(&self) -> u32 {
        self.shards * INSTANCES
    }

    /// Applies an update, and returns the id of its plan once instances are restarting.
    pub async fn start_update(&self, start_time: Duration) -> anyhow::Result<u64> {
        self.hosts.set_start_time(start_time);
        self.apply(2).await?;
        wait_until("the update has begun", || {
            self.hosts.ready() < self.instances() as usize
        })
        .await?;
        Ok(self.open_plan().await?.context("the update has no plan")?.id)
    }

    /// Disconnects the hosts and stops the cluster.
    pub async fn stop(self) -> anyhow::Result<()> {
        drop(self.hosts);
        self.system.stop().await
    }

    pub(super) async fn apply(&self, version: u64) -> anyhow::Result<()> {
        let request = v1::ApplyServiceRequest {
            namespace: NAMESPACE.to_owned(),
            name: SERVICE.to_owned(),
            spec: Some(spec(self.shards, version)),
            ..v1::ApplyServiceRequest::default()
        };
        let applied = ServicesClient::new(self.channels[0].clone()).apply(request).await;
        applied.map(drop).context("apply the service")
    }

    /// Waits until all instances are ready, `version` is the last good one, and no plan is open. It asks the
    /// controllers only while all instances are ready, so as not to add to their load.
    pub(super) async fn wait_until_good(&self, version: u64, timeout: Duration) -> anyhow::Result<()> {
        let mut reported = Instant::now();
        let check = async || {
            let ready = self.hosts.ready();
            if reported.elapsed() > PROGRESS_INTERVAL {
                let starts: u64 = self.hosts.incarnations().values().sum();
                progress(format!("  {ready} instances are ready, {starts} starts in total"));
                reported = Instant::now();
            }
            let is_good = ready == (self.shards * INSTANCES) as usize
                && self.status().await?.good == version
                && self.open_plan().await?.is_none();
            anyhow::Ok(is_good.then_some(()))
        };
        if Wait::up_to(timeout)
            .every(POLL_INTERVAL)
            .poll(check)
            .await?
            .is_none()
        {
            let ready = self.hosts.ready();
            let status = self.status().await?;
            let plan = self.open_plan().await?;
            bail!("version {version} timed out after {timeout:?} with {ready} ready: {status:?}, {plan:?}");
        }
        Ok(())
    }

    async fn status(&self) -> anyhow::Result<v1::ServiceStatus> {
        let request = v1::ListServicesRequest {
            namespace: NAMESPACE.to_owned(),
        };
        let mut client = ServicesClient::new(self.channels[0].clone()).max_decoding_message_size(usize::MAX);
        let services = client.list(request).await?.into_inner().services;
        let view = services.into_iter().find(|view| view.name == SERVICE);
        view.and_then(|view| view.service?.status)
            .context("the service is not listed")
    }

    /// The plan in progress.
    pub async fn open_plan(&self) -> anyhow::Result<Option<v1::ChangePlan>> {
        let request = v1::ServiceRequest {
            namespace: NAMESPACE.to_owned(),
            name: SERVICE.to_owned(),
        };
        let plans = ChangesClient::new(self.channels[0].clone())
            .list(request)
            .await?
            .into_inner()
            .plans;
        Ok(plans.into_iter().find(|plan| plan.ended_wall_ms == 0))
    }

    async fn preview(&self, rounds: usize) -> anyhow::Result<Vec<Row>> {
        let mut times_s = Vec::new();
        let mut steps = 0;
        for channel in self.channels.iter().cycle().take(rounds * self.channels.len()) {
            let request = v1::PreviewChangeRequest {
                namespace: NAMESPACE.to_owned(),
                name: SERVICE.to_owned(),
                spec: Some(spec(self.shards, 2)),
                ..v1::PreviewChangeRequest::default()
            };
            let mut client = ChangesClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
            let start = Instant::now();
            let plan = client
                .preview(request)
                .await
                .context("preview the update")?
                .into_inner();
            times_s.push(start.elapsed().as_secs_f64());
            let restarts = plan.steps.iter().filter(|step| step.action == "restart").count();
            ensure!(
                restarts == (self.shards * INSTANCES) as usize,
                "the plan has {restarts} restarts"
            );
            steps = plan.steps.len();
        }
        let label = format!("plan of {steps} steps");
        Ok(vec![medians(&label, "s", &times_s, &[])])
    }

    async fn roll_out(&self, ideal: Duration) -> anyhow::Result<Vec<Row>> {
        let cpu_seconds = || -> anyhow::Result<Vec<f64>> {
            self.system
                .pids
                .iter()
                .map(|pid| process::cpu_seconds(*pid))
                .collect()
        };
        let before = self.hosts.incarnations();
        let cpu_before = cpu_seconds()?;
        let start = Instant::now();
        self.apply(2).await?;
        self.wait_until_good(2, ideal * TIMEOUT_FACTOR + SETUP_TIMEOUT)
            .await?;
        let rollout_s = start.elapsed().as_secs_f64();
        let ideal_s = ideal.as_secs_f64();
        let cpu = cpu_seconds()?.into_iter().zip(cpu_before);
        let cpu_s = cpu.map(|(after, before)| after - before).fold(0.0, f64::max);
        let after = self.hosts.incarnations();
        let wrong = before
            .iter()
            .filter(|(id, old)| after.get(id) != Some(&(**old + 1)))
            .count();
        ensure!(wrong == 0, "{wrong} instances were not restarted exactly once");
        let cpu_percent = cpu_s * 100.0 / rollout_s;
        Ok(vec![
            row("rollout", "s", rollout_s),
            row("rollout, ideal", "s", ideal_s),
            row("rollout, relative to the ideal", "x", rollout_s / ideal_s),
            row(
                "rollout, CPU of the busiest controller",
                "% of a core",
                cpu_percent,
            ),
        ])
    }

    /// Requests evictions in an open loop, and times each from the moment at which it was due.
    pub(super) async fn evict(&self) -> anyhow::Result<Admissions> {
        let mut instances: Vec<(u64, u64)> = self.hosts.incarnations().into_iter().collect();
        instances.shuffle(&mut rand::rng());
        instances.truncate(EVICTIONS);
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / EVICTIONS_PER_SECOND);
        let mut calls = JoinSet::new();
        for ((instance, incarnation), channel) in instances.into_iter().zip(self.channels.iter().cycle()) {
            let decision = eviction(channel.clone(), instance, incarnation);
            let due = ticks.tick().await;
            calls.spawn(async move {
                let is_allowed = decision.await?;
                anyhow::Ok((due.elapsed().as_secs_f64() * 1000.0, is_allowed))
            });
        }
        let decisions: anyhow::Result<Vec<(f64, bool)>> = calls.join_all().await.into_iter().collect();
        let (mut times_ms, allowed): (Vec<f64>, Vec<bool>) = decisions?.into_iter().unzip();
        times_ms.sort_by(f64::total_cmp);
        let allowed = allowed.into_iter().filter(|allowed| *allowed).count();
        progress(format!(
            "  {allowed} of {} evictions allowed; p50 {:.1} ms",
            times_ms.len(),
            median(times_ms.clone())
        ));
        Ok(Admissions { times_ms, allowed })
    }
}

/// The decisions on a series of evictions.
pub(super) struct Admissions {
    /// Sorted.
    times_ms: Vec<f64>,
    allowed: usize,
}

impl Admissions {
    pub(super) fn p99_ms(&self) -> f64 {
        self.times_ms[(self.times_ms.len() * 99).div_ceil(100) - 1]
    }

    fn rows(&self) -> [Row; 4] {
        let allowed_percent = self.allowed as f64 * 100.0 / self.times_ms.len() as f64;
        [
            row("admission, p50", "ms", median(self.times_ms.clone())),
            row("admission, p99", "ms", self.p99_ms()),
            row("admission, maximum", "ms", largest(&self.times_ms)),
            row("evictions allowed", "%", allowed_percent),
        ]
    }
}

/// Returns whether an instance may be evicted.
pub(super) async fn eviction(channel: Channel, instance: u64, incarnation: u64) -> anyhow::Result<bool> {
    let request = v1::AdmitRequest {
        namespace: NAMESPACE.to_owned(),
        name: SERVICE.to_owned(),
        instance,
        incarnation,
        action: "evict".to_owned(),
        user: "system:serviceaccount:kube-system:node-drainer".to_owned(),
        ..v1::AdmitRequest::default()
    };
    let decision = GuardClient::new(channel).admit(request).await;
    Ok(decision.context("request an eviction")?.into_inner().allowed)
}

/// The service's specification. Another `version` restarts all instances.
fn spec(shards: u32, version: u64) -> v1::Spec {
    let quantity = |value, percent| Some(v1::Quantity { value, percent });
    let mut data = component_spec();
    let launch = data.launch.get_or_insert_default();
    launch
        .environment
        .insert("VERSION".to_owned(), version.to_string());
    data.placement.get_or_insert_default().spread = vec!["site".to_owned()];
    data.traffic.get_or_insert_default().drain_ms = Some(0);
    data.update = Some(v1::Update {
        bake_ms: Some(0),
        // Only the guard limits the concurrency.
        max_shards: shards,
        ..v1::Update::default()
    });
    let site = |number| v1::SiteShare {
        name: site_name(number),
        ..v1::SiteShare::default()
    };
    v1::Spec {
        components: vec![v1::Component {
            name: "data".to_owned(),
            shards,
            spec: Some(data),
            ..v1::Component::default()
        }],
        sites: (0..SITES).map(site).collect(),
        plan: Some(v1::PlanRules {
            waves: vec![v1::Wave {
                kind: "shards".to_owned(),
                size: quantity(FIRST_WAVE_PERCENT, true),
                ..v1::Wave::default()
            }],
            ..v1::PlanRules::default()
        }),
        guard: Some(v1::GuardPolicy {
            max_unavailable: Some(v1::Budgets {
                shard: quantity(1, false),
                zone: None,
                site: quantity(SITE_PERCENT, true),
                total: quantity(TOTAL_PERCENT, true),
            }),
            ..v1::GuardPolicy::default()
        }),
        ..v1::Spec::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ideal_time_follows_the_binding_limit() {
        // 500 at a time, of 2,500 and then 7,500 instances.
        assert_eq!(ideal_starts(2000), 5 + 15);
        assert_eq!(ideal_starts(1), INSTANCES);
    }
}
