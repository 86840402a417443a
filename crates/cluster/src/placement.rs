//! The placement reconciler, which runs on the meta partition's leader. Each pass collects the status reports
//! of all nodes, proposes the replica changes that `planner` computes, and balances leaders. Passes are
//! frequent while anything is moving, so that a new cluster is balanced in seconds, and infrequent otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use machine::outcome::RefusalKind;
use machine::record::meta::{
    AddReplica, Change, ClusterMap, MoveReplica, NodeState, RemoveReplica, SetVoter,
};
use node::{Core, ServerError, meta_command};
use planner::{
    LeaderTransfer, ObservedCluster, PlacementPolicy, Step, has_surplus, plan_leaders, plan_placement,
};
use proto::peer::NodeReport;
use tokio::time::Instant;
use types::limits::REPLICATION_FACTOR;
use types::{NodeId, PartitionId};

use crate::balancer::Balancer;
use crate::observed;

/// Interval between passes while replicas or leaders are moving.
const BUSY_INTERVAL: Duration = Duration::from_millis(150);
/// Interval between passes once the cluster has converged.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// How long a surplus voter is kept. An operator who added it may be about to remove a different one.
const SURPLUS_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// In-memory state of the meta partition's leader. Losing it only delays the removal of surplus voters.
#[derive(Default)]
struct SurplusTimers {
    /// When each partition was first observed with more voters than the replication factor.
    surplus_since: BTreeMap<PartitionId, Instant>,
}

impl SurplusTimers {
    /// Updates the timers and returns the partitions whose surplus has outlasted the grace period.
    fn expired(&mut self, map: &ClusterMap) -> BTreeSet<PartitionId> {
        let active = map
            .nodes
            .iter()
            .filter(|node| node.state == NodeState::Active as i32)
            .count();
        let target = REPLICATION_FACTOR.min(active);
        let surplus: BTreeSet<PartitionId> = map
            .partitions
            .iter()
            .filter(|partition| has_surplus(partition, target))
            .map(|partition| PartitionId(partition.id))
            .collect();
        self.surplus_since.retain(|id, _| surplus.contains(id));
        let now = Instant::now();
        let is_expired = |id: &PartitionId| {
            let since = *self.surplus_since.entry(*id).or_insert(now);
            now.duration_since(since) >= SURPLUS_GRACE_PERIOD
        };
        surplus.into_iter().filter(is_expired).collect()
    }
}

/// A planned or attempted leadership transfer.
#[derive(Debug, Clone, PartialEq)]
pub struct LeaderMove {
    /// The planned transfer.
    pub transfer: LeaderTransfer,
    /// The outcome of the transfer, or `None` in a dry run.
    pub result: Option<Result<(), ServerError>>,
}

/// Runs the reconciler. Never returns.
pub(crate) async fn run(core: Arc<Core>, balancer: Arc<Balancer>) {
    let mut changed = core.map_changed();
    let mut timers = SurplusTimers::default();
    loop {
        changed.mark_unchanged();
        let leads = core.leads(PartitionId::META);
        if !leads {
            timers = SurplusTimers::default();
        }
        let busy = leads && reconcile(&core, &balancer, &mut timers).await;
        tokio::select! {
            _ = changed.changed(), if leads && !busy => tokio::time::sleep(BUSY_INTERVAL / 5).await,
            () = core.leadership_changed().notified(), if !busy => tokio::time::sleep(BUSY_INTERVAL / 5).await,
            () = tokio::time::sleep(if busy { BUSY_INTERVAL } else { IDLE_INTERVAL }) => {}
        }
    }
}

/// Runs one reconcile pass. Returns whether replicas or leaders are still moving.
async fn reconcile(core: &Arc<Core>, balancer: &Balancer, timers: &mut SurplusTimers) -> bool {
    if core.refresh_map().is_err() {
        return false;
    }
    let map = core.map();
    if map.cluster.is_none() {
        return false;
    }
    super::version::raise_if_supported(core, &map).await;
    let reports = core.collect_reports(&[], false).await;
    // Read after the reports, which can take long enough for an operator to freeze the balancer.
    let frozen = core.map().cluster.as_ref().is_some_and(|cluster| cluster.frozen);
    let mut observed_state = observed(&reports);
    observed_state.surplus_expired = timers.expired(&map);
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
    if !planned && !frozen {
        let moved = balance(core, &observed_state).await;
        return unsettled || moved;
    }
    planned || unsettled
}

async fn propose(core: &Core, steps: Vec<Step>) {
    let proposals = steps.into_iter().map(|step| async move {
        tracing::info!(?step, "proposing placement step");
        let command = meta_command(to_change(&step));
        match core.propose(PartitionId::META, command).await {
            Ok(_) => {}
            // A concurrent change made the step stale. The next pass plans again.
            Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => {}
            Err(error) => tracing::warn!(?step, %error, "placement step failed; replanning"),
        }
    });
    futures::future::join_all(proposals).await;
}

fn to_change(step: &Step) -> Change {
    match *step {
        Step::Add {
            partition,
            generation,
            node,
            voter,
            ..
        } => Change::AddReplica(AddReplica {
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
        } => Change::MoveReplica(MoveReplica {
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
        } => Change::RemoveReplica(RemoveReplica {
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
        } => Change::SetVoter(SetVoter {
            partition: partition.0,
            generation,
            replica: replica.0,
            voter,
        }),
    }
}

async fn balance(core: &Core, observed_state: &ObservedCluster) -> bool {
    // A leader is pinned before it moves, so this map has the pin of every transfer that was observed.
    if core.refresh_map().is_err() {
        return false;
    }
    let map = core.map();
    let mut plan = plan_leaders(&map, observed_state, &PlacementPolicy::default());
    // A new leader of a source would have to copy its slots again.
    let is_sending = |id: u32| {
        map.moves()
            .iter()
            .any(|entry| entry.is_active() && entry.source == id)
    };
    plan.retain(|transfer| !is_sending(transfer.partition.0));
    let moved = transfer_leaders(core, plan).await;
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
