//! Plans one group of instances: a shard of a component, or all instances of a service without components.
//!
//! Leadership of the service's partition can change at any time, so the planner keeps no state between passes. Counters,
//! timers and rollout progress live in the records, and a new leader continues from them. The state machine validates each
//! step before applying it.
//!
//! A *stage* is a function that reads the `Context` and the `Draft`, and returns decisions. `Draft::perform` carries them out
//! before the next stage is asked, and the draft's difference from the stored records is the step.
//!
//! | Module | Decides |
//! |---|---|
//! | `restarts` | Which incarnations the agents have started |
//! | `election` | Who is primary |
//! | `observe` | Instance states, from reports and timeouts |
//! | `replace` | Which instances move to the target now, with `validation`, `prefetch` and `reload` |
//! | `count`, `relocate` | Which are added, removed or moved, with `budget` and `removal` |
//! | `disruption` | What precedes each of their stops, with `permits` |
//! | `upgrade` | When the data moves to another version |
//! | `unknown` | When leases end, and which endpoints are a last resort |
//! | `exposure` | The template of each start |
//! | `place` | Hosts, with `sites`, `eligibility` and `rank` |
//! | `lifecycle` | The hook that runs |
//! | `status` | Phase, health and problems |
//!
//! A service without components is planned as one group, and [`crate::components`] plans each of its own. A task has
//! `tasks` instead, which uses a few of them. The stages follow these rules:
//!
//! - An instance is started or stopped only after the step that says so is committed.
//! - An instance changes state at most once per step.
//! - A group with roles is disrupted by one [`crate::operation`] at a time.
//! - A step has no [hazard](service_machine::safety).
//! - A running instance is never assumed to have stopped until its host reports it.
//! - An operator's request takes precedence over the autoscaler.

mod assignments;
mod budget;
mod canary;
mod context;
mod count;
mod decision;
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
mod turn;
mod unknown;
mod upgrade;
mod validation;
pub(crate) mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use service_machine::guard::Gate;
use service_machine::safety::{self, Author, GroupState, Hazard, State, Target};
use service_machine::{Desired, Group, GroupStep, ServiceRecords, Status};

use crate::census::Census;
use crate::change::{WaveIndex, needs_move};
use crate::components::Directive;
use crate::driver::{Outcome, Pass, Snapshot};
use crate::reason::{self, Reason};
pub use assignments::{Assignment, GroupAssignment, assignment, assignments, erased_directories};
pub(crate) use context::Context;
use context::Goal;
use decision::Decision;
use draft::{Draft, Finished, Stage};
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
    let gate = permits::gate(all, input.now_ms, input.wall_ms);
    let size = scale::decide(input, spec, &gate);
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

    let directive = Directive::of_service(all, pass.changes.holds(None, false));
    let context = Context::of_service(input, limits, spec, &directive, size.instances);
    let (finished, mut problems) = plan_safely(&context, &status, gate);
    problems.extend(size.denial);
    let Finished {
        status,
        mut step,
        mut plan,
        ..
    } = finished;
    size.wake_ms.into_iter().for_each(|at_ms| plan.wake(at_ms));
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

/// Plans one group of a component, with the `gate` that all groups of a pass share. The result has no step, and at most one
/// entry in `groups`.
pub(crate) fn plan_group(context: &Context<'_>, gate: &mut Gate) -> ServicePlan {
    let status = Status {
        instances: context.spec.scaling.min,
        ..context.stored_status().clone()
    };
    let (mut finished, problems) = plan_safely(context, &status, std::mem::take(gate));
    *gate = finished.gate;
    reason::explain(&mut finished.status, &problems);
    let next = Group {
        status: finished.status,
        version: context.directive.version,
        restarts: context.directive.restarts,
        ..finished.group
    };
    let Finished { step, mut plan, .. } = finished;
    if Some(&next) != context.record || !step.instances.is_empty() || !step.removed.is_empty() {
        plan.groups.push(GroupStep {
            group: next,
            instances: step.instances,
            removed: step.removed,
        });
    }
    plan
}

/// Runs the stages. `apply` would drop a step with a hazard, and a failover with it, so the group is then planned again without
/// its voluntary changes. Also returns what is wrong with the group, the most important first.
fn plan_safely(context: &Context<'_>, status: &Status, gate: Gate) -> (Finished, Vec<Reason>) {
    let (finished, problems) = run_stages(context, status, gate);
    let hazards = hazards_of(context, &finished);
    if hazards.is_empty() {
        return (finished, problems);
    }
    let restricted = Context {
        holds_still: true,
        ..context.clone()
    };
    let (mut finished, mut problems) = run_stages(&restricted, status, finished.gate);
    problems.push(Reason::Hazard(safety::describe(&hazards)));
    finished.plan.hazards = hazards;
    (finished, problems)
}

fn hazards_of(context: &Context<'_>, finished: &Finished) -> Vec<Hazard> {
    let next = context.record.and(Some(&finished.group));
    let old = GroupState {
        id: finished.group.id.clone(),
        record: context.record,
        part: Some(context.spec),
        instances: context.stored.clone(),
        ..GroupState::default()
    };
    let new = old.with(next, &finished.step.instances, &finished.step.removed);
    let target = Target::new(&context.input.records.service, context.root);
    let now_ms = context.input.now_ms;
    safety::hazards(
        &State::of_group(target, old),
        &State::of_group(target, new),
        Author::Planner { now_ms },
    )
}

/// What follows from the reports.
const OBSERVED: [&[Stage]; 4] = [
    &[
        Stage::Each(restarts::record_local_restart),
        Stage::Once(upgrade::end_if_interrupted),
    ],
    election::ELECT,
    observe::OBSERVE,
    &[
        Stage::Once(permits::count_new_failures),
        Stage::Once(disruption::leave_stopping_host),
    ],
];

/// What the target asks for.
const VOLUNTARY: [&[Stage]; 7] = [
    &[
        Stage::EachMovable(observe::finish_drain),
        Stage::Selected(disruption::permit_holders, disruption::restart_permit_holder),
    ],
    replace::REPLACE,
    count::REQUESTS,
    relocate::RELOCATE,
    count::RESIZE,
    count::STOP_REMOVED,
    upgrade::ADVANCE,
];

const STARTS: &[Stage] = &[
    Stage::Once(election::distrust_replicas),
    Stage::Each(unknown::time_lease),
    Stage::Once(unknown::end_presumptions),
    Stage::Each(exposure::assign_template),
    Stage::Repeated(place::place_next),
];

const SUMMARY: &[Stage] = &[
    Stage::Once(upgrade::explain),
    Stage::Once(count::delete_finished),
    Stage::Each(election::label_role),
    Stage::Once(permits::mark_budget_use),
    Stage::Once(canary::share_canary_traffic),
    Stage::Once(status::update_status),
];

fn run_stages(context: &Context<'_>, status: &Status, gate: Gate) -> (Finished, Vec<Reason>) {
    let mut draft = Draft::new(context, status.clone(), gate);
    let rest: &[&[Stage]] = if context.holds_still {
        &[STARTS, SUMMARY]
    } else {
        &[&VOLUNTARY[..], &[STARTS, lifecycle::HOOKS, SUMMARY]].concat()
    };
    for section in OBSERVED.iter().chain(rest) {
        draft.run(context, section);
    }
    let problems = status::problems(context, &draft);
    (draft.finish(), problems)
}

fn end_unless_running(context: &Context<'_>, _draft: &Draft<'_>) -> Vec<Decision> {
    Vec::from_iter((!context.is_running()).then_some(Decision::EndSection))
}
