//! The guard in a service without components.

use service_machine::command::{CancelJob, Change, Scale, SetPolicies};
use service_machine::guard::{NO_PERMIT, action};
use service_machine::policy::{Budgets, Freeze, GuardPolicy, PlanRules, Quantity};
use service_machine::spec::{Measure, Mode, Target};
use service_machine::{Instance, Spec};

use super::world::World;

const ONE: Option<Quantity> = Some(Quantity {
    value: 1,
    percent: false,
});

fn set_policies(world: &mut World, policies: Vec<GuardPolicy>) {
    world.commit(Change::SetPolicies(SetPolicies {
        policies,
        ..SetPolicies::default()
    }));
}

/// Commits one step at a time for a while, and returns the instances that held a permit after each.
fn permit_holders(world: &mut World) -> Vec<Vec<Instance>> {
    let mut holders = Vec::new();
    for _ in 0..400 {
        world.advance(500);
        let generation = world.records().service.generation;
        if world.plan().is_some() {
            let all = world.records();
            assert!(all.service.generation > generation, "the step was rejected");
            let instances = all.instances.into_iter();
            holders.push(
                instances
                    .filter(|instance| instance.permit.is_some() && instance.is_disrupted())
                    .collect(),
            );
        }
    }
    holders
}

#[test]
fn every_update_strategy_keeps_to_the_concurrency_per_zone() {
    for (mode, max_surge, max_unavailable) in [
        (Mode::Rolling, 0, 6),
        (Mode::Rolling, 3, 3),
        (Mode::BlueGreen, 1, 0),
    ] {
        let configure = |spec: &mut Spec| {
            spec.scaling.min = 6;
            spec.update.set_mode(mode);
            spec.update.max_surge = max_surge;
            spec.update.max_unavailable = max_unavailable;
            spec.plan = Some(PlanRules {
                concurrency: Some(Budgets {
                    zone: ONE,
                    ..Budgets::default()
                }),
                ..PlanRules::default()
            });
        };
        let mut world = World::new();
        world.skip_most_checks();
        world.apply("first", configure);
        world.settle();
        world.apply("second", configure);
        let holders = permit_holders(&mut world);
        // The old side of a blue-green update gets no traffic when it is stopped.
        let most = if mode == Mode::Rolling { 2 } else { 0 };
        assert_eq!(holders.iter().map(Vec::len).max(), Some(most), "{mode:?}");
        assert!(
            holders
                .iter()
                .all(|pair| pair.len() < 2 || pair[0].zone != pair[1].zone)
        );
        assert_eq!((world.endpoints(), world.running()), (vec![2; 6], 6), "{mode:?}");
        assert_eq!(world.records().service.status.reason, "");
    }
}

#[test]
fn scale_down_and_drain_take_permits_for_their_actions() {
    let mut world = World::new();
    world.apply("good", |spec| {
        spec.scaling.min = 6;
        spec.guard = Some(GuardPolicy {
            max_unavailable: Some(Budgets {
                total: ONE,
                ..Budgets::default()
            }),
            ..GuardPolicy::default()
        });
    });
    world.settle();
    let assert_permits = |world: &mut World, action: &str| {
        let holders = permit_holders(world);
        assert_eq!(holders.iter().map(Vec::len).max(), Some(1));
        let mut permits = holders.iter().flatten().flat_map(|instance| &instance.permit);
        assert!(permits.all(|permit| permit.action == action), "{holders:?}");
    };
    world.commit(Change::Scale(Scale { instances: Some(3) }));
    assert_permits(&mut world, action::SCALE);
    let host = world.records().instances[0].host;
    world.drain(host);
    assert_permits(&mut world, action::DRAIN);
    assert_eq!((world.ready(), world.running()), (3, 3));
    assert!(
        world
            .records()
            .instances
            .iter()
            .all(|instance| instance.host != host)
    );
}

#[test]
fn autoscaler_scales_down_only_if_the_guard_allows_it() {
    let frozen = GuardPolicy {
        freezes: vec![Freeze::default()],
        ..GuardPolicy::default()
    };
    let people_only = GuardPolicy {
        allow: vec!["class:person".to_owned()],
        ..GuardPolicy::default()
    };
    for (policy, rule) in [(frozen, "rule freeze"), (people_only, "rule allow")] {
        let mut world = World::new();
        world.apply("good", |spec| {
            spec.scaling.min = 1;
            spec.scaling.max = 3;
            spec.scaling.up_delay_ms = 1000;
            spec.scaling.down_delay_ms = 1000;
            spec.scaling.targets.push(Target {
                measure: Measure::Jobs as i32,
                milli: 1000,
                name: String::new(),
            });
        });
        set_policies(&mut world, vec![policy.clone()]);
        (0..3).for_each(|_| world.commit(Change::SubmitJob(Default::default())));
        world.settle();
        assert_eq!(world.ready(), 3, "scaling up is never denied");
        (1..=3).for_each(|job| world.commit(Change::CancelJob(CancelJob { job })));
        world.settle();
        let reason = world.records().service.status.reason;
        assert!(
            world.ready() == 3 && reason.contains(NO_PERMIT) && reason.contains(rule),
            "{reason}"
        );
        set_policies(
            &mut world,
            vec![GuardPolicy {
                audit_only: true,
                ..policy
            }],
        );
        world.settle();
        assert_eq!(
            (world.ready(), world.records().service.status.reason.as_str()),
            (1, "")
        );
    }
}
