//! Tests of service commands. `testing` checks the invariants after each command.

mod desired_state;
mod guard;
mod jobs;
mod operations;
mod owner;
mod secrets;

use types::limits;

use crate::command::*;
use crate::*;
use machine::command::Body;
use machine::outcome::{CommandResult, RefusalKind};
use machine::testing::{Replica, SPACE, refusal_of};

fn spec(word: &str) -> Spec {
    let mut spec = Spec::default();
    spec.launch.command = vec![word.into()];
    spec.launch.ports = vec![spec::Port {
        name: "http".into(),
        port: 0,
    }];
    spec.with_defaults()
}

fn send(replica: &mut Replica, change: Change) -> CommandResult {
    replica.execute(Body::from(ServiceCommand::from(change)))
}

/// Applies a change and returns the id in its reply.
fn allocated_id(replica: &mut Replica, change: Change) -> u64 {
    match send(replica, change) {
        CommandResult::Allocated(allocated) => allocated.id,
        other => panic!("expected an id, got: {other:?}"),
    }
}

fn refused(replica: &mut Replica, change: Change) -> Option<RefusalKind> {
    refusal_of(&send(replica, change))
}

fn apply(word: &str) -> Change {
    Change::Apply(Box::new(Apply {
        spec: spec(word),
        ..Apply::default()
    }))
}

fn claim(owner: &str, ttl_ms: u64) -> Change {
    let owner = owner.into();
    Change::Claim(Claim {
        owner,
        ttl_ms,
        ..Claim::default()
    })
}

fn all(replica: &Replica) -> ServiceRecords {
    read::service_records(&replica.view, SPACE)
        .expect("memory never fails")
        .expect("the service exists")
}

/// Applies a change and returns its result if it left the service record unchanged.
fn result_if_unchanged(replica: &mut Replica, change: Change) -> Option<CommandResult> {
    let before = all(replica).service;
    let done = send(replica, change);
    (before == all(replica).service).then_some(done)
}

fn events(replica: &Replica) -> Vec<Event> {
    read::all(&replica.view, SPACE, Family::Event).expect("memory never fails")
}

/// The latest event, as `(instance, from, to, text)`.
fn last_event(replica: &Replica) -> (u64, String, String, String) {
    let last = events(replica).pop().expect("there is an event");
    (last.instance, last.from, last.to, last.text)
}

/// An empty step with the current epoch and generation.
fn step(replica: &Replica) -> Step {
    let service = all(replica).service;
    Step {
        epoch: service.owner.map_or(0, |owner| owner.epoch),
        generation: service.generation,
        ..Step::default()
    }
}

fn new_instance(ordinal: u32) -> Instance {
    Instance {
        ordinal,
        version: 1,
        ..Instance::default()
    }
}

/// A claimed service with one pending instance.
fn with_instance() -> Replica {
    let mut replica = Replica::new(crate::MACHINE);
    assert_eq!(allocated_id(&mut replica, apply("one")), 1);
    assert_eq!(allocated_id(&mut replica, claim("a", 0)), 1);
    let instances = vec![new_instance(0)];
    let first = Step {
        instances,
        ..step(&replica)
    };
    assert_eq!(refused(&mut replica, Change::Step(first)), None);
    replica
}

/// Moves instance 1 to `state`, as the owner would.
fn transition_to(replica: &mut Replica, state: InstanceState) -> Option<RefusalKind> {
    let mut instance = all(replica).instances[0].clone();
    if instance.state() == InstanceState::Pending && state == InstanceState::Provisioning {
        instance.incarnation += 1;
        instance.host = 7;
        instance.addresses.insert("http".into(), "10.0.0.7:8080".into());
    }
    instance.set_state(state);
    let next = Step {
        instances: vec![instance],
        ..step(replica)
    };
    refused(replica, Change::Step(next))
}

#[test]
fn applying_the_same_spec_adds_no_version() {
    let mut replica = Replica::new(crate::MACHINE);
    assert_eq!(allocated_id(&mut replica, apply("one")), 1);
    let revision = replica.outcome.replies[0].revision;
    assert_eq!(allocated_id(&mut replica, apply("one")), 1);
    assert_eq!(
        replica.outcome.replies[0].revision, revision,
        "nothing was written"
    );
    assert_eq!(allocated_id(&mut replica, apply("two")), 2);
    let stale = Change::Apply(Box::new(Apply {
        spec: spec("three"),
        version: 1,
        ..Apply::default()
    }));
    assert_eq!(refused(&mut replica, stale), Some(RefusalKind::Stale));
    let again = Change::Apply(Box::new(Apply {
        spec: spec("one"),
        create_only: true,
        ..Apply::default()
    }));
    assert_eq!(refused(&mut replica, again), Some(RefusalKind::AlreadyExists));
    assert_eq!(
        refused(&mut replica, apply("")),
        None,
        "an empty argument is valid"
    );
}

#[test]
fn services_and_clients_cannot_share_a_key_space() {
    let mut replica = Replica::new(crate::MACHINE);
    allocated_id(&mut replica, apply("one"));
    let put = machine::testing::put("service", "x", 0);
    assert_eq!(replica.refusal(put), Some(RefusalKind::Invalid));
    let mut other = Replica::new(crate::MACHINE);
    other.put("k", "v");
    assert_eq!(refused(&mut other, apply("one")), Some(RefusalKind::Invalid));
}

#[test]
fn step_requires_current_epoch_and_generation() {
    let mut replica = with_instance();
    let old = step(&replica);
    assert_eq!(allocated_id(&mut replica, claim("a", 0)), 1, "already the owner");
    assert_eq!(allocated_id(&mut replica, claim("b", 5000)), 2);
    let late = Change::Step(old);
    assert_eq!(refused(&mut replica, late), Some(RefusalKind::StaleEpoch));
    let planned = step(&replica);
    allocated_id(&mut replica, apply("two"));
    let outdated = Change::Step(planned);
    assert_eq!(refused(&mut replica, outdated), Some(RefusalKind::Stale));
    assert_eq!(refused(&mut replica, claim("a", 0)), Some(RefusalKind::Stale));
    replica.clock_ms += 5000;
    assert_eq!(
        allocated_id(&mut replica, claim("a", 0)),
        3,
        "the claim has expired"
    );
}

#[test]
fn endpoint_follows_instance_state() {
    use InstanceState::*;
    let mut replica = with_instance();
    let endpoints = |replica: &Replica| -> Vec<Endpoint> {
        read::all(&replica.view, SPACE, Family::Endpoint).expect("memory never fails")
    };
    for (state, expected) in [
        (Provisioning, None),
        (Starting, None),
        (Ready, Some(false)),
        (NotReady, None),
        (Ready, Some(false)),
        (Draining, Some(true)),
        (Terminating, None),
        (Offline, None),
    ] {
        assert_eq!(transition_to(&mut replica, state), None, "{state:?}");
        let found = endpoints(&replica).first().map(|endpoint| endpoint.draining);
        assert_eq!(found, expected, "{state:?}");
    }
    let (_, from, to, _) = last_event(&replica);
    assert_eq!((from.as_str(), to.as_str()), ("Terminating", "Offline"));
}

#[test]
fn illegal_transitions_are_rejected_and_change_nothing() {
    use InstanceState::*;
    let mut replica = with_instance();
    for state in [Ready, Draining, Terminating, Lost] {
        assert_eq!(
            transition_to(&mut replica, state),
            Some(RefusalKind::IllegalTransition),
            "{state:?}"
        );
    }
    assert_eq!(transition_to(&mut replica, Provisioning), None);
    let before = replica.view.clone();
    let change = |change: &dyn Fn(&mut Instance)| {
        let mut instance = all(&replica).instances[0].clone();
        change(&mut instance);
        Step {
            instances: vec![instance],
            ..step(&replica)
        }
    };
    let illegal = [
        ("another host", change(&|instance| instance.host = 8)),
        (
            "an earlier incarnation",
            change(&|instance| instance.incarnation -= 1),
        ),
        ("another ordinal", change(&|instance| instance.ordinal = 3)),
        (
            "removed while it may be running",
            Step {
                removed: vec![1],
                ..step(&replica)
            },
        ),
        (
            "duplicate ordinal",
            Step {
                instances: vec![new_instance(0)],
                ..step(&replica)
            },
        ),
    ];
    for (what, illegal) in illegal {
        let refusal = refused(&mut replica, Change::Step(illegal));
        assert_eq!(refusal, Some(RefusalKind::IllegalTransition), "{what}");
    }
    let records = |view: &machine::MemView| -> Vec<_> {
        let own = machine::record::state::state_key();
        let all = view.iter().filter(|(key, _)| **key != own);
        all.map(|(key, value)| (key.clone(), value.clone())).collect()
    };
    assert_eq!(records(&before), records(&replica.view));
}

#[test]
fn instance_ids_are_not_reused_and_service_terminates_last() {
    let mut replica = with_instance();
    let with_phase = |replica: &Replica, phase| Step {
        status: Some(Status {
            phase: phase as i32,
            ..all(replica).service.status
        }),
        ..step(replica)
    };
    let early = with_phase(&replica, Phase::Terminated);
    let early = refused(&mut replica, Change::Step(early));
    assert_eq!(early, Some(RefusalKind::IllegalTransition));
    let swap = Step {
        removed: vec![1],
        instances: vec![new_instance(0)],
        ..step(&replica)
    };
    assert_eq!(refused(&mut replica, Change::Step(swap)), None);
    assert_eq!(all(&replica).instances[0].id, 2);
    let desired = Desired::Deleted as i32;
    assert_eq!(
        refused(&mut replica, Change::SetDesired(SetDesired { desired })),
        None
    );
    assert_eq!(refused(&mut replica, apply("two")), Some(RefusalKind::Stale));
    let last = Step {
        removed: vec![2],
        ..with_phase(&replica, Phase::Terminated)
    };
    assert_eq!(refused(&mut replica, Change::Step(last)), None);
}

#[test]
fn operation_starts_once_and_advances_in_order() {
    let mut replica = with_instance();
    let begin = |token: &str| {
        Change::Begin(Begin {
            epoch: 1,
            kind: "move".into(),
            token: token.into(),
            ..Begin::default()
        })
    };
    assert_eq!(allocated_id(&mut replica, begin("x")), 1);
    assert_eq!(allocated_id(&mut replica, begin("x")), 1);
    assert_eq!(allocated_id(&mut replica, begin("y")), 2);
    let advance = |step: u64, state: OperationState| {
        Change::Advance(Advance {
            epoch: 1,
            operation: 1,
            step,
            state: state as i32,
            ..Advance::default()
        })
    };
    let running = OperationState::Running;
    allocated_id(&mut replica, advance(1, running));
    allocated_id(&mut replica, advance(1, running));
    let operation = &all(&replica).operations[0];
    assert_eq!((operation.step, operation.attempt), (1, 2));
    assert_eq!(
        refused(&mut replica, advance(3, running)),
        Some(RefusalKind::Stale)
    );
    assert_eq!(
        refused(&mut replica, advance(0, running)),
        Some(RefusalKind::Stale)
    );
    assert_eq!(
        refused(&mut replica, Change::Cancel(Cancel { operation: 1 })),
        None
    );
    assert_eq!(
        refused(&mut replica, advance(1, running)),
        Some(RefusalKind::IllegalTransition)
    );
    allocated_id(&mut replica, advance(1, OperationState::Cancelled));
    allocated_id(&mut replica, advance(1, OperationState::Cancelled));
    assert_eq!(
        refused(&mut replica, advance(1, running)),
        Some(RefusalKind::IllegalTransition)
    );
}

#[test]
fn retained_records_are_bounded() {
    let mut replica = with_instance();
    for n in 0..400 {
        allocated_id(&mut replica, apply(&format!("word {n}")));
        let begin = Begin {
            epoch: 1,
            kind: "k".into(),
            token: n.to_string(),
            ..Begin::default()
        };
        let operation = allocated_id(&mut replica, Change::Begin(begin));
        let done = Advance {
            epoch: 1,
            operation,
            state: OperationState::Done as i32,
            ..Advance::default()
        };
        allocated_id(&mut replica, Change::Advance(done));
        replica.clock_ms += types::limits::LOAD_BUCKET_MS;
        let report = load::Report {
            reporter: "lb".into(),
            ..load::Report::default()
        };
        assert_eq!(refused(&mut replica, Change::Report(report)), None);
    }
    let all = all(&replica);
    // The instance's version is retained in addition.
    assert_eq!(all.versions.len(), types::limits::SERVICE_VERSIONS as usize + 1);
    assert_eq!(all.operations.len(), types::limits::SERVICE_OPERATIONS);
    assert_eq!(all.load.buckets.len(), types::limits::LOAD_BUCKETS);
}

#[test]
fn duplicate_load_report_counts_once() {
    let mut replica = with_instance();
    let report = |reporter: &str, requests| {
        Change::Report(load::Report {
            reporter: reporter.into(),
            requests,
            ..load::Report::default()
        })
    };
    for (reporter, requests) in [("b", 3), ("a", 1), ("b", 3), ("b", 5)] {
        assert_eq!(refused(&mut replica, report(reporter, requests)), None);
    }
    let load = all(&replica).load;
    let requests_by_reporter: Vec<_> = load.buckets[0]
        .reports
        .iter()
        .map(|report| report.requests)
        .collect();
    assert_eq!(requests_by_reporter, [1, 5]);
}
