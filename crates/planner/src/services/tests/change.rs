//! Change plans of services without components. The fixture checks every step against the plan's graph.

use machine::outcome::RefusalKind;
use service_machine::change::{BeginRebalance, PlanControl, PlanUpdate};
use service_machine::command::{Change, Restart, Scale, SetDesired};
use service_machine::{Desired, Reconcile, Spec};
use types::limits;

use super::world::World;
use crate::change::tests::{control, history, last_plan, outline, rules};
use crate::change::{Proposal, dag_with_hosts, preview};

const WAVES: [&str; 3] = ["1 instances", "50% instances", "approve rest"];

fn waved(spec: &mut Spec) {
    spec.scaling.min = 6;
    spec.plan = rules(&WAVES, 20_000);
}

/// Six instances of version 1, and an update to `behavior` that has not begun.
fn updating(behavior: &str, change: fn(&mut Spec)) -> World {
    let mut world = World::new();
    world.skip_most_checks();
    world.apply("good", change);
    world.settle();
    world.apply(behavior, change);
    world
}

fn on_version(world: &World, version: u64) -> usize {
    let instances = world.records().instances.into_iter();
    instances.filter(|instance| instance.version == version).count()
}

fn until(world: &mut World, holds: impl Fn(&World) -> bool) {
    for _ in 0..1000 {
        if holds(world) {
            return;
        }
        world.round(500);
    }
    panic!("timed out: {:#?}", world.records());
}

#[test]
fn waves_wait_for_health_gates_and_the_approval() {
    let with_surge = |spec: &mut Spec| {
        waved(spec);
        spec.update.max_surge = 2;
        spec.update.max_unavailable = 1;
    };
    for change in [waved, with_surge] {
        let mut world = updating("better", change);
        let refusal = world.propose(control(PlanControl::Approve));
        assert_eq!(refusal.map(|refusal| refusal.kind()), Some(RefusalKind::Stale));
        until(&mut world, |world| world.endpoints().contains(&2));
        let ready_ms = world.clock_ms();
        until(&mut world, |world| on_version(world, 2) > 1);
        assert!(world.clock_ms() - ready_ms >= 20_000);
        world.settle();
        assert_eq!((on_version(&world, 1), on_version(&world, 2)), (2, 4));
        let plan = last_plan(&world.records());
        assert_eq!(
            (plan.state_name(), &*plan.progress.reason),
            ("blocked", "wave 3 is waiting for an approval")
        );
        world.commit(control(PlanControl::Approve));
        world.settle();
        assert_eq!((on_version(&world, 2), world.running()), (6, 6));
        assert_eq!(history(&world.records()), ["update done"]);
    }
}

#[test]
fn held_instances_keep_their_version_when_they_crash_or_are_replaced() {
    let mut world = updating("better", waved);
    world.settle();
    let all = world.records();
    let held: Vec<_> = all
        .instances
        .iter()
        .filter(|instance| instance.version == 1)
        .collect();
    world.crash(held[0].id);
    world.settle();
    assert_eq!((on_version(&world, 1), world.ready()), (2, 6));
    world.disconnect(held[1].host);
    world.settle_without(held[1].host);
    world.heal(held[1].host);
    world.settle();
    assert!(
        on_version(&world, 1) >= 2 && world.ready() == 6,
        "{:#?}",
        world.records()
    );
}

#[test]
fn aborted_update_is_rolled_back_without_waves() {
    let mut world = updating("better", waved);
    world.settle();
    world.commit(control(PlanControl::Abort));
    assert!(
        world
            .propose(control(PlanControl::Abort))
            .is_some_and(|refusal| refusal.text.starts_with("plan 2 is a rollback"))
    );
    world.settle();
    assert_eq!((on_version(&world, 1), world.ready()), (6, 6));
    assert_eq!(history(&world.records()), ["update aborted", "update done"]);
}

#[test]
fn failed_canary_ends_the_plan_and_is_rolled_back() {
    let mut world = updating("crash", waved);
    world.settle_with(|world| assert!(on_version(world, 2) <= 1));
    let all = world.records();
    assert_eq!(history(&all), ["update failed", "update done"]);
    assert!(all.plans[0].progress.reason.starts_with("version 2 failed"));
}

#[test]
fn plan_without_progress_is_blocked() {
    let mut world = updating("stuck", |spec| {
        waved(spec);
        spec.launch
            .probe
            .iter_mut()
            .for_each(|probe| probe.deadline_ms = 3_600_000);
    });
    until(&mut world, |world| {
        last_plan(&world.records()).progress.is_blocked
    });
    let reason = last_plan(&world.records()).progress.reason;
    assert!(
        reason.starts_with("no progress: instance 6 is still Starting"),
        "{reason}"
    );
}

#[test]
fn aborted_restart_leaves_the_other_instances_running() {
    let mut world = updating("good", waved);
    world.commit(Change::Restart(Restart { restarts: 1 }));
    world.settle();
    assert_eq!(world.launches(), 6 + 4);
    world.commit(control(PlanControl::Abort));
    world.settle();
    let all = world.records();
    assert_eq!((world.launches(), &all.service.status.rollout), (6 + 4, &None));
    assert_eq!(history(&all), ["restart aborted"]);
}

#[test]
fn abort_before_any_version_is_stable_is_a_rollback() {
    let mut world = World::new();
    world.apply("good", waved);
    world.round(500);
    world.round(500);
    world.apply("better", waved);
    world.settle();
    assert_eq!(world.records().service.status.last_good, 0);
    world.commit(control(PlanControl::Abort));
    world.settle();
    assert_eq!(on_version(&world, 1), 6);
}

#[test]
fn only_a_new_program_ends_a_pause() {
    let mut world = updating("better", waved);
    world.commit(control(PlanControl::Pause));
    let mut stale = Reconcile::default();
    let all = world.records();
    stale.step.epoch = all.service.last.epoch;
    stale.step.generation = all.service.generation;
    stale.plans.push(PlanUpdate {
        id: 1,
        ..PlanUpdate::default()
    });
    world.commit(Change::Reconcile(Box::new(stale)));
    world.apply("better", |spec| {
        waved(spec);
        spec.update.bake_ms = Some(1234);
    });
    world.commit(Change::Restart(Restart { restarts: 1 }));
    world.settle();
    assert_eq!(world.launches(), 6);
    assert_eq!(
        history(&world.records()),
        ["update superseded", "update superseded", "update paused"]
    );
    world.apply("best", waved);
    world.settle();
    assert_eq!(on_version(&world, 4), 4);
    world.commit(control(PlanControl::Abort));
    assert_eq!(world.records().service.version, 1);
}

#[test]
fn scale_can_be_paused_and_aborted() {
    let mut world = updating("good", waved);
    let (_, graph) = preview(&world.records(), Proposal::Scale(4));
    assert_eq!(outline(&graph), ["remove an instance []"; 2]);
    world.commit(Change::Scale(Scale { instances: Some(4) }));
    world.commit(control(PlanControl::Pause));
    world.settle();
    assert_eq!(world.ready(), 6);
    world.commit(control(PlanControl::Abort));
    world.settle();
    assert_eq!((world.records().service.scaled, world.launches()), (None, 6));
    world.commit(Change::Scale(Scale { instances: Some(7) }));
    world.settle();
    assert_eq!(
        history(&world.records()),
        ["scale aborted", "scale done", "scale done"]
    );
}

#[test]
fn rebalance_moves_only_while_its_plan_runs() {
    let mut world = updating("good", waved);
    let moved = world.records().instances[0].clone();
    let begin = |host| {
        Change::BeginRebalance(BeginRebalance {
            moves: [(moved.id, host)].into(),
        })
    };
    assert!(world.propose(begin(moved.host)).is_some());
    let host = moved.host % 4 + 1;
    world.commit(begin(host));
    world.commit(control(PlanControl::Pause));
    world.settle();
    let all = world.records();
    assert_eq!(
        outline(&dag_with_hosts(&all, &last_plan(&all), &|id| format!("h{id}"))),
        [format!("move instance 1 to host h{host} []")]
    );
    assert_eq!(world.launches(), 6);
    world.commit(control(PlanControl::Resume));
    world.settle();
    let all = world.records();
    assert_eq!((all.instance(moved.id), all.instances[5].host), (None, host));
    assert_eq!(history(&all), ["rebalance done"]);
}

#[test]
fn history_is_bounded_and_deletion_ends_the_open_plan() {
    let mut world = updating("good", waved);
    (1..=40).for_each(|restarts| world.commit(Change::Restart(Restart { restarts })));
    world.commit(Change::SetDesired(SetDesired {
        desired: Desired::Deleted.into(),
    }));
    let all = world.records();
    let last = last_plan(&all);
    assert_eq!(
        (all.plans.len(), last.id, last.state_name()),
        (limits::SERVICE_PLANS, 40, "aborted")
    );
}
