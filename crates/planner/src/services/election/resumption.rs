//! Decides whether the last primary may resume when no quorum of replicas can choose a successor.
//!
//! It had every write, but a restart may have cost it some: the end of its log, or all since an older copy of its disk. The
//! replicas would then copy that loss. So it is compared with the members that have followed it, and any that is ahead
//! vetoes the resumption, although a restarted member is not trusted to have *all* writes itself.
//!
//! A database whose position does not survive a restart reports 0 then. Its probe can report a *marker* as its epoch: a number
//! that the primary writes through the log, and that is as durable as the data. A follower with a later marker vetoes. A
//! follower that is only ahead by position does not, once too few replicas are trusted to choose a successor.

use std::collections::BTreeMap;

use service_machine::group::Member;
use service_machine::workload::Roles;
use service_machine::{InstanceIntent, instance_name};

use super::{HAND_OVER_FAILURES, confirmed, live};
use crate::reason::Reason;
use crate::services::{Context, Draft, RoleAction};

/// How long a restarted primary waits for a first follower that is running, and may be replaying its log.
const FIRST_FOLLOWER_MS: u64 = 5 * 60 * 1000;

/// Returns the positions that were compared if the last primary may resume, `None` if it may not yet, or the veto. `trusted`
/// has the positions of the trusted, fenced members.
pub(super) fn decide(
    context: &Context<'_>,
    draft: &Draft<'_>,
    roles: &Roles,
    trusted: &BTreeMap<u64, u64>,
) -> Result<Option<BTreeMap<u64, u64>>, Reason> {
    let replication = draft.group.replication.clone();
    let fenced = |id: u64| confirmed(context, draft, id, RoleAction::Fence);
    let Some(primary) = fenced(replication.primary) else {
        return Ok(None);
    };
    let mut compared = trusted.clone();
    let has_restarted = compared.insert(replication.primary, primary.position).is_none();
    let followers = replication
        .replicas()
        .filter(|member| has_restarted && !member.diverged);
    let keeps_positions = keeps_positions(roles);
    let position = |member: &Member| {
        let reported = fenced(member.instance)?.position;
        let is_known = keeps_positions || member.trusted != 0;
        Some((member.instance, if is_known { reported } else { 0 }))
    };
    compared.extend(followers.clone().filter_map(position));
    let markers: BTreeMap<u64, u64> = followers
        .clone()
        .filter(|_| primary.position == 0)
        .filter_map(|member| Some((member.instance, fenced(member.instance)?.epoch)))
        .collect();
    let trusted_replicas = replication.replicas().filter(|member| member.trusted != 0);
    let has_quorum = trusted_replicas.count() >= replication.quorum(roles.acks);
    let is_vouched_for = |id: u64| {
        !has_quorum
            && (!primary.empty || fenced(id).is_some_and(|role| role.empty))
            && primary.epoch != 0
            && markers.get(&id).is_some_and(|marker| *marker != 0)
    };
    let positions = compared.iter().filter(|(id, _)| !is_vouched_for(**id));
    let has_later_marker = furthest_beyond(markers.iter(), primary.epoch);
    if let Some(ahead) = has_later_marker.or(furthest_beyond(positions, primary.position)) {
        let is_unknown =
            has_later_marker.is_none() && !primary.empty && has_lost_position(context, draft, roles);
        let primary = instance_name(&draft.instances[&replication.primary]);
        let ahead = instance_name(&draft.instances[&ahead]);
        return Err(if is_unknown {
            Reason::PrimaryWithoutPosition { primary, ahead }
        } else {
            Reason::StalePrimary { primary, ahead }
        });
    }
    let mut replicas = replication.replicas();
    let is_checked = replicas
        .clone()
        .any(|member| compared.contains_key(&member.instance));
    let is_unchecked = !is_checked && replicas.clone().any(|member| member.in_sync);
    let is_empty = |member: &Member| fenced(member.instance).is_some_and(|role| role.empty);
    if has_restarted && (is_unchecked || (primary.empty && !replicas.all(is_empty))) {
        return Ok(None);
    }
    let limit_ms = if is_checked {
        3 * roles.failover_after_ms
    } else {
        FIRST_FOLLOWER_MS
    };
    let mut outstanding =
        followers.filter(|member| member.trusted == 0 && !compared.contains_key(&member.instance));
    let is_waiting = outstanding.any(|member| is_awaited(context, draft, member.instance, limit_ms));
    Ok((!is_waiting).then_some(compared))
}

/// The member with the highest value, if that is above `limit`.
fn furthest_beyond<'a>(values: impl Iterator<Item = (&'a u64, &'a u64)>, limit: u64) -> Option<u64> {
    let (id, value) = values.max_by_key(|(_, value)| **value)?;
    (*value > limit).then_some(*id)
}

/// Whether the last primary is back and fenced, with a position that its restart has made meaningless.
pub(super) fn has_lost_position(context: &Context<'_>, draft: &Draft<'_>, roles: &Roles) -> bool {
    let replication = &draft.group.replication;
    let member = replication.member(replication.primary);
    let has_restarted = member.is_none_or(|member| member.trusted == 0);
    let fenced = confirmed(context, draft, replication.primary, RoleAction::Fence);
    has_restarted && fenced.is_some_and(|role| role.position == 0 || !keeps_positions(roles))
}

/// Whether a position still measures the data after a restart. Redis's offset does not: version 8 restores that of the last
/// rewrite of its file. The built-in recipe reports 0 instead, but the released `redis.toml` and its copies print the offset.
fn keeps_positions(roles: &Roles) -> bool {
    !roles.probe.iter().any(|word| word.contains("master_repl_offset"))
}

/// Whether a member has started less than `limit_ms` ago, or is about to.
fn is_awaited(context: &Context<'_>, draft: &Draft<'_>, id: u64, limit_ms: u64) -> bool {
    let Some(instance) = draft.instances.get(&id) else {
        return false;
    };
    let is_starting = instance.holds_ordinal()
        && instance.intent() == InstanceIntent::Same
        && context.is_reachable(instance.host);
    let since_ms = instance.since_ms.max(draft.group.replication.since_ms);
    (is_starting || live(context, draft, id).is_some())
        && instance.failures_ms.len() <= HAND_OVER_FAILURES
        && !draft.has_elapsed(since_ms, limit_ms)
}
