//! Tests of tasks, and a property test: whatever fails, no attempt starts twice or beside another.

use proptest::prelude::*;
use service_machine::command::{Cancel, Change, SetDesired, SetInstanceIntent};
use service_machine::task::{Run, StartRun, TaskPolicy};
use service_machine::{Desired, InstanceIntent, OperationState, ReasonKind, Spec};

use super::world::World;

const MINUTE_MS: u64 = 60_000;

fn task(change: impl FnOnce(&mut Spec, &mut TaskPolicy)) -> World {
    let mut world = World::new();
    world.apply("good", |spec| {
        let mut policy = TaskPolicy::default();
        spec.launch.probe = None;
        // Only a process has a lease.
        spec.launch.driver = "other".to_owned();
        change(spec, &mut policy);
        spec.task = Some(policy);
    });
    world.round(100);
    world
}

fn start(token: impl ToString) -> Change {
    Change::StartRun(StartRun {
        token: token.to_string(),
        trigger: "manual".to_owned(),
    })
}

fn runs(world: &World) -> Vec<(OperationState, Run)> {
    let operations = world.records().operations;
    let runs = operations
        .iter()
        .filter_map(|operation| Some((operation.state(), Run::of(operation)?)));
    runs.collect()
}

fn states(world: &World) -> Vec<OperationState> {
    runs(world).into_iter().map(|(state, _)| state).collect()
}

#[test]
fn status_zero_is_success_and_a_failure_uses_the_attempts() {
    let mut world = task(|_, policy| policy.attempts = 2);
    for (token, status) in [("a", 0), ("a", 0), ("b", 3)] {
        world.commit(start(token));
        world.settle_with(|_| {});
        while world.running() > 0 {
            world.exit_all(status);
            world.settle();
        }
    }
    let ends: Vec<_> = runs(&world)
        .into_iter()
        .map(|(state, run)| (state, run.attempts, run.exit_status))
        .collect();
    assert_eq!(
        ends,
        [
            (OperationState::Done, 1, Some(0)),
            (OperationState::Failed, 2, Some(3))
        ]
    );
    assert_eq!(world.launches(), 3);
    assert_eq!(
        world.records().service.status.reason_kind(),
        ReasonKind::RunFailed
    );
}

#[test]
fn only_the_latest_missed_run_is_started() {
    let mut world = task(|_, policy| policy.schedule = "*/10 * * * *".to_owned());
    assert_eq!(world.launches(), 0);
    world.round(55 * MINUTE_MS);
    world.exit_all(0);
    world.settle();
    assert_eq!(states(&world), [OperationState::Done]);
    world.round(10 * MINUTE_MS);
    assert_eq!(world.launches(), 2);
}

#[test]
fn a_silent_host_blocks_the_next_run_until_an_operator_confirms_the_end() {
    let mut world = task(|_, _| {});
    world.commit(start("a"));
    world.commit(start("b"));
    world.round(100);
    let first = world.records().instances.remove(0);
    world.disconnect(first.host);
    for _ in 0..10 {
        world.round(30 * MINUTE_MS);
    }
    assert_eq!(world.launches(), 1);
    assert_eq!(
        world.records().service.status.reason_kind(),
        ReasonKind::RunBlocked
    );
    let intent = InstanceIntent::Gone as i32;
    world.commit(Change::Instance(SetInstanceIntent {
        instance: first.id,
        intent,
    }));
    world.round(100);
    assert_eq!(world.launches(), 2);
    assert!(runs(&world)[0].1.is_unknown);
}

#[test]
fn the_successor_of_a_process_waits_for_its_lease() {
    let mut world = task(|spec, policy| {
        spec.launch.driver = "exec".to_owned();
        policy.attempts = 2;
    });
    world.commit(start("a"));
    world.round(100);
    let launch = world.records().spec().expect("a spec").launch.clone();
    let stopped_ms =
        world.clock_ms() + launch.on_disconnect.expect("a lease").stop_after_ms + launch.stop_grace_ms;
    world.disconnect(world.records().instances[0].host);
    while world.launches() == 1 {
        world.round(1000);
        assert!(
            world.clock_ms() < stopped_ms + 2 * MINUTE_MS,
            "it was not repeated"
        );
    }
    assert!(world.clock_ms() > stopped_ms);
}

#[derive(Clone, Debug)]
enum Step {
    AdvanceClock(u64),
    /// The owner commits a step and dies before delivering it to the hosts.
    PlanAndCrash,
    /// A previous owner's assignments reach the hosts late.
    DeliverLate,
    Disconnect(u64),
    Heal(u64),
    Exit(i32),
    Start(u8),
    Cancel(u64),
    SetDesired(Desired),
    /// An operator takes an instance offline or online.
    SetIntent(u64, InstanceIntent),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (1..MINUTE_MS).prop_map(Step::AdvanceClock),
        6 => Just(Step::PlanAndCrash),
        3 => Just(Step::DeliverLate),
        4 => (1u64..5).prop_map(Step::Disconnect),
        4 => (1u64..5).prop_map(Step::Heal),
        4 => (0..2).prop_map(Step::Exit),
        5 => (0u8..8).prop_map(Step::Start),
        2 => (1u64..6).prop_map(Step::Cancel),
        1 => Just(Step::SetDesired(Desired::Paused)),
        2 => Just(Step::SetDesired(Desired::Running)),
        2 => (1u64..6, prop::sample::select(vec![InstanceIntent::Same, InstanceIntent::Offline]))
            .prop_map(|(id, intent)| Step::SetIntent(id, intent)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn no_attempt_starts_twice_or_beside_another(steps in prop::collection::vec(step(), 1..80), is_scheduled: bool) {
        let mut world = task(|_, policy| {
            policy.attempts = 2;
            policy.timeout_ms = 2 * MINUTE_MS;
            policy.schedule = if is_scheduled { "*/3 * * * *" } else { "" }.to_owned();
        });
        let mut old = world.records();
        for (index, step) in steps.into_iter().enumerate() {
            // Commands may be rejected.
            match step {
                Step::AdvanceClock(ms) => drop(world.round(ms)),
                Step::PlanAndCrash => {
                    old = world.records();
                    world.plan();
                    world.claim(&format!("owner {index}"));
                }
                Step::DeliverLate => world.deliver(&old),
                Step::Disconnect(host) => world.disconnect(host),
                Step::Heal(host) => world.heal(host),
                Step::Exit(status) => world.exit_all(status),
                Step::Start(token) => drop(world.propose(start(token))),
                Step::Cancel(operation) => drop(world.propose(Change::Cancel(Cancel { operation }))),
                Step::SetDesired(desired) => world.commit(Change::SetDesired(SetDesired { desired: desired as i32 })),
                Step::SetIntent(instance, intent) => {
                    world.propose(Change::Instance(SetInstanceIntent { instance, intent: intent as i32 }));
                }
            }
            prop_assert!(world.most_running <= 1, "{:#?}", world.records());
            prop_assert!(world.launches() <= runs(&world).iter().map(|(_, run)| run.attempts as usize).sum());
            prop_assert!(runs(&world).iter().all(|(_, run)| run.attempts <= 2));
        }
        (1..5).for_each(|host| world.heal(host));
        let open = states(&world).len();
        for _ in 0..200 {
            world.round(1000);
            world.exit_all(0);
        }
        prop_assert!(world.most_running <= 1, "{:#?}", world.records());
        prop_assert!(states(&world)[..open].iter().all(|state| state.is_terminal()), "{:#?}", world.records());
    }
}
