//! Derives what a service with components has as a whole from its groups' committed records: its health, its phase and its
//! backups.

use service_machine::workload::hook;
use service_machine::{Desired, Health, Operation, OperationState, Phase, Status, Step};

use super::order;
use crate::backups;
use crate::driver::Snapshot;
use crate::reason::Reason;
use crate::services::ServicePlan;

/// The stored status with the current size and health.
pub(super) fn health(snapshot: Snapshot<'_>) -> Status {
    let Snapshot { all, spec, .. } = snapshot;
    let mut status = all.service.status.clone();
    let components = spec.components.iter();
    status.instances = components
        .map(|component| component.shards * component.spec.scaling.min)
        .sum();
    let groups = &snapshot.census.total().groups;
    status.set_health(
        if snapshot.desired() != Desired::Running || groups.idle == spec.shard_count() {
            Health::Idle
        } else if groups.ready == spec.shard_count() {
            Health::Ready
        } else if groups.ready + groups.degraded > 0 {
            Health::Degraded
        } else {
            Health::NoneReady
        },
    );
    status
}

/// The problem of the first group that has one. An instance that is not ready may only be waiting for another group.
pub(super) fn problem(snapshot: Snapshot<'_>) -> Option<Reason> {
    let problems = snapshot.census.components().filter_map(|(name, counts)| {
        let (is_minor, shard) = counts.groups.first_problem.0?;
        Some((is_minor, name, shard))
    });
    let (_, component, shard) = problems.min()?;
    let group = snapshot.all.groups.get(&order::group_id(component, shard))?;
    let name = group.id.to_string();
    let reason = &group.status.reason;
    Some(Reason::Stored {
        kind: group.status.reason_kind(),
        text: if reason.starts_with(&name) {
            reason.clone()
        } else {
            format!("{name}: {reason}")
        },
    })
}

/// Updates the phase, and returns the step that advances the backups.
pub(super) fn advance(snapshot: Snapshot<'_>, status: &mut Status, plan: &mut ServicePlan) -> Step {
    if let Some(next_ms) = snapshot.spec.next_window_ms(snapshot.wall_ms) {
        plan.wake(snapshot.now_ms.saturating_add(next_ms));
    }
    update_phase(
        snapshot,
        status,
        plan.volumes.is_empty() && plan.groups.is_empty(),
    );
    Step {
        operations: Vec::from_iter(advance_backup(snapshot, plan)),
        ..Step::default()
    }
}

fn update_phase(snapshot: Snapshot<'_>, status: &mut Status, is_idle: bool) {
    let all = snapshot.all;
    let is_empty = is_idle && all.groups.is_empty() && all.volumes.is_empty();
    let is_stopped = snapshot.census.total().groups.stopped == all.groups.len();
    let candidates = match (snapshot.desired(), &status.rollout) {
        (Desired::Deleted, _) if is_empty => [Phase::Terminated, Phase::Terminating],
        (Desired::Deleted, _) => [Phase::Terminating; 2],
        (Desired::Paused, _) if is_stopped => [Phase::Stopped, Phase::Stopping],
        (Desired::Paused, _) => [Phase::Stopping; 2],
        (Desired::Running, None) => [Phase::Running, Phase::Initializing],
        (Desired::Running, Some(rollout)) if rollout.is_rollback => [Phase::RollingBack, Phase::Initializing],
        (Desired::Running, Some(_)) if status.last_good != 0 => [Phase::Updating, Phase::Initializing],
        (Desired::Running, Some(_)) => [Phase::Initializing, Phase::Updating],
    };
    let current = status.phase();
    let next = candidates
        .into_iter()
        .find(|next| current.can_transition_to(*next));
    status.set_phase(next.unwrap_or(current));
}

/// Whether an upgrade is waiting for a backup to begin.
fn is_backup_awaited(snapshot: Snapshot<'_>) -> bool {
    let Snapshot {
        all, spec, census, ..
    } = snapshot;
    let last = all.last_backup().map_or(0, |backup| backup.id);
    let mut upgrades = all.groups.values().filter_map(|group| group.upgrade.as_ref());
    spec.backs_up_upgrades()
        && census.total().groups.upgrading > 0
        && upgrades.any(|upgrade| upgrade.wants_backup(last))
}

/// Starts a scheduled backup, and returns the new state of the one in progress.
fn advance_backup(snapshot: Snapshot<'_>, plan: &mut ServicePlan) -> Option<Operation> {
    let Snapshot { all, spec, .. } = snapshot;
    let is_stable = snapshot.desired() == Desired::Running && snapshot.census.has_all_shards(spec);
    let Some(backup) = all.open_backup() else {
        if is_stable {
            plan.starts_backup = is_backup_awaited(snapshot);
            backups::schedule(snapshot, plan);
        }
        return None;
    };
    let has_dump = |name: &str| {
        spec.part(name)
            .is_some_and(|part| part.hooks.contains_key(hook::DUMP))
    };
    let mut parts = snapshot.census.components().filter(|(name, _)| has_dump(name));
    let total: usize = parts
        .clone()
        .map(|(_, counts)| counts.groups.all - counts.groups.remnants)
        .sum();
    let done: usize = parts.clone().map(|(_, counts)| counts.groups.backed_up).sum();
    let failure = parts.find_map(|(name, counts)| {
        let group = all
            .groups
            .get(&order::group_id(name, counts.groups.first_failed_dump.0?))?;
        Some(format!("{}: {}", group.id, group.task.as_ref()?.output))
    });
    let (state, text) = if backup.state() == OperationState::Cancelling {
        (OperationState::Cancelled, "cancelled".to_owned())
    } else if let Some(failure) = failure {
        (OperationState::Failed, failure)
    } else if snapshot.desired() != Desired::Running || total == 0 || (!is_stable && done > 0) {
        (
            OperationState::Failed,
            "the service was stopped or its shards changed during the backup".to_owned(),
        )
    } else {
        plan.finished_backup = (done == total).then_some(backup.id);
        (
            OperationState::Running,
            format!("{done} of {total} shards uploaded"),
        )
    };
    Some(Operation {
        state: state.into(),
        text,
        ..backup.clone()
    })
    .filter(|next| next != backup)
}
