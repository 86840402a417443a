//! Tests of refusals and their tokens. The planner's model tests provoke each hazard in a running service.

use super::*;

fn last_copies(count: usize) -> Vec<Hazard> {
    (0..count)
        .map(|index| Hazard::LastCopy(format!("db-0-{index}")))
        .collect()
}

#[test]
fn a_token_accepts_exactly_the_hazards_of_its_refusal() {
    let check = SafetyCheck {
        accepted: token(&last_copies(2)),
        ..SafetyCheck::default()
    };
    assert_eq!(check.judge(&last_copies(2)), None);
    assert_eq!(check.judge(&[]), None);
    for other in [last_copies(1), last_copies(3)] {
        let refusal = check.judge(&other).expect("it is refused");
        assert!(
            refusal.contains(&format!("--force={:08x}", token(&other))),
            "{refusal}"
        );
    }
}

#[test]
fn a_refusal_stays_short_but_its_token_covers_every_hazard() {
    assert!(describe(&last_copies(1000)).ends_with("db-0-7 has the only copy of its data; and 992 more"));
    let mut changed = last_copies(1000);
    changed[999] = Hazard::LastWrites("db-0-999".to_owned());
    assert_ne!(token(&changed), token(&last_copies(1000)));
}
