//! The placement reconciler, which runs on the meta partition's leader. Each pass collects the status reports
//! of all nodes, proposes the replica changes that `planner` computes, marks lost nodes, and balances leaders. Passes are
//! frequent while anything is moving, so that a new cluster is balanced in seconds, and infrequent otherwise.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use machine::outcome::RefusalKind;
use machine::record::meta::{
    AddReplica, Change, MoveReplica, NodeRef, RemoveReplica, ReplicaChange, ReplicaChanges, ReplicaStep,
    SetPresence, SetVoter,
};
use node::{Core, ServerError, meta_command};
use planner::presence::PresenceTracker;
use planner::{LeaderTransfer, ObservedCluster, PlacementPolicy, Step, plan_leaders, plan_placement};
use proto::peer::NodeReport;
use types::injected_bug::{self, InjectedBug};
use types::{NodeId, PartitionId};

use crate::balancer::Balancer;
use crate::doubts::Doubts;
use crate::failed_targets::FailedTargets;
use crate::observe::{observed, silences, without_stale_leaders};
use crate::survivability::Gauges;

/// Interval between passes while replicas or leaders are moving.
const BUSY_INTERVAL: Duration = Duration::from_millis(150);
/// Interval between passes once the cluster has converged.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// A planned or attempted leadership transfer.
#[derive(Debug, Clone, PartialEq)]
pub struct LeaderMove {
    /// The planned transfer.
    pub transfer: LeaderTransfer,
    /// The outcome of the transfer, or `None` in a dry run.
    pub result: Option<Result<(), ServerError>>,
}

/// Runs the reconciler. Never returns.
pub(crate) async fn run(core: Arc<Core>, balancer: Arc<Balancer>, gauges: Gauges) {
    let mut changed = core.map_changed();
    let mut presence = PresenceTracker::default();
    let mut failed = FailedTargets::default();
    loop {
        changed.mark_unchanged();
        let leads = core.leads(PartitionId::META);
        if !leads {
            presence = PresenceTracker::default();
            gauges.clear();
        }
        let busy = leads && reconcile(&core, &balancer, &gauges, &mut presence, &mut failed).await;
        tokio::select! {
            _ = changed.changed(), if leads && !busy => tokio::time::sleep(BUSY_INTERVAL / 5).await,
            () = core.leadership_changed().notified(), if !busy => tokio::time::sleep(BUSY_INTERVAL / 5).await,
            () = tokio::time::sleep(if busy { BUSY_INTERVAL } else { IDLE_INTERVAL }) => {}
        }
    }
}

/// Runs one reconcile pass. Returns whether replicas or leaders are still moving.
async fn reconcile(
    core: &Arc<Core>,
    balancer: &Balancer,
    gauges: &Gauges,
    presence: &mut PresenceTracker,
    failed: &mut FailedTargets,
) -> bool {
    if core.refresh_map().is_err() {
        return false;
    }
    let map = core.map();
    if map.cluster.is_none() {
        return false;
    }
    super::version::raise_if_supported(core, &map).await;
    let reports = without_stale_leaders(core.collect_reports(&[], false).await);
    // Read after the reports, which can take long enough for an operator to freeze the balancer.
    let frozen = core.map().cluster.as_ref().is_some_and(|cluster| cluster.frozen);
    let mut observed_state = observed(&reports);
    observed_state.busy = balancer.busy_partitions();
    let unsettled = map.partitions.iter().any(|partition| {
        let group = observed_state.partitions.get(&PartitionId(partition.id));
        partition.is_moving()
            || group.is_some_and(|group| !planner::placement::is_converged(partition, group))
    });
    let steps = plan_placement(
        &map,
        &observed_state,
        &PlacementPolicy {
            frozen,
            ..PlacementPolicy::default()
        },
    );
    let planned = !steps.is_empty();
    propose(core, steps).await;
    // After the steps, which cancel the moves off a node that is back only while it is still marked as lost.
    let now_ms = core.env().clock.now_ms();
    for (node, presence) in presence.plan(&map, &silences(&reports), core.node_id(), now_ms) {
        tracing::warn!(%node, ?presence, "changing a node's presence");
        if injected_bug::is_enabled(InjectedBug::LostNodeRemoved) {
            let removal = meta_command(Change::RemoveDestroyedNode(NodeRef { node: node.0 }));
            let _ = core.propose(PartitionId::META, removal).await;
        }
        let change = Change::SetPresence(SetPresence {
            node: node.0,
            presence: presence as i32,
        });
        if let Err(error) = core.propose(PartitionId::META, meta_command(change)).await {
            tracing::warn!(%node, %error, "failed to change a node's presence; retrying");
        }
    }
    let dependable = Doubts::of_links(&reports).discount(observed_state);
    gauges.set(&map, &dependable);
    if !planned && !frozen {
        let moved = balance(core, dependable, failed).await;
        return unsettled || moved;
    }
    planned || unsettled
}

/// Commits each partition's steps together, so that its leader never acts on a part of them.
async fn propose(core: &Core, steps: Vec<Step>) {
    let is_together = |step: &Step, next: &Step| step.partition() == next.partition();
    let proposals = steps.chunk_by(is_together).map(|steps| async move {
        steps
            .iter()
            .for_each(|step| tracing::info!(?step, "proposing placement step"));
        let to_step = |step| ReplicaStep {
            change: Some(to_change(step)),
        };
        let change = match steps {
            [step] => to_change(step).into(),
            _ => Change::ChangeReplicas(ReplicaChanges {
                steps: steps.iter().map(to_step).collect(),
            }),
        };
        match core.propose(PartitionId::META, meta_command(change)).await {
            Ok(_) => {}
            // A concurrent change made the steps stale. The next pass plans again.
            Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => {}
            Err(error) => tracing::warn!(?steps, %error, "placement step failed; replanning"),
        }
    });
    futures::future::join_all(proposals.collect::<Vec<_>>()).await;
}

fn to_change(step: &Step) -> ReplicaChange {
    match *step {
        Step::Add {
            partition,
            generation,
            node,
            voter,
            ..
        } => ReplicaChange::Add(AddReplica {
            partition: partition.0,
            generation,
            node: node.0,
            voter,
        }),
        Step::Move {
            partition,
            generation,
            from,
            to,
            ..
        } => ReplicaChange::Move(MoveReplica {
            partition: partition.0,
            generation,
            from: from.0,
            to: to.0,
        }),
        Step::Remove {
            partition,
            generation,
            replica,
            ..
        } => ReplicaChange::Remove(RemoveReplica {
            partition: partition.0,
            generation,
            replica: replica.0,
        }),
        Step::SetVoter {
            partition,
            generation,
            replica,
            voter,
            ..
        } => ReplicaChange::SetVoter(SetVoter {
            partition: partition.0,
            generation,
            replica: replica.0,
            voter,
        }),
    }
}

async fn balance(core: &Core, mut observed_state: ObservedCluster, failed: &mut FailedTargets) -> bool {
    // A leader is pinned before it moves, so this map has the pin of every transfer that was observed.
    if core.refresh_map().is_err() {
        return false;
    }
    let map = core.map();
    failed.exclude(&mut observed_state, core.env().clock.now_ms());
    let mut plan = plan_leaders(&map, &observed_state, &PlacementPolicy::default());
    // A new leader of a source would have to copy its slots again.
    let is_sending = |id: u32| {
        map.moves()
            .iter()
            .any(|entry| entry.is_active() && entry.source == id)
    };
    plan.retain(|transfer| !is_sending(transfer.partition.0));
    let moved = transfer_leaders(core, plan).await;
    for LeaderMove { transfer, result } in &moved {
        failed.record(
            transfer.to,
            matches!(result, Some(Ok(()))),
            core.env().clock.now_ms(),
        );
    }
    moved.iter().any(|moved| matches!(moved.result, Some(Ok(()))))
}

async fn transfer_leaders(core: &Core, plan: Vec<LeaderTransfer>) -> Vec<LeaderMove> {
    let moves = plan.into_iter().map(|transfer| async move {
        let result = core.transfer_leader(transfer.partition, transfer.to).await;
        match &result {
            Ok(()) => tracing::info!(?transfer, "transferred leadership"),
            Err(error) => tracing::info!(?transfer, %error, "failed to transfer leadership"),
        }
        LeaderMove {
            transfer,
            result: Some(result),
        }
    });
    futures::future::join_all(moves).await
}

/// Balances leaders once, on request, and returns the transfers. Unlike the background balancer, it also moves
/// pinned leaders. A dry run only plans them. The caller must request a dry run if the balancer is frozen.
pub async fn balance_once(core: &Core, dry_run: bool) -> Vec<LeaderMove> {
    let reports: BTreeMap<NodeId, NodeReport> = core.collect_reports(&[], false).await;
    let policy = PlacementPolicy {
        transfers: usize::MAX,
        ignore_pins: true,
        ..PlacementPolicy::default()
    };
    let mut state = observed(&reports);
    state.busy = crate::balancer::busy_now(core).await;
    let plan = plan_leaders(&core.map(), &state, &policy);
    if dry_run {
        return plan
            .into_iter()
            .map(|transfer| LeaderMove {
                transfer,
                result: None,
            })
            .collect();
    }
    transfer_leaders(core, plan).await
}
