//! Entities: call rates in Rust and Python against their alternatives, memory per entity, failover and shard moves.

mod application;
mod handover;
pub mod python;
pub mod servers;
mod workflows;

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use holdfast_entity::Entities;
use rand::Rng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::application::{Application, Member};
use super::{each, median};
use crate::load::{WARM_UP, histogram};
use crate::report::{Row, Section, medians, row};
use crate::system::{Kind, System};
use crate::{Options, process, progress};

const CALLERS: u64 = 256;
/// Far longer than any call should take. A failed call fails the benchmark.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The state of a counter after one call.
const STATE: &str = r#"{"count":1}"#;

/// What the callers do.
#[derive(Clone, Copy)]
enum Call {
    Durable,
    Read,
    Stale,
}

impl Call {
    async fn on(self, entities: &Entities, name: &str) -> anyhow::Result<()> {
        let response: Result<i64, _> = match self {
            Call::Durable => entities.call(name, "add", 1).await,
            Call::Read => entities.read(name, "get", ()).await,
            Call::Stale => entities.read_stale(name, "get", ()).await,
        };
        response.map(drop).with_context(|| format!("call {name}"))
    }
}

/// The result of one round.
struct Round {
    rate: f64,
    p99_ms: f64,
}

/// Runs the measurements and builds their table.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let (mut rows, application, member) = rust(options).await?;
    let stored_bytes = application.stored_bytes().await?;
    // These fill the time until the first responses expire. That application is idle during them.
    let mut others = python::run(options).await?;
    others.extend(workflows::run(options).await?);
    others.extend(handover::run(options).await?);
    rows.splice(1..1, against_etcd(options, &application, stored_bytes).await?);
    drop(member);
    rows.extend(others);
    let burst = workflows::BURST;
    let sleepers = workflows::sleepers(options);
    let all = options.entities;
    let called = called(options);
    let in_python = python::counters(options);
    let note = format!(
        "Three controllers and one member, whose entities are counters with JSON state. {CALLERS} callers call random \
         ones of {called} active entities in a closed loop, directly at the member. The comparison with etcd is made \
         while the responses of the earlier rounds expire. The etcd column is a stateless gRPC service with the same callers, which reads a \
         counter from three etcd members and writes it with a compare-and-swap. Memory is the growth of the member's \
         anonymous resident memory from none to {all} active entities, with jemalloc, less their state. In Python, the \
         member and the {CALLERS} callers are one process each, with {in_python} counters. Ray keeps those in two \
         asynchronous actors, which put each new value to etcd before they respond. A burst is {burst} delayed messages \
         that fall due together and each send one. Each step of a saga returns its argument. Temporal's development \
         server keeps its state in memory and runs the steps as activities, with 16 or 64 sagas at a time, whichever \
         is faster. An approval has a step, a wait and a step; its caller starts it, signals it and awaits \
         the result. {sleepers} invocations wait for a signal. Failovers and moves use two members \
         and 16 shards. A failover lasts from the signal until every shard has committed a call. SIGSTOP stands in for \
         a host that is cut off: its connections stay open and its lease expires. During a move each shard has one \
         caller, and the pause is the longest call. Command: `make bench ONLY=entities`."
    );
    Ok(Section {
        title: "Entities".to_string(),
        note,
        rows,
    })
}

/// The number of entities in the rounds of calls.
fn called(options: &Options) -> u64 {
    options.entities / 10
}

fn counter(number: u64) -> String {
    format!("counter/{number}")
}

/// Measures durable calls while the controllers delete expired responses, and then the service on etcd.
async fn against_etcd(
    options: &Options,
    application: &Application,
    stored_bytes: u64,
) -> anyhow::Result<Vec<Row>> {
    progress("entities: waiting until responses expire");
    while application.stored_bytes().await? >= stored_bytes {
        sleep(Duration::from_secs(1)).await;
    }
    let durable = rounds(options, &application.callers(), Call::Durable).await?;
    progress("entities: a stateless service on etcd");
    let etcd = System::start(options, Kind::Etcd { which: 0 }).await?;
    let (_service, callers) = servers::start_stateless(&etcd, called(options)).await?;
    let stateless = rounds(options, &callers, Call::Durable).await?;
    let rates = |rounds: &[Round]| each(rounds, |round| round.rate);
    let p99 = |rounds: &[Round]| each(rounds, |round| round.p99_ms);
    #[rustfmt::skip]
    let rows = vec![
        medians("durable calls while responses expire", "/s", &rates(&durable), &rates(&stateless)),
        medians("their p99 latency", "ms", &p99(&durable), &p99(&stateless)),
    ];
    Ok(rows)
}

/// Measures durable calls on the controllers of this build and of a release, in alternating rounds.
pub async fn against_release(options: &Options, released: &Path) -> anyhow::Result<Vec<Row>> {
    let mut contenders = Vec::new();
    for program in [&options.holdfast, released] {
        let application = Application::start_program(options, program, 64).await?;
        let member = application.join(&mut servers::member()?, 1).await?;
        let callers = application.callers();
        activate(&callers, 0..called(options)).await?;
        contenders.push((application, member, callers));
    }
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..options.rounds {
        for ((_, _, callers), rates) in contenders.iter().zip(&mut rates) {
            let round = round(callers, Call::Durable, called(options), options.load_length()).await?;
            progress(format!("  {:.0}/s", round.rate));
            rates.push(round.rate);
        }
    }
    let [ours, theirs] = rates;
    #[rustfmt::skip]
    let rows = vec![
        medians("durable calls, this build", "/s", &ours, &[]),
        medians("durable calls, the release", "/s", &theirs, &[]),
        row("durable calls, relative to the release", "x", median(ours) / median(theirs)),
    ];
    Ok(rows)
}

async fn rust(options: &Options) -> anyhow::Result<(Vec<Row>, Application, Member)> {
    progress("entities: calls in Rust");
    let application = Application::start(options, 64).await?;
    let member = application.join(&mut servers::member()?, 1).await?;
    let empty_bytes = process::anonymous_bytes(member.pid)?;
    let callers = application.callers();
    activate(&callers, 0..called(options)).await?;
    let durable = rounds(options, &callers, Call::Durable).await?;
    let read = rounds(options, &callers, Call::Read).await?;
    let stale = rounds(options, &callers, Call::Stale).await?;

    progress(format!("entities: activating {}", options.entities));
    activate(&callers, called(options)..options.entities).await?;
    let are_active = |view: &holdfast_client::v1::Application| {
        view.members
            .iter()
            .any(|member| member.active == options.entities)
    };
    application.wait("all entities are active", are_active).await?;
    let grown = process::anonymous_bytes(member.pid)?.saturating_sub(empty_bytes);
    let overhead = grown as f64 / options.entities as f64 - STATE.len() as f64;
    let idle = options.load_length() * 3;
    let before = process::cpu_seconds(member.pid)?;
    sleep(idle).await;
    let idle_percent = (process::cpu_seconds(member.pid)? - before) * 100.0 / idle.as_secs_f64();

    let rates = |rounds: &[Round]| each(rounds, |round| round.rate);
    let relative = |rounds: &[Round]| median(rates(rounds)) / median(rates(&durable));
    #[rustfmt::skip]
    let rows = vec![
        medians("durable calls, Rust", "/s", &rates(&durable), &[]),
        medians("read-only calls, linearizable", "/s", &rates(&read), &[]),
        row("linearizable reads, relative to durable calls", "x", relative(&read)),
        medians("read-only calls from memory", "/s", &rates(&stale), &[]),
        row("reads from memory, relative to durable calls", "x", relative(&stale)),
        row("memory per active entity, beyond its state", "B", overhead),
        row("CPU use of that member when idle", "% of a core", idle_percent),
    ];
    Ok((rows, application, member))
}

/// Makes one durable call of each of these counters.
async fn activate(entities: &Entities, numbers: std::ops::Range<u64>) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut callers = JoinSet::new();
    for caller in 0..CALLERS as usize {
        let entities = entities.clone();
        let numbers = numbers.clone();
        callers.spawn(async move {
            for number in numbers.skip(caller).step_by(CALLERS as usize) {
                Call::Durable.on(&entities, &counter(number)).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(result) = callers.join_next().await {
        result??;
    }
    progress(format!("  activated in {:.1} s", started.elapsed().as_secs_f64()));
    Ok(())
}

async fn rounds(options: &Options, entities: &Entities, call: Call) -> anyhow::Result<Vec<Round>> {
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        let round = round(entities, call, called(options), options.load_length()).await?;
        progress(format!("  {:.0}/s, p99 {:.1} ms", round.rate, round.p99_ms));
        rounds.push(round);
    }
    Ok(rounds)
}

/// Calls random counters in a closed loop. Counts the calls that complete within `length` after the warm-up.
async fn round(entities: &Entities, call: Call, counters: u64, length: Duration) -> anyhow::Result<Round> {
    let start = Instant::now() + WARM_UP;
    let window = start..start + length;
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let entities = entities.clone();
        let window = window.clone();
        callers.spawn(async move {
            let mut latencies = Vec::new();
            let mut sent = Instant::now();
            while sent < window.end {
                let name = counter(rand::rng().random_range(0..counters));
                call.on(&entities, &name).await?;
                let now = Instant::now();
                latencies.extend(window.contains(&now).then(|| now - sent));
                sent = now;
            }
            anyhow::Ok(latencies)
        });
    }
    let mut latency_us = histogram()?;
    while let Some(latencies) = callers.join_next().await {
        for latency in latencies?? {
            latency_us.saturating_record(latency.as_micros() as u64);
        }
    }
    Ok(Round {
        rate: latency_us.len() as f64 / length.as_secs_f64(),
        p99_ms: latency_us.value_at_quantile(0.99) as f64 / 1000.0,
    })
}
