//! Loads that people have, on Holdfast, on etcd, and on a server that does nothing, in turn; the median of the turns.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};

use super::snapshots::one_each;
use super::{each, median, partitions};
use crate::load::{self, Load, Measured, Operation, Timing};
use crate::report::{Row, Section, Target, medians, row};
use crate::system::{Kind, System};
use crate::{Options, profile, say};

/// One load, and what its figures are held against.
#[derive(Debug, Clone, Copy)]
struct Case {
    name: &'static str,
    operation: Operation,
    clients: usize,
    watchers: usize,
    /// Whether clients are spread over a key space in each partition.
    spread: bool,
    timing: Timing,
    /// Of etcd's rate or, with one client, of its median latency; 0: nothing.
    etcd: f64,
    /// Of the rate of answering at once; 0: nothing.
    ceiling: f64,
}

const fn case(name: &'static str, operation: Operation, clients: usize, etcd: f64, ceiling: f64) -> Case {
    Case {
        name,
        operation,
        clients,
        watchers: 0,
        spread: false,
        timing: Timing::Closed,
        etcd,
        ceiling,
    }
}

const CASES: &[Case] = &[
    case("put", Operation::Put, 1, 0.6, 0.0),
    case("put", Operation::Put, 64, 2.2, 0.0),
    case(PUT, Operation::Put, BUSY, 2.5, 0.6),
    Case {
        spread: true,
        ..case("put over all partitions", Operation::Put, BUSY, 2.0, 0.0)
    },
    Case {
        watchers: 100,
        ..case(
            "put with 100 watchers of everything",
            Operation::Put,
            64,
            4.0,
            0.0,
        )
    },
    Case {
        timing: Timing::Steady(3000.0),
        ..case("put, open loop of 3,000 a second", Operation::Put, BUSY, 0.0, 0.0)
    },
    case("get", Operation::Get, 1, 0.6, 0.0),
    case("get", Operation::Get, 64, 0.0, 0.0),
    case("get", Operation::Get, BUSY, 3.0, 0.8),
    case("get, serializable", Operation::GetSerializable, 1, 0.0, 0.0),
    case("get, serializable", Operation::GetSerializable, BUSY, 0.0, 0.9),
    case("nine gets to a put", Operation::Mixed, BUSY, 3.0, 0.7),
    case("compare and swap", Operation::Swap, 64, 3.0, 0.0),
    case("transaction of eight puts", Operation::PutEight, 64, 0.0, 0.0),
    case("range of 100", Operation::Range, 64, 0.0, 0.0),
    case("keep-alive of 10,000 leases", Operation::KeepAlive, 64, 1.0, 0.0),
];
const PUT: &str = "put";
/// Clients of those loads that show how much can be done.
const BUSY: usize = 256;
/// Puts over all partitions, of those in one.
const SPREAD: f64 = 0.85;
/// The latency that one in a hundred exceeds, of etcd's.
const SLOWEST: f64 = 0.5;
/// Partitions of the cluster: what `make run` starts.
const PARTITIONS: u32 = 16;
const OURS: Kind = Kind::Holdfast {
    partitions: PARTITIONS,
};

/// What one load showed.
#[derive(Clone, Copy)]
struct Run {
    measured: Measured,
    /// Processor time of the three nodes, microseconds for each answer.
    cpu_us: f64,
}

/// By system, and by the load's place among all.
type Results = BTreeMap<(Kind, usize), Vec<Run>>;

/// A running system under load.
struct Contender {
    kind: Kind,
    system: System,
    /// The leader's first.
    endpoints: Vec<String>,
    /// One in each partition, if it has any.
    namespaces: Vec<String>,
}

/// Runs all loads. All systems stay up, and each load goes to them in short turns: what else happens on the machine meets
/// them alike.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let cases: Vec<(usize, &Case)> = CASES
        .iter()
        .enumerate()
        .filter(|(_, case)| case.is_wanted(options))
        .collect();
    ensure!(!cases.is_empty(), "no load is so: see --load and --clients");
    let beside = (0..options.beside.len()).map(|which| Kind::Beside {
        which,
        partitions: PARTITIONS,
    });
    let mut contenders = Vec::new();
    for kind in options.etcds().chain([Kind::Ceiling, OURS]).chain(beside) {
        if cases.iter().any(|(_, case)| case.is_for(kind)) {
            say(format!("throughput: start {kind:?}"));
            let leases = cases
                .iter()
                .any(|(_, case)| case.operation == Operation::KeepAlive);
            contenders.push(Contender::start(options, kind, leases).await?);
        }
    }
    let mut results = Results::new();
    for (place, case) in &cases {
        say(format!("  {}, {} clients", case.name, case.clients));
        let taking_part = || contenders.iter().filter(|contender| case.is_for(contender.kind));
        for _ in 0..options.rounds {
            for contender in taking_part() {
                let run = contender.one_turn(options, case).await?;
                results.entry((contender.kind, *place)).or_default().push(run);
            }
        }
        for Contender { kind, .. } in taking_part() {
            say(format!("    {kind:?}: {}", told(&results[&(*kind, *place)])));
        }
    }
    for contender in contenders {
        contender.system.stop().await?;
    }
    Ok(Section {
        title: "Loads".to_string(),
        note: format!(
            "{PARTITIONS} partitions, of which a load meets one (one key space) if it does not say otherwise. Each connection \
             goes to the next endpoint, beginning with the leader's. All systems run all the while and are loaded in turn; \
             medians of their turns. Of several etcds the figures are those of the fastest. A part of answering at once is held \
             against three processes that answer without doing anything, over the same gRPC library."
        ),
        rows: rows(&results),
        plot: None,
    })
}

impl Case {
    fn is_wanted(&self, options: &Options) -> bool {
        let clients = &options.clients;
        (options.load.is_empty() || options.load.contains(&self.operation))
            && (clients.is_empty() || clients.contains(&self.clients))
    }

    /// What answers at once is loaded only where something is held against it: it knows neither watches nor leases.
    fn is_for(&self, kind: Kind) -> bool {
        kind != Kind::Ceiling || self.ceiling > 0.0
    }
}

impl Contender {
    async fn start(options: &Options, kind: Kind, leases: bool) -> anyhow::Result<Contender> {
        let system = System::start(options, kind).await?;
        let endpoints = leader_first(&system, kind).await?;
        if kind != Kind::Ceiling {
            load::fill(&endpoints, load::KEYS).await?;
        }
        if leases && kind != Kind::Ceiling {
            load::grant(&endpoints).await?;
        }
        let namespaces = match kind {
            Kind::Etcd { .. } | Kind::Ceiling => Vec::new(),
            Kind::Holdfast { .. } | Kind::Beside { .. } => one_each(&system).await?,
        };
        Ok(Contender {
            kind,
            system,
            endpoints,
            namespaces: namespaces.into_iter().map(|one| one.name).collect(),
        })
    }

    async fn one_turn(&self, options: &Options, case: &Case) -> anyhow::Result<Run> {
        let load = Load {
            watchers: case.watchers,
            timing: case.timing,
            ..Load::of(case.operation, case.clients)
        };
        let load = match case.spread {
            true => load.over(self.namespaces.clone()),
            false => load,
        };
        let length = options.load_length();
        let name = format!("{}, {} clients", case.name, case.clients);
        let folder = options.profile.as_deref().filter(|_| self.kind == OURS);
        let recording = profile::record(folder, &name, &self.system.pids, length)?;
        let before = self.system.cpu_seconds()?;
        let measured = load::run(&self.endpoints, &load, length).await?;
        let cpu_us = (self.system.cpu_seconds()? - before) * 1e6 / measured.answers.max(1) as f64;
        profile::finish(recording)?;
        Ok(Run { measured, cpu_us })
    }
}

fn middle(runs: &[Run], pick: fn(&Run) -> f64) -> f64 {
    median(runs.iter().map(pick).collect())
}

/// Medians, for who looks on.
fn told(runs: &[Run]) -> String {
    format!(
        "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms, {:.0} errors, processor {:.0} us each",
        middle(runs, |run| run.measured.rate),
        middle(runs, |run| run.measured.p50_ms),
        middle(runs, |run| run.measured.p99_ms),
        middle(runs, |run| run.measured.errors as f64),
        middle(runs, |run| run.cpu_us),
    )
}

/// The endpoints, beginning with the node that leads the loaded key space: what a single client meets must not
/// be luck.
async fn leader_first(system: &System, kind: Kind) -> anyhow::Result<Vec<String>> {
    let mut endpoints = system.endpoints.clone();
    let leader = match kind {
        Kind::Ceiling => 0,
        Kind::Etcd { .. } => etcd_leader(&endpoints).await?,
        Kind::Holdfast { .. } | Kind::Beside { .. } => {
            let all = partitions(&endpoints[0]).await?;
            let home = all
                .iter()
                .find(|partition| partition.namespaces.iter().any(|name| name == "default"));
            home.context("no partition holds the default namespace")?
                .leader_node as usize
                - 1
        }
    };
    endpoints.rotate_left(leader);
    Ok(endpoints)
}

async fn etcd_leader(endpoints: &[String]) -> anyhow::Result<usize> {
    for (index, endpoint) in endpoints.iter().enumerate() {
        let mut client = etcd_client::Client::connect([endpoint], None).await?;
        let status = client.status().await?;
        if status
            .header()
            .is_some_and(|header| header.member_id() == status.leader())
        {
            return Ok(index);
        }
    }
    anyhow::bail!("etcd has no leader")
}

fn rows(results: &Results) -> Vec<Row> {
    let of = |kind: Kind, place: usize| results.get(&(kind, place)).map(Vec::as_slice).unwrap_or_default();
    let rate = |kind: Kind, place: usize| middle(of(kind, place), |run| run.measured.rate);
    let mut rows = Vec::new();
    for (place, case) in CASES.iter().enumerate() {
        let ours = of(OURS, place);
        if ours.is_empty() {
            continue;
        }
        let etcds = results
            .keys()
            .filter(|(kind, at)| *at == place && matches!(kind, Kind::Etcd { .. }));
        let speed = |kind: Kind| match case.timing {
            Timing::Closed => rate(kind, place),
            Timing::Steady(_) | Timing::Bursts(_) => -middle(of(kind, place), |run| run.measured.p50_ms),
        };
        let fastest = etcds.max_by(|a, b| speed(a.0).total_cmp(&speed(b.0)));
        let theirs = fastest.map_or(&[][..], |(kind, _)| of(*kind, place));
        rows.extend(compare(case, ours, theirs));
        if case.ceiling > 0.0 {
            let measure = format!(
                "{}, {} clients, part of answering at once",
                case.name, case.clients
            );
            let part = rate(OURS, place) / rate(Kind::Ceiling, place);
            rows.push(row(&measure, "", part, Target::AtLeast(case.ceiling)));
        }
        let in_one = CASES
            .iter()
            .position(|one| (one.name, one.clients) == (PUT, case.clients));
        if let Some(in_one) = in_one.filter(|in_one| case.spread && !of(OURS, *in_one).is_empty()) {
            let measure = format!("{}, {} clients, part of the same in one", case.name, case.clients);
            let part = rate(OURS, place) / rate(OURS, in_one);
            rows.push(row(&measure, "", part, Target::AtLeast(SPREAD)));
        }
    }
    rows
}

fn compare(case: &Case, ours: &[Run], theirs: &[Run]) -> Vec<Row> {
    let alone = case.clients == 1;
    let held = |holds: bool, target: Target| {
        if holds && case.etcd > 0.0 {
            target
        } else {
            Target::None
        }
    };
    let row = |what: &str, unit: &'static str, pick: fn(&Run) -> f64, target: Target| {
        let measure = format!("{}, {} clients, {what}", case.name, case.clients);
        medians(&measure, unit, &each(ours, pick), &each(theirs, pick), target)
    };
    let slowest = case.name == PUT && case.clients == BUSY;
    let mut rows = vec![
        row(
            "rate",
            "/s",
            |run| run.measured.rate,
            held(!alone, Target::RatioAtLeast(case.etcd)),
        ),
        row(
            "p50",
            "ms",
            |run| run.measured.p50_ms,
            held(alone, Target::RatioAtMost(case.etcd)),
        ),
        row(
            "p99",
            "ms",
            |run| run.measured.p99_ms,
            held(slowest, Target::RatioAtMost(SLOWEST)),
        ),
        row(
            "processor time of the nodes",
            "us",
            |run| run.cpu_us,
            Target::None,
        ),
    ];
    if !matches!(case.timing, Timing::Closed) {
        // The rate is what was asked for.
        rows.remove(0);
    }
    let errors: u64 = ours.iter().map(|run| run.measured.errors).sum();
    if errors > 0 {
        rows.push(row(
            "errors",
            "",
            |run| run.measured.errors as f64,
            Target::AtMost(0.0),
        ));
    }
    rows
}
