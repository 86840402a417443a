//! Planned changes of primary. Only the primary is fenced, and the candidate takes over once it has that primary's
//! whole log, so no write is lost even with asynchronous replication.

use std::collections::BTreeMap;

use service_machine::group::RolePhase;
use service_machine::workload::{Election, hook};
use service_machine::{Instance, InstanceIntent, InstanceState, instance_name};

use super::{
    begin_failover, begin_term, choose, confirmed, is_healthy, is_host_stopping, probed, record_change,
};
use crate::reason::Reason;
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

/// Begins a switchover, unless it has to wait for an agent.
pub(in crate::services) fn begin_switchover(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    candidate: u64,
    reason: &str,
) {
    if awaits_agent(context, draft, candidate) {
        return;
    }
    begin_term(context, draft, RolePhase::Demoting, reason);
    draft.group.replication.candidate = candidate;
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

pub(super) fn take_switchover_request(context: &Context<'_>, draft: &mut Draft<'_>) {
    let Some(request) = draft.group.switchover else {
        return;
    };
    let elects_itself = context
        .spec
        .roles
        .as_ref()
        .is_some_and(|roles| roles.election() == Election::Instances);
    let failure = match switchover_candidate(context, draft, request.to) {
        _ if elects_itself && !context.spec.hooks.contains_key(hook::SWITCHOVER) => {
            "the component has no `switchover` hook"
        }
        Some(candidate) if awaits_agent(context, draft, candidate) => return,
        Some(candidate) => {
            draft.group.switchover = None;
            let reason = if request.for_eviction {
                "switchover before the primary is evicted"
            } else {
                "switchover requested by an operator"
            };
            return begin_switchover(context, draft, candidate, reason);
        }
        // The replicas need a moment to follow a new primary.
        None if !draft.has_elapsed(draft.group.replication.since_ms, CATCH_UP_TIMEOUT_MS) => return,
        None if awaits_probe(context, draft, request.to) => return,
        None => "the candidate is not replicating the primary",
    };
    draft.group.switchover = None;
    draft.group.replication.term += 1;
    record_change(
        context,
        draft,
        draft.group.replication.primary,
        BTreeMap::new(),
        &format!("switchover failed: {failure}"),
    );
}

/// Hands over from a primary with the priority `never`.
pub(super) fn replace_ineligible_primary(context: &Context<'_>, draft: &mut Draft<'_>) {
    let replication = &draft.group.replication;
    let primary = draft.instances.get(&replication.primary);
    let Some(primary) = primary.filter(|primary| context.priority(primary) == 0) else {
        draft.group.replication.relays = false;
        return;
    };
    // A relay serves no clients, so it cannot wait for the end of maintenance.
    if replication.phase() != RolePhase::Serving || (context.is_in_maintenance() && !replication.relays) {
        return;
    }
    let name = instance_name(primary);
    let retry_ms = replication.retry_ms;
    match switchover_candidate(context, draft, 0) {
        Some(candidate) if draft.has_elapsed(retry_ms, 0) => begin_switchover(
            context,
            draft,
            candidate,
            "switchover from an instance with the priority `never`",
        ),
        _ => draft.blocked = Some(Reason::IneligiblePrimary(name)),
    }
}

/// The time that the old primary has for its hooks in a switchover.
pub(super) fn demotion_timeout_ms(context: &Context<'_>) -> u64 {
    let hook = context.spec.hooks.get(hook::SWITCHOVER);
    CATCH_UP_TIMEOUT_MS.saturating_add(hook.map_or(0, |hook| hook.timeout_ms))
}

/// Promotes the candidate once it has the fenced primary's whole log, or else lets the primary resume.
pub(super) fn finish_switchover(context: &Context<'_>, draft: &mut Draft<'_>) {
    let replication = draft.group.replication.clone();
    let primary = replication.primary;
    let candidate = replication.candidate;
    let Some(fenced) = confirmed(context, draft, primary, RoleAction::Demote) else {
        if draft.has_elapsed(replication.since_ms, demotion_timeout_ms(context)) {
            draft.group.replication.retry_ms = context.input.now_ms.saturating_add(SWITCHOVER_RETRY_MS);
            begin_failover(context, draft, "the primary could not be fenced for a switchover");
        }
        return;
    };
    let mut positions = BTreeMap::from([(primary, fenced.position)]);
    let is_trusted = replication.member(candidate).is_some_and(|member| member.in_sync);
    let reported = probed(context, draft, candidate).filter(|_| is_trusted);
    positions.extend(reported.map(|role| (candidate, role.position)));
    if replication.may_promote(candidate, 0, &positions) {
        return choose(context, draft, candidate, positions, "");
    }
    if replication.waiting_since_ms == 0 {
        draft.group.replication.waiting_since_ms = context.input.now_ms.max(1);
    }
    if !is_trusted || draft.has_elapsed(draft.group.replication.waiting_since_ms, CATCH_UP_TIMEOUT_MS) {
        let name = draft
            .instances
            .get(&candidate)
            .map_or("the candidate".to_owned(), instance_name);
        draft.group.replication.reason = format!("switchover failed: {name} did not catch up");
        draft.group.replication.retry_ms = context.input.now_ms.saturating_add(SWITCHOVER_RETRY_MS);
        choose(context, draft, primary, positions, "");
    }
}
