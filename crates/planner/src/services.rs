//! Plans one group of instances: a shard of a component, or all instances of a service without components.
//!
//! Leadership of the service's partition can change at any time, so the planner keeps no state between passes. Counters,
//! timers and rollout progress live in the records, and a new leader continues from them. The state machine validates each
//! step before applying it.
//!
//! Every stage reads the same immutable `Context`. Those that change records write to a `Draft`, whose difference from the
//! stored records is the step. Only a stage that is given `Permits` can stop a working instance.
//!
//! | Stage | Decides | Writes |
//! |---|---|---|
//! | `scale` | The desired number of instances | Returns it |
//! | `restarts` | Which incarnations the agents have started | The draft |
//! | `election` | Who is primary | The draft's group |
//! | `observe` | Instance states, from reports and timeouts | The draft |
//! | `replace` | Which instances move to the target now, with `validation`, `prefetch` and `reload` | The draft, permits |
//! | `count`, `relocate` | Which are added, removed or moved, with `budget` and `removal` | The draft, permits |
//! | `upgrade` | When the data moves to another version | The draft's group |
//! | `unknown` | When leases end, and which endpoints are a last resort | The draft |
//! | `exposure` | The template of each start | The draft |
//! | `place` | Hosts, with `sites`, `eligibility` and `rank` | The draft |
//! | `lifecycle` | The hook that runs | The draft's group |
//! | `status` | Phase and health | The draft's status; returns the problems |
//!
//! `driver` runs them for a service without components, and [`crate::components`] for each group. A task has
//! `tasks` instead, which uses a few of them. The stages follow these rules:
//!
//! - An instance is started or stopped only after the step that says so is committed.
//! - An instance changes state at most once per step.
//! - A running instance is never assumed to have stopped until its host reports it.
//! - An operator's request takes precedence over the autoscaler.

mod assignments;
mod budget;
mod canary;
mod context;
mod count;
mod disruption;
mod draft;
mod election;
mod eligibility;
mod explain;
mod exposure;
mod host_view;
mod in_flight;
mod lifecycle;
mod observe;
mod observed;
pub(crate) mod permits;
mod place;
mod plan;
mod prefetch;
mod rank;
mod rebalance;
mod reload;
mod relocate;
mod removal;
mod replace;
mod restarts;
mod scale;
pub(crate) mod shortlist;
pub(crate) mod sites;
mod status;
mod tasks;
#[cfg(test)]
mod tests;
mod unknown;
mod upgrade;
mod validation;
pub(crate) mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use service_machine::guard::Gate;
use service_machine::{Desired, Group, GroupStep, ServiceRecords, Spec};

use crate::census::Census;
use crate::change::{WaveIndex, needs_move};
use crate::components::Directive;
use crate::driver::{Outcome, Pass, Snapshot};
use crate::reason::{self, Reason};
pub use assignments::{Assignment, GroupAssignment, assignment, assignments, erased_directories};
use context::{Context, Goal};
use draft::{Draft, Finished};
pub use explain::{Explanation, HostVerdict, PlacedService};
pub(crate) use host_view::HostLoads;
pub use host_view::{HostSource, HostView, ReportChanges, Roster};
use in_flight::InFlightCounts;
pub use observed::{
    HostReport, InstanceDetails, ObservedArchive, ObservedDirectory, ObservedHook, ObservedHost,
    ObservedInstance, ObservedPrefetch, ObservedRole, ObservedSite, ObservedTask, ProcessStatus, RoleAction,
    Utilization,
};
use permits::Permits;
pub use plan::{ServiceLimits, ServicePlan};
pub use rebalance::{Move, Rebalance, propose_moves};
use sites::SiteCounts;
pub use sites::{is_cut_off, join_sites};
pub(crate) use status::is_replaced_loss;

/// Delay before rechecking a host that is at its start or stop limit. Polling is needed because a service is
/// not notified when other services' instances finish starting or stopping.
const HOST_LIMIT_RECHECK_MS: u64 = 1000;

/// Inputs to [`plan_service`].
#[derive(Debug, Clone, Copy)]
pub struct ServiceInput<'a> {
    /// All records of the service.
    pub records: &'a ServiceRecords,
    /// The registered hosts, by id.
    pub hosts: &'a HostView,
    /// Reports by instance id. A missing entry means unknown.
    pub reports: &'a BTreeMap<u64, ObservedInstance>,
    /// The partition clock.
    pub now_ms: u64,
    /// The wall clock, used for downtime windows and scaling schedules.
    pub wall_ms: u64,
}

/// Whether the built-in reconciler manages this service. It takes over an external service only once that is
/// deleted and has no instances or open operations. Until then, only the external controller knows which
/// resources exist.
pub fn is_managed(all: &ServiceRecords) -> bool {
    let is_finalized = || {
        let operations = all.operations.iter();
        all.service.desired() == Desired::Deleted
            && all.instances.is_empty()
            && operations
                .into_iter()
                .all(|operation| operation.state().is_terminal())
    };
    all.spec().is_some_and(|spec| !spec.external || is_finalized())
}

/// Plans the next step of a service without components. The plan is empty for a service that is not [`is_managed`].
pub fn plan_service(input: ServiceInput<'_>, limits: &ServiceLimits) -> ServicePlan {
    let all = input.records;
    let Some(spec) = all.spec().filter(|_| is_managed(all)) else {
        return ServicePlan::default();
    };
    if let Some(policy) = &spec.task {
        return tasks::plan(input, limits, spec, policy);
    }
    let mut permits = Permits::new(permits::gate(all, input.now_ms, input.wall_ms));
    let size = scale::decide(input, spec, &permits.gate);
    let mut status = all.service.status.clone();
    status.instances = size.instances;
    let snapshot = Snapshot {
        all,
        spec,
        census: &Census::of(all, spec),
        limits,
        now_ms: input.now_ms,
        wall_ms: input.wall_ms,
    };
    let pass = Pass::begin(
        snapshot,
        input.hosts,
        &mut WaveIndex::new(),
        &BTreeSet::new(),
        &mut status,
    );

    let holds = pass.changes.holds(None, false);
    let context = Context::new(input, limits, spec, &holds, size.instances);
    let mut draft = Draft::new(&context, status, Group::default());
    size.wake_ms.into_iter().for_each(|at_ms| draft.wake(at_ms));
    let mut problems = run_stages(&context, &mut draft, &mut permits);
    problems.extend(size.denial);
    let Finished {
        status,
        mut step,
        mut plan,
        ..
    } = draft.finish();
    step.load = (size.load != all.load).then(|| Box::new(size.load));
    volumes::plan_ungrouped_volumes(input, &mut plan);
    step.operations
        .extend(crate::backups::advance_volumes(snapshot, input, &mut plan));
    let draining = input.hosts.roster().draining();
    let instances = all.instances.iter().filter(|instance| needs_move(instance));
    let hosts = instances.map(|instance| instance.host);
    let drained = hosts.filter(|id| draining.binary_search(id).is_ok()).collect();
    pass.finish(
        input.hosts,
        Outcome {
            status,
            step,
            plan,
            problems,
            drained,
        },
    )
}

/// What the groups of one service share during a pass.
pub(crate) struct ServiceContext<'a> {
    /// The desired spec of the whole service.
    pub spec: &'a Spec,
    pub gate: &'a mut Gate,
    pub sites: &'a SiteCounts,
}

/// Plans one group. `input.records` presents it as a service of its own. The result has no step, and at most one
/// entry in `groups`.
pub(crate) fn plan_group(
    input: ServiceInput<'_>,
    limits: &ServiceLimits,
    group: &Group,
    directive: &Directive,
    service: ServiceContext<'_>,
) -> ServicePlan {
    let Some(spec) = input.records.spec() else {
        return ServicePlan::default();
    };
    let context = Context {
        root: service.spec,
        service_sites: Some(service.sites),
        directive: Some(directive),
        ..Context::new(input, limits, spec, &directive.holds, spec.scaling.min)
    };
    let mut draft = Draft::new(&context, group.status.clone(), group.clone());
    draft.status.instances = spec.scaling.min;
    let mut permits = Permits::new(std::mem::take(service.gate));
    let problems = run_stages(&context, &mut draft, &mut permits);
    *service.gate = permits.gate;

    let Finished {
        mut status,
        group: next,
        step,
        mut plan,
    } = draft.finish();
    reason::explain(&mut status, &problems);
    let next = Group {
        status,
        version: directive.version,
        restarts: directive.restarts,
        ..next
    };
    plan.denied = permits.denied;
    if next != *group || !step.instances.is_empty() || !step.removed.is_empty() {
        plan.groups.push(GroupStep {
            group: next,
            instances: step.instances,
            removed: step.removed,
        });
    }
    plan
}

/// Returns what is wrong with the group, the most important first.
fn run_stages(context: &Context<'_>, draft: &mut Draft<'_>, permits: &mut Permits) -> Vec<Reason> {
    restarts::record_local_restarts(context, draft);
    upgrade::end_if_interrupted(context, draft);
    election::elect(context, draft);
    observe::observe(context, draft);
    permits::count_new_failures(context, draft, permits);
    disruption::restart_permit_holders(context, draft, permits);
    disruption::leave_stopping_host(context, draft);
    replace::replace(context, draft, permits);
    count::reconcile_count(context, draft, permits);
    upgrade::advance(context, draft, permits);
    unknown::time_leases(context, draft);
    unknown::end_presumptions(context, draft);
    exposure::assign_templates(context, draft);
    place::place(context, draft);
    lifecycle::run_hooks(context, draft, permits);
    let upgrading = upgrade::explain(context, draft);
    draft.blocked = draft.blocked.take().or(upgrading);
    count::delete_finished(context, draft);
    election::label_roles(context, draft);
    permits::mark_budget_use(context, draft, permits);
    canary::share_canary_traffic(context, draft);
    status::update_status(context, draft);
    status::problems(context, draft, permits)
}
