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

/// Each of these has a combination that fewer than one seed in 10,000 has.
#[test]
fn rare_combinations_lose_no_row() {
    let acks_or_pauses = [4_304, 19_124, 20_000, 20_033, 23_200, 23_831, 40_389];
    let shards_taken_back = [32_765, 77_064];
    let option_before_a_roll = [47_896, 63_174];
    let attachments = [52_722, 76_872, 81_063];
    acks_or_pauses
        .into_iter()
        .chain(shards_taken_back)
        .chain(option_before_a_roll)
        .chain(attachments)
        .for_each(check);
}
