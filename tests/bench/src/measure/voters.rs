//! What the number of voters costs: five voters against five etcd members. As in `throughput`, all systems stay up and
//! take each load in alternating rounds.

use anyhow::{Context, ensure};
use types::limits::HIGH_REPLICATION_FACTOR;

use super::median;
use super::throughput::leader_first;
use crate::load::{self, Load, Operation};
use crate::report::{Section, medians};
use crate::system::{DEFAULT_CLUSTER, Kind, System};
use crate::{Options, progress};

/// Enough clients to saturate each system.
pub(super) const CLIENTS: usize = 256;

/// A running system that holds the load's keys.
pub(super) struct Contender {
    pub system: System,
    /// Client endpoints, starting with the leader's.
    pub endpoints: Vec<String>,
}

impl Contender {
    pub async fn new(system: System, kind: Kind) -> anyhow::Result<Contender> {
        load::fill(&system.endpoints, load::KEYS).await?;
        let endpoints = leader_first(&system, kind).await?;
        Ok(Contender { system, endpoints })
    }
}

/// Returns each contender's rate in each round.
pub(super) async fn rates(
    options: &Options,
    contenders: &[Contender],
    load: Load,
) -> anyhow::Result<Vec<Vec<f64>>> {
    let mut rates = vec![Vec::new(); contenders.len()];
    for _ in 0..options.rounds {
        for (contender, rates) in contenders.iter().zip(&mut rates) {
            let measured = load::run(&contender.endpoints, &load, options.load_length()).await?;
            ensure!(measured.responses > 0, "all {} requests failed", measured.errors);
            rates.push(measured.rate);
        }
    }
    progress(format!("  {:?}: {rates:.0?} per second", load.operation));
    Ok(rates)
}

pub(super) async fn stop(contenders: Vec<Contender>) -> anyhow::Result<()> {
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
        let rates = rates(options, &contenders, Load::closed_loop(operation, CLIENTS)).await?;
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
