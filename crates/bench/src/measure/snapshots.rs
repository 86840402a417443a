//! Snapshots: how fast they are, how small, and what clients notice of them. The time of a job is all of it, from the
//! request until everything is published.

mod copy;
pub mod daily;
mod memory;
pub mod permits;
pub mod replica;
pub mod spare;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use client::{Client, NewSnapshot, PartitionId};
use tokio::time::{Instant, sleep};
use types::Slot;

use super::{Namespace, each};
use crate::kv::Connection;
use crate::load::{self, Load, Measured, Operation};
use crate::process::MachineTime;
use crate::report::{self, Row, Target, medians};
use crate::say;
use crate::system::{Setup, System};

/// How long what `holdfast dev` begins by itself may take.
const LIMIT: Duration = Duration::from_secs(60);
/// Clients whose closed loop is the peak.
const PEAK_CLIENTS: usize = 256;
/// Long enough for a compaction. It counts the second time, when history is being removed.
const PEAK_LENGTH: Duration = Duration::from_secs(15);
/// Puts before each measurement: the compactions that follow the removal of much history are over by then.
const SETTLE: Duration = Duration::from_secs(12);
/// Of the key space that is written beside snapshots.
const RETAINED_REVISIONS: i64 = 50_000;

/// What a job came to.
#[derive(Debug, Clone, Copy)]
struct Taken {
    seconds: f64,
    sent_bytes: u64,
    reused_bytes: u64,
}

fn row(measure: impl AsRef<str>, unit: &'static str, holdfast: f64, target: Target) -> Row {
    report::row(measure.as_ref(), unit, holdfast, target)
}

/// Half of the puts a second that a cluster keeps up, flushes and compactions included. History is kept short from now on,
/// so that it is being removed in every measurement, and not only in those after the first million puts. A closed loop outruns
/// that removal and a steady load does not, so the peak counts the time for what it has left: else a put would be less work there.
async fn half_peak(system: &System) -> anyhow::Result<f64> {
    let short = client::NewNamespace {
        retain_revisions: RETAINED_REVISIONS,
        ..client::NewNamespace::named("default")
    };
    client_of(system)?.put_namespace(short).await?;
    let load = Load::of(Operation::Put, PEAK_CLIENTS);
    load::run(&system.endpoints, &load, PEAK_LENGTH).await?;
    remove_history(system).await?;
    let peak = load::run(&system.endpoints, &load, PEAK_LENGTH).await?;
    let ended = Instant::now();
    remove_history(system).await?;
    let kept_up = peak.answers as f64 / (load::WARM_UP + PEAK_LENGTH + ended.elapsed()).as_secs_f64();
    say(format!(
        "  the peak: {:.0} puts/s, {kept_up:.0} with the removal of their history",
        peak.rate
    ));
    Ok(kept_up / 2.0)
}

/// Waits until no more history is there than is to be kept.
async fn remove_history(system: &System) -> anyhow::Result<()> {
    let mut connection = Connection::open(&system.endpoints[0]).await?;
    let put = connection.put(load::key(0), Vec::new()).await?;
    // One further than the cluster may have gone by itself.
    let revision = put.header.context("no header")?.revision - RETAINED_REVISIONS + 1;
    let removed = connection.compact(revision.max(1)).await;
    removed.context("remove history").map(drop)
}

/// Lets each measurement begin alike. History that the load before has left to remove would take minutes beside puts, and count
/// against whatever is measured first. Then nodes learn what is usual.
async fn settle(system: &System, rate: f64) -> anyhow::Result<()> {
    remove_history(system).await?;
    load::steadily(&system.endpoints, rate, sleep(SETTLE))
        .await
        .map(drop)
}

/// What steady puts saw beside some work, and without it.
struct Noticed {
    alone: Measured,
    beside: Measured,
    /// That the work took.
    seconds: f64,
    /// Of the processors' time during the round. At half of the peak a few percent weigh more than the work.
    stolen_percent: f64,
}

impl Noticed {
    /// Does the work beside so many puts a second, and nothing for just as long. Flushes and a disk's standstills come every
    /// few seconds in any case: a shorter time might have none. What comes first may have it better, so they take turns: after an
    /// odd number of `earlier` rounds the time without work is first, and as long as the work took last.
    async fn of<T>(
        system: &System,
        rate: f64,
        earlier: &[Noticed],
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, Noticed)> {
        let machine = MachineTime::now()?;
        let without = async |length| {
            settle(system, rate).await?;
            let nothing = async { sleep(length).await };
            anyhow::Ok(load::steadily(&system.endpoints, rate, nothing).await?.1)
        };
        let before = match earlier.last().filter(|_| earlier.len() % 2 == 1) {
            Some(last) => Some(without(Duration::from_secs_f64(last.seconds)).await?),
            None => None,
        };
        settle(system, rate).await?;
        let timed = async {
            let begun = Instant::now();
            work.await.map(|done| (done, begun.elapsed()))
        };
        let (done, beside) = load::steadily(&system.endpoints, rate, timed).await?;
        let (done, took) = done?;
        let alone = match before {
            Some(alone) => alone,
            None => without(took).await?,
        };
        let errors = [beside.errors, alone.errors];
        ensure!(errors == [0, 0], "{errors:?} puts failed beside it, and without");
        let stolen_percent = MachineTime::now()?.stolen_percent(machine);
        say(format!(
            "  {rate:.0} puts/s for {took:.1?}: p50 {:.1} and p99 {:.1} ms beside it, {:.1} and {:.1} ms without; {stolen_percent:.1} % stolen",
            beside.p50_ms, beside.p99_ms, alone.p50_ms, alone.p99_ms
        ));
        let seconds = took.as_secs_f64();
        Ok((
            done,
            Noticed {
                alone,
                beside,
                seconds,
                stolen_percent,
            },
        ))
    }

    fn rows(rounds: &[Noticed], work: &str, rate: f64) -> Vec<Row> {
        let of = |measure: &str, unit, pick: fn(&Noticed) -> f64, target| {
            medians(measure, unit, &each(rounds, pick), &[], target)
        };
        let time = format!("{work}, beside {rate:.0} puts/s, half of the peak");
        vec![
            of(&time, "s", |of| of.seconds, Target::None),
            of("p99 of those puts", "ms", |of| of.beside.p99_ms, Target::None),
            of(
                "p99 for as long without it",
                "ms",
                |of| of.alone.p99_ms,
                Target::None,
            ),
            of(
                "p99 beside it, of that without",
                "",
                |of| of.beside.p99_ms / of.alone.p99_ms,
                Target::AtMost(1.5),
            ),
            of(
                "processor time that the host took away meanwhile",
                "%",
                |of| of.stolen_percent,
                Target::None,
            ),
        ]
    }
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Has them kept in a folder that is not there yet.
fn keep_in(setup: &mut Setup, folder: &Path) {
    let setting = format!("snapshots.repository=file://{}", folder.display());
    setup.settings.push(setting);
}

/// A folder for what is measured, beside the nodes' own.
fn folder(system: &System, name: impl std::fmt::Display) -> PathBuf {
    system.folder.join(format!("bench-{name}"))
}

fn client_of(system: &System) -> anyhow::Result<Client> {
    let options = client::Options {
        timeout: LIMIT,
        ..client::Options::default()
    };
    Ok(Client::new(&system.endpoints, options)?)
}

/// Takes a snapshot of these partitions, or of all if none is named.
async fn take(system: &System, partitions: &[PartitionId]) -> anyhow::Result<Taken> {
    let cluster = client_of(system)?;
    let new = NewSnapshot {
        partitions: partitions.to_vec(),
        ..NewSnapshot::default()
    };
    let started = Instant::now();
    let mut told = cluster.create_snapshot(new).await?;
    let mut job = None;
    while let Some(now) = told.next().await? {
        job = Some(now);
    }
    let seconds = started.elapsed().as_secs_f64();
    let job = job.context("nothing was told of the snapshot")?;
    let failed = job.tasks.iter().find(|task| !task.error.is_empty());
    let why = failed.map_or(&job.error, |task| &task.error);
    ensure!(job.state == "done", "the snapshot is {}: {why}", job.state);
    if failed.is_some() {
        say(format!("  part of it was tried again: {why}"));
    }
    Ok(Taken {
        seconds,
        sent_bytes: job.bytes_sent,
        reused_bytes: job.bytes_reused,
    })
}

/// Takes the schedule away with which `holdfast dev` begins, and waits for what it has begun.
pub async fn unschedule(system: &System) -> anyhow::Result<()> {
    let cluster = client_of(system)?;
    cluster.remove_snapshot_schedule("").await?;
    let end = Instant::now() + LIMIT;
    while !cluster.snapshot_jobs(true).await?.is_empty() {
        ensure!(Instant::now() < end, "the first scheduled snapshot does not end");
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Makes one namespace in each partition, and returns them in the partitions' order.
pub async fn one_each(system: &System) -> anyhow::Result<Vec<Namespace>> {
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
        let home = slots
            .iter()
            .find(|range| (range.first..=range.last).contains(&slot));
        let home = home.with_context(|| format!("slot {slot} is in no partition"))?;
        names.entry(home.partition).or_insert(name);
    }
    say(format!("  making {} namespaces", names.len()));
    let mut made = Vec::new();
    for (partition, name) in names {
        cluster.put_namespace(client::NewNamespace::named(&name)).await?;
        let partition = PartitionId(partition);
        made.push(Namespace { name, partition });
    }
    Ok(made)
}
