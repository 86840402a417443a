//! Splits and merges partitions automatically. Every node samples its load, and the meta partition's leader starts the
//! moves that `planner::reshape` finds due. A new leader starts the timers again, which only delays a move.

mod config;
mod explain;
mod quotas;
mod sampler;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use machine::record::meta::{ClusterMap, MoveChange, NodeState, SlotMove, service_of};
use machine::record::slot_set::SlotSet;
use node::{Core, Hooks, KeySpace, Registry};
use parking_lot::Mutex;
use planner::reshape::{
    self, ClusterLoad, Hysteresis, NodeLoad, PartitionLoad, Reshape, ReshapePolicy, Verdict,
};
use prometheus_client::metrics::counter::Counter;
use proto::peer::{self, NodeReport, StatusAsk};
use proto::v1;
use types::{NodeId, PartitionId, Slot};

pub use self::config::BalancerConfig;
use self::explain::Evidence;
use self::sampler::Sampler;
use crate::moves::propose_change;
use crate::observed;

/// One node's share of the balancer.
pub(crate) struct Balancer {
    core: Weak<Core>,
    policy: ReshapePolicy,
    /// This node's latest sample.
    sample: Mutex<Option<peer::NodeLoad>>,
    /// Empty unless this node leads the meta partition and the balancer is on.
    hysteresis: Mutex<Hysteresis>,
    started_moves: Counter,
    /// Whether the current caller may learn of a key space.
    may_see: fn(&KeySpace) -> bool,
}

pub(crate) fn register(
    registry: &mut Registry<'_>,
    settings: &BalancerConfig,
    may_see: fn(&KeySpace) -> bool,
) -> Arc<Balancer> {
    let core = registry.core.clone();
    let balancer = Arc::new(Balancer {
        core: Arc::downgrade(&core),
        policy: settings.policy(),
        sample: Mutex::default(),
        hysteresis: Mutex::default(),
        started_moves: Counter::default(),
        may_see,
    });
    registry.metrics().register(
        "slot_moves_automatic",
        "Number of splits and merges that this node has started as the balancer",
        balancer.started_moves.clone(),
    );
    registry.hooks(balancer.clone());
    let interval = settings.interval();
    let task = balancer.clone();
    registry.task(async move {
        let mut sampler = Sampler::default();
        loop {
            let sample = sampler.sample(&core).await;
            *task.sample.lock() = Some(sample);
            if core.leads(PartitionId::META) && core.map().is_auto_partitioning() {
                task.reconcile(&core).await;
            } else {
                *task.hysteresis.lock() = Hysteresis::default();
            }
            tokio::time::sleep(interval).await;
        }
    });
    balancer
}

async fn collect_reports(core: &Core) -> BTreeMap<NodeId, NodeReport> {
    let request = StatusAsk {
        load: true,
        ..StatusAsk::default()
    };
    core.collect_detailed_reports(&request).await
}

/// Combines the nodes' samples. A sample can be older than a move or an election, so it is matched with the present.
fn cluster_load(map: &ClusterMap, reports: &BTreeMap<NodeId, NodeReport>) -> ClusterLoad {
    let state = observed(reports);
    let mut load = ClusterLoad::default();
    for (node, report) in reports {
        let Some(sample) = &report.load else { continue };
        let is_active = map
            .nodes
            .iter()
            .any(|known| known.id == node.0 && known.state() == NodeState::Active);
        if is_active && !report.starting && !state.avoid_leaders.contains(node) {
            let node_load = NodeLoad {
                busy_percent: sample.busy_percent,
                workers: sample.workers,
            };
            load.nodes.insert(*node, node_load);
        }
        for partition in &sample.partitions {
            let id = PartitionId(partition.partition);
            if state
                .partitions
                .get(&id)
                .is_some_and(|group| group.leader == Some(*node))
            {
                let slots = partition.slots.iter().map(|load| (Slot(load.slot as u16), load));
                let slots = slots.filter(|(slot, _)| map.partition_of(*slot) == id);
                let partition_load = PartitionLoad {
                    leader: *node,
                    apply_percent: partition.apply_percent,
                    sizes: slots
                        .clone()
                        .map(|(slot, load)| (slot, load.size_bytes))
                        .collect(),
                    writes: slots.map(|(slot, load)| (slot, load.writes_per_second)).collect(),
                };
                load.partitions.insert(id, partition_load);
            }
        }
    }
    load
}

/// Like [`Balancer::busy_partitions`], from the latest samples and on any node.
pub(crate) async fn busy_now(core: &Core) -> BTreeSet<PartitionId> {
    if !core.map().is_auto_partitioning() {
        return BTreeSet::new();
    }
    let reports = collect_reports(core).await;
    cluster_load(&core.map(), &reports).busy()
}

impl Balancer {
    /// The partitions whose leaders should be spread first.
    pub(crate) fn busy_partitions(&self) -> BTreeSet<PartitionId> {
        self.hysteresis.lock().busy()
    }

    fn assess<T>(
        &self,
        core: &Core,
        reports: &BTreeMap<NodeId, NodeReport>,
        conclude: impl FnOnce(Evidence<'_>, BTreeMap<PartitionId, Verdict>) -> T,
    ) -> T {
        let map = core.map();
        let load = cluster_load(&map, reports);
        let verdicts = reshape::assess(&map, &load, &self.policy, core.raft().time_ms());
        let evidence = Evidence {
            map: &map,
            load: &load,
            policy: &self.policy,
        };
        conclude(evidence, verdicts)
    }

    /// Implements `Cluster.GetAutoPartitioning`.
    pub(crate) async fn describe(&self, core: &Core) -> v1::AutoPartitioning {
        self.assess(core, &collect_reports(core).await, |evidence, verdicts| {
            let cluster = evidence.map.cluster.as_ref();
            v1::AutoPartitioning {
                enabled: cluster.is_some_and(|cluster| cluster.auto_partitioning),
                frozen: cluster.is_some_and(|cluster| cluster.frozen),
                partitions: verdicts
                    .iter()
                    .map(|(id, verdict)| evidence.describe(*id, verdict))
                    .collect(),
            }
        })
    }

    async fn reconcile(&self, core: &Core) {
        let reports = collect_reports(core).await;
        let due = self.assess(core, &reports, |evidence, verdicts| {
            let now_ms = core.env().clock.now_ms();
            let mut hysteresis = self.hysteresis.lock();
            let due = hysteresis.plan(evidence.map, evidence.load, &verdicts, &self.policy, now_ms)?;
            Some(to_move(due, &evidence, &verdicts))
        });
        // A move needs space for a second copy.
        let has_space = !reports.values().any(|report| report.disk_full);
        let Some(request) = due.filter(|_| has_space && core.map().is_auto_partitioning()) else {
            return;
        };
        let reason = request.reason.clone();
        match propose_change(core, MoveChange::Create(request)).await {
            Ok(_) => {
                self.started_moves.inc();
                tracing::info!(reason, "the balancer has started a move");
            }
            Err(error) => tracing::warn!(reason, %error, "the balancer failed to start a move"),
        }
    }
}

fn to_move(due: Reshape, evidence: &Evidence<'_>, verdicts: &BTreeMap<PartitionId, Verdict>) -> SlotMove {
    let request = |source: PartitionId, slots: SlotSet, action: String| {
        let sizes = &evidence.load.partitions[&source].sizes;
        SlotMove {
            source: source.0,
            size_bytes: slots.iter().filter_map(|slot| sizes.get(&slot)).sum(),
            slots,
            reason: format!(
                "{action} automatically: {}",
                evidence.reason(source, &verdicts[&source])
            ),
            ..SlotMove::default()
        }
    };
    match due {
        Reshape::Split(source, slots) => request(source, slots, format!("split partition {source}")),
        Reshape::Merge(source, target) => SlotMove {
            target: target.0,
            ..request(
                source,
                evidence.map.slots_of(source).collect(),
                format!("merge partition {source} into {target}"),
            )
        },
    }
}

impl Hooks for Balancer {
    fn report_details(&self, request: &StatusAsk, report: &mut NodeReport) {
        if request.load {
            report.load = self.sample.lock().clone();
        }
    }

    fn notices(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let Some(core) = self.core.upgrade() else {
            return Vec::new();
        };
        let mut notices = quotas::notices(full_namespaces(&core, reports), self.may_see);
        self.assess(&core, reports, |evidence, verdicts| {
            for (id, verdict) in &verdicts {
                let Verdict::Outgrown(slot, _) = verdict else {
                    continue;
                };
                // The explanation names every key space in the slot.
                let spaces = core.key_spaces(|space| space.slot == *slot);
                notices.push(if spaces.iter().all(self.may_see) {
                    format!(
                        "a namespace has outgrown partition {id}: {}",
                        evidence.reason(*id, verdict)
                    )
                } else {
                    format!("a namespace has outgrown partition {id}; `holdfast partition auto` names it")
                });
            }
        });
        notices
    }
}

/// The namespaces that are at or near their quota. After an election, two nodes' samples may have the same one.
fn full_namespaces(core: &Core, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<(KeySpace, peer::QuotaUse)> {
    let samples = reports.values().filter_map(|report| report.load.as_ref());
    let quotas = samples.flat_map(|sample| &sample.quotas);
    let by_id: BTreeMap<u32, peer::QuotaUse> = quotas.map(|quota| (quota.namespace, *quota)).collect();
    let full = by_id
        .into_iter()
        .filter_map(|(id, quota)| Some((core.key_space_by_id(id)?, quota)));
    full.filter(|(space, _)| service_of(&space.name).is_none())
        .collect()
}
