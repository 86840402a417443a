//! Shows what the cluster survives: in its status, as notices, and in the meta leader's metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use machine::record::meta::{ClusterMap, Presence};
use node::Registry;
use parking_lot::Mutex;
use planner::ObservedCluster;
use planner::placement::Obstacle;
use planner::survivability::{Remedy, Survivability, assess};
use proto::v1;
use types::{NodeId, PartitionId};

/// Maximum number of ids that a sentence names.
const MAX_NAMED: usize = 8;

/// Formats as `node 1` or `nodes 1, 2`.
fn named<T: Display>(kind: &str, ids: impl ExactSizeIterator<Item = T>) -> String {
    let count = ids.len();
    let list: Vec<String> = ids.take(MAX_NAMED).map(|id| id.to_string()).collect();
    match count {
        1 => format!("{kind} {}", list[0]),
        0..=MAX_NAMED => format!("{kind}s {}", list.join(", ")),
        _ => format!("{kind}s {} and {} more", list.join(", "), count - MAX_NAMED),
    }
}

fn explain(remedy: &Remedy) -> String {
    match remedy {
        Remedy::RestoreQuorum(PartitionId::META) => {
            "the meta partition has no leader: bring a majority of its voters back, \
            or see `holdfast recover` if they are permanently lost"
                .to_owned()
        }
        Remedy::RestoreQuorum(id) => format!(
            "partition {id} has no leader: bring a majority of its voters back, or see `holdfast partition recover {id}` if \
             they are permanently lost"
        ),
        Remedy::ReplaceNodes(nodes) => format!(
            "bring {} back, or start a replacement with `holdfast serve --join ADDRESS --replaces {}`",
            named("node", nodes.iter()),
            nodes.first().copied().unwrap_or_default()
        ),
        Remedy::AddNodes => "add nodes: it takes three to survive a failure".to_owned(),
        Remedy::LabelNodes(nodes) => format!(
            "set node.zone on {}, as on the others",
            named("node", nodes.iter())
        ),
        Remedy::AddZone => {
            "add a node in another zone: it takes three zones to survive the loss of any one".to_owned()
        }
        Remedy::Thaw => {
            "let the balancer spread the voters over the zones: `holdfast partition thaw`".to_owned()
        }
        Remedy::AwaitSpread(partitions) => format!(
            "wait for the balancer to spread the voters of {}, most of which are in one zone",
            named("partition", partitions.iter())
        ),
        Remedy::AwaitPlacement => "wait for replicas to be placed and to catch up".to_owned(),
        Remedy::AddNodesForFive => "add nodes: five voters need five, so partitions have three".to_owned(),
        Remedy::EvenOutZones => {
            "add a node to a smaller zone: five voters would not survive the loss of the largest, so \
            partitions have three"
                .to_owned()
        }
        Remedy::SetFiveVoters => {
            "to survive two failures: `holdfast partition replication --voters 5`".to_owned()
        }
    }
}

pub(crate) fn describe(assessed: &Survivability) -> v1::Survivability {
    let ids = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| node.0).collect();
    let zones = assessed.zones.iter().map(|(name, zone)| v1::Zone {
        name: name.clone(),
        nodes: ids(&zone.nodes),
        may_fail: zone.may_fail,
    });
    v1::Survivability {
        node_failures: assessed.node_failures as u32,
        critical_nodes: ids(&assessed.critical_nodes),
        zone_failure: assessed.survives_any_zone(),
        zones: zones.collect(),
        limiting_partition: assessed.limiting_partition.0,
        partitions_without_leader: assessed.leaderless.iter().map(|id| id.0).collect(),
        remedy: assessed.remedy.as_ref().map(explain).unwrap_or_default(),
    }
}

/// The zones that cannot be lost. There are none unless the operator has spread labelled nodes over several.
fn critical_zones(assessed: &Survivability) -> Vec<&str> {
    let is_spread = assessed.zones.len() > 1 && !assessed.zones.contains_key("");
    let critical = assessed
        .zones
        .iter()
        .filter(|(_, zone)| is_spread && !zone.may_fail);
    critical.map(|(name, _)| name.as_str()).collect()
}

/// Describes weak placement, lost nodes, and repairs that have to wait.
pub(crate) fn notices(
    map: &ClusterMap,
    observed: &ObservedCluster,
    assessed: &Survivability,
    obstacles: &BTreeMap<Obstacle, Vec<PartitionId>>,
) -> Vec<String> {
    let mut notices = Vec::new();
    let critical = critical_zones(assessed);
    match &assessed.remedy {
        // The problems say more.
        Some(Remedy::RestoreQuorum(_)) | None => {}
        Some(remedy) if !critical.is_empty() => notices.push(format!(
            "some partition would not survive the loss of {}; {}",
            named("zone", critical.iter()),
            explain(remedy)
        )),
        Some(remedy @ (Remedy::LabelNodes(_) | Remedy::AddNodesForFive | Remedy::EvenOutZones)) => {
            notices.push(explain(remedy));
        }
        Some(_) => {}
    }
    for node in map.members() {
        let id = node.id;
        match node.presence() {
            Presence::Lost if !observed.alive.contains(&NodeId(id)) => notices.push(format!(
                "node {id} is lost, and its replicas are replaced; if it will never return: `holdfast node remove {id} --destroyed`"
            )),
            Presence::Probation => notices.push(format!(
                "node {id} was lost, and receives only the replicas that its zone lacks until it has been reachable for a while"
            )),
            Presence::Lost | Presence::Present => {}
        }
    }
    for (obstacle, partitions) in obstacles {
        let reason = match obstacle {
            Obstacle::NoNode => "no other reachable node with free space can take one",
            Obstacle::Zones => "the nodes that are available would make the loss of a zone fatal",
        };
        notices.push(format!(
            "a voter is missing or cannot be replaced in {}: {reason}",
            named("partition", partitions.iter())
        ));
    }
    notices
}

/// One assessment, as numbers.
#[derive(Clone, Copy)]
struct Sample {
    node_failures: usize,
    critical_zones: usize,
    lost_nodes: usize,
}

/// The meta leader's latest assessment. Other nodes export none, because theirs would be stale.
#[derive(Clone, Default)]
pub(crate) struct Gauges(Arc<Mutex<Option<Sample>>>);

impl Gauges {
    pub(crate) fn register(registry: &mut Registry<'_>) -> Gauges {
        let gauges = Gauges::default();
        let latest = gauges.0.clone();
        registry.collector(move |_, page| {
            let sample = *latest.lock();
            let mut gauge = |name, help, value: fn(Sample) -> usize| {
                page.describe(name, "gauge", help);
                if let Some(sample) = sample {
                    page.sample(name, &[], value(sample) as f64);
                }
            };
            gauge(
                "holdfast_survivable_node_failures",
                "Number of nodes that may fail at once without stopping a partition. Only on the meta leader",
                |sample| sample.node_failures,
            );
            gauge(
                "holdfast_critical_zones",
                "Number of zones whose loss would stop a partition, or 0 unless all nodes have zones and there are several. Only on the meta leader",
                |sample| sample.critical_zones,
            );
            gauge(
                "holdfast_lost_nodes",
                "Number of nodes that are marked as lost and have not been removed. Only on the meta leader",
                |sample| sample.lost_nodes,
            );
        });
        gauges
    }

    pub(crate) fn set(&self, map: &ClusterMap, observed: &ObservedCluster) {
        let assessed = assess(map, observed);
        *self.0.lock() = Some(Sample {
            node_failures: assessed.node_failures,
            critical_zones: critical_zones(&assessed).len(),
            lost_nodes: map
                .members()
                .filter(|node| node.presence() == Presence::Lost)
                .count(),
        });
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }
}
