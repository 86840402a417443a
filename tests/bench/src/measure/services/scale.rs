//! The cost of single events in a fleet, compared with a fleet of a tenth of its size.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::Client;
use rand::seq::SliceRandom;
use tokio::time::Instant;

use super::NAMESPACE;
use super::fleet::{Fleet, SERVICE, eviction};
use super::shards::{INSTANCES, Subscriber, time_failovers, time_failovers_of_one_shard};
use crate::measure::{self, SETUP_WAIT, largest, median};
use crate::process::{self, Signal};
use crate::report::{Row, Section, medians, row};
use crate::{Options, progress};

/// How much larger the second fleet is.
pub(super) const FACTOR: u32 = 10;
pub(super) const INSTANCES_PER_HOST: u32 = 20;
/// Events of each kind whose CPU time is measured, each in another shard.
const EVENTS: usize = 400;
const EVENTS_PER_SECOND: u32 = 40;
/// The idle CPU use is measured for this long before and after those events.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The instances that fail when their controller is killed.
const FAILURES_AT_KILL: usize = 100;

/// The results for one size.
struct Results {
    instances: u32,
    placed_s: f64,
    /// In the order of [`Event::ALL`].
    cpu_ms: Vec<f64>,
    single_failovers_ms: Vec<f64>,
    failovers_ms: Vec<f64>,
    /// The CPU use of the busiest controller while positions advance, in percent of a core.
    steady_percent: f64,
    admission_p99_ms: f64,
    memory_bytes: f64,
    reconciled_s: f64,
}

#[derive(Clone, Copy)]
pub(super) enum Event {
    Failure,
    Failover,
    Admission,
}

impl Event {
    pub(super) const ALL: [Event; 3] = [Event::Failure, Event::Failover, Event::Admission];

    pub(super) fn name(self) -> &'static str {
        match self {
            Event::Failure => "a replica's failure",
            Event::Failover => "a failover",
            Event::Admission => "an admission",
        }
    }
}

/// Measures both sizes, each on a new cluster.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let small = measure(options, options.shards).await?;
    let large = measure(options, options.shards * FACTOR).await?;
    let compare = |label: &str, unit, value: &dyn Fn(&Results) -> f64| {
        let of = |results: &Results| {
            let label = format!("{label}, {} instances", results.instances);
            row(&label, unit, value(results))
        };
        let label = format!("{label}, relative to a tenth");
        let ratio = value(&large) / value(&small);
        [of(&small), of(&large), row(&label, "x", ratio)]
    };
    let mut rows = Vec::new();
    for (index, event) in Event::ALL.into_iter().enumerate() {
        let label = format!("CPU time of {}", event.name());
        rows.extend(compare(&label, "ms", &|results| results.cpu_ms[index]));
    }
    rows.extend(compare("placing all", "s", &|results| results.placed_s));
    rows.extend(compare("reconciled after a kill", "s", &|results| {
        results.reconciled_s
    }));
    rows.extend(small.rows());
    rows.extend(large.rows());
    let note = format!(
        "The service of `fleet`, with {INSTANCES_PER_HOST} instances on each simulated host. Every host has a connection to \
         each controller, and every instance reports a new replication position each second. Placing lasts from `apply` \
         until all instances are ready. The CPU time of an event is that of all controllers for {EVENTS} of them, \
         {EVENTS_PER_SECOND} per second, until their instances are ready again, less the idle use; positions do not advance \
         during that time. A failover lasts from the report that a primary has exited until an endpoint subscriber receives its \
         successor, and is compared with a service of one shard on the same hosts. Admissions are timed as in `fleet`, \
         but while an update is running. Memory is the resident size of the largest controller after that. Last, the \
         service's controller is killed as {FAILURES_AT_KILL} instances fail, and the time runs until all have been \
         assigned a restart. Command: `make bench ONLY=scale`."
    );
    Ok(Section {
        title: "A fleet and ten times that fleet".to_string(),
        note,
        rows,
    })
}

impl Results {
    fn rows(&self) -> [Row; 6] {
        let label = |label: &str| format!("{label}, {} instances", self.instances);
        let ratio = median(self.failovers_ms.clone()) / median(self.single_failovers_ms.clone());
        let memory_kb = self.memory_bytes / f64::from(self.instances) / 1000.0;
        let single = &self.single_failovers_ms;
        [
            medians(&label("failover of one shard"), "ms", single, &[]),
            medians(&label("failover"), "ms", &self.failovers_ms, &[]),
            row(&label("failover relative to one shard"), "x", ratio),
            row(&label("admission p99 in a rollout"), "ms", self.admission_p99_ms),
            row(&label("memory per instance"), "KB", memory_kb),
            row(
                &label("CPU of the busiest controller"),
                "% of a core",
                self.steady_percent,
            ),
        ]
    }
}

async fn measure(options: &Options, shards: u32) -> anyhow::Result<Results> {
    let instances = shards * INSTANCES;
    let fleet = Fleet::start(
        options,
        None,
        shards,
        instances.div_ceil(INSTANCES_PER_HOST).into(),
    )
    .await?;
    let client = Client::new(&fleet.system.endpoints, holdfast_client::Options::default())?;
    let single_failovers_ms = time_failovers_of_one_shard(options, &client, &fleet.hosts).await?;
    let placed_s = fleet.place().await?.as_secs_f64();
    let mut endpoints = Subscriber::new(&client, SERVICE, shards).await?;
    let failovers_ms = time_failovers(options, &fleet.hosts, &mut endpoints).await?;
    let steady_percent = largest(&cpu_rates(&fleet).await?) * 100.0;
    fleet.hosts.set_advancing(false);
    let mut cpu_ms = Vec::new();
    for event in Event::ALL {
        cpu_ms.push(cpu_ms_per_event(&fleet, &mut endpoints, event).await?);
    }
    fleet.hosts.set_advancing(true);
    let space = endpoints.space;
    drop(endpoints);

    let start_time = Duration::from_secs(options.start_seconds.into());
    let plan = fleet.start_update(start_time).await?;
    let admission_p99_ms = fleet.evict().await?.p99_ms();
    fleet.pause(plan).await?;
    let resident = fleet.system.pids.iter().map(|pid| process::resident_bytes(*pid));
    let resident: Vec<u64> = resident.collect::<Result<_, _>>()?;
    progress(format!(
        "  admission p99 {admission_p99_ms:.1} ms; resident bytes {resident:?}"
    ));
    Ok(Results {
        instances,
        placed_s,
        cpu_ms,
        single_failovers_ms,
        failovers_ms,
        steady_percent,
        admission_p99_ms,
        memory_bytes: resident.into_iter().max().unwrap_or(0) as f64,
        reconciled_s: time_takeover(&fleet, &client, space).await?,
    })
}

/// The cores that each controller uses while nothing happens.
async fn cpu_rates(fleet: &Fleet) -> anyhow::Result<Vec<f64>> {
    let read = || -> anyhow::Result<Vec<f64>> {
        fleet
            .system
            .pids
            .iter()
            .map(|pid| process::cpu_seconds(*pid))
            .collect()
    };
    let before = read()?;
    let start = Instant::now();
    tokio::time::sleep(IDLE_TIME).await;
    let used = read()?.into_iter().zip(before);
    Ok(used
        .map(|(after, before)| (after - before) / start.elapsed().as_secs_f64())
        .collect())
}

pub(super) async fn cpu_ms_per_event(
    fleet: &Fleet,
    endpoints: &mut Subscriber,
    event: Event,
) -> anyhow::Result<f64> {
    let mut victims = endpoints.one_per_shard(matches!(event, Event::Failover));
    victims.shuffle(&mut rand::rng());
    victims.truncate(EVENTS);
    let incarnations = fleet.hosts.incarnations();
    let idle_before: f64 = cpu_rates(fleet).await?.iter().sum();
    let before_s = fleet.system.cpu_seconds()?;
    let start = Instant::now();
    let space = endpoints.space;
    let cause = async {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / EVENTS_PER_SECOND);
        for (victim, channel) in victims.iter().zip(fleet.channels.iter().cycle()) {
            ticks.tick().await;
            let has_happened = match event {
                Event::Admission => eviction(channel.clone(), *victim, incarnations[victim]).await?,
                _ => fleet.hosts.fail_instance(space, *victim),
            };
            ensure!(
                has_happened,
                "{} did not happen to instance {victim}",
                event.name()
            );
        }
        Ok(())
    };
    let have_restarted = |endpoints: &Subscriber| {
        let mut last_first = victims.iter().rev();
        endpoints.is_complete() && last_first.all(|id| endpoints.incarnation(*id) > Some(incarnations[id]))
    };
    tokio::try_join!(
        cause,
        endpoints.wait("the instances have restarted", have_restarted)
    )?;
    let used_s = fleet.system.cpu_seconds()? - before_s;
    let elapsed_s = start.elapsed().as_secs_f64();
    let idle_after: f64 = cpu_rates(fleet).await?.iter().sum();
    let cpu_ms = (used_s - elapsed_s * (idle_before + idle_after) / 2.0) * 1000.0 / victims.len() as f64;
    progress(format!(
        "  {}: {cpu_ms:.2} ms of CPU, above {idle_before:.2} and {idle_after:.2} idle cores",
        event.name()
    ));
    Ok(cpu_ms)
}

/// Kills the service's controller. Returns the seconds until its successor has restarted the instances that failed then.
async fn time_takeover(fleet: &Fleet, client: &Client, space: u32) -> anyhow::Result<f64> {
    let mut services = client.services(NAMESPACE).await?.into_iter();
    let view = services
        .find(|view| view.name == SERVICE)
        .context("the service is not listed")?;
    let partitions = measure::partitions(&fleet.system.endpoints[0]).await?;
    let partition = partitions.iter().find(|partition| partition.id == view.partition);
    let leader = partition.and_then(|partition| (partition.leader_node as usize).checked_sub(1));
    let leader = leader.context("the service's partition has no leader")?;
    let mut victims: Vec<u64> = fleet.hosts.incarnations().into_keys().collect();
    victims.shuffle(&mut rand::rng());
    fleet.hosts.forget_failures();
    let start = Instant::now();
    process::signal(fleet.system.pids[leader], Signal::KILL)?;
    for victim in victims.into_iter().take(FAILURES_AT_KILL) {
        fleet.hosts.fail_instance(space, victim);
    }
    let check = async || {
        fleet
            .hosts
            .restart_times()
            .and_then(|times| times.into_iter().max())
            .ok_or(())
    };
    let last = SETUP_WAIT.every(Duration::from_millis(50)).retry(check).await;
    let elapsed = last.ok().context("not every failed instance was restarted")? - start;
    progress(format!("  reconciled {elapsed:.2?} after the kill"));
    Ok(elapsed.as_secs_f64())
}
