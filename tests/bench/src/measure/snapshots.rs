//! Shared helpers of the snapshot benchmarks, which measure speed, size and impact on clients. A job's time
//! runs from the request until everything is published.

pub mod archive;
mod copy;
pub mod heal;
mod memory;
pub mod moves;
pub mod permits;
pub mod rebuild;
pub mod replica;
pub mod typical;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{Client, NewSnapshot, PartitionId};
use testkit::Wait;
use tokio::time::{Instant, sleep};
use types::Slot;

use super::{Namespace, each};
use crate::kv::Connection;
use crate::load::{self, Load, LoadResult, Operation};
use crate::process::MachineTime;
use crate::progress;
use crate::report::{self, Row, medians};
use crate::system::{Setup, System};

/// Timeout of admin requests, and of the first snapshot that `holdfast dev` schedules.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of closed-loop clients that measure the peak put rate.
const PEAK_CLIENTS: usize = 256;
/// Duration of a peak run, long enough to include a compaction. Only the second run counts, because history
/// is being compacted by then.
const PEAK_LENGTH: Duration = Duration::from_secs(15);
/// Duration of the steady puts before each measurement. The storage compactions that follow a large history
/// compaction finish within it.
const SETTLE: Duration = Duration::from_secs(12);
/// History retention of the namespace that is written during snapshots.
const RETAINED_REVISIONS: i64 = 50_000;

/// The result of a snapshot job.
#[derive(Debug, Clone, Copy)]
struct SnapshotResult {
    seconds: f64,
    sent_bytes: u64,
    reused_bytes: u64,
}

fn row(measure: impl AsRef<str>, unit: &'static str, holdfast: f64) -> Row {
    report::row(measure.as_ref(), unit, holdfast)
}

/// Returns half of the put rate that the cluster can sustain, including flushes and compactions.
///
/// This also shortens the history retention, so that history is compacted in every later measurement and not
/// only after the first million puts. A closed loop outruns history compaction while a steady load does not.
/// The peak therefore includes the time to clear that backlog, or it would understate the work per put.
async fn half_peak(system: &System) -> anyhow::Result<f64> {
    let short = holdfast_client::NewNamespace {
        retain_revisions: RETAINED_REVISIONS,
        ..holdfast_client::NewNamespace::named("default")
    };
    client_of(system)?.put_namespace(short).await?;
    let load = Load::closed_loop(Operation::Put, PEAK_CLIENTS);
    load::run(&system.endpoints, &load, PEAK_LENGTH).await?;
    compact_history(system).await?;
    let peak = load::run(&system.endpoints, &load, PEAK_LENGTH).await?;
    let ended = Instant::now();
    compact_history(system).await?;
    let sustained = peak.responses as f64 / (load::WARM_UP + PEAK_LENGTH + ended.elapsed()).as_secs_f64();
    progress(format!(
        "  peak: {:.0} puts/s, {sustained:.0} including history compaction",
        peak.rate
    ));
    Ok(sustained / 2.0)
}

/// Compacts the history down to the retention limit and waits for completion.
async fn compact_history(system: &System) -> anyhow::Result<()> {
    let mut connection = Connection::open(&system.endpoints[0]).await?;
    let put = connection.put(load::key(0), Vec::new()).await?;
    // Go one revision past the point that automatic compaction may already have reached.
    let revision = put.header.context("no header")?.revision - RETAINED_REVISIONS + 1;
    if revision < 1 {
        return Ok(());
    }
    let removed = connection.compact(revision).await;
    removed.context("compact history").map(drop)
}

/// Gives each measurement the same starting state. A compaction backlog from the previous load would take
/// minutes to clear under load and penalize the first measurement. The steady puts then let the nodes learn
/// their baseline.
async fn settle(system: &System, rate: f64) -> anyhow::Result<()> {
    compact_history(system).await?;
    load::run_steady_puts(&system.endpoints, rate, sleep(SETTLE))
        .await
        .map(drop)
}

/// Latency of steady puts with and without some background work.
struct ClientImpact {
    baseline: LoadResult,
    during: LoadResult,
    /// Duration of the work.
    seconds: f64,
    /// CPU steal time during the round. At half of the peak rate, a few percent affect latency more than the
    /// work does.
    stolen_percent: f64,
}

impl ClientImpact {
    /// Runs `work` under `rate` puts per second, and runs the same puts alone for equally long as the
    /// baseline. A shorter baseline could miss the flushes and disk stalls that occur every few seconds.
    ///
    /// The order alternates to cancel ordering bias. After an odd number of `earlier` rounds the baseline
    /// goes first, and lasts as long as the previous round's work.
    ///
    /// `cleanup` runs without load after the work, so that what that leaves to do delays no baseline.
    async fn measure<T>(
        system: &System,
        rate: f64,
        earlier: &[ClientImpact],
        work: impl Future<Output = anyhow::Result<T>>,
        cleanup: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<(T, ClientImpact)> {
        let machine = MachineTime::now()?;
        let without = async |length| {
            settle(system, rate).await?;
            let nothing = async { sleep(length).await };
            anyhow::Ok(load::run_steady_puts(&system.endpoints, rate, nothing).await?.1)
        };
        let before = match earlier.last().filter(|_| earlier.len() % 2 == 1) {
            Some(last) => Some(without(Duration::from_secs_f64(last.seconds)).await?),
            None => None,
        };
        settle(system, rate).await?;
        let timed = async {
            let start = Instant::now();
            work.await.map(|output| (output, start.elapsed()))
        };
        let (output, during) = load::run_steady_puts(&system.endpoints, rate, timed).await?;
        let (output, elapsed) = output?;
        cleanup.await?;
        let baseline = match before {
            Some(baseline) => baseline,
            None => without(elapsed).await?,
        };
        let errors = [during.errors, baseline.errors];
        ensure!(
            errors == [0, 0],
            "puts failed (during the work, baseline): {errors:?}"
        );
        let stolen_percent = MachineTime::now()?.stolen_percent(machine);
        progress(format!(
            "  {rate:.0} puts/s for {elapsed:.1?}: p50/p99 {:.1}/{:.1} ms, baseline {:.1}/{:.1} ms; \
             {stolen_percent:.1} % steal",
            during.p50_ms, during.p99_ms, baseline.p50_ms, baseline.p99_ms
        ));
        let seconds = elapsed.as_secs_f64();
        Ok((
            output,
            ClientImpact {
                baseline,
                during,
                seconds,
                stolen_percent,
            },
        ))
    }

    fn rows(rounds: &[ClientImpact], work: &str, rate: f64) -> Vec<Row> {
        let impact_row = |measure: &str, unit, pick: fn(&ClientImpact) -> f64| {
            medians(&format!("{work}, {measure}"), unit, &each(rounds, pick), &[])
        };
        let relative_p99 = |impact: &ClientImpact| impact.during.p99_ms / impact.baseline.p99_ms;
        vec![
            row(format!("{work}, put rate"), "/s", rate),
            impact_row("time under load", "s", |impact| impact.seconds),
            impact_row("put p99", "ms", |impact| impact.during.p99_ms),
            impact_row("baseline p99", "ms", |impact| impact.baseline.p99_ms),
            impact_row("relative p99", "x", relative_p99),
            impact_row("CPU steal time", "%", |impact| impact.stolen_percent),
        ]
    }
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Configures a local directory, which need not exist yet, as the snapshot repository.
fn use_local_repository(setup: &mut Setup, dir: &Path) {
    let setting = format!("snapshots.repository=file://{}", dir.display());
    setup.settings.push(setting);
    // The log archive would take sets by itself. A later setting can turn it on.
    setup.settings.insert(0, "snapshots.archive=false".to_owned());
}

/// Path of a scratch directory next to the nodes' data directories.
fn scratch_dir(system: &System, name: impl std::fmt::Display) -> PathBuf {
    system.dir.join(format!("bench-{name}"))
}

/// A client whose timeout suits administrative requests.
pub fn client_of(system: &System) -> anyhow::Result<Client> {
    let options = holdfast_client::Options {
        timeout: ADMIN_TIMEOUT,
        ..holdfast_client::Options::default()
    };
    Ok(Client::new(&system.endpoints, options)?)
}

/// Takes a snapshot of these partitions, or of all if none is named.
async fn take_snapshot(system: &System, partitions: &[PartitionId]) -> anyhow::Result<SnapshotResult> {
    let cluster = client_of(system)?;
    let new = NewSnapshot {
        partitions: partitions.to_vec(),
        ..NewSnapshot::default()
    };
    let started = Instant::now();
    let mut updates = cluster.create_snapshot(new).await?;
    let mut job = None;
    while let Some(now) = updates.next().await? {
        job = Some(now);
    }
    let seconds = started.elapsed().as_secs_f64();
    let job = job.context("the snapshot stream ended without a job status")?;
    let failed = job.tasks.iter().find(|task| !task.error.is_empty());
    let reason = failed.map_or(&job.error, |task| &task.error);
    ensure!(job.state == "done", "the snapshot is {}: {reason}", job.state);
    if failed.is_some() {
        progress(format!("  a task was retried: {reason}"));
    }
    Ok(SnapshotResult {
        seconds,
        sent_bytes: job.bytes_sent,
        reused_bytes: job.bytes_reused,
    })
}

/// Removes the default snapshot schedule of `holdfast dev` and waits for its running jobs.
pub async fn unschedule(system: &System) -> anyhow::Result<()> {
    let cluster = client_of(system)?;
    cluster.remove_snapshot_schedule("").await?;
    let check = async || anyhow::Ok(cluster.snapshot_jobs(true).await?.is_empty().then_some(()));
    let finished = Wait::up_to(ADMIN_TIMEOUT)
        .every(Duration::from_millis(50))
        .poll(check)
        .await?;
    ensure!(finished.is_some(), "the first scheduled snapshot timed out");
    Ok(())
}

/// Creates one namespace in each partition and returns them in partition order.
pub async fn namespace_per_partition(system: &System) -> anyhow::Result<Vec<Namespace>> {
    let cluster = client_of(system)?;
    let slots = cluster.map().await?.slots;
    let partitions: BTreeSet<u32> = slots.iter().map(|range| range.partition).collect();
    let mut names = BTreeMap::new();
    for number in 0.. {
        if names.len() == partitions.len() {
            break;
        }
        let name = format!("bench-{number:05}");
        let slot = u32::from(Slot::of_namespace(&name).0);
        let owner = slots
            .iter()
            .find(|range| (range.first..=range.last).contains(&slot));
        let owner = owner.with_context(|| format!("slot {slot} is in no partition"))?;
        names.entry(owner.partition).or_insert(name);
    }
    progress(format!("  creating {} namespaces", names.len()));
    let mut namespaces = Vec::new();
    for (partition, name) in names {
        cluster
            .put_namespace(holdfast_client::NewNamespace::named(&name))
            .await?;
        let partition = PartitionId(partition);
        namespaces.push(Namespace { name, partition });
    }
    Ok(namespaces)
}
