//! The hazards of a change to one group's own records.

use std::collections::BTreeSet;

use types::injected_bug::{self, InjectedBug};

use super::{GroupState, Hazard, Target};
use crate::group::{Member, RolePhase, Stage};
use crate::spec::Mode;
use crate::workload::{Election, Roles, hook};
use crate::{Cause, Group, Instance, InstanceIntent, InstanceState, Phase, Spec, instance_name};

/// What the removal of an instance would endanger. `part` is the spec of its component, and `peers` may include the instance
/// itself and those of other groups.
pub fn last_copy<'a>(
    instance: &Instance,
    part: &Spec,
    group: Option<&Group>,
    peers: impl IntoIterator<Item = &'a Instance>,
) -> Option<Hazard> {
    let has_copy = |other: &Instance| {
        other.id != instance.id
            && (&other.component, other.shard) == (&instance.component, instance.shard)
            && other.holds_ordinal()
            && other.state() == InstanceState::Ready
    };
    if !instance.has_pinned_data() {
        None
    } else if !(part.is_replicated() && peers.into_iter().any(has_copy)) {
        Some(Hazard::LastCopy(instance_name(instance)))
    } else {
        let lacks_primary = group.is_some_and(|group| group.lacks_primary(part));
        lacks_primary.then(|| Hazard::LastWrites(instance_name(instance)))
    }
}

/// Whether a failover could promote a replica that lacks acknowledged writes, even one that is leaving the group.
pub fn has_asynchronous_successor(part: &Spec, group: &Group) -> bool {
    if injected_bug::is_enabled(InjectedBug::PrimaryStoppedEarly) {
        return false;
    }
    let may_be_promoted = |member: &Member| member.in_sync || member.restart.is_some();
    elected_roles(part).is_some_and(|roles| group.replication.is_asynchronous(roles.acks))
        && group.replication.replicas().any(may_be_promoted)
}

fn elected_roles(part: &Spec) -> Option<&Roles> {
    let roles = part.roles.as_ref()?;
    (roles.election() == Election::Holdfast).then_some(roles)
}

/// The instances that the change marks for removal, as they are after it.
fn newly_removed<'a>(old: &GroupState<'_>, new: &GroupState<'a>) -> Vec<&'a Instance> {
    let is_removed = |instance: &&Instance| instance.intent() == InstanceIntent::Gone;
    let mut removed: Vec<&Instance> = new.instances.iter().copied().filter(is_removed).collect();
    if !removed.is_empty() {
        let earlier = old.instances.iter().copied().filter(is_removed);
        let earlier: BTreeSet<u64> = earlier.map(|instance| instance.id).collect();
        removed.retain(|instance| instance.has_pinned_data() && !earlier.contains(&instance.id));
    }
    removed
}

pub(super) fn of_command(
    target: &Target<'_>,
    old: &GroupState<'_>,
    new: &GroupState<'_>,
    removed_hosts: &[u64],
) -> Vec<Hazard> {
    let Some(part) = target.spec.part(&old.id.component) else {
        return Vec::new();
    };
    let newest = old.instances.iter().map(|instance| instance.id).max();
    let is_attached = |instance: &&Instance| {
        instance.inherited_directory().is_some() && (instance.id == 0 || Some(instance.id) > newest)
    };
    // An operator who attaches a volume has chosen its data over that of the instance which it replaces.
    if let Some(attached) = new.instances.iter().copied().find(is_attached) {
        if part.roles.is_none() || !may_get_primary(part, old, removed_hosts) {
            return Vec::new();
        }
        let overwritten = |id| Hazard::VolumeOverwritten(id, old.id.clone());
        return Vec::from_iter(attached.volume_id().map(overwritten));
    }
    let endangered = |instance| last_copy(instance, part, old.record, new.instances.iter().copied());
    newly_removed(old, new)
        .into_iter()
        .filter_map(endangered)
        .collect()
}

/// Whether an instance of the group is its primary, or can become that without an operator. One that has failed counts too,
/// because it may return until its host is removed.
fn may_get_primary(part: &Spec, group: &GroupState<'_>, removed_hosts: &[u64]) -> bool {
    if injected_bug::is_enabled(InjectedBug::AttachOverwrites) {
        return false;
    }
    let Some(record) = group.record else {
        return false;
    };
    let replication = &record.replication;
    let is_contender = |instance: &&Instance| {
        let member = replication.member(instance.id);
        replication.primary == instance.id
            || replication.phase() == RolePhase::Vacant
            || elected_roles(part).is_none()
            || member.is_some_and(|member| member.trusted != 0 || member.restart.is_some())
    };
    let mut contenders = group.instances.iter().copied().filter(is_contender);
    contenders.any(|instance| !removed_hosts.contains(&instance.host))
}

pub(super) fn of_step(target: &Target<'_>, old: &GroupState<'_>, new: &GroupState<'_>) -> Vec<Hazard> {
    let Some(part) = new.part.filter(|part| !part.external) else {
        return Vec::new();
    };
    let mut found = removed_copies(target, part, old, new);
    if let Some((stored, next)) = old.record.zip(new.record) {
        found.extend(stopped_primary(part, old, new, next));
        found.extend(
            has_smaller_quorum(part, stored, next, new).then(|| Hazard::QuorumShrinks(new.id.clone())),
        );
        found.extend(
            restarts_empty(target, old, new, stored, next).then(|| Hazard::RestartsEmpty(new.id.clone())),
        );
    }
    found
}

/// Like [`last_copy`], for an instance that the planner has marked for removal. That may do what the target has been allowed
/// to ask for: replace instances by new ones, or without roles scale down, which keeps each ordinal's volume.
pub fn planned_removal<'a>(
    instance: &Instance,
    part: &Spec,
    group: Option<&Group>,
    peers: impl IntoIterator<Item = &'a Instance>,
) -> Option<Hazard> {
    let has_no_data = group.is_some_and(|group| group.stage() == Stage::Bootstrapping);
    let replaces_instances = part.update.mode() == Mode::BlueGreen || part.update.max_surge > 0;
    let is_scaled_down = instance.removed_permanently && part.roles.is_none();
    if has_no_data || part.volume.is_none() || replaces_instances || is_scaled_down {
        return None;
    }
    last_copy(instance, part, group, peers)
}

/// The last copies that a step removes. A primary or a ready peer counts if the group has it before or after the step.
fn removed_copies(
    target: &Target<'_>,
    part: &Spec,
    old: &GroupState<'_>,
    new: &GroupState<'_>,
) -> Vec<Hazard> {
    let removed = newly_removed(old, new);
    let is_ending = new.record.is_some_and(|group| !group.is_discoverable());
    let has_no_data = old
        .record
        .is_some_and(|group| group.stage() == Stage::Bootstrapping);
    if removed.is_empty() || has_no_data || is_ending || !target.wants(&new.id) {
        return Vec::new();
    }
    let group = old
        .record
        .filter(|group| !group.lacks_primary(part))
        .or(new.record);
    let staying: BTreeSet<u64> = new.holders().map(|instance| instance.id).collect();
    let earlier = old.holders().filter(|instance| staying.contains(&instance.id));
    let peers = new.holders().chain(earlier);
    let endangered = |instance| planned_removal(instance, part, group, peers.clone());
    removed.into_iter().filter_map(endangered).collect()
}

/// A stop looks like a failure, so the failover would choose a replica without the primary's last writes.
fn stopped_primary(part: &Spec, old: &GroupState<'_>, new: &GroupState<'_>, next: &Group) -> Option<Hazard> {
    let is_stopping = |instance: &Instance| instance.state() == InstanceState::Terminating;
    let primary = new.instance(next.replication.primary)?;
    let is_stopped = is_stopping(primary)
        && primary.cause() == Cause::Requested
        && !is_stopping(old.instance(primary.id)?)
        && next.replication.phase() != RolePhase::Fencing;
    (is_stopped && has_asynchronous_successor(part, next))
        .then(|| Hazard::PrimaryStops(instance_name(primary)))
}

/// Whether a member is dropped before it has been fenced, or before enough others can have copied its writes.
fn has_smaller_quorum(part: &Spec, stored: &Group, next: &Group, new: &GroupState<'_>) -> bool {
    let Some(roles) = elected_roles(part) else {
        return false;
    };
    if stored.restore_epoch != next.restore_epoch || next.stage() == Stage::Bootstrapping {
        return false;
    }
    let staying = next.replication.replicas();
    let copies = staying.filter(|member| member.in_sync && !member.leaving).count();
    let has_left = |member: &Member| {
        let instance = new.instance(member.instance);
        let is_unwanted = instance.is_none_or(|instance| instance.intent() != InstanceIntent::Same);
        member.leaving && member.round != 0 && is_unwanted && copies >= roles.acks as usize
    };
    let mut members = stored.replication.members.iter();
    members.any(|member| next.replication.member(member.instance).is_none() && !has_left(member))
}

/// Whether a step ends a shard with data although it is wanted, or while its removal could still be taken back.
fn restarts_empty(
    target: &Target<'_>,
    old: &GroupState<'_>,
    new: &GroupState<'_>,
    stored: &Group,
    next: &Group,
) -> bool {
    if injected_bug::is_enabled(InjectedBug::ShardRemovedEarly) {
        return false;
    }
    let has_data = !matches!(stored.stage(), Stage::Bootstrapping | Stage::Removed)
        && old.instances.iter().any(|instance| instance.has_pinned_data());
    let has_moved_data = stored
        .task
        .as_ref()
        .is_some_and(|task| task.hook == hook::SHARD_REMOVE);
    let is_ended = match next.stage() {
        Stage::Bootstrapping => true,
        Stage::Removed => !has_moved_data && (target.wants(&new.id) || !stored.is_being_abandoned()),
        Stage::Removing => next.status.phase() == Phase::Terminating && target.wants(&new.id),
        Stage::Adding | Stage::Active => false,
    };
    has_data && is_ended
}
