//! Explains why a group takes no writes although it has a primary on record. Nothing here affects the election.

use service_machine::group::RolePhase;
use service_machine::workload::{Election, Roles};
use service_machine::{Instance, InstanceIntent, instance_name};

use super::{is_primary_gone, probed};
use crate::reason::Reason;
use crate::services::{Context, Draft, Goal};

/// Returns the outage that the group has until an operator acts or a host returns.
pub(in crate::services) fn outage(context: &Context<'_>, draft: &Draft<'_>) -> Option<Reason> {
    let roles = context.spec.roles.as_ref()?;
    if roles.election() != Election::Holdfast || !matches!(context.goal, Goal::Run(_)) {
        return None;
    }
    let primary = draft.instances.get(&draft.group.replication.primary)?;
    match draft.group.replication.phase() {
        RolePhase::Serving if is_primary_dead(context, draft) => {
            Some(Reason::PrimaryDown(instance_name(primary)))
        }
        RolePhase::Serving => missing_acks(context, draft, roles, primary),
        RolePhase::Promoting => lost_data(context, draft, roles, primary),
        _ => None,
    }
}

/// Whether the serving primary is silent, and the replicas' agents that have tried cannot connect to it either.
pub(in crate::services) fn is_primary_dead(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    let replication = &draft.group.replication;
    let mut checks = replication
        .replicas()
        .filter_map(|member| probed(context, draft, member.instance)?.reaches_primary)
        .peekable();
    replication.phase() == RolePhase::Serving
        && is_primary_gone(context, draft)
        && checks.peek().is_some()
        && checks.all(|reaches| !reaches)
}

/// Replicas that are only starting or catching up need no help, so they count as reachable.
fn missing_acks(
    context: &Context<'_>,
    draft: &Draft<'_>,
    roles: &Roles,
    primary: &Instance,
) -> Option<Reason> {
    probed(context, draft, primary.id)?;
    let replicas = draft
        .instances
        .values()
        .filter(|instance| instance.id != primary.id && instance.intent() != InstanceIntent::Offline);
    let is_unreachable = |instance: &&Instance| instance.unreachable_since().is_some();
    let unreachable = replicas.clone().filter(is_unreachable).count();
    let reachable = replicas.count() - unreachable;
    (unreachable > 0 && reachable < roles.acks as usize).then(|| Reason::MissingAcks {
        primary: instance_name(primary),
        required: roles.acks,
        reachable,
    })
}

/// Some databases can be promoted without data, so the only instance first gets some time for that.
fn lost_data(context: &Context<'_>, draft: &Draft<'_>, roles: &Roles, primary: &Instance) -> Option<Reason> {
    let replication = &draft.group.replication;
    let is_lost = draft.instances.len() == 1
        && replication.term > 1
        && probed(context, draft, primary.id)?.empty
        && draft.has_elapsed(replication.since_ms, roles.failover_after_ms);
    is_lost.then(|| Reason::DataLost(instance_name(primary)))
}
