//! The gap that clients see when a node that leads partitions is killed, cut off, or asked to stop. One writer a
//! key space, all through the nodes that stay, so that every gap is one of leadership and none of reconnecting. While the
//! disk itself stands still nobody writes, whoever leads: how long that was is told beside.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::{Namespace, largest, make_namespaces, median, partitions};
use crate::disk::{Disk, Still};
use crate::kv::Connection;
use crate::load::{VALUE_BYTES, connect};
use crate::process::{self, Signal};
use crate::report::{Row, Section, Target, row};
use crate::system::{Kind, System};
use crate::{Options, disk, profile, say};

const PARTITIONS: u32 = 16;
const NAMESPACES: usize = 48;
const CONNECTIONS: usize = 8;
/// Between a writer's answer and its next request.
const PAUSE: Duration = Duration::from_millis(5);
/// A request without an answer for so long is given up, and its outcome unknown.
const DEADLINE: Duration = Duration::from_secs(1);
/// Load before the event, and after it.
const BEFORE: Duration = Duration::from_secs(3);
const AFTER: Duration = Duration::from_secs(8);
/// The end of the time before it, which tells how long writers wait for nothing in particular.
const CALM: Duration = Duration::from_secs(2);
/// The time around it that a profile shows.
const PROFILED: Duration = Duration::from_millis(400);
/// Trials of each event.
const TRIALS: usize = 3;
/// The node it happens to.
const VICTIM: usize = 1;

/// What happens to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Event {
    /// kill -9.
    Killed,
    /// Silent, with its connections open.
    CutOff,
    /// Asked to stop.
    Stopped,
}

/// What one writer saw: when each request was answered well, and how many were not.
#[derive(Debug, Default)]
struct Seen {
    answered: Vec<Instant>,
    failed: Vec<Instant>,
}

#[derive(Default)]
struct Gaps {
    led_ms: Vec<f64>,
    /// The same, without the time in which the disk stood still.
    led_moving_ms: Vec<f64>,
    others_ms: Vec<f64>,
    /// Before anything happened.
    calm_ms: Vec<f64>,
    /// The disk alone, in the whole time that was looked at.
    disk_ms: Vec<f64>,
    failed: usize,
}

/// Runs each event some times.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut rows = Vec::new();
    let events = [Event::Killed, Event::CutOff, Event::Stopped];
    let wanted = |event: &Event| options.event.is_empty() || options.event.contains(event);
    for event in events.into_iter().filter(wanted) {
        let mut gaps = Gaps::default();
        for trial in 1..=TRIALS {
            say(format!("failover: {event:?}, trial {trial} of {TRIALS}"));
            let system = System::start(
                options,
                Kind::Holdfast {
                    partitions: PARTITIONS,
                },
            )
            .await?;
            let disk = Disk::watch(&options.data_dir)?;
            let trial = one_trial(options, &system, event).await?;
            judge(&trial, &disk.stood_still()?, &mut gaps)?;
            drop(system);
        }
        rows.extend(rows_of(event, &gaps));
        rows.extend(rows_of_disk(event, &gaps));
    }
    let note = format!(
        "{NAMESPACES} writers, one a key space, over {PARTITIONS} partitions, through the two nodes that stay. A gap is \
         the longest time between two answers of one writer around the event, the writer's own pause of 5 ms \
         included; {TRIALS} trials of each event. Cut off: SIGSTOP, so that connections stay open and silent. The \
         disk stands still when a block that is written and synced beside all that takes more than {} ms; whether the \
         machine's other guests are why, or the nodes themselves, that does not tell.",
        disk::USUAL.as_millis()
    );
    Ok(Section {
        title: "A leader's node goes".to_string(),
        note,
        rows,
        plot: None,
    })
}

/// What was seen of one event.
struct Trial {
    namespaces: Vec<Namespace>,
    /// Partitions that the victim led.
    led: BTreeSet<u32>,
    /// By namespace.
    seen: Vec<Rc<RefCell<Seen>>>,
    happened: Instant,
    ends: Instant,
}

async fn one_trial(options: &Options, system: &System, event: Event) -> anyhow::Result<Trial> {
    let namespaces = make_namespaces(system, NAMESPACES).await?;
    let staying: Vec<String> = system
        .endpoints
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != VICTIM)
        .map(|(_, e)| e.clone())
        .collect();
    let connections = connect(&staying, CONNECTIONS).await?;
    let ends = Instant::now() + BEFORE + AFTER;
    let local = LocalSet::new();
    let mut all = Vec::new();
    for (index, namespace) in namespaces.iter().enumerate() {
        let connection = connections[index % CONNECTIONS].in_namespace(&namespace.name)?;
        let seen = Rc::new(RefCell::new(Seen::default()));
        all.push(seen.clone());
        local.spawn_local(writer(connection, seen, ends));
    }
    let pid = system.pids[VICTIM];
    let (happened, led, recording) = local
        .run_until(async move {
            tokio::time::sleep(BEFORE - PROFILED / 2).await;
            let name = format!("a leader is {event:?}").to_lowercase();
            // perf fails if a process ends before it has begun.
            let others: Vec<u32> = system.pids.iter().copied().filter(|one| *one != pid).collect();
            let recording = profile::record(options.profile.as_deref(), &name, &others, PROFILED)?;
            tokio::time::sleep(PROFILED / 2).await;
            // Not sooner: a young cluster still spreads its leaders.
            let led = led_by_victim(&staying[0]).await?;
            let happened = Instant::now();
            let signal = match event {
                Event::Killed => Signal::Kill,
                Event::CutOff => Signal::Stop,
                Event::Stopped => Signal::Terminate,
            };
            process::signal(pid, signal).map(|()| (happened, led, recording))
        })
        .await?;
    local.await;
    profile::finish(recording)?;
    if event == Event::CutOff {
        process::signal(pid, Signal::Continue)?;
    }
    Ok(Trial {
        namespaces,
        led,
        seen: all,
        happened,
        ends,
    })
}

/// Partitions that the victim leads.
async fn led_by_victim(endpoint: &str) -> anyhow::Result<BTreeSet<u32>> {
    let all = partitions(endpoint).await?;
    let led = all
        .iter()
        .filter(|partition| partition.leader_node as usize == VICTIM + 1);
    Ok(led.map(|partition| partition.id).collect())
}

async fn writer(mut connection: Connection, seen: Rc<RefCell<Seen>>, ends: Instant) {
    while Instant::now() < ends {
        let put = connection.put(b"bench/probe".to_vec(), vec![b'x'; VALUE_BYTES]);
        let outcome = tokio::time::timeout(DEADLINE, put).await;
        let now = Instant::now();
        match outcome {
            Ok(Ok(_)) => seen.borrow_mut().answered.push(now),
            Ok(Err(_)) | Err(_) => seen.borrow_mut().failed.push(now),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn judge(trial: &Trial, still: &[Still], gaps: &mut Gaps) -> anyhow::Result<()> {
    let from = trial.happened - Duration::from_millis(20);
    let (mut led_ms, mut others_ms, mut calm_ms) = (Vec::new(), Vec::new(), Vec::new());
    for (namespace, seen) in trial.namespaces.iter().zip(&trial.seen) {
        let seen = seen.borrow();
        let longest = |from, to, still| longest_ms(&seen.answered, from, to, still);
        calm_ms.push(longest(from - CALM, from, &[])?);
        let ms = longest(from, trial.ends, &[])?;
        if trial.led.contains(&namespace.partition.0) {
            led_ms.push(ms);
            gaps.led_moving_ms.push(longest(from, trial.ends, still)?);
        } else {
            others_ms.push(ms);
        }
        gaps.failed += seen.failed.iter().filter(|at| **at >= from).count();
    }
    let disk_ms = still.iter().map(|still| ms(still.to - still.from));
    let disk_ms = disk_ms.fold(0.0, f64::max);
    say(format!(
        "  {} key spaces led there: p50 {:.0} ms, max {:.0} ms; {} others: max {:.0} ms; before: max {:.0} ms; the disk \
         alone: max {disk_ms:.0} ms; failed so far {}",
        led_ms.len(),
        median(led_ms.clone()),
        largest(&led_ms),
        others_ms.len(),
        largest(&others_ms),
        largest(&calm_ms),
        gaps.failed
    ));
    gaps.calm_ms.extend(calm_ms);
    gaps.led_ms.extend(led_ms);
    gaps.others_ms.extend(others_ms);
    gaps.disk_ms.push(disk_ms);
    Ok(())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// The longest time without an answer that reaches into a period, less what it has of `still`.
fn longest_ms(answered: &[Instant], from: Instant, to: Instant, still: &[Still]) -> anyhow::Result<f64> {
    let before = answered.iter().rev().find(|at| **at < from);
    let mut previous = *before.context("nothing was answered before")?;
    let mut longest = Duration::ZERO;
    let within = answered.iter().filter(|at| **at >= from && **at < to);
    for at in within.chain([&to]) {
        let still: Duration = still.iter().map(|still| still.within(previous, *at)).sum();
        longest = longest.max(at.saturating_duration_since(previous).saturating_sub(still));
        previous = *at;
    }
    Ok(ms(longest))
}

/// What the disk has to do with it.
fn rows_of_disk(event: Event, gaps: &Gaps) -> [Row; 2] {
    let event = match event {
        Event::Killed => "kill -9",
        Event::CutOff => "cut off",
        Event::Stopped => "planned stop",
    };
    let told = |what: &str, ms: &[f64]| row(&format!("{event}, {what}"), "ms", largest(ms), Target::None);
    [
        told(
            "its partitions, max, without the disk's standstills",
            &gaps.led_moving_ms,
        ),
        told("the disk's longest standstill", &gaps.disk_ms),
    ]
}

fn rows_of(event: Event, gaps: &Gaps) -> Vec<Row> {
    let (p50, max, others, calm) = (
        median(gaps.led_ms.clone()),
        largest(&gaps.led_ms),
        largest(&gaps.others_ms),
        largest(&gaps.calm_ms),
    );
    match event {
        Event::Killed => vec![
            row("kill -9, its partitions, p50", "ms", p50, Target::AtMost(50.0)),
            row("kill -9, its partitions, max", "ms", max, Target::AtMost(150.0)),
            row("kill -9, other partitions, max", "ms", others, Target::None),
            row(
                "kill -9, requests that failed",
                "",
                gaps.failed as f64,
                Target::None,
            ),
        ],
        Event::CutOff => vec![
            row("cut off, its partitions, p50", "ms", p50, Target::None),
            row("cut off, its partitions, max", "ms", max, Target::AtMost(2500.0)),
            row("cut off, other partitions, max", "ms", others, Target::None),
        ],
        Event::Stopped => vec![
            row(
                "planned stop, its partitions, max",
                "ms",
                max,
                Target::AtMost(100.0),
            ),
            row("planned stop, other partitions, max", "ms", others, Target::None),
            row(
                "in the 2 s before it, all partitions, max",
                "ms",
                calm,
                Target::None,
            ),
            row(
                "planned stop, requests that failed",
                "",
                gaps.failed as f64,
                Target::AtMost(0.0),
            ),
        ],
    }
}
