//! Decides whether a target has failed, and whether the service can return to its stable template.

use std::collections::BTreeMap;

use service_machine::group::Task;
use service_machine::safety::{self, State, Target};
use service_machine::spec::Mode;
use service_machine::{Instance, OperationState, Rollout, ServiceRecords, Spec, Status};

use super::{Transition, holders};
use crate::change::Gates;
use crate::driver::Snapshot;
use crate::reason::{HoldCause, Reason};

pub(super) fn is_cancelled(all: &ServiceRecords, rollout: &Rollout) -> bool {
    let mut operations = all.operations.iter();
    operations
        .any(|operation| operation.id == rollout.operation && operation.state() == OperationState::Cancelling)
}

/// Rolls back the rollout in `status` if it has failed or was cancelled.
pub(super) fn decide(
    snapshot: Snapshot<'_>,
    gates: &Gates,
    status: &mut Status,
    transition: &mut Transition,
) {
    let all = snapshot.all;
    let (Some(rollout), Some(stable)) = (&mut status.rollout, all.stable_spec()) else {
        return;
    };
    let is_cancelled = is_cancelled(all, rollout);
    let failed_replay = all
        .schemas
        .failed_replay
        .clone()
        .filter(|(version, _)| *version == rollout.to);
    let failure = failed_replay
        .map(|(_, mismatch)| mismatch)
        .or(instance_failures(snapshot, stable, rollout))
        .or(gates.bad_traffic.clone())
        .or(gates.failed_task.clone());
    let Some(failure) = is_cancelled.then(|| "cancelled".to_owned()).or(failure) else {
        return;
    };
    let keeps_settings = !is_cancelled;
    let version = rollout.to;
    if let Err(cause) = check(snapshot, stable, keeps_settings, is_cancelled) {
        // Failing instances stop a rollout by themselves, and it continues if they recover.
        transition.halts = gates.bad_traffic.is_some();
        transition.held = Some(Reason::RollbackHeld {
            version,
            failure,
            cause,
        });
        return;
    }
    let good = all.service.status.last_good;
    let (state, text) = if is_cancelled {
        (
            OperationState::Cancelled,
            format!("rollout of version {version} cancelled; rolled back to version {good}"),
        )
    } else {
        (
            OperationState::Failed,
            format!("version {version} failed; rolled back to version {good} ({failure})"),
        )
    };
    transition.end_operation(all, rollout.operation, state, &text);
    transition.rollback_to = good;
    transition.keeps_settings = keeps_settings;
    transition.halts = true;
    transition.notice = Some(Reason::RollingBack(text));
    rollout.from = good;
    rollout.operation = 0;
}

/// Describes the failures of the target's instances if they have reached a limit. In a service with components, each group
/// has that limit, and `rollout` gets their sum.
fn instance_failures(snapshot: Snapshot<'_>, stable: &Spec, rollout: &mut Rollout) -> Option<String> {
    let Snapshot { all, spec, .. } = snapshot;
    let is_changed = |name: &str, part: &Spec| stable.part(name).is_none_or(|old| part.changes_any(old));
    let components = spec
        .components
        .iter()
        .map(|component| (component.name.as_str(), &component.spec));
    let changed = components
        .chain([("", spec)])
        .filter(|(name, part)| is_changed(name, part));
    let limits: BTreeMap<&str, u32> = changed
        .map(|(name, part)| (name, part.update.max_failures()))
        .collect();
    let limit = |component: &str| limits.get(component).copied().filter(|limit| *limit > 0);
    let census = snapshot.census;
    rollout.failures = census.total().failures as u32;
    let has_failed = census.components().any(|(name, counts)| {
        let failures = counts.group_failures.0.unwrap_or(0);
        limit(name).is_some_and(|limit| failures >= limit as usize || counts.instances.given_up > 0)
    });
    if !has_failed {
        return None;
    }
    // A download that fails leaves no instance behind that could show the cause.
    let status = &all.service.status;
    let is_download = status.reason_kind() == service_machine::ReasonKind::InstanceUnready
        && holders(all).any(|instance| instance.prefetch_version == rollout.to)
        && holders(all).all(|instance| instance.version != rollout.to);
    let cause = if let Some(task) = failed_validation(all) {
        task.output.clone()
    } else if let Some(failure) = failed_upgrade(all) {
        failure.to_owned()
    } else if is_download {
        status.reason.clone()
    } else {
        format!("instance failures: {}", rollout.failures)
    };
    Some(cause)
}

/// A `validate` hook that rejects the desired version.
fn failed_validation(all: &ServiceRecords) -> Option<&Task> {
    let mut tasks = all.groups.values().filter_map(|group| group.task.as_ref());
    tasks.find(|task| task.version == all.service.version && task.failures > 0)
}

/// Why the upgrade of a group's data has failed.
fn failed_upgrade(all: &ServiceRecords) -> Option<&str> {
    let upgrades = all.groups.values().filter_map(|group| group.upgrade.as_ref());
    upgrades
        .map(|upgrade| upgrade.failure.as_str())
        .find(|failure| !failure.is_empty())
}

/// Checks that the planner may return to `stable`.
fn check(
    snapshot: Snapshot<'_>,
    stable: &Spec,
    keeps_settings: bool,
    is_cancelled: bool,
) -> Result<(), HoldCause> {
    let Snapshot { all, spec, .. } = snapshot;
    let mut parts = spec.components.iter().map(|component| &component.spec);
    let is_disabled = |part: &Spec| part.update.max_failures() == 0;
    if !is_cancelled && (is_disabled(spec) || (parts.len() > 0 && parts.all(is_disabled))) {
        return Err(HoldCause::Disabled);
    }
    if all.is_upgraded_past_stable() {
        return Err(HoldCause::Data);
    }
    let combined = if keeps_settings {
        Some(spec.with_template_of(stable).ok_or(HoldCause::Settings)?)
    } else {
        None
    };
    // If the first download or validation has failed, no instance has touched the data. Otherwise one that has may be gone by now.
    let has_stable_program = |instance: &Instance| {
        let parts = all
            .part(instance.version, &instance.component)
            .zip(stable.part(&instance.component));
        parts.is_some_and(|(own, stable)| !stable.restarts_instance(own, instance.ordinal))
    };
    let is_downloading = all
        .instances
        .iter()
        .any(|instance| instance.prefetch_version == all.service.version);
    let is_untouched = (is_downloading || failed_validation(all).is_some() || all.awaited_task().is_some())
        && all.instances.iter().all(has_stable_program);
    // A cancellation is an operator's command, so only a hazard holds it.
    if !is_cancelled && !keeps_volumes(spec, combined.as_ref().unwrap_or(stable), is_untouched) {
        return Err(HoldCause::Data);
    }
    let target = Target {
        is_return: true,
        ..Target::new(&all.service, combined.as_ref().unwrap_or(stable))
    };
    let hazards = State::of(all).map_or(Vec::new(), |before| before.hazards_of(target));
    if !hazards.is_empty() {
        return Err(HoldCause::Hazard(safety::describe(&hazards)));
    }
    // A member that only declares a newer schema can still write it before it is stopped.
    let readable = |kind: &String| all.service.status.schemas.get(kind).copied().unwrap_or(1);
    let mut schemas = all.schemas.stored.iter().chain(&all.schemas.declared);
    if !is_cancelled && !spec.update.rollback_data && schemas.any(|(kind, schema)| *schema > readable(kind)) {
        return Err(HoldCause::Entities);
    }
    Ok(())
}

/// Whether the change from `failed` to `good` abandons no volume, and starts an older program on newer data only if the
/// spec allows that or `accepts_data`.
fn keeps_volumes(failed: &Spec, good: &Spec, accepts_data: bool) -> bool {
    let keeps_own = good.volume.is_some()
        && good.scaling.min >= failed.scaling.min
        && good.update.max_surge == 0
        && good.update.mode() == Mode::Rolling;
    let may_restart = accepts_data || failed.update.rollback_data || !good.restarts_any(failed);
    (failed.volume.is_none() || (keeps_own && may_restart))
        && failed
            .components
            .iter()
            .all(|component| match good.component(&component.name) {
                Some(old) => {
                    (old.shards >= component.shards || component.spec.volume.is_none())
                        && keeps_volumes(&component.spec, &old.spec, accepts_data)
                }
                None => component.spec.volume.is_none(),
            })
}

/// Reports entities whose state is newer than the code of every member, as after a rollback by hand.
pub(crate) fn unreadable_entities(all: &ServiceRecords) -> Option<Reason> {
    all.schemas.stored.iter().find_map(|(kind, stored)| {
        let readable = *all
            .schemas
            .declared
            .get(kind)
            .filter(|readable| *readable < stored)?;
        Some(Reason::UnreadableEntities {
            kind: kind.clone(),
            stored: *stored,
            readable,
        })
    })
}
