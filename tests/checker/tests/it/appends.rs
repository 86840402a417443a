//! Compares the list-append checker with a brute-force search on small histories, first valid by construction
//! and then with one or two mutations. Also tests long histories with a guaranteed anomaly.

use checker::append::{self, Step, Transaction};

use crate::numbers::SplitMix64;
use mutations::MUTATIONS;

mod brute;
mod generate;
mod long;
mod mutations;

/// Returns the result of a read step, for mutation.
fn read_result(step: &mut Step) -> Option<&mut Vec<u64>> {
    match step {
        Step::Read { observed: seen, .. } => seen.as_mut(),
        Step::Append { .. } => None,
    }
}

/// Asserts that the checker agrees with brute force, and returns whether the history is valid.
fn compare(history: &[Transaction], label: &str) -> bool {
    let valid = brute::is_serializable(history);
    let verdict = append::check(history);
    assert_eq!(verdict.is_valid(), valid, "{label}: {verdict:?} of {history:#?}");
    assert_eq!(
        verdict.is_violated(),
        !valid,
        "{label}: {verdict:?} of {history:#?}"
    );
    valid
}

/// The number of valid histories to generate and then mutate.
const ROUNDS: u64 = 70_000;

#[test]
fn agrees_with_brute_force_on_mutated_histories() {
    let mut rng = SplitMix64(17);
    let mut valid = 0;
    let mut invalid = vec![0; MUTATIONS.len()];
    for _ in 0..ROUNDS {
        let length = 2 + rng.below(4);
        let mut history = generate::valid_history(length, 1 + rng.below(3), &mut rng);
        assert!(compare(&history, "valid by construction"), "{history:#?}");
        let index = rng.below(MUTATIONS.len() as u64) as usize;
        let (name, mutate) = MUTATIONS[index];
        mutate(&mut history, &mut rng);
        if rng.below(4) == 0 {
            let (_, mutate) = MUTATIONS[rng.below(MUTATIONS.len() as u64) as usize];
            mutate(&mut history, &mut rng);
        }
        if compare(&history, name) {
            valid += 1
        } else {
            invalid[index] += 1
        }
    }
    println!("{ROUNDS} mutated histories: {valid} valid, {invalid:?} invalid");
    assert!(valid > ROUNDS / 3 && valid < ROUNDS * 2 / 3, "{valid} valid");
    // Every mutation must produce invalid histories often enough to be useful.
    for ((name, _), invalid) in MUTATIONS.iter().zip(invalid) {
        assert!(invalid > ROUNDS / 200, "{name}: only {invalid} invalid histories");
    }
}

/// With random read results few histories are valid, and those are valid by chance, not by construction.
#[test]
fn agrees_with_brute_force_on_random_reads() {
    let mut rng = SplitMix64(18);
    let mut valid = 0;
    for _ in 0..ROUNDS {
        let mut history = generate::valid_history(2 + rng.below(3), 1 + rng.below(2), &mut rng);
        mutations::randomize_reads(&mut history, &mut rng);
        valid += u64::from(compare(&history, "random reads"));
    }
    println!("{valid} of {ROUNDS} random histories are valid");
    assert!(valid > ROUNDS / 20 && valid < ROUNDS / 2, "{valid} of {ROUNDS}");
}
