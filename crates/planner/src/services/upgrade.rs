//! Upgrades a group's data to its component's `data_version`. See docs/design/recipes.md.
//!
//! ```text
//! Checking -> BackingUp -> Converting --point of no return--> Copying -> BackingUpAgain
//!     `-----------+------------+--> Failed, and the rollout with it
//! ```
//!
//! The members first get the new version like any other, and go on serving their old data. Converting is a failover that is
//! held while every member is fenced, so ending it early is only that failover's continuation.
//!
//! Invariants:
//!
//! - The `upgrade` hook leaves the old data usable, and its result counts only in the term in which it was assigned.
//! - The group's `data_version` is raised in the step that promotes the primary again, so before any client sees the new data.
//! - That step ends the trust in every other member, so none with the old data is promoted, unless an operator forces it.

use service_machine::group::RolePhase;
use service_machine::upgrade::{Upgrade, UpgradePhase};
use service_machine::workload::hook;
use service_machine::{Instance, InstanceIntent, OperationState, instance_name, truncate_text};

use super::decision::{Decision, GroupField};
use super::draft::Stage;
use super::election::RoleEvent;
use super::{Context, Draft, election, permits, restarts, turn};
use crate::operation::Operation;
use crate::reason::Reason;

/// Failed attempts after which a check fails the upgrade. One failure may be a timeout.
const CHECK_ATTEMPTS: u32 = 2;
/// How long the clients are kept waiting for a primary that does not confirm its fence.
const FENCE_TIMEOUT_MS: u64 = 5 * 60 * 1000;

fn phase(draft: &Draft<'_>) -> Option<UpgradePhase> {
    draft.group.upgrade.as_ref().map(Upgrade::phase)
}

/// Whether the group is fenced for the conversion, so that no other primary may be chosen.
pub(super) fn is_converting(draft: &Draft<'_>) -> bool {
    phase(draft) == Some(UpgradePhase::Converting)
}

/// Whether the group's rollout has to wait for an upgrade.
pub(super) fn is_pending(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    draft.group.upgrade.is_some() || context.spec.data_version > draft.group.data_version
}

/// Ends an upgrade that is no longer wanted or cannot go on, unless it has passed the point of no return.
pub(super) fn end_if_interrupted(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let is_committed = |upgrade: &&Upgrade| {
        matches!(
            upgrade.phase(),
            UpgradePhase::Copying | UpgradePhase::BackingUpAgain
        )
    };
    let Some(upgrade) = draft
        .group
        .upgrade
        .as_ref()
        .filter(|upgrade| !is_committed(upgrade))
    else {
        return Vec::new();
    };
    let is_wanted = (upgrade.version, upgrade.restarts)
        == (context.directive.version, context.directive.restarts)
        && context.is_running()
        && !context.holds.defers_starts
        && !context.directive.defers_acks
        && election::is_record_current(context, draft);
    if !is_wanted {
        let mut decisions = resume_failover(draft);
        decisions.push(Decision::Group(GroupField::Upgrade(None)));
        return decisions;
    }
    failure(context, draft).map_or(Vec::new(), |failure| fail(context, draft, upgrade, &failure))
}

/// Why the upgrade cannot go on.
fn failure(context: &Context<'_>, draft: &Draft<'_>) -> Option<String> {
    if let Some(task) = &draft.group.task
        && ((task.hook == hook::UPGRADE && task.failures > 0)
            || (task.hook == hook::UPGRADE_CHECK && task.failures >= CHECK_ATTEMPTS))
    {
        let runner = draft.instances.get(&task.instance).map(instance_name);
        return Some(format!("{}: {}", runner.unwrap_or_default(), task.output));
    }
    if !is_converting(draft) {
        return None;
    }
    let cause = if draft.group.switchover.is_some_and(|request| request.force) {
        "an operator is forcing another primary"
    } else if election::is_primary_gone(context, draft) {
        "the primary or its host failed during the upgrade"
    } else if draft.group.task.is_none()
        && draft.has_elapsed(draft.group.replication.since_ms, FENCE_TIMEOUT_MS)
    {
        "the primary could not be fenced for the upgrade"
    } else {
        return None;
    };
    Some(cause.to_owned())
}

fn fail(context: &Context<'_>, draft: &Draft<'_>, upgrade: &Upgrade, failure: &str) -> Vec<Decision> {
    let failed = Upgrade {
        failure: truncate_text(failure),
        ..upgrade.clone()
    };
    let mut decisions = resume_failover(draft);
    decisions.extend([
        enter(&failed, UpgradePhase::Failed),
        restarts::fail_rollout(context),
    ]);
    decisions
}

fn enter(upgrade: &Upgrade, phase: UpgradePhase) -> Decision {
    Decision::Group(GroupField::Upgrade(Some(Upgrade {
        phase: phase.into(),
        ..upgrade.clone()
    })))
}

/// Drops the upgrade's task. After a conversion has begun, the members confirm their positions in a new term.
fn resume_failover(draft: &Draft<'_>) -> Vec<Decision> {
    let mut decisions = Vec::new();
    let task = draft.group.task.as_ref();
    if task.is_some_and(|task| [hook::UPGRADE, hook::UPGRADE_CHECK].contains(&task.hook.as_str())) {
        decisions.push(Decision::Group(GroupField::Task(None)));
    }
    if is_converting(draft) {
        decisions.push(Decision::Role(RoleEvent::BeginFailover(
            "an upgrade of the data was abandoned",
        )));
    }
    decisions
}

pub(super) const ADVANCE: &[Stage] = &[
    Stage::Once(super::end_unless_running),
    Stage::Once(observe_data_version),
    Stage::Once(advance),
];

fn observe_data_version(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let reported = election::served_data_version(context, draft);
    let set = |version| Decision::Group(GroupField::DataVersion(version, draft.group.upgraded_by));
    Vec::from_iter(
        reported
            .filter(|version| *version != draft.group.data_version)
            .map(set),
    )
}

/// Begins an upgrade, or takes its next step.
fn advance(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if !is_pending(context, draft) || !is_whole(context, draft, context.desired().unwrap_or(0)) {
        return Vec::new();
    }
    let Some(upgrade) = &draft.group.upgrade else {
        let upgrade = (draft.group.data_version != 0).then(|| Upgrade {
            version: context.directive.version,
            restarts: context.directive.restarts,
            ..Upgrade::default()
        });
        return vec![Decision::Group(GroupField::Upgrade(upgrade))];
    };
    let last_backup = context.directive.last_backup.as_ref();
    let last_id = last_backup.map_or(0, |backup| backup.id);
    let has_backups = context.root.backs_up_upgrades() && context.spec.hooks.contains_key(hook::DUMP);
    let is_backing_up = last_backup.is_some_and(|backup| !backup.state().is_terminal());
    let awaits_backup = is_backing_up || (has_backups && upgrade.wants_backup(last_id));
    let back_up = |phase| {
        let next = Upgrade {
            after_backup: last_id,
            ..upgrade.clone()
        };
        vec![enter(&next, phase)]
    };
    match upgrade.phase() {
        UpgradePhase::Checking if unchecked(draft).is_none() => back_up(UpgradePhase::BackingUp),
        UpgradePhase::BackingUp if !awaits_backup => match last_backup {
            Some(backup) if has_backups && backup.state() != OperationState::Done => {
                let failure = format!("the backup before the upgrade failed: {}", backup.text);
                fail(context, draft, upgrade, &failure)
            }
            _ if unchecked(draft).is_some() => vec![enter(upgrade, UpgradePhase::Checking)],
            _ => begin_conversion(context, draft, upgrade),
        },
        UpgradePhase::Copying => back_up(UpgradePhase::BackingUpAgain),
        UpgradePhase::BackingUpAgain if !awaits_backup => vec![Decision::Group(GroupField::Upgrade(None))],
        _ => Vec::new(),
    }
}

/// Whether all members have the desired version, and are the primary or replicate it.
fn is_whole(context: &Context<'_>, draft: &Draft<'_>, desired: usize) -> bool {
    let is_settled = |instance: &Instance| {
        context.is_current(instance)
            && !instance.is_reloading()
            && election::is_healthy(context, draft, instance)
    };
    online(draft).count() >= draft.expected_ready(desired).max(1) && online(draft).all(is_settled)
}

fn online<'d>(draft: &'d Draft<'_>) -> impl Iterator<Item = &'d Instance> {
    let holders = draft.holders();
    holders.filter(|instance| instance.intent() == InstanceIntent::Same)
}

/// The next member to be checked.
fn unchecked(draft: &Draft<'_>) -> Option<u64> {
    let upgrade = draft.group.upgrade.as_ref()?;
    let mut ids = online(draft).map(|instance| instance.id);
    ids.find(|id| !upgrade.checked.contains(id))
}

/// Fences the group unless something forbids the outage: maintenance, a paused plan, an earlier operation, or a guard that would
/// not let the primary restart.
fn begin_conversion(context: &Context<'_>, draft: &Draft<'_>, upgrade: &Upgrade) -> Vec<Decision> {
    let primary = &draft.instances[&draft.group.replication.primary];
    if context.is_in_maintenance() {
        return vec![Decision::Wait(Reason::Maintenance(instance_name(primary)))];
    }
    if context.holds.is_paused
        || draft.group.task.is_some()
        || !turn::is_turn_of(context, draft, Operation::Upgrade)
    {
        return Vec::new();
    }
    let permission = permits::ask(context, draft, primary, permits::stop_action(context, primary));
    if !permission.is_given() {
        return Vec::from_iter(permission.decision());
    }
    vec![
        Decision::Role(RoleEvent::BeginFailover("upgrade of the data")),
        enter(upgrade, UpgradePhase::Converting),
    ]
}

/// The hook that the upgrade needs, the instance that it is about, and whether that can run it now.
pub(super) fn needed_hook(context: &Context<'_>, draft: &Draft<'_>) -> Option<(&'static str, u64, bool)> {
    match phase(draft)? {
        UpgradePhase::Checking => {
            let id = unchecked(draft)?;
            Some((
                hook::UPGRADE_CHECK,
                id,
                election::live(context, draft, id).is_some(),
            ))
        }
        UpgradePhase::Converting => {
            let id = draft.group.replication.primary;
            Some((hook::UPGRADE, id, election::is_fenced(context, draft, id)))
        }
        _ => None,
    }
}

/// Records that an instance's check has succeeded.
pub(super) fn finish_check(draft: &Draft<'_>, id: u64) -> Decision {
    let mut upgrade = draft.group.upgrade.clone();
    upgrade.iter_mut().for_each(|upgrade| upgrade.checked.push(id));
    Decision::Group(GroupField::Upgrade(upgrade))
}

/// Passes the point of no return, once the `upgrade` hook has succeeded.
pub(super) fn commit(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    match &draft.group.upgrade {
        Some(upgrade) if is_converting(draft) && draft.group.replication.phase() == RolePhase::Fencing => {
            vec![
                enter(upgrade, UpgradePhase::Copying),
                Decision::Group(GroupField::DataVersion(
                    context.spec.data_version,
                    upgrade.version,
                )),
                Decision::Role(RoleEvent::ResumeWithNewData),
            ]
        }
        _ => Vec::new(),
    }
}

/// Says what the upgrade is doing, if there is one.
pub(super) fn explain(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let step = match &draft.group.upgrade {
        Some(upgrade) => match upgrade.phase() {
            UpgradePhase::Checking => "checking the members, which must all be ready".to_owned(),
            UpgradePhase::BackingUp => {
                "preparing to stop, with a backup if the service has backups".to_owned()
            }
            UpgradePhase::Converting => "converting the primary's data; it can still be aborted".to_owned(),
            UpgradePhase::Copying => "the replicas are copying the primary; it cannot be aborted".to_owned(),
            UpgradePhase::BackingUpAgain => "backing up the new data".to_owned(),
            UpgradePhase::Failed => format!("failed, and the old data is in use: {}", upgrade.failure),
        },
        None if is_pending(context, draft) && is_whole(context, draft, 0) => {
            "the role probe reports no `data_version`".to_owned()
        }
        None => return Vec::new(),
    };
    vec![Decision::Wait(Reason::Upgrade {
        to: context.spec.data_version.max(draft.group.data_version),
        step,
    })]
}
