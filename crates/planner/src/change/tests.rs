//! What the scenario tests of change plans share, and a test of the graph at full size.

use service_machine::change::{ChangePlan, ControlPlan, PlanControl};
use service_machine::group::{RolePhase, Stage};
use service_machine::policy::{PlanRules, Quantity, Wave};
use service_machine::workload::{Component, Roles, hook};
use service_machine::{
    Change, Group, GroupId, Instance, InstanceIntent, InstanceState, ServiceRecords, Spec, StopReason,
    Version,
};

use super::{Dag, PlanStep, Proposal, StepAction, StepState, dag, preview};

/// Parses waves such as `2 instances`, `50% shards`, `site west` and `approve rest`.
pub(crate) fn rules(waves: &[&str], min_healthy_ms: u64) -> Option<PlanRules> {
    let parse = |text: &&str| {
        let rest = text.strip_prefix("approve ");
        let (first, second) = rest.unwrap_or(text).split_once(' ').unwrap_or(("rest", ""));
        let size = first.trim_end_matches('%').parse().ok();
        let (kind, value) = if size.is_some() {
            (second, "")
        } else {
            (first, second)
        };
        Wave {
            kind: kind.to_owned(),
            size: size.map(|value| Quantity {
                value,
                percent: first.ends_with('%'),
            }),
            value: value.to_owned(),
            needs_approval: rest.is_some(),
        }
    };
    Some(PlanRules {
        waves: waves.iter().map(parse).collect(),
        min_healthy_ms,
        ..PlanRules::default()
    })
}

/// The command for the newest open plan.
pub(crate) fn control(control: PlanControl) -> Change {
    Change::ControlPlan(ControlPlan {
        id: 0,
        control: control.into(),
    })
}

pub(crate) fn last_plan(all: &ServiceRecords) -> ChangePlan {
    all.plans.last().cloned().unwrap_or_default()
}

/// Each plan as `KIND STATE`.
pub(crate) fn history(all: &ServiceRecords) -> Vec<String> {
    all.plans
        .iter()
        .map(|plan| format!("{} {}", plan.kind().name(), plan.state_name()))
        .collect()
}

/// Each step as `ACTION TARGET`, followed by its predecessors.
pub(crate) fn outline(dag: &Dag) -> Vec<String> {
    dag.steps
        .iter()
        .map(|step| format!("{} {} {:?}", step.action.name(), step.target, step.after))
        .collect()
}

/// Asserts that the planner's step from `before` to `after` has started nothing whose predecessors were not done.
pub(crate) fn check_order(before: &ServiceRecords, after: &ServiceRecords) {
    for (plan, next) in before
        .plans
        .iter()
        .zip(&after.plans)
        .filter(|(plan, next)| plan.id == next.id)
    {
        let steps = dag(before, plan).steps;
        for step in steps.iter().filter(|step| step.state != StepState::Done) {
            let pending = step
                .after
                .iter()
                .map(|id| &steps[*id as usize - 1])
                .find(|other| other.state != StepState::Done);
            assert!(
                pending.is_none() || !has_started(step, before, after),
                "{step:?} started before {pending:?}"
            );
            let wave = |plan: &ChangePlan| plan.progress.waves.get(&step.component).copied().unwrap_or(0);
            let is_left_behind =
                step.action == StepAction::Restart && wave(next) > wave(plan) && step.wave <= wave(next);
            assert!(!is_left_behind, "the next wave began before {step:?}");
        }
    }
}

/// Judges from the records alone, without the code that derives the steps.
fn has_started(step: &PlanStep, before: &ServiceRecords, after: &ServiceRecords) -> bool {
    let group = after.groups.get(&GroupId {
        component: step.component.clone(),
        shard: step.shard,
    });
    let runs = |name: &str| {
        group
            .and_then(|group| group.task.as_ref())
            .is_some_and(|task| task.hook == name)
    };
    let instances = before.instance(step.instance).zip(after.instance(step.instance));
    match (step.action, instances) {
        (StepAction::Restart, Some((old, new))) => {
            (new.version, new.restarts) == (before.service.version, before.service.restarts)
                || (new.stopped_for() == StopReason::Rollout
                    && new.state() != old.state()
                    && old.state() == InstanceState::Ready)
        }
        // A failover has chosen it while it was about to restart. Its permit would hold up the others, so it goes first.
        (StepAction::Switchover, Some((old, _))) if old.has_permit() => false,
        (StepAction::Switchover, _) => group.is_some_and(|group| {
            let old = &before.groups[&group.id].replication;
            let new = &group.replication;
            // A restart for an option that was reloaded before the group's rollout is no step of the plan.
            let has_option = before.instance(old.primary).is_some_and(Instance::is_reloading);
            let is_for_option = has_option && group.status.rollout.is_none();
            !is_for_option && new.term > old.term && new.reason.contains("is restarted")
        }),
        (StepAction::Move, Some((_, new))) => new.intent() == InstanceIntent::Gone,
        (StepAction::AddShard, _) => runs(hook::SHARD_ADD),
        (StepAction::RemoveShard, _) => runs(hook::SHARD_REMOVE),
        _ => false,
    }
}

#[test]
fn graph_of_ten_thousand_instances_has_a_linear_number_of_edges() {
    let mut component = Component {
        name: "db".to_owned(),
        shards: 2000,
        ..Component::default()
    };
    component.spec.scaling.min = 5;
    component.spec.roles = Some(Roles::default());
    let plan = rules(&["1 shards", "10% shards", "site west", "approve rest"], 0);
    let spec = Spec {
        components: vec![component],
        plan,
        ..Spec::default()
    }
    .with_defaults();
    let mut all = ServiceRecords::default();
    all.versions.push(Version {
        spec,
        ..Version::default()
    });
    for shard in 0..2000 {
        let mut group = Group {
            id: GroupId {
                component: "db".to_owned(),
                shard,
            },
            started: true,
            ..Group::default()
        };
        group.set_stage(Stage::Active);
        for ordinal in 0..5 {
            let id = all.instances.len() as u64 + 1;
            let site = if ordinal == 4 { "west" } else { "east" }.to_owned();
            let component = "db".to_owned();
            let state = InstanceState::Ready.into();
            all.instances.push(Instance {
                id,
                ordinal,
                component,
                shard,
                state,
                site,
                ..Instance::default()
            });
            group.instances.push(id);
        }
        group.replication.primary = group.instances[0];
        group.status.instances = 5;
        group.replication.set_phase(RolePhase::Serving);
        all.groups.insert(group.id.clone(), group);
    }
    let steps = preview(&all, Proposal::Restart).1.steps;
    let restarts = |wave| {
        steps
            .iter()
            .filter(|step| step.action == StepAction::Restart && step.wave == wave)
            .count()
    };
    assert_eq!([1, 2, 3, 4].map(restarts), [5, 1000, 1799, 7196]);
    assert_eq!(steps.len(), 10_000 + 2000 + 3 + 1);
    assert!(steps.iter().map(|step| step.after.len()).sum::<usize>() < 3 * steps.len());
    assert!(steps.iter().all(|step| step.after.iter().all(|id| *id < step.id)));
}
