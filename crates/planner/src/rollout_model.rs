//! A model test of rollouts, with the real planner and state machine. See docs/design/rollouts.md for the invariants.
//!
//! A seed draws a service file and a list of operator actions, autoscaler decisions and faults (`scenario`). `operator`
//! performs them on model hosts (`world`). After every step, `oracle` checks what those hosts run against its own
//! account of what the operator has allowed; it calls nothing in the planner. A failure is shrunk to the actions that it
//! needs, and printed as commands.
//!
//! `HOLDFAST_SEEDS=0..20000` selects other seeds, and `HOLDFAST_TRACE=1` also prints the events of a failure.

mod file;
mod operator;
mod oracle;
mod scenario;
mod world;

use crate::components::tests::random::check_seeds;
use scenario::Scenario;

/// What a user expects of any rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Invariant {
    Exposure,
    TwoTemplates,
    Evidence,
    Rollback,
    Truth,
    Availability,
    Convergence,
    WayOut,
    Explanation,
}

#[derive(Debug)]
struct Violation {
    invariant: Invariant,
    text: String,
}

type Checked<T = ()> = Result<T, Violation>;

impl Invariant {
    fn require(self, holds: bool, text: impl FnOnce() -> String) -> Checked {
        if holds {
            return Ok(());
        }
        Err(Violation {
            invariant: self,
            text: text(),
        })
    }
}

/// Drops actions and settings for as long as the scenario still violates `invariant`.
fn shrink(mut scenario: Scenario, invariant: Invariant) -> Scenario {
    let fails = |simpler: &Scenario| {
        operator::run(simpler)
            .0
            .is_err_and(|found| found.invariant == invariant)
    };
    while let Some(simpler) = scenario.simplifications().into_iter().find(fails) {
        scenario = simpler;
    }
    scenario
}

/// Panics with the shortest script that shows a violation, if the scenario has one.
fn check(scenario: Scenario) {
    if let Err(violation) = operator::run(&scenario).0 {
        let (result, script) = operator::run(&shrink(scenario, violation.invariant));
        let Violation { invariant, text } = result.expect_err("shrinking keeps the failure");
        panic!("{invariant:?} is violated: {text}\n{script}");
    }
}

#[test]
fn invariants_hold_for_random_scenarios() {
    check_seeds(0..300, |seed| check(Scenario::draw(seed)));
}

/// In both, a member with a version that never gets ready takes over, and is stopped before the old primary follows it.
#[test]
fn invariants_hold_when_a_new_primary_stops_at_once() {
    [2352, 11816].map(Scenario::draw).into_iter().for_each(check);
}

#[test]
fn invariants_hold_for_known_cases() {
    let cases = scenario::known_cases().into_iter().enumerate();
    let failed = cases.filter(|(_, case)| std::panic::catch_unwind(|| check(case.clone())).is_err());
    assert_eq!(failed.map(|(index, _)| index).collect::<Vec<_>>(), [0; 0]);
}
