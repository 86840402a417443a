//! Tests that corruption of snapshot records is detected.

use super::check;
use crate::MemView;
use crate::command::Body;
use crate::record::key::{self, Kind};
use crate::record::meta::{self, Bootstrap, MetaCommand, Node};
use crate::record::snapshot::{self as records, *};
use crate::record::{Space, encode};
use crate::testing::{Replica, command};

/// Job 1 has finished partition 1 and is waiting for partition 2, as is job 2. Job 3 is publishing its set.
fn jobs() -> MemView {
    let mut replica = Replica::default();
    let node = Node {
        incarnation: 100,
        version: 2,
        ..Default::default()
    };
    let bootstrap = meta::Change::Bootstrap(Bootstrap {
        cluster_id: 7,
        partitions: 2,
        node: Some(node),
        version: 2,
    });
    let begin = |partitions: &[u32]| {
        let requested = partitions.iter().map(|id| RequestedPartition {
            partition: *id,
            min_index: 0,
        });
        Change::Begin(Begin {
            partitions: requested.collect(),
            with_set: true,
            ..Begin::default()
        })
    };
    let assigned = |partition| TaskAssignment {
        partition,
        generation: 1,
        node: 1,
        min_index: 0,
    };
    let taken = Taken {
        manifest: "hash".into(),
        ..Taken::default()
    };
    let reported = AttemptReport {
        partition: 1,
        attempt: 1,
        node: 1,
        outcome: Some(Outcome::Taken(taken)),
    };
    let settings = ScheduleSettings::default();
    let changes = [
        begin(&[1, 2]),
        begin(&[2]),
        begin(&[1]),
        Change::Assign(Assign {
            tasks: vec![assigned(1), assigned(2)],
        }),
        Change::Report(Report {
            attempts: vec![reported],
        }),
        Change::PutSchedule(PutSchedule {
            namespace: 0,
            generation: 0,
            settings: Some(settings),
        }),
    ];
    let to_meta = |change| meta::Change::Snapshots(Command { change: Some(change) });
    for change in [bootstrap].into_iter().chain(changes.map(to_meta)) {
        let body = Body::Meta(Box::new(MetaCommand { change: Some(change) }));
        replica.reply(command(Space::PARTITION, body));
    }
    replica.view
}

fn check_job(id: u64, change: impl FnOnce(&mut Job), text: &str) {
    let valid = jobs();
    let mut job = records::job(&valid, id).expect("readable").expect("exists");
    change(&mut job);
    let key = key::number(Space::PARTITION, Kind::SnapshotJob, job.id);
    check(&valid, key, encode(&job), text);
}

/// Corrupts the task of partition 2 with `change` and expects a violation containing `text`.
fn check_task(change: impl FnOnce(&mut Task), text: &str) {
    let valid = jobs();
    let mut task = records::task(&valid, 2).expect("readable").expect("exists");
    change(&mut task);
    let key = key::number(Space::PARTITION, Kind::SnapshotTask, u64::from(task.partition));
    check(&valid, key, encode(&task), text);
}

#[test]
fn detects_job_inconsistent_with_its_parts() {
    check_job(1, |job| job.set_state(JobState::Done), "job 1 is Done");
    check_job(1, |job| job.set_state(JobState::Failed), "job 1 is Failed");
    check_job(1, |job| job.set_state(JobState::Cancelled), "job 1 is Cancelled");
    check_job(3, |job| job.set_state(JobState::Running), "job 3 is Running");
    check_job(3, |job| job.set_state(JobState::Done), "job 3 is Done");
    check_job(3, |job| job.set = 0, "job 3 is Publishing");
    check_job(3, |job| job.ended_ms = 5, "ended at 5");
    check_job(1, |job| job.taken = 2, "job 1 has 1 parts taken and 0 failed");
    check_job(
        1,
        |job| job.parts = 3,
        "job 1 covers 3 partitions, but 1 are finished and 1",
    );
}

#[test]
fn detects_ids_past_their_allocators() {
    check_job(3, |job| job.id = 4, "job 4 or its set 1 is past its allocator");
    check_job(3, |job| job.set = 2, "job 3 or its set 2 is past its allocator");
    check_job(
        1,
        |job| job.set = 1,
        "job 3 or its set 1 is past its allocator, or not unique",
    );
    let attempt = |task: &mut Task| {
        task.running = Some(RunningAttempt {
            attempt: 3,
            ..RunningAttempt::default()
        });
    };
    check_task(attempt, "attempt 3 at partition 2 is not one of 1..=2");
    let valid = jobs();
    let mut schedule = records::schedule(&valid, 0).expect("readable").expect("set");
    schedule.job = 4;
    let key = key::number(Space::PARTITION, Kind::SnapshotSchedule, 0);
    check(&valid, key, encode(&schedule), "namespace 0 is ahead");
    let mut latest = records::latest_of(&valid, 1).expect("readable").expect("taken");
    latest.attempt = 3;
    let key = key::number(Space::PARTITION, Kind::SnapshotLatest, 1);
    check(
        &valid,
        key,
        encode(&latest),
        "the latest snapshot of partition 1 is invalid",
    );
}

#[test]
fn detects_inconsistent_tasks() {
    check_task(|task| task.waiters.clear(), "partition 2 has no waiters");
    check_task(
        |task| task.waiters[0].job = 2,
        "job 2 waits for partition 2 twice",
    );
    check_task(|task| task.waiters[0].job = 9, "refer to missing jobs: {9");
    check_task(
        |task| task.waiters[0].job = 3,
        "job 3 covers 1 partitions, but 1 are finished and 1",
    );
    check_task(|task| task.waiters[0].failures = 8, "past the failure limit");
    check_task(|task| task.partition = 3, "the partition does not exist");
}
