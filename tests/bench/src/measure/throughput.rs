//! Throughput and latency of common loads on Holdfast, etcd and a no-op server. The systems are measured in
//! alternation, and the median round is reported.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use types::limits::DEFAULT_PARTITIONS;

use super::{Keys, create_namespaces, each, median, partitions, write_keys};
use crate::load::{self, Load, LoadResult, Operation, Timing};
use crate::report::{Row, Section, medians, row};
use crate::system::{DEFAULT_CLUSTER, Kind, System};
use crate::{Options, profile, progress};

/// One load.
#[derive(Debug, Clone, Copy)]
struct Case {
    name: &'static str,
    operation: Operation,
    clients: usize,
    watchers: usize,
    /// Whether clients are spread over [`NAMESPACES`] namespaces.
    spread: bool,
    timing: Timing,
    /// Whether the no-op server is measured too, as a reference.
    has_ceiling: bool,
}

const fn case(name: &'static str, operation: Operation, clients: usize) -> Case {
    Case {
        name,
        operation,
        clients,
        watchers: 0,
        spread: false,
        timing: Timing::Closed,
        has_ceiling: false,
    }
}

const fn saturating(name: &'static str, operation: Operation) -> Case {
    Case {
        has_ceiling: true,
        ..case(name, operation, SATURATING_CLIENTS)
    }
}

const CASES: &[Case] = &[
    case("put", Operation::Put, 1),
    case("put", Operation::Put, 64),
    saturating("put", Operation::Put),
    Case {
        spread: true,
        ..case("put into 64 namespaces", Operation::Put, SATURATING_CLIENTS)
    },
    Case {
        watchers: 100,
        ..case("put with 100 watchers", Operation::Put, 64)
    },
    Case {
        timing: Timing::Steady(3000.0),
        ..case(
            "put, open loop of 3,000 a second",
            Operation::Put,
            SATURATING_CLIENTS,
        )
    },
    case("get", Operation::Get, 1),
    case("get", Operation::Get, 64),
    saturating("get", Operation::Get),
    case("get, serializable", Operation::GetSerializable, 1),
    saturating("get, serializable", Operation::GetSerializable),
    saturating("nine gets to a put", Operation::Mixed),
    case("compare-and-swap", Operation::Swap, 64),
    case("transaction of eight puts", Operation::PutEight, 64),
    case("range of 100", Operation::Range, 64),
    case("keep-alive of 10,000 leases", Operation::KeepAlive, 64),
];
/// Number of clients in the loads that saturate the system.
const SATURATING_CLIENTS: usize = 256;
const NAMESPACES: usize = 64;
const OURS: Kind = DEFAULT_CLUSTER;

/// The result of one round of a load.
#[derive(Clone, Copy)]
struct Run {
    measured: LoadResult,
    /// CPU time of the three nodes per successful request, in microseconds.
    cpu_us: f64,
}

/// Rounds by system and by index in `CASES`.
type Results = BTreeMap<(Kind, usize), Vec<Run>>;

/// A running system under load.
struct Contender {
    kind: Kind,
    system: System,
    /// Client endpoints, starting with the leader's.
    endpoints: Vec<String>,
    /// Empty for systems without namespaces.
    namespaces: Vec<String>,
}

/// Runs all loads. All systems stay up and take each load in short alternating rounds, so that noise on the
/// machine affects them equally.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let cases: Vec<(usize, &Case)> = CASES
        .iter()
        .enumerate()
        .filter(|(_, case)| case.is_selected(options))
        .collect();
    ensure!(!cases.is_empty(), "no load matches --load and --clients");
    let other_builds = (0..options.beside.len()).map(|which| Kind::OtherBuild {
        which,
        partitions: DEFAULT_PARTITIONS,
    });
    let mut contenders = Vec::new();
    for kind in options.etcds().chain([Kind::Ceiling, OURS]).chain(other_builds) {
        if cases.iter().any(|(_, case)| case.is_for(kind)) {
            progress(format!("throughput: start {kind:?}"));
            let leases = cases
                .iter()
                .any(|(_, case)| case.operation == Operation::KeepAlive);
            contenders.push(Contender::start(options, kind, leases).await?);
        }
    }
    let mut results = Results::new();
    for (case_index, case) in &cases {
        progress(format!("  {}", case.label()));
        let taking_part = || contenders.iter().filter(|contender| case.is_for(contender.kind));
        for _ in 0..options.rounds {
            for contender in taking_part() {
                let run = contender.run_round(options, case).await?;
                results
                    .entry((contender.kind, *case_index))
                    .or_default()
                    .push(run);
            }
        }
        for Contender { kind, .. } in taking_part() {
            progress(format!(
                "    {kind:?}: {}",
                format_medians(&results[&(*kind, *case_index)])
            ));
        }
    }
    for contender in contenders {
        contender.system.stop().await?;
    }
    Ok(Section {
        title: "Throughput and latency".to_string(),
        note: format!(
            "The cluster has its default of {DEFAULT_PARTITIONS} partitions. A load uses {} keys, {}, and one namespace, and thus one partition, \
             unless its name says otherwise. Connections go to the endpoints round-robin, starting with the \
             leader. All systems stay up and are measured in alternating rounds; figures are medians of the \
             rounds. The etcd column shows the fastest version measured. The no-op server is three \
             processes that respond without doing any work, using the same gRPC library. Command: `make \
             bench ONLY=throughput`.",
            options.load_keys,
            if options.minimal_client {
                "a minimal client"
            } else {
                "tonic"
            }
        ),
        rows: rows(&results),
    })
}

impl Case {
    fn label(&self) -> String {
        match self.clients {
            1 => format!("{}, 1 client", self.name),
            clients => format!("{}, {clients} clients", self.name),
        }
    }

    fn is_selected(&self, options: &Options) -> bool {
        let clients = &options.clients;
        (options.load.is_empty() || options.load.contains(&self.operation))
            && (clients.is_empty() || clients.contains(&self.clients))
    }

    /// The no-op server only runs loads that are compared with it. It supports neither watches nor
    /// leases.
    fn is_for(&self, kind: Kind) -> bool {
        kind != Kind::Ceiling || self.has_ceiling
    }
}

impl Contender {
    async fn start(options: &Options, kind: Kind, leases: bool) -> anyhow::Result<Contender> {
        let system = System::start(options, kind).await?;
        let endpoints = leader_first(&system, kind).await?;
        if kind != Kind::Ceiling {
            load::fill(&endpoints, options.load_keys).await?;
        }
        if leases && kind != Kind::Ceiling {
            load::grant(&endpoints).await?;
        }
        let namespaces = match kind {
            Kind::Etcd { .. } | Kind::Ceiling => Vec::new(),
            Kind::Holdfast { .. } | Kind::OtherBuild { .. } => create_namespaces(&system, NAMESPACES).await?,
        };
        let keys = Keys {
            count: options.load_keys.div_ceil(NAMESPACES as u64),
            every: 1,
            value_bytes: load::VALUE_BYTES,
        };
        write_keys(&system, &namespaces, keys).await?;
        Ok(Contender {
            kind,
            system,
            endpoints,
            namespaces: namespaces.into_iter().map(|namespace| namespace.name).collect(),
        })
    }

    async fn run_round(&self, options: &Options, case: &Case) -> anyhow::Result<Run> {
        let load = Load {
            watchers: case.watchers,
            timing: case.timing,
            keys: options.load_keys,
            uses_tonic: !options.minimal_client,
            ..Load::closed_loop(case.operation, case.clients)
        };
        let load = if case.spread {
            load.over(self.namespaces.clone())
        } else {
            load
        };
        let length = options.load_length();
        let name = case.label();
        let profile_dir = options.profile.as_deref().filter(|_| self.kind == OURS);
        let recording = profile::record(profile_dir, &name, &self.system.pids, length)?;
        let before = self.system.cpu_seconds()?;
        let measured = load::run(&self.endpoints, &load, length).await?;
        let cpu_us = (self.system.cpu_seconds()? - before) * 1e6 / measured.responses.max(1) as f64;
        profile::finish(recording)?;
        Ok(Run { measured, cpu_us })
    }
}

fn median_of(runs: &[Run], pick: fn(&Run) -> f64) -> f64 {
    median(runs.iter().map(pick).collect())
}

/// Formats the medians for the progress log.
fn format_medians(runs: &[Run]) -> String {
    format!(
        "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms, {:.0} errors, CPU {:.0} us per request",
        median_of(runs, |run| run.measured.rate),
        median_of(runs, |run| run.measured.p50_ms),
        median_of(runs, |run| run.measured.p99_ms),
        median_of(runs, |run| run.measured.errors as f64),
        median_of(runs, |run| run.cpu_us),
    )
}

/// Rotates the endpoints so that the leader of the loaded namespace comes first. Otherwise single-client
/// results would depend on which node happens to lead.
pub(super) async fn leader_first(system: &System, kind: Kind) -> anyhow::Result<Vec<String>> {
    let mut endpoints = system.endpoints.clone();
    let leader = match kind {
        Kind::Ceiling => 0,
        Kind::Etcd { .. } => etcd_leader(&endpoints).await?,
        Kind::Holdfast { .. } | Kind::OtherBuild { .. } => {
            let all = partitions(&endpoints[0]).await?;
            let owner = all
                .iter()
                .find(|partition| partition.namespaces.iter().any(|name| name == "default"));
            owner
                .context("no partition holds the default namespace")?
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
    let runs_for = |kind: Kind, case_index: usize| {
        results
            .get(&(kind, case_index))
            .map(Vec::as_slice)
            .unwrap_or_default()
    };
    let rate = |kind: Kind, case_index: usize| median_of(runs_for(kind, case_index), |run| run.measured.rate);
    let mut rows = Vec::new();
    for (case_index, case) in CASES.iter().enumerate() {
        let ours = runs_for(OURS, case_index);
        if ours.is_empty() {
            continue;
        }
        let etcds = results
            .keys()
            .filter(|(kind, at)| *at == case_index && matches!(kind, Kind::Etcd { .. }));
        let speed = |kind: Kind| match case.timing {
            Timing::Closed => rate(kind, case_index),
            Timing::Steady(_) | Timing::Bursts(_) => {
                -median_of(runs_for(kind, case_index), |run| run.measured.p50_ms)
            }
        };
        let fastest = etcds.max_by(|a, b| speed(a.0).total_cmp(&speed(b.0)));
        let theirs = fastest.map_or(&[][..], |(kind, _)| runs_for(*kind, case_index));
        rows.extend(compare(case, ours, theirs));
        if case.has_ceiling {
            let measure = format!("{}, relative to no-op server", case.label());
            let part = rate(OURS, case_index) / rate(Kind::Ceiling, case_index);
            rows.push(row(&measure, "", part));
        }
    }
    rows
}

fn compare(case: &Case, ours: &[Run], theirs: &[Run]) -> Vec<Row> {
    let row = |label: &str, unit: &'static str, pick: fn(&Run) -> f64| {
        let measure = format!("{}{label}", case.label());
        medians(&measure, unit, &each(ours, pick), &each(theirs, pick))
    };
    let mut rows = vec![
        row("", "/s", |run| run.measured.rate),
        row(", p50", "ms", |run| run.measured.p50_ms),
        row(", p99", "ms", |run| run.measured.p99_ms),
        row(", CPU per request", "us", |run| run.cpu_us),
    ];
    if !matches!(case.timing, Timing::Closed) {
        // In an open loop the rate is an input.
        rows.remove(0);
    }
    let errors: u64 = ours.iter().map(|run| run.measured.errors).sum();
    if errors > 0 {
        rows.push(row(", errors", "", |run| run.measured.errors as f64));
    }
    rows
}
