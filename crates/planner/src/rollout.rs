//! Moves a service from its stable template to its target, or back. See docs/design/rollouts.md.
//!
//! The *stable* template is that of `Status::last_good`, and the *target* is that of the desired version. This module
//! begins a rollout when they or the instances differ, and ends it. [`crate::change`] limits where the target may run, and
//! the stages of each group replace the instances.
//!
//! Invariants:
//!
//! - A template becomes stable only when every gate has passed, and the instances that run it have been ready for the bake
//!   time. Without instances a rollout ends, but its target stays unproven, and the first start begins another.
//! - A newer version replaces the target, never the stable template. It keeps the target's failures if it has its template.
//! - An automatic rollback changes no setting, and is never rolled back itself.

mod rollback;

use service_machine::drill::DRILL_OPERATION;
use service_machine::group::BACKUP_OPERATION;
use service_machine::{Desired, Instance, Operation, OperationState, Rollout, ServiceRecords, Status};

use crate::change::Gates;
use crate::driver::Snapshot;
use crate::reason::Reason;
pub(crate) use rollback::unreadable_entities;

/// What a pass changes besides the status.
#[derive(Debug, Default)]
pub(crate) struct Transition {
    pub(crate) operations: Vec<Operation>,
    /// The version to roll back to, or 0.
    pub(crate) rollback_to: u64,
    /// Whether only its template is restored.
    pub(crate) keeps_settings: bool,
    /// Whether the target must not spread any further.
    pub(crate) halts: bool,
    /// Why a rollback is in progress.
    pub(crate) notice: Option<Reason>,
    /// Why a failed target is not rolled back.
    pub(crate) held: Option<Reason>,
    pub(crate) wake_ms: Option<u64>,
}

impl Transition {
    /// Ends an operation, if it exists and is still open.
    fn end_operation(&mut self, all: &ServiceRecords, id: u64, state: OperationState, text: &str) {
        let open = all
            .operations
            .iter()
            .find(|operation| operation.id == id && !operation.state().is_terminal());
        self.operations.extend(open.map(|operation| Operation {
            state: state.into(),
            text: text.to_owned(),
            ..operation.clone()
        }));
    }
}

/// Advances the rollout in `status`.
pub(crate) fn advance(snapshot: Snapshot<'_>, gates: &Gates, status: &mut Status) -> Transition {
    let all = snapshot.all;
    let service = &all.service;
    let mut transition = Transition::default();
    if snapshot.desired() != Desired::Running {
        return transition;
    }
    let is_proven = all.is_proven();
    let is_current =
        |rollout: &Rollout| rollout.to == service.version && rollout.restarts == service.restarts;
    if status.rollout.as_ref().is_some_and(is_current) {
        // Settings alone cannot fail, but an operator can take them back.
        let may_return = |rollout: &Rollout| {
            let has_other_settings = status.last_good != service.version;
            !rollout.is_rollback
                && (!is_proven || (has_other_settings && rollback::is_cancelled(all, rollout)))
        };
        if status.rollout.as_ref().is_some_and(may_return) {
            rollback::decide(snapshot, gates, status, &mut transition);
        }
        if !transition.halts {
            end_if_complete(snapshot, gates, is_proven, status, &mut transition);
        }
    } else if status.rollout.is_some() || is_needed(snapshot, gates, is_proven, status) {
        begin(snapshot, gates, is_proven, status, &mut transition);
    } else if is_proven {
        status.last_good = service.version;
    }
    match &mut status.rollout {
        Some(rollout) => {
            rollout.canary = gates.canary.is_some();
            if let Some(ready_ms) = gates.canary {
                rollout.ready_ms = ready_ms;
            }
            transition.notice = transition.notice.take().or_else(|| failure_before(all, rollout));
        }
        None if is_proven && !all.schemas.declared.is_empty() => {
            status.schemas.clone_from(&all.schemas.declared)
        }
        None => {}
    }
    transition
}

fn holders(all: &ServiceRecords) -> impl Iterator<Item = &Instance> + Clone {
    all.instances.iter().filter(|instance| instance.holds_ordinal())
}

/// How many instances should be ready.
fn expected_ready(snapshot: Snapshot<'_>, status: &Status) -> usize {
    (status.instances as usize).saturating_sub(snapshot.census.total().instances.offline)
}

/// Whether a service without a rollout needs one.
fn is_needed(snapshot: Snapshot<'_>, gates: &Gates, is_proven: bool, status: &Status) -> bool {
    let service = &snapshot.all.service;
    // The rollout of a service with components also covers its resharding.
    let are_groups_behind = !snapshot.spec.components.is_empty()
        && ((is_proven && status.last_good != service.version)
            || snapshot.census.total().groups.unrestarted > 0);
    gates.has_stale || are_groups_behind || (!is_proven && expected_ready(snapshot, status) > 0)
}

/// Begins a rollout of the desired version, in place of the one in progress.
fn begin(
    snapshot: Snapshot<'_>,
    gates: &Gates,
    is_proven: bool,
    status: &mut Status,
    transition: &mut Transition,
) {
    let all = snapshot.all;
    let service = &all.service;
    let previous = status.rollout.take();
    let has_target = |number: u64| {
        all.version(number)
            .is_some_and(|version| snapshot.spec.has_template_of(&version.spec))
    };
    let continued = previous.as_ref().filter(|previous| has_target(previous.to));
    let is_rollback = is_proven
        && previous
            .as_ref()
            .is_some_and(|previous| continued.is_none() || previous.is_rollback);
    let replaced = holders(all)
        .map(|instance| instance.version)
        .filter(|version| *version != service.version || gates.has_stale);
    let from = match status.last_good {
        stable if !is_proven && stable != 0 => stable,
        _ => replaced
            .clone()
            .filter(|version| *version != service.version)
            .max()
            .or(replaced.max())
            .unwrap_or(status.last_good),
    };
    let kind = match from {
        _ if is_rollback => "rollback",
        0 => "start",
        from if from == service.version => "restart",
        _ => "update",
    };
    let superseded = previous.as_ref().map_or(0, |previous| previous.operation);
    transition.end_operation(
        all,
        superseded,
        OperationState::Cancelled,
        "superseded by a newer change",
    );
    let operation = service.last.operation + 1;
    transition.operations.push(Operation {
        id: operation,
        kind: kind.to_owned(),
        token: format!("{kind}-{operation}"),
        target: format!("version {}", service.version),
        ..Operation::default()
    });
    // Route to all ready instances again, even if a superseded rollout had just switched the traffic.
    status.serving = 0;
    status.rollout = Some(Rollout {
        from,
        to: service.version,
        mode: snapshot.spec.update.mode,
        restarts: service.restarts,
        started_ms: snapshot.now_ms,
        failures: continued.map_or(0, |previous| previous.failures),
        is_rollback,
        operation,
        ..Rollout::default()
    });
}

/// Ends the rollout if every instance has been replaced, and makes its template stable if it has passed every gate.
fn end_if_complete(
    snapshot: Snapshot<'_>,
    gates: &Gates,
    is_proven: bool,
    status: &mut Status,
    transition: &mut Transition,
) {
    let all = snapshot.all;
    let service = &all.service;
    let is_plain = snapshot.spec.components.is_empty();
    let are_groups_done = is_plain || are_groups_done(snapshot);
    let expected = are_groups_done.then(|| expected_ready(snapshot, status));
    let Some(rollout) = &mut status.rollout else {
        return;
    };
    let Some(expected) = expected else {
        rollout.ready_ms = 0;
        return;
    };
    let instances = &snapshot.census.total().instances;
    let is_ready = instances.serving >= expected;
    let ready_ms = instances.serving_since_ms.0.map(|since_ms| since_ms.max(1));
    let baked_ms = snapshot.census.components().filter_map(|(name, counts)| {
        let part = snapshot.spec.part(name).filter(|_| is_plain || !is_proven)?;
        let since_ms = counts.instances.serving_since_ms.0?;
        Some(since_ms.saturating_add(part.update.bake_ms()))
    });
    let baked_ms = baked_ms.max().unwrap_or(0);
    let is_replaced = instances.current == instances.holders;
    rollout.ready_ms = ready_ms.filter(|_| is_ready).unwrap_or(0);
    if is_ready && expected > 0 && baked_ms > snapshot.now_ms {
        transition.wake_ms = Some(baked_ms);
    } else if is_ready && is_replaced && (expected == 0 || gates.have_passed) {
        let has_run = expected > 0 || is_proven;
        let text = if has_run { "" } else { "no instance has run it yet" };
        transition.end_operation(all, rollout.operation, OperationState::Done, text);
        status.rollout = None;
        status.serving = 0;
        if has_run {
            status.last_good = service.version;
        }
    }
}

fn are_groups_done(snapshot: Snapshot<'_>) -> bool {
    let total = snapshot.census.total();
    snapshot.desired() == Desired::Running
        && total.groups.ready + total.groups.idle == snapshot.spec.shard_count()
        && total.groups.updated == total.groups.all
        && snapshot.census.has_all_shards(snapshot.spec)
        && total.instances.leaving == 0
}

/// The failure that has led to a rollback. It stays visible until that is complete.
fn failure_before(all: &ServiceRecords, rollout: &Rollout) -> Option<Reason> {
    let mut earlier = all.operations.iter().filter(|operation| {
        operation.id < rollout.operation
            && ![BACKUP_OPERATION, DRILL_OPERATION].contains(&operation.kind.as_str())
    });
    let failed = earlier
        .next_back()
        .filter(|operation| rollout.is_rollback && operation.state() == OperationState::Failed)?;
    Some(Reason::RollingBack(failed.text.clone()))
}
