//! Tests of jobs whose partitions have no quorum.

use super::*;
use crate::replay::PARTIAL_SETS_SINCE;

fn world() -> World {
    World::new(PARTIAL_SETS_SINCE.0)
}

fn fail(world: &mut World, partition: u32, cause: FailureCause) {
    let tasks = vec![TaskFailure {
        partition,
        generation: world.task(partition).expect("the task exists").generation,
        failure: Failure {
            cause: cause as i32,
            ..Failure::default()
        },
    }];
    world.send(Change::Fail(Fail { tasks })).expect("not refused");
}

fn take(world: &mut World, partitions: &[u32]) {
    for partition in partitions {
        let attempt = world.assign(*partition, 1);
        world.report(*partition, attempt, taken(9));
    }
}

#[test]
fn set_is_published_without_a_partition_and_its_job_fails() {
    let mut world = world();
    let job = world.begin(&[]);
    world.begin(&[]);
    fail(&mut world, 2, FailureCause::NoQuorum);
    assert_eq!(world.task(2), None, "no job waits for it any longer");
    take(&mut world, &[0, 1, 3]);
    assert_eq!(world.states(), [JobState::Publishing; 2]);
    for _ in 0..2 {
        assert_eq!(world.send(finish(job, "set")), Ok(0), "a retry");
    }
    let ended = world.job(job);
    assert_eq!((ended.state(), ended.set), (JobState::Failed, 1));
    assert!(ended.has_partial_set() && ended.text.is_empty());
}

#[test]
fn partition_without_a_read_index_gets_no_task() {
    let mut world = world();
    let begin = Begin {
        with_set: true,
        without_quorum: vec![1, 3, 99],
        ..Begin::default()
    };
    let job = world.send(Change::Begin(begin)).expect("not refused");
    assert_eq!((world.task(1), world.task(3)), (None, None));
    take(&mut world, &[0, 2]);
    let job = world.job(job);
    assert_eq!((job.state(), job.taken, job.failed), (JobState::Publishing, 2, 2));
}

#[test]
fn no_set_lacks_the_meta_partition_or_one_that_failed_otherwise() {
    let mut without_meta = world();
    without_meta.begin(&[]);
    fail(&mut without_meta, 0, FailureCause::NoQuorum);
    take(&mut without_meta, &[1, 2, 3]);
    assert_eq!(without_meta.states(), [JobState::Failed]);

    let mut with_bad_disk = world();
    with_bad_disk.begin(&[]);
    fail(&mut with_bad_disk, 1, FailureCause::NoQuorum);
    for _ in 0..limits::SNAPSHOT_FAILURES {
        fail(&mut with_bad_disk, 2, FailureCause::Disk);
    }
    take(&mut with_bad_disk, &[0, 3]);
    assert_eq!(with_bad_disk.states(), [JobState::Failed]);
}

#[test]
fn older_cluster_counts_the_cause_as_any_other() {
    let mut world = World::new(PARTIAL_SETS_SINCE.0 - 1);
    world.begin(&[]);
    let attempt = world.assign(2, 1);
    let failure = Failure {
        cause: FailureCause::NoQuorum as i32,
        ..Failure::default()
    };
    world.report(2, attempt, Outcome::Failure(failure));
    assert_eq!(world.task(2).expect("it is retried").waiters[0].failures, 1);
}
