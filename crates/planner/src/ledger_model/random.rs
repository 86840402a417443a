//! Draws an edit, and follows it with other actions at random steps.

use super::action::Action;
use super::{File, Run};
use crate::components::tests::random::check_seeds;
use crate::testing::random::Random;

/// Each seed has only some kinds of action, so that those meet far more often than in a uniform mix.
fn draw_kinds(random: &mut Random) -> Vec<Action> {
    let mut kinds = Vec::new();
    for action in Action::ALL {
        kinds.extend(vec![action; random.pick(&[0, 0, 0, 0, 1, 1, 3])]);
    }
    if kinds.is_empty() {
        kinds.push(Action::Edit);
    }
    kinds
}

fn check(seed: u64) {
    let mut random = Random(seed);
    let kinds = draw_kinds(&mut random);
    let first = File::draw(&mut random);
    let mut run = if kinds.contains(&Action::Attach) && random.once_in(2) {
        with_retained_rows(first, seed)
    } else {
        Run::new(first, seed)
    };
    run.act(Action::Edit);
    for _ in 0..1 + random.below(5) {
        match random.below(8) {
            0 => run.world.run_for(random.pick(&[2500, 9000])),
            _ => {
                let longest = random.pick(&[4, 12, 40]);
                run.run_steps(random.below(longest));
            }
        }
        run.act(random.pick(&kinds));
    }
    run.run_steps(random.below(40));
    run.finish();
}

/// Starts a service that has left the rows of a shard on retained volumes.
fn with_retained_rows(file: File, seed: u64) -> Run {
    let file = File {
        moves_rows: false,
        ..file
    };
    let mut run = Run::new(File { shards: 2, ..file }, seed);
    run.apply(File { shards: 1, ..file }, true);
    run.world.until(|world| world.records.groups.len() == 1);
    run
}

#[test]
fn no_combination_of_changes_loses_a_row() {
    check_seeds(0..300, check);
}

/// These change `acks` in a failover, in a pause or while a replica lags, pause a group whose former primary is ahead,
/// cancel the addition of a shard, roll a primary that waits for an option, or attach a volume while the primary's host is off.
#[test]
fn rare_combinations_lose_no_row() {
    [
        4_304, 19_124, 20_000, 20_033, 23_200, 23_831, 32_765, 40_389, 47_896, 52_722, 63_174,
    ]
    .into_iter()
    .for_each(check);
}
