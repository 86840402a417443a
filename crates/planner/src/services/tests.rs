//! Scenario tests for services, with host failures, network partitions, crashing instances and changes of
//! owner.

mod autoscaling;
mod bounds;
mod canary;
mod change;
mod failure_modes;
mod fleet;
mod guard;
mod hosts;
mod observe;
mod place;
mod random;
mod ranking;
mod rollouts;
mod scene;
mod sites;
mod status;
mod stops;
mod tasks;
mod traffic;
mod unknown;
mod updates;
mod volumes;
mod world;

use service_machine::command::{
    Change, Claim, ClaimJob, Remove, Restart, Scale, SetDesired, SetInstanceIntent, SubmitJob,
};
use service_machine::load::Report;
use service_machine::spec::{Measure, Target};
use service_machine::{Desired, Health, InstanceIntent, InstanceState, Phase};
use world::World;

#[test]
fn instances_come_up_spread_over_zones() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 4);
    world.settle();
    let all = world.records();
    assert_eq!(all.service.status.phase(), Phase::Running);
    assert_eq!(all.service.status.health(), Health::Ready);
    let ordinals: Vec<u32> = all.instances.iter().map(|instance| instance.ordinal).collect();
    assert_eq!(ordinals, [0, 1, 2, 3]);
    let in_zone = |zone: &str| {
        all.instances
            .iter()
            .filter(|instance| instance.zone == zone)
            .count()
    };
    assert_eq!((in_zone("a"), in_zone("b")), (2, 2));
}

#[test]
fn paused_service_resumes_with_same_instances() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 3);
    world.settle();
    let identities = |world: &World| -> Vec<(u64, u32, u64, u64)> {
        let instances = world.records().instances.into_iter();
        instances
            .map(|instance| (instance.id, instance.ordinal, instance.host, instance.version))
            .collect()
    };
    let before = identities(&world);
    let set_desired = |desired: Desired| {
        Change::SetDesired(SetDesired {
            desired: desired as i32,
        })
    };
    world.commit(set_desired(Desired::Paused));
    world.settle();
    assert_eq!(world.records().service.status.phase(), Phase::Stopped);
    assert_eq!(world.running(), 0);
    world.commit(set_desired(Desired::Running));
    world.settle();
    assert_eq!(identities(&world), before);
    assert_eq!(world.running(), 3);
    world.commit(set_desired(Desired::Deleted));
    world.settle();
    let all = world.records();
    assert_eq!(
        (all.service.status.phase(), all.instances.len()),
        (Phase::Terminated, 0)
    );
    assert_eq!(world.running(), 0);
}

#[test]
fn unreachable_host_loses_instances_only_after_grace_period() {
    let mut world = World::new();
    world.apply("good", |spec| {
        spec.scaling.min = 2;
        spec.placement.host_grace_ms = 20_000;
    });
    world.settle();
    let host = world.records().instances[0].host;
    world.disconnect(host);
    let disconnected_ms = world.clock_ms();
    while world
        .records()
        .instances
        .iter()
        .all(|instance| instance.state() != InstanceState::Lost)
    {
        world.round(500);
    }
    let after_ms = world.clock_ms() - disconnected_ms;
    assert!((20_000..=22_000).contains(&after_ms), "{after_ms} ms");
    world.settle_without(host);
    assert_eq!(world.ready(), 2, "the lost instance is replaced");
    world.heal(host);
    world.settle();
    assert_eq!(
        (world.running(), world.records().instances.len()),
        (2, 2),
        "the surplus instance is removed"
    );
}

#[test]
fn crash_backoff_and_budget_survive_owner_changes() {
    let mut world = World::new();
    world.apply("crash", |spec| {
        spec.restarts.max = Some(3);
        spec.restarts.backoff_min_ms = 1000;
        spec.restarts.backoff_max_ms = 3000;
        spec.restarts.jitter_percent = Some(0);
    });
    let mut starts = Vec::new();
    let mut owner = 0;
    while world
        .records()
        .instances
        .iter()
        .all(|instance| instance.state() != InstanceState::Failed)
    {
        let before = world.launches();
        world.round(100);
        if world.launches() > before {
            starts.push(world.clock_ms());
            owner += 1;
            world.claim(&format!("owner {owner}"));
        }
    }
    let pauses: Vec<u64> = starts.windows(2).map(|two| (two[1] - two[0]) / 1000).collect();
    assert_eq!(pauses, [1, 2, 3]);
    world.round(100_000);
    assert_eq!(world.launches(), 4, "a failed instance is not restarted");
    let intent = InstanceIntent::Same as i32;
    world.commit(Change::Instance(SetInstanceIntent { instance: 1, intent }));
    world.round(100);
    world.round(100);
    assert_eq!(world.launches(), 5, "an operator brought it back online");
}

#[test]
fn offline_instance_keeps_ordinal_and_host() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 3);
    world.settle();
    let before = world.records().instances[1].clone();
    let set_intent = |intent: InstanceIntent| {
        let instance = before.id;
        let intent = intent as i32;
        Change::Instance(SetInstanceIntent { instance, intent })
    };
    world.commit(set_intent(InstanceIntent::Offline));
    world.settle();
    let now = world.records().instances[1].clone();
    assert_eq!(
        (now.state(), now.ordinal, now.host),
        (InstanceState::Offline, before.ordinal, before.host)
    );
    assert_eq!(world.running(), 2);
    world.commit(set_intent(InstanceIntent::Same));
    world.settle();
    assert_eq!(
        (world.running(), world.records().instances[1].host),
        (3, before.host)
    );
}

#[test]
fn removing_named_instance_leaves_others_untouched() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 4);
    world.settle();
    // Removing an offline instance lowers the count too.
    for (instance, intent) in [(1, InstanceIntent::Same), (3, InstanceIntent::Offline)] {
        let intent = intent as i32;
        world.commit(Change::Instance(SetInstanceIntent { instance, intent }));
        world.settle();
        world.commit(Change::Remove(Remove { instance }));
        world.settle_with(|world| assert!(world.ready() >= 2));
    }
    let all = world.records();
    let left: Vec<(u64, u64)> = all
        .instances
        .iter()
        .map(|instance| (instance.id, instance.incarnation))
        .collect();
    assert_eq!((left, world.running()), (vec![(2, 1), (4, 1)], 2));
    assert_eq!(all.service.status.health(), Health::Ready);
}

#[test]
fn unreliable_zone_gets_fewer_instances_across_owner_changes() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 4);
    world.settle();
    for round in 0..3 {
        let instances = world.records().instances;
        let lost = instances.iter().find(|instance| instance.zone == "b");
        let host = lost.expect("the zone is not excluded").host;
        world.disconnect(host);
        world.settle_without(host);
        world.heal(host);
        world.claim(&format!("owner {round}"));
        world.settle();
    }
    world.commit(Change::Scale(Scale { instances: Some(8) }));
    world.settle();
    let instances = world.records().instances;
    let in_zone = |zone: &str| instances.iter().filter(|instance| instance.zone == zone).count();
    assert!(
        in_zone("b") > 0 && in_zone("a") > in_zone("b") + 1,
        "{instances:#?}"
    );
}

#[test]
fn restart_replaces_instances_one_at_a_time() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 3);
    world.settle();
    world.commit(Change::Restart(Restart { restarts: 1 }));
    world.settle_with(|world| assert!(world.ready() >= 2, "one at a time"));
    let all = world.records();
    assert!(
        all.instances
            .iter()
            .all(|instance| (instance.restarts, instance.incarnation) == (1, 2))
    );
}

#[test]
fn autoscaler_state_survives_owner_changes() {
    let mut world = World::new();
    world.apply("good", |spec| {
        spec.scaling.min = 1;
        spec.scaling.max = 5;
        spec.scaling.up_delay_ms = 60_000;
        spec.scaling.targets.push(Target {
            measure: Measure::Requests as i32,
            milli: 10_000,
            ..Target::default()
        });
    });
    world.settle();
    let start_ms = world.clock_ms();
    let mut owner = 0;
    while world.records().service.status.instances == 1 {
        let requests = 350;
        world.commit(Change::Report(Report {
            reporter: "lb".into(),
            requests,
            ..Report::default()
        }));
        owner += 1;
        world.claim(&format!("owner {owner}"));
        world.round(10_000);
        assert!(
            world.clock_ms() - start_ms < 200_000,
            "the service never scaled up"
        );
    }
    let all = world.records();
    assert!(
        (3..=4).contains(&all.service.status.instances),
        "{:?}",
        all.load.decisions
    );
    assert!(
        world.clock_ms() - start_ms >= 60_000,
        "scaled up before the delay elapsed"
    );
    let reason = &all.load.decisions.last().expect("a decision is recorded").text;
    assert!(reason.contains("requests per second"), "{reason}");
    world.commit(Change::Scale(Scale { instances: Some(2) }));
    world.settle();
    assert_eq!(world.running(), 2, "an explicit count overrides the autoscaler");
}

#[test]
fn jobs_scale_up_and_idle_instances_are_removed_first() {
    let mut world = World::new();
    world.apply("good", |spec| {
        spec.scaling.min = 0;
        spec.scaling.max = 5;
        spec.scaling.up_delay_ms = 1;
        spec.scaling.targets.push(Target {
            measure: Measure::Jobs as i32,
            milli: 1000,
            ..Target::default()
        });
    });
    world.settle();
    assert_eq!(world.running(), 0);
    for token in ["a", "b", "c"] {
        world.commit(Change::SubmitJob(SubmitJob {
            token: token.into(),
            ..SubmitJob::default()
        }));
    }
    world.settle();
    assert_eq!(world.running(), 3);
    // Without a job, the last instance would be removed first.
    let busy = world.records().instances[2].id;
    world.commit(Change::ClaimJob(ClaimJob {
        worker: "one".into(),
        instance: busy,
        ttl_ms: 1_000_000_000,
    }));
    world.commit(Change::Scale(Scale { instances: Some(1) }));
    world.settle();
    let left: Vec<u64> = world
        .records()
        .instances
        .iter()
        .map(|instance| instance.id)
        .collect();
    assert_eq!(left, [busy]);
}

#[test]
fn external_service_is_not_reconciled() {
    let mut world = World::new();
    world.apply("good", |spec| spec.external = true);
    world.commit(Change::Claim(Claim {
        owner: "theirs".into(),
        ttl_ms: 0,
        ..Claim::default()
    }));
    world.round(100);
    assert_eq!(world.records().instances.len(), 0);
}
