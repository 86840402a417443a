//! Tests of the snapshot job lifecycle and of what is rejected at each stage.

use types::limits;

use crate::command::Body;
use crate::outcome::{CommandResult, Effect, RefusalKind};
use crate::record::Space;
use crate::record::meta::{self, AddReplica, Bootstrap, MetaCommand, Node};
use crate::record::snapshot::*;
use crate::testing::{Replica, command, refusal_of};

mod partial;
mod schedules;

/// A cluster with three nodes and three data partitions, which are placed on the first two nodes.
struct World(Replica);

impl World {
    fn new(version: u32) -> World {
        let mut world = World(Replica::default());
        let node = |incarnation| Node {
            incarnation,
            version,
            ..Default::default()
        };
        world.change(meta::Change::Bootstrap(Bootstrap {
            cluster_id: 7,
            partitions: 3,
            node: Some(node(100)),
            version,
        }));
        world.change(meta::Change::AdmitNode(node(200)));
        world.change(meta::Change::AdmitNode(node(300)));
        for partition in 1..=3 {
            world.change(meta::Change::AddReplica(AddReplica {
                partition,
                generation: 0,
                node: 2,
                voter: true,
            }));
        }
        world
    }

    fn change(&mut self, change: meta::Change) -> CommandResult {
        let body = Body::Meta(Box::new(MetaCommand { change: Some(change) }));
        let reply = self.0.reply(command(Space::PARTITION, body));
        reply.result.expect("a reply has a result")
    }

    /// Applies a change and returns the id in the reply, or the kind of refusal.
    fn send(&mut self, change: Change) -> Result<u64, RefusalKind> {
        let result = self.change(meta::Change::Snapshots(Command { change: Some(change) }));
        match (refusal_of(&result), result) {
            (Some(kind), _) => Err(kind),
            (None, CommandResult::Allocated(allocated)) => Ok(allocated.id),
            (None, _) => Ok(0),
        }
    }

    /// Starts a job with a set, for the given `(partition, min_index)` pairs.
    fn begin(&mut self, partitions: &[(u32, u64)]) -> u64 {
        let partitions = partitions
            .iter()
            .map(|(partition, min_index)| RequestedPartition {
                partition: *partition,
                min_index: *min_index,
            });
        let begin = Begin {
            partitions: partitions.collect(),
            with_set: true,
            ..Begin::default()
        };
        self.send(Change::Begin(begin)).expect("not refused")
    }

    fn task(&self, partition: u32) -> Option<Task> {
        task(&self.0.view, partition).expect("readable")
    }

    fn assigned(&self, partition: u32, node: u64) -> TaskAssignment {
        TaskAssignment {
            partition,
            generation: self.task(partition).expect("the task exists").generation,
            node,
            min_index: 0,
        }
    }

    /// Assigns a partition's task and returns the attempt id.
    fn assign(&mut self, partition: u32, node: u64) -> u64 {
        let tasks = vec![self.assigned(partition, node)];
        self.send(Change::Assign(Assign { tasks })).expect("not refused");
        let running = self.task(partition).expect("the task exists").running;
        running.expect("assigned").attempt
    }

    fn report(&mut self, partition: u32, attempt: u64, outcome: Outcome) {
        let attempts = vec![AttemptReport {
            partition,
            attempt,
            node: 1,
            outcome: Some(outcome),
        }];
        self.send(Change::Report(Report { attempts }))
            .expect("not refused");
    }

    fn job(&self, id: u64) -> Job {
        job(&self.0.view, id).expect("readable").expect("kept")
    }

    fn states(&self) -> Vec<JobState> {
        let jobs = jobs(&self.0.view).expect("readable");
        jobs.iter().map(Job::state).collect()
    }

    fn map_revision(&self) -> u64 {
        let cluster = meta::cluster(&self.0.view).expect("readable");
        cluster.expect("bootstrapped").map_revision
    }
}

fn taken(index: u64) -> Outcome {
    Outcome::Taken(Taken {
        manifest: "hash".into(),
        index,
        sent_bytes: 5,
        reused_bytes: 7,
        ..Taken::default()
    })
}

fn failure(text: &str) -> Outcome {
    Outcome::Failure(Failure {
        text: text.into(),
        cause: FailureCause::Disk as i32,
        ..Failure::default()
    })
}

fn finish(job: u64, manifest: &'static str) -> Change {
    Change::Finish(Finish {
        job,
        manifest: manifest.into(),
        text: "late".into(),
    })
}

#[test]
fn job_publishes_a_set_without_changing_the_map() {
    let mut world = World::new(2);
    let before = world.map_revision();
    let job = world.begin(&[]);
    assert_eq!(world.0.outcome.effects, vec![Effect::SnapshotsChanged]);
    assert_eq!(world.job(job).parts, 4, "includes the meta partition");
    assert_eq!(world.send(finish(job, "set")), Err(RefusalKind::Stale));
    for partition in 0..=3 {
        assert_eq!(world.states(), vec![JobState::Running]);
        let attempt = world.assign(partition, 1);
        world.report(partition, attempt, taken(9));
    }
    let stored = world.job(job);
    assert_eq!((stored.state(), stored.set), (JobState::Publishing, 1));
    assert_eq!(
        (stored.taken, stored.sent_bytes, stored.reused_bytes),
        (4, 20, 28)
    );
    let cancel = Change::Cancel(JobRef { job });
    assert_eq!(
        world.send(cancel.clone()),
        Err(RefusalKind::Stale),
        "the set may already be published"
    );
    for _ in 0..2 {
        assert_eq!(world.send(finish(job, "set")), Ok(0), "a retry");
    }
    assert_eq!(
        world.send(finish(job, "")),
        Err(RefusalKind::Stale),
        "a conflicting late result"
    );
    assert_eq!(world.send(cancel), Err(RefusalKind::Stale));
    assert_eq!(world.job(job).manifest, "set");
    assert_eq!(world.states(), vec![JobState::Done]);
    assert_eq!(world.map_revision(), before);
    assert_eq!(tasks(&world.0.view).expect("readable"), vec![]);
}

#[test]
fn publishing_is_optional_and_can_fail() {
    let mut world = World::new(2);
    let begin = Change::Begin(Begin {
        partitions: vec![RequestedPartition {
            partition: 1,
            min_index: 0,
        }],
        ..Begin::default()
    });
    let without_set = world.send(begin).expect("not refused");
    let with_set = world.begin(&[(1, 0)]);
    let attempt = world.assign(1, 1);
    world.report(1, attempt, taken(9));
    assert_eq!(world.states(), vec![JobState::Done, JobState::Publishing]);
    assert_eq!((world.job(without_set).set, world.job(with_set).set), (0, 1));
    for _ in 0..2 {
        assert_eq!(world.send(finish(with_set, "")), Ok(0));
    }
    let failed = world.job(with_set);
    assert_eq!((failed.state(), failed.text.as_str()), (JobState::Failed, "late"));
}

#[test]
fn shared_task_survives_cancellation_of_one_job() {
    let mut world = World::new(2);
    let first = world.begin(&[(1, 0), (2, 0)]);
    let attempt = world.assign(1, 2);
    let second = world.begin(&[(1, 0)]);
    for _ in 0..2 {
        assert_eq!(
            world.send(Change::Cancel(JobRef { job: first })),
            Ok(0),
            "a retry"
        );
    }
    assert_eq!(world.task(2), None, "no job is waiting for it");
    let running = world.task(1).expect("the second job is waiting").running;
    assert_eq!(running.expect("still running").attempt, attempt);
    world.report(1, attempt, taken(9));
    assert_eq!(world.states(), vec![JobState::Cancelled, JobState::Publishing]);
    let parts_for = |job| parts(&world.0.view, job).expect("readable");
    let states: Vec<_> = parts_for(first)
        .iter()
        .map(|part| (part.partition, part.state()))
        .collect();
    assert_eq!(states, vec![(1, PartState::Cancelled), (2, PartState::Cancelled)]);
    assert_eq!(
        (parts_for(second).len(), parts_for(second)[0].attempt),
        (1, attempt)
    );
}

#[test]
fn snapshot_completes_jobs_whose_min_index_it_reaches() {
    let mut world = World::new(2);
    let early = world.begin(&[(1, 5)]);
    let late = world.begin(&[(1, 10), (1, 7)]);
    let attempt = world.assign(1, 1);
    world.report(1, attempt, taken(9));
    assert_eq!(world.job(early).state(), JobState::Publishing);
    assert_eq!(world.job(late).state(), JobState::Running);
    let task = world.task(1).expect("still pending");
    assert_eq!(
        (task.running, task.failures[0].cause()),
        (None, FailureCause::TooOld)
    );
    let attempt = world.assign(1, 1);
    world.report(1, attempt, taken(10));
    assert_eq!(world.job(late).state(), JobState::Publishing);
}

#[test]
fn failure_limit_applies_per_job() {
    let mut world = World::new(2);
    let first = world.begin(&[(1, 0), (2, 0)]);
    let attempt = world.assign(2, 1);
    world.report(2, attempt, taken(1));
    let mut second = 0;
    for round in 0..limits::SNAPSHOT_FAILURES {
        if round == 3 {
            second = world.begin(&[(1, 0)]);
        }
        assert_eq!(world.job(first).state(), JobState::Running, "round {round}");
        let attempt = world.assign(1, 1);
        let text = "ä".repeat(limits::SNAPSHOT_TEXT_BYTES);
        world.report(1, attempt, failure(&text));
        world.report(1, attempt, failure("a retry"));
    }
    assert_eq!(world.states(), vec![JobState::Failed, JobState::Running]);
    let part = parts(&world.0.view, first).expect("readable").remove(0);
    assert_eq!((part.state(), part.node), (PartState::Failed, 1));
    let text = part.failure.expect("has a failure").text;
    assert_eq!(text, "ä".repeat(limits::SNAPSHOT_TEXT_BYTES / 2));
    // Failures that the leader reports for a waiting task count too.
    for _ in 0..3 {
        assert_eq!(world.job(second).state(), JobState::Running);
        let failed = TaskFailure {
            partition: 1,
            generation: world.task(1).expect("the task exists").generation,
            failure: Failure::default(),
        };
        let fail = Change::Fail(Fail { tasks: vec![failed] });
        assert_eq!(world.send(fail.clone()), Ok(0));
        assert_eq!(world.send(fail), Err(RefusalKind::Stale), "stale generation");
    }
    assert_eq!(world.job(second).state(), JobState::Failed);
    assert_eq!(world.task(1), None);
}

#[test]
fn a_late_success_counts_for_its_own_task_only() {
    let mut world = World::new(2);
    let job = world.begin(&[(1, 0)]);
    let lost = world.assign(1, 1);
    world.report(1, lost, failure("presumed failed"));
    let second = world.assign(1, 2);
    world.report(1, lost, failure("from an older attempt"));
    assert!(world.task(1).expect("the task exists").running.is_some());
    world.report(1, lost, taken(8));
    assert_eq!(world.job(job).state(), JobState::Publishing);
    assert_eq!(world.task(1), None, "the running attempt is no longer needed");
    let next = world.begin(&[(1, 0)]);
    world.report(1, second, taken(9));
    assert_eq!(
        world.job(next).state(),
        JobState::Running,
        "the attempt belongs to an earlier task"
    );
    let newest = || latest_of(&world.0.view, 1).expect("readable").expect("taken");
    assert_eq!(
        (newest().attempt, newest().taken.index),
        (second, 9),
        "it still becomes the latest snapshot"
    );
    world.report(1, lost, taken(8));
    let newest = latest_of(&world.0.view, 1).expect("readable").expect("taken");
    assert_eq!((newest.attempt, newest.taken.index), (second, 9));
}

#[test]
fn invalid_assignments_are_skipped() {
    let mut world = World::new(2);
    world.begin(&[(1, 0), (2, 0)]);
    let good = world.assigned(1, 2);
    let wrong = [
        TaskAssignment { node: 3, ..good },
        TaskAssignment { node: 9, ..good },
        TaskAssignment { partition: 3, ..good },
        TaskAssignment {
            generation: good.generation + 1,
            ..good
        },
    ];
    for assigned in wrong {
        let assign = Change::Assign(Assign {
            tasks: vec![assigned],
        });
        assert_eq!(world.send(assign), Err(RefusalKind::Stale), "{assigned:?}");
    }
    let tasks = vec![wrong[0], good, good, world.assigned(2, 1)];
    assert_eq!(
        world.send(Change::Assign(Assign { tasks })),
        Ok(0),
        "the valid assignments apply"
    );
    let attempt = |partition| {
        world
            .task(partition)
            .and_then(|task| task.running)
            .map(|current| current.attempt)
    };
    assert_eq!((attempt(1), attempt(2)), (Some(1), Some(2)));
}

#[test]
fn invalid_commands_are_rejected_atomically() {
    let mut world = World::new(2);
    let job = world.begin(&[(1, 0)]);
    let attempt = world.assign(1, 1);
    let good = AttemptReport {
        partition: 1,
        attempt,
        node: 1,
        outcome: Some(taken(9)),
    };
    let unnamed = Outcome::Taken(Taken::default());
    for wrong in [
        AttemptReport {
            partition: 4,
            ..good.clone()
        },
        AttemptReport {
            attempt: 0,
            ..good.clone()
        },
        AttemptReport {
            attempt: attempt + 1,
            ..good.clone()
        },
        AttemptReport {
            outcome: None,
            ..good.clone()
        },
        AttemptReport {
            outcome: Some(unnamed),
            ..good.clone()
        },
    ] {
        let attempts = vec![good.clone(), wrong];
        assert_eq!(
            world.send(Change::Report(Report { attempts })),
            Err(RefusalKind::Invalid)
        );
        assert_eq!(world.job(job).state(), JobState::Running);
    }
    let label = |key: &str, value: usize| Label {
        key: key.into(),
        value: "v".repeat(value),
    };
    let labelled = |labels| {
        Change::Begin(Begin {
            labels,
            ..Begin::default()
        })
    };
    for labels in [
        vec![label("", 1)],
        vec![label("k", limits::SNAPSHOT_LABEL_BYTES)],
        vec![label("k", 1); limits::SNAPSHOT_LABELS + 1],
    ] {
        assert_eq!(world.send(labelled(labels)), Err(RefusalKind::Invalid));
    }
    let longest = vec![label("k", limits::SNAPSHOT_LABEL_BYTES - 1); limits::SNAPSHOT_LABELS];
    assert!(world.send(labelled(longest)).is_ok());
    let unknown_partition = vec![RequestedPartition {
        partition: 4,
        min_index: 0,
    }];
    let begin = Begin {
        partitions: unknown_partition,
        ..Begin::default()
    };
    assert_eq!(world.send(Change::Begin(begin)), Err(RefusalKind::NotFound));
    for job in [0, 99] {
        let unknown = [
            Change::Cancel(JobRef { job }),
            Change::Delete(JobRef { job }),
            finish(job, "x"),
        ];
        for change in unknown {
            assert_eq!(world.send(change), Err(RefusalKind::NotFound));
        }
    }
}

#[test]
fn oldest_finished_jobs_are_evicted() {
    let mut world = World::new(2);
    let open = world.begin(&[(1, 0)]);
    let delete_job = |job| Change::Delete(JobRef { job });
    assert_eq!(world.send(delete_job(open)), Err(RefusalKind::Stale));
    for _ in 0..limits::SNAPSHOT_JOBS + 3 {
        let job = world.begin(&[(2, 0)]);
        world.send(Change::Cancel(JobRef { job })).expect("not refused");
    }
    let ids = |world: &World| -> Vec<u64> {
        let jobs = jobs(&world.0.view).expect("readable");
        jobs.iter().map(|job| job.id).collect()
    };
    let kept = ids(&world);
    assert_eq!(
        (kept.len(), kept[0], kept[1]),
        (limits::SNAPSHOT_JOBS, open, open + 5)
    );
    assert_eq!(parts(&world.0.view, open + 4).expect("readable"), vec![]);
    for _ in 0..2 {
        assert_eq!(world.send(delete_job(open + 5)), Ok(0), "a retry");
    }
    assert_eq!(ids(&world)[1], open + 6);
    assert_eq!(
        world.send(Change::Cancel(JobRef { job: open + 5 })),
        Err(RefusalKind::Stale)
    );
    for _ in 1..limits::SNAPSHOT_JOBS_OPEN {
        world.begin(&[(1, 0)]);
    }
    let one_more = Change::Begin(Begin::default());
    assert_eq!(world.send(one_more), Err(RefusalKind::LimitReached));
}

#[test]
fn empty_command_is_unknown() {
    let change = Some(meta::Change::Snapshots(Command { change: None }));
    let unknown = command(Space::PARTITION, Body::Meta(Box::new(MetaCommand { change })));
    assert_eq!(crate::Machine::CORE.properties(&unknown), None);
}
