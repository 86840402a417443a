//! The write outage when a node that leads partitions is killed, frozen or stopped gracefully, or when two of
//! five are killed together. There is one writer per namespace. All writers connect to the surviving nodes, so
//! gaps come from leader changes and not from reconnecting. Disk stalls block writes regardless of the leader and
//! are reported separately.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::{Namespace, create_namespaces, largest, median, partitions};
use crate::disk::{DiskMonitor, DiskStall};
use crate::kv::Connection;
use crate::load::{VALUE_BYTES, connect};
use crate::process::{self, Signal};
use crate::report::{Row, Section, row};
use crate::system::{DEFAULT_CLUSTER, System};
use crate::{Options, disk, profile, progress};

const NAMESPACES: usize = 48;
const CONNECTIONS: usize = 8;
/// Delay between a writer's response and its next request.
const WRITE_DELAY: Duration = Duration::from_millis(5);
/// Request timeout. The outcome of a request that times out is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the load runs before the event. The next constant is how long it runs afterwards.
const BEFORE: Duration = Duration::from_secs(3);
const AFTER: Duration = Duration::from_secs(8);
/// Length of the window before the event in which the baseline gap is measured.
const BASELINE_WINDOW: Duration = Duration::from_secs(2);
/// Length of the profiled window around the event.
const PROFILE_WINDOW: Duration = Duration::from_millis(400);
/// Trials of each event.
const TRIALS: usize = 3;

/// What happens to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Event {
    /// kill -9.
    Killed,
    /// SIGSTOP: unresponsive, with its connections open.
    CutOff,
    /// SIGTERM: graceful shutdown.
    Stopped,
    /// kill -9 of two nodes at once, in a cluster with five voters.
    TwoKilled,
}

impl Event {
    async fn start_cluster(self, options: &Options) -> anyhow::Result<System> {
        if self == Event::TwoKilled {
            return System::start_with_five_voters(options).await;
        }
        System::start(options, DEFAULT_CLUSTER).await
    }

    /// Indexes of the target nodes. Of five nodes, not all lead a partition with writers.
    async fn victims(self, system: &System) -> anyhow::Result<Vec<usize>> {
        if self != Event::TwoKilled {
            return Ok(vec![1]);
        }
        let all = partitions(&system.endpoints[0]).await?;
        let led_by = |index: &usize| {
            let led = all
                .iter()
                .filter(|partition| partition.leader_node as usize == index + 1);
            led.map(|partition| partition.namespaces.len()).sum::<usize>()
        };
        let mut indexes: Vec<usize> = (0..system.pids.len()).collect();
        indexes.sort_by_key(led_by);
        Ok(indexes.into_iter().rev().take(2).collect())
    }
}

/// Completion times of one writer's successful and failed requests.
#[derive(Debug, Default)]
struct WriterLog {
    succeeded: Vec<Instant>,
    failed: Vec<Instant>,
}

#[derive(Default)]
struct Gaps {
    led_ms: Vec<f64>,
    /// Like `led_ms`, with disk stalls subtracted.
    led_without_stalls_ms: Vec<f64>,
    others_ms: Vec<f64>,
    /// Gaps before the event.
    baseline_ms: Vec<f64>,
    /// The longest disk stall of each trial.
    disk_ms: Vec<f64>,
    failed: usize,
}

/// Runs several trials of each event.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut rows = Vec::new();
    let events = [Event::Killed, Event::CutOff, Event::Stopped, Event::TwoKilled];
    let selected = |event: &Event| options.event.is_empty() || options.event.contains(event);
    for event in events.into_iter().filter(selected) {
        let mut gaps = Gaps::default();
        for trial in 1..=TRIALS {
            progress(format!("failover: {event:?}, trial {trial} of {TRIALS}"));
            let system = event.start_cluster(options).await?;
            let disk = DiskMonitor::watch(&options.data_dir)?;
            let trial = one_trial(options, &system, event).await?;
            collect_gaps(&trial, &disk.finish()?, &mut gaps)?;
            drop(system);
        }
        rows.extend(rows_of(event, &gaps));
        rows.extend(disk_rows(event, &gaps));
    }
    let note = format!(
        "{NAMESPACES} writers, one per namespace, write to a default cluster through the two \
         surviving nodes, with {TRIALS} trials per event. For two of five, the cluster has five voters, and the \
         nodes that lead the most namespaces are killed. Each figure is based on a writer's longest gap \
         between two responses around the event, including its own 5 ms delay. SIGSTOP leaves the node's \
         connections open but unresponsive. A disk stall is a concurrent one-block write and sync that \
         takes more than {} ms; the cause may be the nodes or other guests of the machine. Command: `make \
         bench ONLY=failover`.",
        disk::STALL_THRESHOLD.as_millis()
    );
    Ok(Section {
        title: "Leader failover".to_string(),
        note,
        rows,
    })
}

/// The observations of one trial.
struct Trial {
    namespaces: Vec<Namespace>,
    /// Partitions that the victims led.
    led_partitions: BTreeSet<u32>,
    /// One entry per namespace.
    writers: Vec<Rc<RefCell<WriterLog>>>,
    event_at: Instant,
    ends: Instant,
}

async fn one_trial(options: &Options, system: &System, event: Event) -> anyhow::Result<Trial> {
    let namespaces = create_namespaces(system, NAMESPACES).await?;
    let victims = event.victims(system).await?;
    let survivors: Vec<String> = system
        .endpoints
        .iter()
        .enumerate()
        .filter(|(index, _)| !victims.contains(index))
        .map(|(_, e)| e.clone())
        .collect();
    let connections = connect(&survivors, CONNECTIONS).await?;
    let ends = Instant::now() + BEFORE + AFTER;
    let local = LocalSet::new();
    let mut all = Vec::new();
    for (index, namespace) in namespaces.iter().enumerate() {
        let connection = connections[index % CONNECTIONS].in_namespace(&namespace.name)?;
        let observed = Rc::new(RefCell::new(WriterLog::default()));
        all.push(observed.clone());
        local.spawn_local(writer(connection, observed, ends));
    }
    let pids: Vec<u32> = victims.iter().map(|index| system.pids[*index]).collect();
    let (event_at, led, recording) = local
        .run_until(async {
            tokio::time::sleep(BEFORE - PROFILE_WINDOW / 2).await;
            let name = format!("a leader is {event:?}").to_lowercase();
            // Profile only the surviving nodes: perf fails if a process exits before it has attached.
            let others: Vec<u32> = system
                .pids
                .iter()
                .copied()
                .filter(|other| !pids.contains(other))
                .collect();
            let recording = profile::record(options.profile.as_deref(), &name, &others, PROFILE_WINDOW)?;
            tokio::time::sleep(PROFILE_WINDOW / 2).await;
            // Query the leaders as late as possible, because a new cluster is still balancing them.
            let led = led_by_victims(&survivors[0], &victims).await?;
            let event_at = Instant::now();
            let signal = match event {
                Event::Killed | Event::TwoKilled => Signal::KILL,
                Event::CutOff => Signal::STOP,
                Event::Stopped => Signal::TERM,
            };
            pids.iter().try_for_each(|pid| process::signal(*pid, signal))?;
            anyhow::Ok((event_at, led, recording))
        })
        .await?;
    local.await;
    profile::finish(recording)?;
    if event == Event::CutOff {
        pids.iter()
            .try_for_each(|pid| process::signal(*pid, Signal::CONT))?;
    }
    Ok(Trial {
        namespaces,
        led_partitions: led,
        writers: all,
        event_at,
        ends,
    })
}

/// Partitions that the victims lead.
async fn led_by_victims(endpoint: &str, victims: &[usize]) -> anyhow::Result<BTreeSet<u32>> {
    let all = partitions(endpoint).await?;
    let led = all.iter().filter(|partition| {
        victims
            .iter()
            .any(|index| partition.leader_node as usize == index + 1)
    });
    Ok(led.map(|partition| partition.id).collect())
}

async fn writer(mut connection: Connection, observed: Rc<RefCell<WriterLog>>, ends: Instant) {
    while Instant::now() < ends {
        let put = connection.put(b"bench/probe".to_vec(), vec![b'x'; VALUE_BYTES]);
        let outcome = tokio::time::timeout(REQUEST_TIMEOUT, put).await;
        let now = Instant::now();
        match outcome {
            Ok(Ok(_)) => observed.borrow_mut().succeeded.push(now),
            Ok(Err(_)) | Err(_) => observed.borrow_mut().failed.push(now),
        }
        tokio::time::sleep(WRITE_DELAY).await;
    }
}

fn collect_gaps(trial: &Trial, stalls: &[DiskStall], gaps: &mut Gaps) -> anyhow::Result<()> {
    let from = trial.event_at - Duration::from_millis(20);
    let mut led_ms = Vec::new();
    let mut others_ms = Vec::new();
    let mut baseline_ms = Vec::new();
    for (namespace, observed) in trial.namespaces.iter().zip(&trial.writers) {
        let observed = observed.borrow();
        let longest = |from, to, stalls| longest_ms(&observed.succeeded, from, to, stalls);
        baseline_ms.push(longest(from - BASELINE_WINDOW, from, &[])?);
        let ms = longest(from, trial.ends, &[])?;
        if trial.led_partitions.contains(&namespace.partition.0) {
            led_ms.push(ms);
            gaps.led_without_stalls_ms
                .push(longest(from, trial.ends, stalls)?);
        } else {
            others_ms.push(ms);
        }
        gaps.failed += observed.failed.iter().filter(|at| **at >= from).count();
    }
    ensure!(!led_ms.is_empty(), "the target node led no namespace");
    let disk_ms = stalls.iter().map(|stalls| ms(stalls.to - stalls.from));
    let disk_ms = disk_ms.fold(0.0, f64::max);
    progress(format!(
        "  {} namespaces on the target: p50 {:.0} ms, max {:.0} ms; {} others: max {:.0} ms; \
         before: max {:.0} ms; disk stall: max {disk_ms:.0} ms; failed so far {}",
        led_ms.len(),
        median(led_ms.clone()),
        largest(&led_ms),
        others_ms.len(),
        largest(&others_ms),
        largest(&baseline_ms),
        gaps.failed
    ));
    gaps.baseline_ms.extend(baseline_ms);
    gaps.led_ms.extend(led_ms);
    gaps.others_ms.extend(others_ms);
    gaps.disk_ms.push(disk_ms);
    Ok(())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// The longest gap between responses that overlaps the interval, minus the `stalls` within it.
fn longest_ms(
    responses: &[Instant],
    from: Instant,
    to: Instant,
    stalls: &[DiskStall],
) -> anyhow::Result<f64> {
    let before = responses.iter().rev().find(|at| **at < from);
    let mut previous = *before.context("no response before the measured interval")?;
    let mut longest = Duration::ZERO;
    let within = responses.iter().filter(|at| **at >= from && **at < to);
    for at in within.chain([&to]) {
        let stalls: Duration = stalls.iter().map(|stalls| stalls.overlap(previous, *at)).sum();
        longest = longest.max(at.saturating_duration_since(previous).saturating_sub(stalls));
        previous = *at;
    }
    Ok(ms(longest))
}

/// The rows that show the contribution of disk stalls.
fn disk_rows(event: Event, gaps: &Gaps) -> [Row; 2] {
    let event = match event {
        Event::Killed => "kill -9",
        Event::CutOff => "SIGSTOP",
        Event::Stopped => "graceful stop",
        Event::TwoKilled => "two of five killed",
    };
    let max_row = |label: &str, ms: &[f64]| row(&format!("{event}, {label}"), "ms", largest(ms));
    [
        max_row(
            "led partitions, max, excluding disk stalls",
            &gaps.led_without_stalls_ms,
        ),
        max_row("longest disk stall", &gaps.disk_ms),
    ]
}

fn rows_of(event: Event, gaps: &Gaps) -> Vec<Row> {
    let p50 = median(gaps.led_ms.clone());
    let max = largest(&gaps.led_ms);
    let others = largest(&gaps.others_ms);
    let baseline = largest(&gaps.baseline_ms);
    match event {
        Event::Killed => vec![
            row("kill -9, led partitions, p50", "ms", p50),
            row("kill -9, led partitions, max", "ms", max),
            row("kill -9, other partitions, max", "ms", others),
            row("kill -9, failed requests", "", gaps.failed as f64),
        ],
        Event::TwoKilled => vec![
            row("two of five killed, led partitions, p50", "ms", p50),
            row("two of five killed, all partitions, max", "ms", max.max(others)),
            row("two of five killed, failed requests", "", gaps.failed as f64),
        ],
        Event::CutOff => vec![
            row("SIGSTOP, led partitions, p50", "ms", p50),
            row("SIGSTOP, led partitions, max", "ms", max),
            row("SIGSTOP, other partitions, max", "ms", others),
        ],
        Event::Stopped => vec![
            row("graceful stop, led partitions, max", "ms", max),
            row("graceful stop, other partitions, max", "ms", others),
            row("2 s before the stop, all partitions, max", "ms", baseline),
            row("graceful stop, failed requests", "", gaps.failed as f64),
        ],
    }
}
