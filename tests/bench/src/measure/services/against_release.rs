//! Failovers, updates and the cost of events in one shard and in the larger fleet of `scale`, against the previous release.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use holdfast_client::Client;
use testkit::Wait;
use tokio::time::Instant;

use super::fleet::{Fleet, SERVICE, SITES};
use super::scale::{Event, FACTOR, INSTANCES_PER_HOST, cpu_ms_per_event};
use super::shards::{INSTANCES, Subscriber, time_failovers};
use crate::measure::release::compare;
use crate::report::{Section, row};
use crate::{Options, progress};

/// An update of more instances is timed until this many have restarted.
const RESTARTS: u32 = 5000;
const UPDATE_TIMEOUT: Duration = Duration::from_secs(600);

/// The results of one build at one size.
struct Results {
    failovers_ms: Vec<f64>,
    updates_s: Vec<f64>,
    /// In the order of [`Event::ALL`]. Empty for one shard.
    cpu_ms: Vec<f64>,
}

/// Measures each build at each size on a new cluster.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let released = options.released.clone().context("this part needs --released")?;
    let fleet_shards = options.shards * FACTOR;
    let mut rows = vec![row("size of the fleet", "shards", fleet_shards.into())];
    for shards in [1, fleet_shards] {
        let both = [
            measure(options, None, shards).await?,
            measure(options, Some(released.clone()), shards).await?,
        ];
        let size = if shards == 1 { "one shard" } else { "the fleet" };
        let failovers_ms = both.each_ref().map(|results| results.failovers_ms.clone());
        rows.extend(compare(&format!("failover in {size}"), "ms", &failovers_ms));
        let updates_s = both.each_ref().map(|results| results.updates_s.clone());
        rows.extend(compare(&format!("update of {size}"), "s", &updates_s));
        for (index, event) in Event::ALL.iter().enumerate().take(both[0].cpu_ms.len()) {
            let cpu_ms = both.each_ref().map(|results| vec![results.cpu_ms[index]]);
            rows.extend(compare(
                &format!("CPU time of {} in {size}", event.name()),
                "ms",
                &cpu_ms,
            ));
        }
    }
    Ok(Section {
        title: "A fleet against the release".to_owned(),
        note: format!(
            "Failovers and events are those of `scale`. An update changes one variable, and instances start at once. It is timed \
             until all instances, or the first {RESTARTS}, have restarted. Command: `make bench ONLY=scale-release`."
        ),
        rows,
    })
}

async fn measure(options: &Options, program: Option<PathBuf>, shards: u32) -> anyhow::Result<Results> {
    let hosts = u64::from((shards * INSTANCES).div_ceil(INSTANCES_PER_HOST)).max(SITES);
    let fleet = Fleet::start(options, program, shards, hosts).await?;
    let client = Client::new(&fleet.system.endpoints, holdfast_client::Options::default())?;
    fleet.apply(1).await?;
    fleet.wait_until_good(1, UPDATE_TIMEOUT).await?;
    let mut endpoints = Subscriber::new(&client, SERVICE, shards).await?;
    let failovers_ms = time_failovers(options, &fleet.hosts, &mut endpoints).await?;
    let mut cpu_ms = Vec::new();
    if shards > 1 {
        fleet.hosts.set_advancing(false);
        for event in Event::ALL {
            cpu_ms.push(cpu_ms_per_event(&fleet, &mut endpoints, event).await?);
        }
        fleet.hosts.set_advancing(true);
    }
    drop(endpoints);
    let mut updates_s = vec![time_update(&fleet, 2).await?];
    if shards == 1 {
        for version in (3..).take(options.rounds * 3) {
            fleet.wait_until_good(version - 1, UPDATE_TIMEOUT).await?;
            updates_s.push(time_update(&fleet, version).await?);
        }
    }
    progress(format!("  updates in s: {updates_s:.2?}"));
    Ok(Results {
        failovers_ms,
        updates_s,
        cpu_ms,
    })
}

async fn time_update(fleet: &Fleet, version: u64) -> anyhow::Result<f64> {
    let starts = || fleet.hosts.incarnations().values().sum::<u64>();
    let target = starts() + u64::from(fleet.instances().min(RESTARTS));
    // Counting takes time in proportion to the fleet.
    let period = Duration::from_micros(5 * u64::from(fleet.instances().max(1000)));
    let start = Instant::now();
    fleet.apply(version).await?;
    let check = async || anyhow::Ok((starts() >= target).then_some(()));
    let ended = Wait::up_to(UPDATE_TIMEOUT).every(period).poll(check).await?;
    ended.context("the update has timed out")?;
    Ok(start.elapsed().as_secs_f64())
}
