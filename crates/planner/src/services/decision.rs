//! What a stage can decide. A decision is a value, and only [`super::Draft::perform`] carries it out.

use std::collections::BTreeMap;

use service_machine::group::{Member, Stage, Task};
use service_machine::upgrade::Upgrade;
use service_machine::{
    Cause, Group, Health, HostFailure, Instance, InstanceIntent, InstanceState, Phase, Rollout, Status,
    StopReason, Volume, VolumeId, truncate_text,
};

use super::election::RoleEvent;
use super::permits::Denial;
use crate::reason::Reason;

/// Number of finished tasks that a group keeps for inspection.
const FINISHED_TASKS: usize = 4;

pub(super) enum Decision {
    /// Gives an instance another state. It must not have had one in this pass yet.
    Transition {
        id: u64,
        state: InstanceState,
        cause: Cause,
        text: String,
    },
    /// Starts an instance's next incarnation on the host that it has.
    Start {
        id: u64,
        incarnation: u64,
    },
    /// Marks an instance for removal. A later stage stops it once that is safe.
    Remove(u64, StopCause),
    Set(u64, Field),
    Add(Box<Instance>),
    /// Deletes the record of an instance that has stopped.
    Delete(u64),
    /// Takes the guard's permit for an action on an instance.
    Grant(u64, &'static str),
    /// Counts an instance as disrupted for the rest of the pass.
    Reserve(u64),
    Deny(Denial),
    /// Lets the hooks run that precede an instance's removal.
    Clear(u64),
    Role(RoleEvent),
    Group(GroupField),
    Status(StatusField),
    /// Writes the record of a volume that an instance leaves.
    RetainVolume(Volume),
    /// Deletes the record of a volume that an instance takes over.
    ReuseVolume(VolumeId),
    /// Names what prevents progress.
    Wait(Reason),
    /// Skips the stage's remaining instances.
    EndStage,
    /// Skips the section's remaining stages.
    EndSection,
}

impl Decision {
    pub(super) fn transition(id: u64, state: InstanceState, cause: Cause, text: &str) -> Decision {
        Decision::Transition {
            id,
            state,
            cause,
            text: truncate_text(text),
        }
    }
}

/// Why an instance is stopped voluntarily.
#[derive(Clone, Copy)]
pub(super) enum StopCause {
    /// One that other code asks about.
    Known(StopReason),
    Other(&'static str),
}

/// A new value of one of an instance's fields. See [`Instance`].
pub(super) enum Field {
    Addresses(BTreeMap<String, String>),
    Cause(Cause),
    CompletedHook(String),
    Destination(u64),
    Failures(Vec<u64>),
    HasRun,
    /// On another host it has other ports and no data.
    Host(u64),
    /// One that its agent has started, at this time.
    Incarnation(u64, u64),
    Intent(InstanceIntent),
    Moving(bool),
    Node(String),
    Pinned(bool),
    PlacementReason(String),
    PrefetchVersion(u64),
    PresumedReady(bool),
    ReloadingSince(u64),
    RemovedPermanently,
    Restarts(u64),
    Role(&'static str),
    Site(String),
    StartAt(u64),
    StopReason(StopReason),
    StoppedBy(u64),
    Text(String),
    Unplaceable(bool),
    UnreachableSince(u64),
    UsesBudget(bool),
    Version(u64),
    WasReady(bool),
    Zone(String),
}

impl Field {
    pub(super) fn write(self, instance: &mut Instance) {
        match self {
            Field::Addresses(addresses) => instance.addresses = addresses,
            Field::Cause(cause) => instance.set_cause(cause),
            Field::CompletedHook(name) if instance.has_completed(&name) => {}
            Field::CompletedHook(name) => instance.completed_hooks.push(name),
            Field::Destination(host) => instance.destination = host,
            Field::Failures(failures_ms) => instance.failures_ms = failures_ms,
            Field::HasRun => instance.has_run = true,
            Field::Host(host) => {
                instance.host = host;
                instance.addresses.clear();
                instance.has_run = false;
                instance.volume = 0;
                instance.moving = false;
                instance.completed_hooks.clear();
                instance.node.clear();
            }
            Field::Incarnation(incarnation, now_ms) => {
                instance.incarnation = incarnation;
                instance.was_ready = instance.state() == InstanceState::Ready;
                instance.since_ms = now_ms;
            }
            Field::Intent(intent) => instance.set_intent(intent),
            Field::Moving(is_moving) => instance.moving = is_moving,
            Field::Node(node) => instance.node = truncate_text(&node),
            Field::Pinned(is_pinned) => instance.pinned = is_pinned,
            Field::PlacementReason(reason) => instance.placement_reason = truncate_text(&reason),
            Field::PrefetchVersion(version) => instance.prefetch_version = version,
            Field::PresumedReady(is_presumed) => instance.presumed_ready = is_presumed,
            Field::ReloadingSince(since_ms) => instance.reloading_since_ms = since_ms,
            Field::RemovedPermanently => instance.removed_permanently = true,
            Field::Restarts(restarts) => instance.restarts = restarts,
            Field::Role(role) => role.clone_into(&mut instance.role),
            Field::Site(site) => instance.site = site,
            Field::StartAt(start_ms) => instance.start_ms = start_ms,
            Field::StopReason(reason) => instance.set_stop_reason(reason),
            Field::StoppedBy(at_ms) => instance.stopped_by_ms = at_ms,
            Field::Text(text) => instance.text = truncate_text(&text),
            Field::Unplaceable(is_unplaceable) => instance.unplaceable = is_unplaceable,
            Field::UnreachableSince(since_ms) => instance.unreachable_since_ms = since_ms,
            Field::UsesBudget(uses_budget) => instance.uses_budget = uses_budget,
            Field::Version(version) => instance.version = version,
            Field::WasReady(was_ready) => instance.was_ready = was_ready,
            Field::Zone(zone) => instance.zone = zone,
        }
    }
}

/// A new value of one of a group's fields. See [`Group`]. Its primary changes only by a [`RoleEvent`].
pub(super) enum GroupField {
    Backup(u64),
    ChecksPrimary(bool),
    /// With the version of the service that has upgraded the data.
    DataVersion(u32, u64),
    Epoch(u64),
    /// Ends the task, and keeps it for inspection.
    FinishedTask(Task),
    Members(Vec<Member>),
    NoRelay,
    NoSwitchover,
    RetryAt(u64),
    Round(u64),
    Stage(Stage),
    Started(bool),
    Task(Option<Task>),
    Upgrade(Option<Upgrade>),
    Validated(u64),
    WaitingSince(u64),
}

impl GroupField {
    pub(super) fn write(self, group: &mut Group) {
        let replication = &mut group.replication;
        match self {
            GroupField::Backup(operation) => group.backup = operation,
            GroupField::ChecksPrimary(checks) => replication.checks_primary = checks,
            GroupField::DataVersion(version, upgraded_by) => {
                group.data_version = version;
                group.upgraded_by = upgraded_by;
            }
            GroupField::Epoch(epoch) => replication.epoch = epoch,
            GroupField::FinishedTask(task) => {
                group.task = None;
                group.finished_tasks.push(task);
                let surplus = group.finished_tasks.len().saturating_sub(FINISHED_TASKS);
                group.finished_tasks.drain(..surplus);
            }
            GroupField::Members(members) => replication.members = members,
            GroupField::NoRelay => replication.relays = false,
            GroupField::NoSwitchover => group.switchover = None,
            GroupField::RetryAt(at_ms) => replication.retry_ms = at_ms,
            GroupField::Round(round) => replication.round = round,
            GroupField::Stage(stage) => {
                if stage == Stage::Removing {
                    // If the removal is reverted, the shard has to get its data back from the others.
                    group.initial_shards = 0;
                }
                group.set_stage(stage);
            }
            GroupField::Started(has_started) => group.started = has_started,
            GroupField::Task(task) => {
                group.last_task = task.as_ref().map_or(0, |task| task.id).max(group.last_task);
                group.task = task;
            }
            GroupField::Upgrade(upgrade) => group.upgrade = upgrade,
            GroupField::Validated(version) => group.validated = version,
            GroupField::WaitingSince(since_ms) => replication.waiting_since_ms = since_ms,
        }
    }
}

/// A new value of a part of a group's status. See [`Status`].
pub(super) enum StatusField {
    Health(Health),
    HostFailures(Vec<HostFailure>),
    LastGood(u64),
    Phase(Phase),
    Rollout(Option<Rollout>),
    /// Raises the rollout's failures to this number.
    RolloutFailures(u32),
    ScheduledAt(u64),
    Serving(u64),
}

impl StatusField {
    pub(super) fn write(self, status: &mut Status) {
        match self {
            StatusField::Health(health) => status.set_health(health),
            StatusField::HostFailures(failures) => status.host_failures = failures,
            StatusField::LastGood(version) => status.last_good = version,
            StatusField::Phase(phase) => status.set_phase(phase),
            StatusField::Rollout(rollout) => status.rollout = rollout,
            StatusField::RolloutFailures(failures) => {
                if let Some(rollout) = &mut status.rollout {
                    rollout.failures = rollout.failures.max(failures);
                }
            }
            StatusField::ScheduledAt(wall_ms) => status.scheduled_wall_ms = wall_ms,
            StatusField::Serving(version) => status.serving = version,
        }
    }
}
