//! Planned changes of primary. Only the primary is fenced, and the candidate takes over once it has that primary's
//! whole log, so no write is lost even with asynchronous replication.

use std::collections::BTreeMap;

use service_machine::group::RolePhase;
use service_machine::workload::{Election, hook};
use service_machine::{Instance, InstanceIntent, InstanceState, instance_name};

use super::{RoleEvent, confirmed, is_healthy, is_host_stopping, probed};
use crate::reason::Reason;
use crate::services::decision::{Decision, GroupField};
use crate::services::{Context, Draft, RoleAction};

/// How long a switchover waits for the candidate to catch up, or for the probes to show its result.
pub(super) const CATCH_UP_TIMEOUT_MS: u64 = 10_000;
/// Delay before the planner repeats a switchover that has failed.
pub(super) const SWITCHOVER_RETRY_MS: u64 = 30_000;
/// The healthy replica `to`, or with 0 the best one: up to date, staying on its host, preferred, and most advanced.
pub(in crate::services) fn switchover_candidate(
    context: &Context<'_>,
    draft: &Draft<'_>,
    to: u64,
) -> Option<u64> {
    let is_candidate = |instance: &&Instance| {
        instance.id != draft.group.replication.primary
            && (to == 0 || to == instance.id)
            && is_healthy(context, draft, instance)
            && !is_host_stopping(context, draft, instance.id)
            && (to != 0 || context.priority(instance) > 0)
    };
    let rank = |instance: &&Instance| {
        let stays = context
            .input
            .hosts
            .get(&instance.host)
            .is_some_and(|host| !host.draining);
        (
            instance.permit.is_none(),
            context.is_current(instance),
            stays,
            context.priority(instance),
            probed(context, draft, instance.id).map(|role| role.position),
            std::cmp::Reverse(instance.ordinal),
        )
    };
    let online = draft
        .holders()
        .filter(|instance| instance.intent() == InstanceIntent::Same);
    online
        .filter(is_candidate)
        .max_by_key(rank)
        .map(|instance| instance.id)
}

/// Whether the agent of the primary or of the candidate has just fallen silent. A switchover withdraws the primary from
/// clients at once and cannot finish without them, so it waits until the host is back or counts as unreachable.
fn awaits_agent(context: &Context<'_>, draft: &Draft<'_>, candidate: u64) -> bool {
    [draft.group.replication.primary, candidate]
        .iter()
        .filter_map(|id| context.input.hosts.get(&draft.instances.get(id)?.host))
        .any(|host| host.silent_ms > 0 && !host.unreachable)
}

/// The event that begins a switchover, unless that has to wait for an agent, the end of a resharding, or the next pass.
pub(in crate::services) fn switchover_to(
    context: &Context<'_>,
    draft: &Draft<'_>,
    to: u64,
    reason: &'static str,
) -> Option<RoleEvent> {
    // A host that shuts down would end the primary anyway.
    let awaits_resharding =
        context.directive.keeps_primary && !is_host_stopping(context, draft, draft.group.replication.primary);
    // The holds follow from the committed roles. They would protect the former primary from its restart, and not the new one.
    let primary = draft.group.replication.primary;
    let is_committed = context
        .record
        .is_none_or(|group| group.replication.primary == primary);
    (is_committed && !awaits_resharding && !awaits_agent(context, draft, to))
        .then_some(RoleEvent::BeginSwitchover { to, reason })
}

/// Whether replica `to`, or with 0 any, is ready but has no probe result, as just after its agent's restart.
fn awaits_probe(context: &Context<'_>, draft: &Draft<'_>, to: u64) -> bool {
    draft.holders().any(|instance| {
        let host = context.input.hosts.get(&instance.host);
        let report = context.input.reports.get(&instance.id);
        instance.id != draft.group.replication.primary
            && (to == 0 || to == instance.id)
            && instance.state() == InstanceState::Ready
            && host.is_some_and(|host| !host.unreachable)
            && report.is_none_or(|report| report.role.is_none())
    })
}

pub(super) fn take_switchover_request(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let replication = &draft.group.replication;
    if replication.phase() != RolePhase::Serving {
        return vec![Decision::EndSection];
    }
    let Some(request) = draft.group.switchover else {
        return Vec::new();
    };
    let elects_itself = context.election() == Some(Election::Instances);
    let event = match switchover_candidate(context, draft, request.to) {
        _ if elects_itself && !context.spec.hooks.contains_key(hook::SWITCHOVER) => Some(
            RoleEvent::RefuseSwitchover("the component has no `switchover` hook"),
        ),
        Some(to) if request.for_eviction => {
            switchover_to(context, draft, to, "switchover before the primary is evicted")
        }
        Some(to) => switchover_to(context, draft, to, "switchover requested by an operator"),
        // The replicas need a moment to follow a new primary.
        None if !draft.has_elapsed(replication.since_ms, CATCH_UP_TIMEOUT_MS) => None,
        None if awaits_probe(context, draft, request.to) => None,
        None => Some(RoleEvent::RefuseSwitchover(
            "the candidate is not replicating the primary",
        )),
    };
    event.map_or(Vec::new(), |event| {
        vec![Decision::Group(GroupField::NoSwitchover), Decision::Role(event)]
    })
}

/// Hands over from a primary with the priority `never`.
pub(super) fn replace_ineligible_primary(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let replication = &draft.group.replication;
    let primary = draft.instances.get(&replication.primary);
    let Some(primary) = primary.filter(|primary| context.priority(primary) == 0) else {
        return Vec::from_iter(replication.relays.then_some(Decision::Group(GroupField::NoRelay)));
    };
    // A relay serves no clients, so it cannot wait for the end of maintenance.
    if replication.phase() != RolePhase::Serving || (context.is_in_maintenance() && !replication.relays) {
        return Vec::new();
    }
    match switchover_candidate(context, draft, 0) {
        Some(to) if draft.has_elapsed(replication.retry_ms, 0) => {
            let reason = "switchover from an instance with the priority `never`";
            Vec::from_iter(switchover_to(context, draft, to, reason).map(Decision::Role))
        }
        _ => vec![Decision::Wait(Reason::IneligiblePrimary(instance_name(primary)))],
    }
}

/// The time that the old primary has for its hooks in a switchover.
pub(super) fn demotion_timeout_ms(context: &Context<'_>) -> u64 {
    let hook = context.spec.hooks.get(hook::SWITCHOVER);
    CATCH_UP_TIMEOUT_MS.saturating_add(hook.map_or(0, |hook| hook.timeout_ms))
}

/// Promotes the candidate once it has the fenced primary's whole log, or else lets the primary resume.
pub(super) fn finish_switchover(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let replication = &draft.group.replication;
    let (primary, candidate) = (replication.primary, replication.candidate);
    let retry_ms = context.input.now_ms.saturating_add(SWITCHOVER_RETRY_MS);
    let fail = |event| {
        vec![
            Decision::Group(GroupField::RetryAt(retry_ms)),
            Decision::Role(event),
        ]
    };
    let Some(fenced) = confirmed(context, draft, primary, RoleAction::Demote) else {
        if draft.has_elapsed(replication.since_ms, demotion_timeout_ms(context)) {
            return fail(RoleEvent::BeginFailover(
                "the primary could not be fenced for a switchover",
            ));
        }
        return Vec::new();
    };
    let mut positions = BTreeMap::from([(primary, fenced.position)]);
    let is_trusted = replication.member(candidate).is_some_and(|member| member.in_sync);
    if is_trusted {
        positions.extend(probed(context, draft, candidate).map(|role| (candidate, role.position)));
    }
    if replication.may_promote(candidate, 0, &positions) {
        return vec![Decision::Role(RoleEvent::Choose(candidate, positions, ""))];
    }
    let since_ms = match replication.waiting_since_ms {
        0 => context.input.now_ms.max(1),
        since_ms => since_ms,
    };
    if is_trusted && !draft.has_elapsed(since_ms, CATCH_UP_TIMEOUT_MS) {
        return vec![Decision::Group(GroupField::WaitingSince(since_ms))];
    }
    let name = draft
        .instances
        .get(&candidate)
        .map_or("the candidate".to_owned(), instance_name);
    fail(RoleEvent::Resume(
        format!("switchover failed: {name} did not catch up"),
        positions,
    ))
}
