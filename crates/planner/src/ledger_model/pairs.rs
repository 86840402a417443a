//! Begins each activity at every step of each other one, without faults.

use super::{File, Run};
use crate::components::tests::random::check_seeds;

#[derive(Debug, Clone, Copy)]
enum Activity {
    Grow,
    Shrink,
    Roll,
    RestartForOption,
    Move,
    ChangeAcks,
    Upgrade,
    Pause,
    Retire,
}

const ACTIVITIES: [Activity; 9] = [
    Activity::Grow,
    Activity::Shrink,
    Activity::Roll,
    Activity::RestartForOption,
    Activity::Move,
    Activity::ChangeAcks,
    Activity::Upgrade,
    Activity::Pause,
    Activity::Retire,
];

fn begin(run: &mut Run, activity: Activity) {
    let mut file = run.file();
    match activity {
        Activity::Grow => file.instances += 1,
        Activity::Shrink => file.instances = file.acks + 1,
        Activity::Roll => file.program += 1,
        Activity::RestartForOption => file.option += 1,
        Activity::Move => return run.drain(run.world.instance(run.world.group().replication.primary).host),
        Activity::ChangeAcks => {
            file.acks = 1 - file.acks;
            file.instances = file.instances.max(file.acks + 1);
        }
        Activity::Upgrade => file.data_version += 1,
        Activity::Pause => return run.toggle_pause(),
        Activity::Retire => file.shards = 1,
    }
    run.apply(file, false);
}

/// Runs one ordered pair with one value of `acks`, and begins the second activity after each `stride` steps of the first.
fn check_pair(case: u64, stride: u64) {
    let [first, second] = [case % 9, case / 9 % 9].map(|index| ACTIVITIES[index as usize]);
    let file = File {
        shards: if [first, second].iter().any(|one| matches!(one, Activity::Retire)) {
            2
        } else {
            1
        },
        instances: 3,
        acks: (case / 81 % 2) as u32,
        program: 0,
        option: 0,
        data_version: 1,
        moves_rows: true,
        expels: case / 162 % 2 == 1,
        keeps_position: true,
    };
    for steps in (case % stride..).step_by(stride as usize) {
        let mut run = Run::new(file, 16 * case + 1);
        begin(&mut run, first);
        let is_in_progress = run.run_steps(steps);
        begin(&mut run, second);
        run.run_steps(u64::from(u8::MAX));
        run.finish();
        if !is_in_progress {
            return;
        }
    }
}

/// `HOLDFAST_SEEDS=0..324` tries every step, and also groups with hooks for their members.
#[test]
fn no_pair_of_activities_loses_a_row_at_any_step() {
    let stride = if std::env::var_os("HOLDFAST_SEEDS").is_some() {
        1
    } else {
        6
    };
    check_seeds(0..162, |case| check_pair(case, stride));
}
