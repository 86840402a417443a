//! Compares the revision checker with a brute-force search on small histories, first valid by construction
//! and then with one or two mutations.

use std::collections::BTreeMap;

use checker::{Verdict, revision};

use crate::numbers::SplitMix64;
use brute::OracleVerdict;
use generate::Case;
use mutations::MUTATIONS;

mod brute;
mod generate;
mod mutations;

/// Asserts that the checker agrees with brute force, and returns the verdict.
fn compare(case: &Case, label: &str) -> OracleVerdict {
    let expected = brute::check(&case.history, &case.log);
    let verdict = revision::check(&case.history, &case.log);
    let actual = match verdict {
        Verdict::Valid => OracleVerdict::Valid,
        Verdict::Violated(_) => OracleVerdict::Invalid,
        Verdict::Unknown(_) => OracleVerdict::Inconclusive,
    };
    assert_eq!(
        actual, expected,
        "{label}: checker verdict {verdict:?} differs from brute force for {case:#?}"
    );
    expected
}

/// The number of valid histories to generate. Each is mutated twice.
const ROUNDS: u64 = 250_000;

#[test]
fn agrees_with_brute_force() {
    let mut rng = SplitMix64(11);
    let mut counts: BTreeMap<(&str, OracleVerdict), u64> = BTreeMap::new();
    for _ in 0..ROUNDS {
        let valid = generate::valid_case(&mut rng);
        assert_eq!(compare(&valid, "valid by construction"), OracleVerdict::Valid);
        for _ in 0..2 {
            let mut case = valid.clone();
            let (name, mutate) = MUTATIONS[rng.below(MUTATIONS.len() as u64) as usize];
            mutate(&mut case, &mut rng);
            if rng.below(4) == 0 {
                let (_, mutate) = MUTATIONS[rng.below(MUTATIONS.len() as u64) as usize];
                mutate(&mut case, &mut rng);
            }
            *counts.entry((name, compare(&case, name))).or_default() += 1;
        }
    }
    let count = |expected| {
        let matching = counts
            .iter()
            .filter(move |((_, oracle_verdict), _)| *oracle_verdict == expected);
        matching.map(|(_, count)| count)
    };
    let all = 2 * ROUNDS;
    println!(
        "{} invalid, {} valid, {} inconclusive",
        count(OracleVerdict::Invalid).sum::<u64>(),
        count(OracleVerdict::Valid).sum::<u64>(),
        count(OracleVerdict::Inconclusive).sum::<u64>()
    );
    assert!(count(OracleVerdict::Invalid).sum::<u64>() > all / 5, "{counts:?}");
    assert!(count(OracleVerdict::Valid).sum::<u64>() > all / 3, "{counts:?}");
    // Every mutation must produce invalid or inconclusive histories often enough to be useful.
    for (name, _) in MUTATIONS {
        let invalid = counts
            .get(&(*name, OracleVerdict::Invalid))
            .copied()
            .unwrap_or_default();
        let inconclusive = counts
            .get(&(*name, OracleVerdict::Inconclusive))
            .copied()
            .unwrap_or_default();
        assert!(invalid + inconclusive > all / 500, "{name}: {counts:?}");
    }
}
