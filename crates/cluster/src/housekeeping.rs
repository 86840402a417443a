//! Periodic work of partition leaders: expiring leases and sessions, logging the clock, compacting history,
//! and completing interrupted namespace operations. One task per node scans all partitions that the node
//! leads, and every action is a command in the Raft log.
//!
//! Each round derives its commands from the applied state, so a new leader needs no handover.

mod compaction;
mod deletion;
mod lease;
mod restore;
mod session;
mod settings;
mod slots;
mod tick;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use machine::command::Body;
use machine::record::Space;
use machine::record::meta::{ClusterMap, NamespaceIds};
use machine::{Command, Effect, Outcome, View, ViewError};
use node::{Core, Hooks, RecentWrites, Registry, Renewals};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use types::PartitionId;
use types::limits::LEASES_PER_EXPIRY;

/// Interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a round that starts early, on request or because work remains.
const EARLY_ROUND_DELAY: Duration = Duration::from_millis(20);
/// Timeout of a proposal. A later round derives the command again if it is still needed.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between full rounds, which also check retention, sessions, restores, settings and deletions.
const FULL_ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// Registers the housekeeping task.
pub fn register_housekeeping(registry: &mut Registry<'_>) {
    registry.hooks(Arc::new(Wakeup(registry.core.cleanup_requested().clone())));
    registry.task(run(registry.core.clone()));
}

/// Starts a round early after a compaction, a move or a leadership change.
struct Wakeup(Arc<Notify>);

impl Hooks for Wakeup {
    fn applied(&self, _: PartitionId, outcome: &Arc<Outcome>) {
        if outcome
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::Compaction { .. } | Effect::SlotsChanged))
        {
            self.0.notify_one();
        }
    }

    fn leadership_changed(&self, _: PartitionId, _: bool) {
        self.0.notify_one();
    }
}

/// Builds a command that the leader issues itself, without a client session.
fn internal_command(space: Space, body: Body) -> Command {
    Command {
        principal: "root".to_owned(),
        slot: u32::from(space.slot.0),
        namespace: space.namespace.0,
        body: Some(body),
        ..Command::default()
    }
}

/// The cluster map's view of the namespaces. Only full rounds compute it.
struct MapView {
    configured: BTreeMap<PartitionId, settings::SpaceSettings>,
    namespace_ids: NamespaceIds,
}

impl MapView {
    fn new(map: &ClusterMap) -> MapView {
        MapView {
            configured: settings::by_partition(map),
            namespace_ids: NamespaceIds::new(map),
        }
    }
}

/// Returns the commands that a partition needs now, without proposing them. `map_view` is set in full rounds.
fn plan_partition(
    view: &dyn View,
    clock_ms: u64,
    partition: PartitionId,
    map_view: Option<&MapView>,
    has_writers: bool,
) -> Result<Vec<Command>, ViewError> {
    let mut commands = lease::expiries(view, clock_ms)?;
    commands.extend(compaction::steps(view)?);
    commands.extend(slots::clear_step(view, has_writers)?);
    if let Some(map_view) = map_view {
        if let Some(configured) = map_view.configured.get(&partition) {
            commands.extend(settings::outdated(view, configured)?);
        }
        commands.extend(deletion::missed(view, &map_view.namespace_ids)?);
        commands.extend(compaction::automatic(view, clock_ms)?);
        commands.extend(session::expiries(view, clock_ms)?);
        commands.extend(restore::abort_abandoned(view, clock_ms)?);
    }
    if commands.is_empty() {
        commands.extend(tick::due(view, clock_ms)?);
    }
    Ok(commands)
}

/// Runs rounds until the task is aborted.
async fn run(core: Arc<Core>) {
    let mut last_full_round = tokio::time::Instant::now();
    let mut in_flight = InFlightProposals::default();
    let mut idle = IdlePartitions::new();
    let mut writes = RecentWrites::default();
    loop {
        tokio::select! {
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
            () = core.cleanup_requested().notified() => tokio::time::sleep(EARLY_ROUND_DELAY).await,
            Some(done) = in_flight.running.join_next() => {
                // A panic in the task would already have aborted the process.
                let Ok((partition, remaining)) = done else { continue };
                in_flight.busy.remove(&partition);
                if !remaining {
                    continue;
                }
                tokio::time::sleep(EARLY_ROUND_DELAY).await;
            }
        }
        let is_full_round = last_full_round.elapsed() >= FULL_ROUND_INTERVAL;
        if is_full_round {
            last_full_round = tokio::time::Instant::now();
            idle.clear();
        }
        let has_writers = writes.check(core.metrics());
        run_round(&core, is_full_round, has_writers, &mut in_flight, &mut idle).await;
    }
}

/// The partitions that have no work and no leases, with their applied indexes. Until such a partition applies another
/// entry, only full rounds scan it.
type IdlePartitions = BTreeMap<PartitionId, u64>;

/// Proposals in flight. They are tracked per partition, so that one that cannot commit does not delay others.
#[derive(Default)]
struct InFlightProposals {
    busy: BTreeSet<PartitionId>,
    /// Each task returns its partition and whether more work remains there.
    running: JoinSet<(PartitionId, bool)>,
}

/// Scans every partition that this node leads, unless it is idle or has proposals in flight, and proposes its commands.
async fn run_round(
    core: &Arc<Core>,
    is_full_round: bool,
    has_writers: bool,
    in_flight: &mut InFlightProposals,
    idle: &mut IdlePartitions,
) {
    let replicas: Vec<raft::Replica> = core
        .led_here()
        .into_iter()
        .filter(|replica| !in_flight.busy.contains(&replica.partition()))
        .filter(|replica| idle.get(&replica.partition()) != Some(&replica.applied_index()))
        .collect();
    if replicas.is_empty() {
        return;
    }
    let map_view = is_full_round.then(|| MapView::new(&core.map()));
    let node = core.clone();
    let scanned = core
        .env()
        .blocking
        .run(move || plan_partitions(node.renewals(), replicas, map_view, has_writers));
    let Ok((planned, now_idle)) = scanned.await else {
        return;
    };
    idle.extend(now_idle);
    for (replica, commands) in planned {
        let partition = replica.partition();
        in_flight.busy.insert(partition);
        in_flight.running.spawn(async move {
            let is_expiry = |command: &&Command| matches!(command.body, Some(Body::LeaseExpire(_)));
            let more_overdue = commands.iter().filter(is_expiry).count() >= LEASES_PER_EXPIRY;
            let proposals = commands.into_iter().map(|command| propose(&replica, command));
            let remaining = futures::future::join_all(proposals).await;
            (partition, more_overdue || remaining.contains(&true))
        });
    }
}

/// Returns the commands for each partition that needs any, and the partitions that are idle.
fn plan_partitions(
    renewals: &Renewals,
    replicas: Vec<raft::Replica>,
    map_view: Option<MapView>,
    has_writers: bool,
) -> (Vec<(raft::Replica, Vec<Command>)>, IdlePartitions) {
    let mut planned = Vec::new();
    let mut idle = IdlePartitions::new();
    for replica in replicas {
        let partition = replica.partition();
        // Read the index first, so that the view includes everything up to it.
        let applied = replica.applied_index();
        let view = replica.view();
        let clock_ms = replica.clock_ms();
        let mut plan = plan_partition(&*view, clock_ms, partition, map_view.as_ref(), has_writers);
        if let Ok(commands) = &mut plan {
            lease::add_last_renewals(renewals, &replica, commands);
        }
        match plan {
            Ok(commands) if commands.is_empty() => {
                if tick::is_idle(&*view, clock_ms) == Ok(true) {
                    idle.insert(partition, applied);
                }
            }
            Ok(commands) => planned.push((replica, commands)),
            Err(error) => {
                tracing::error!(partition = %replica.partition(), %error, "failed to read the partition's state for housekeeping")
            }
        }
    }
    (planned, idle)
}

/// Proposes one command. Returns whether it was a step that reported remaining work.
async fn propose(replica: &raft::Replica, command: Command) -> bool {
    match replica.propose(command, PROPOSE_TIMEOUT).await {
        Ok(done) => {
            matches!(done.reply.result, Some(machine::outcome::CommandResult::Step(step)) if step.remaining)
        }
        Err(raft::ProposeError::NotLeader { .. } | raft::ProposeError::Stopped) => false,
        Err(error) => {
            tracing::debug!(partition = %replica.partition(), %error, "failed to propose a housekeeping command; retrying");
            false
        }
    }
}
