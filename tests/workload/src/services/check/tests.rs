//! Tests that the checker reports each kind of violation.

use std::collections::BTreeMap;

use super::*;

/// Checks a sequential history of one service and returns the texts of the findings.
fn check_history(history: Vec<(Request, Response)>) -> Vec<String> {
    let operation = |(at, (request, response)): (u64, (Request, Response))| Operation {
        client: 1,
        node: 1,
        call_ns: 10 * at,
        return_ns: 10 * at + 5,
        request: KeyedRequest {
            key: "one".to_owned(),
            request,
        },
        outcome: Outcome::Ok(response),
    };
    let input = History {
        operations: (0..).zip(history).map(operation).collect(),
        metadata: HostEffects::default(),
        fault_free: false,
    };
    Services::check(&input)
        .into_iter()
        .map(|finding| finding.text)
        .collect()
}

fn observation(generation: u64, state: InstanceState, failures_ms: &[u64]) -> ObservedService {
    let instance = Instance {
        state: state as i32,
        incarnation: generation,
        version_and_restarts: (1, 0),
        failures_ms: failures_ms.to_vec(),
    };
    ObservedService {
        created_wall_ms: 7,
        generation,
        epoch: 1,
        phase: Phase::Running as i32,
        missed: Vec::new(),
        instances: BTreeMap::from([(1, instance)]),
    }
}

fn check_observations(observed: Vec<ObservedService>) -> Vec<String> {
    check_history(
        observed
            .into_iter()
            .map(|observed| (Request::GetStatus, Response::Status(observed)))
            .collect(),
    )
}

#[test]
fn accepts_valid_transitions() {
    let valid = vec![
        observation(1, InstanceState::Pending, &[]),
        observation(3, InstanceState::Ready, &[]),
        observation(4, InstanceState::Pending, &[10]),
        observation(6, InstanceState::Failed, &[10, 20]),
        observation(7, InstanceState::Pending, &[RESTART_WINDOW_MS + 25]),
    ];
    assert_eq!(check_observations(valid), [""; 0]);
}

#[test]
fn reports_each_kind_of_violation() {
    use InstanceState::{Failed, Offline, Pending, Ready};
    let check = |observed: Vec<ObservedService>, part: &str| {
        let findings = check_observations(observed);
        assert!(
            findings.iter().any(|text| text.contains(part)),
            "{part}: {findings:?}"
        );
    };
    check(
        vec![observation(5, Ready, &[]), observation(4, Ready, &[])],
        "generation decreased",
    );
    check(
        vec![observation(1, Pending, &[10]), observation(2, Pending, &[])],
        "at 10 ms was dropped",
    );
    let mut missed = observation(2, Ready, &[]);
    missed.missed.push(1);
    check(vec![observation(1, Ready, &[]), missed], "its host stopped it");
    let mut deleted = observation(2, Ready, &[]);
    deleted.instances.clear();
    check(
        vec![observation(1, Failed, &[]), deleted, observation(3, Offline, &[])],
        "after deletion",
    );
    let ended = ObservedService {
        phase: Phase::Terminated as i32,
        ..observation(1, Ready, &[])
    };
    check(vec![ended, observation(2, Ready, &[])], "no transition path");
}

#[test]
fn client_change_may_reset_failures() {
    let observed = |observed: ObservedService| (Request::GetStatus, Response::Status(observed));
    let history = vec![
        observed(observation(1, InstanceState::Pending, &[10])),
        (Request::Pause, Response::Done),
        observed(observation(3, InstanceState::Pending, &[])),
    ];
    // Only a change between the two reads justifies the reset.
    assert_eq!(check_history(history), [""; 0]);
}
