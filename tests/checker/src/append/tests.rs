//! Small hand-written histories, one property each. `tests/it/appends.rs` has the randomized tests.

use super::*;

fn read(key: &str, observed: &[u64]) -> Step {
    Step::Read {
        key: key.into(),
        observed: Some(observed.to_vec()),
    }
}

fn append(key: &str, value: u64) -> Step {
    Step::Append {
        key: key.into(),
        value,
    }
}

fn transaction(client: u64, times: (u64, u64), steps: &[Step]) -> Transaction {
    let without_result = |step: &Step| match step {
        Step::Read { key, .. } => Step::Read {
            key: key.clone(),
            observed: None,
        },
        Step::Append { .. } => step.clone(),
    };
    Operation {
        client,
        node: 1,
        call_ns: times.0,
        return_ns: times.1,
        request: steps.iter().map(without_result).collect(),
        outcome: Outcome::Ok(steps.to_vec()),
    }
}

fn kinds(history: &[Transaction]) -> Vec<(String, Vec<usize>)> {
    match check(history) {
        Verdict::Violated(found) => found
            .into_iter()
            .map(|found| (found.kind, found.operations))
            .collect(),
        verdict => vec![(format!("{verdict:?}"), Vec::new())],
    }
}

#[test]
fn classifies_serializability_anomalies() {
    let valid = [("Valid".to_owned(), Vec::new())];
    let in_turn = [
        transaction(1, (0, 1), &[append("x", 1)]),
        transaction(2, (2, 3), &[read("x", &[1]), append("x", 2)]),
        transaction(1, (4, 5), &[read("x", &[1, 2])]),
    ];
    assert_eq!(kinds(&in_turn), valid);
    let skew = [
        transaction(1, (0, 9), &[read("y", &[]), append("x", 1)]),
        transaction(2, (1, 8), &[read("x", &[]), append("y", 1)]),
        transaction(3, (10, 11), &[read("x", &[1]), read("y", &[1])]),
    ];
    assert_eq!(kinds(&skew), [("G2-item".to_owned(), vec![0, 1])]);
    let stale = [
        transaction(1, (0, 1), &[append("x", 1)]),
        transaction(2, (2, 3), &[read("x", &[])]),
        transaction(3, (4, 5), &[read("x", &[1])]),
    ];
    assert_eq!(kinds(&stale), [("G-single-item-realtime".to_owned(), vec![0, 1])]);
    let mut failed = in_turn.clone();
    failed[0].outcome = Outcome::Failed("refused".into());
    assert!(
        kinds(&failed).iter().any(|(kind, _)| kind == "G1a"),
        "{:?}",
        kinds(&failed)
    );
}

#[test]
fn unknown_transaction_may_have_committed() {
    let mut history = vec![
        transaction(1, (0, 1), &[append("x", 1)]),
        transaction(2, (2, 3), &[read("x", &[1])]),
    ];
    history[0].outcome = Outcome::Unknown("lost".into());
    assert_eq!(check(&history), Verdict::Valid);
}

/// Without dependencies between transactions, every order is valid.
#[test]
fn independent_transactions_are_valid() {
    assert_eq!(check(&[]), Verdict::Valid);
    let independent = [
        transaction(1, (0, 9), &[read("x", &[])]),
        transaction(2, (0, 9), &[append("y", 1)]),
    ];
    assert_eq!(check(&independent), Verdict::Valid);
}

#[test]
fn detects_unwritten_elements_and_torn_appends() {
    let single_read = [transaction(1, (0, 1), &[read("x", &[7])])];
    assert_eq!(kinds(&single_read), [("unwritten".to_owned(), vec![0])]);
    let elsewhere = [
        transaction(1, (0, 1), &[append("y", 7)]),
        transaction(2, (2, 3), &[read("x", &[7])]),
    ];
    assert_eq!(kinds(&elsewhere), [("unwritten".to_owned(), vec![1])]);
    let observed = |observed| {
        [
            transaction(1, (0, 1), &[append("x", 1), append("y", 9), append("x", 2)]),
            transaction(2, (2, 3), &[append("x", 3), read("x", observed), append("x", 4)]),
        ]
    };
    assert_eq!(check(&observed(&[1, 2, 3])), Verdict::Valid);
    assert_eq!(kinds(&observed(&[2, 1, 3])), [("torn".to_owned(), vec![1, 0])]);
}

#[test]
fn call_may_coincide_with_previous_return() {
    let mut history = [
        transaction(1, (0, 5), &[append("x", 1)]),
        transaction(1, (5, 9), &[read("x", &[1])]),
        transaction(2, (10, 11), &[read("x", &[])]),
    ];
    assert!(kinds(&history)[0].0.starts_with('G'), "{:?}", kinds(&history));
    history[2] = transaction(2, (4, 11), &[read("x", &[])]);
    assert_eq!(check(&history), Verdict::Valid);
    // Client ids may be arbitrarily large.
    history[2] = transaction(u64::MAX, (10, 11), &[read("x", &[])]);
    assert!(check(&history).is_violated());
}

#[test]
fn malformed_history_is_inconclusive() {
    let good = transaction(1, (0, 1), &[append("x", 1), read("x", &[1])]);
    let with = |steps: &[Step]| Transaction {
        outcome: Outcome::Ok(steps.to_vec()),
        ..good.clone()
    };
    let without_result = Step::Read {
        key: "x".into(),
        observed: None,
    };
    for steps in [
        &[append("x", 1)][..],
        &[append("x", 1), read("x", &[1]), read("x", &[1])],
        &[append("x", 2), read("x", &[1])],
        &[append("x", 1), read("y", &[])],
        &[append("x", 1), append("x", 2)],
        &[append("x", 1), without_result],
    ] {
        let verdict = check(&[with(steps)]);
        let text = "operation 0: response does not match the request";
        assert_eq!(verdict, Verdict::Unknown(text.into()), "{steps:?}");
    }
    let duplicate = [good.clone(), transaction(2, (2, 3), &[append("x", 1)])];
    let text = "operation 1: 1 is appended to x twice";
    assert_eq!(check(&duplicate), Verdict::Unknown(text.into()));
    let early = transaction(1, (3, 2), &[append("x", 1)]);
    assert!(matches!(check(&[early]), Verdict::Unknown(_)));
}
