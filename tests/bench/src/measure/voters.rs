//! What the number of voters costs: five voters against five etcd members, and three against the last release that had
//! no other number. As in `throughput`, all systems stay up and take each load in alternating rounds.

use anyhow::{Context, ensure};
use types::limits::{DEFAULT_PARTITIONS, HIGH_REPLICATION_FACTOR};

use super::throughput::leader_first;
use super::{entities, median};
use crate::load::{self, Load, Operation};
use crate::report::{Section, medians, row};
use crate::system::{DEFAULT_CLUSTER, Kind, NODES, Setup, System};
use crate::{Options, progress};

/// Enough clients to saturate each system.
const CLIENTS: usize = 256;

/// A running system that holds the load's keys.
struct Contender {
    system: System,
    /// Client endpoints, starting with the leader's.
    endpoints: Vec<String>,
}

impl Contender {
    async fn new(system: System, kind: Kind) -> anyhow::Result<Contender> {
        load::fill(&system.endpoints, load::KEYS).await?;
        let endpoints = leader_first(&system, kind).await?;
        Ok(Contender { system, endpoints })
    }
}

/// Returns each contender's rate in each round.
async fn rates(
    options: &Options,
    contenders: &[Contender],
    operation: Operation,
) -> anyhow::Result<Vec<Vec<f64>>> {
    let load = Load::closed_loop(operation, CLIENTS);
    let mut rates = vec![Vec::new(); contenders.len()];
    for _ in 0..options.rounds {
        for (contender, rates) in contenders.iter().zip(&mut rates) {
            let measured = load::run(&contender.endpoints, &load, options.load_length()).await?;
            ensure!(measured.responses > 0, "all {} requests failed", measured.errors);
            rates.push(measured.rate);
        }
    }
    progress(format!("  {operation:?}: {rates:.0?} per second"));
    Ok(rates)
}

async fn stop(contenders: Vec<Contender>) -> anyhow::Result<()> {
    for contender in contenders {
        contender.system.stop().await?;
    }
    Ok(())
}

/// Compares five voters with five members of each etcd.
pub async fn five(options: &Options) -> anyhow::Result<Section> {
    progress("voters: start five controllers, and five members of each etcd");
    let ours = System::start_with_five_voters(options).await?;
    let mut contenders = vec![Contender::new(ours, DEFAULT_CLUSTER).await?];
    for which in 0..options.etcd.len() {
        let etcd = System::start_etcd_members(options, which, HIGH_REPLICATION_FACTOR).await?;
        contenders.push(Contender::new(etcd, Kind::Etcd { which }).await?);
    }
    let mut rows = Vec::new();
    for (name, operation) in [("put", Operation::Put), ("get", Operation::Get)] {
        let rates = rates(options, &contenders, operation).await?;
        let fastest = rates[1..]
            .iter()
            .max_by(|a, b| median(a.to_vec()).total_cmp(&median(b.to_vec())));
        rows.push(medians(
            &format!("{name}, {CLIENTS} clients, five voters"),
            "/s",
            &rates[0],
            fastest.context("no etcd to compare with")?,
        ));
    }
    stop(contenders).await?;
    Ok(Section {
        title: "Five voters".to_owned(),
        note: "Five controllers with five voters per partition, and five etcd members, take the loads of `throughput` in \
            alternating rounds. Gets are linearizable. The etcd column shows the fastest version measured. Command: `make \
            bench ONLY=voters`."
            .to_owned(),
        rows,
    })
}

/// Compares the puts and the durable calls of a cluster with those of the `--released` binary.
pub async fn against_release(options: &Options) -> anyhow::Result<Section> {
    let released = options.released.clone().context("this part needs --released")?;
    progress(format!("release: compare with {}", released.display()));
    let mut contenders = Vec::new();
    for program in [None, Some(released.clone())] {
        let setup = Setup {
            program,
            ..Setup::new(NODES, DEFAULT_PARTITIONS)
        };
        let system = System::start_holdfast(options, &setup).await?;
        contenders.push(Contender::new(system, DEFAULT_CLUSTER).await?);
    }
    let rates = rates(options, &contenders, Operation::Put).await?;
    stop(contenders).await?;
    let ratio = median(rates[0].clone()) / median(rates[1].clone());
    let calls = entities::against_release(options, &released).await?;
    let mut section = Section {
        title: "Three voters against the release".to_owned(),
        note: format!(
            "A default cluster of this build and one of the release take the puts of {CLIENTS} clients in alternating rounds. \
             Durable calls are those of `entities`, with this build's member and callers on both clusters. \
             Command: `make bench ONLY=release`."
        ),
        rows: vec![
            medians("put, three voters", "/s", &rates[0], &[]),
            medians("put, three voters, the release", "/s", &rates[1], &[]),
            row("put, three voters, relative to the release", "x", ratio),
        ],
    };
    section.rows.extend(calls);
    Ok(section)
}
