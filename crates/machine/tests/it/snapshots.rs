//! Checks snapshot jobs against a reference model, using random commands planned from current or stale state.
//! Applying the same commands as one log entry must then produce the same records.

use std::collections::{BTreeMap, BTreeSet};

use machine::command::{BATCH_FORMAT, Batch, Body, Command};
use machine::record::meta::{self, Bootstrap, MetaCommand, Node};
use machine::record::snapshot::{
    self as records, Assign, AttemptReport, Begin, Change, Fail, Failure, Finish, JobRef, JobState, Outcome,
    PartState, Report, RequestedPartition, SetLimits, Taken, TaskAssignment, TaskFailure,
};
use machine::record::state::state_key;
use machine::{LogPosition, Machine, MemView};
use proptest::prelude::*;
use types::{Slot, limits};

const PARTITIONS: u32 = 3;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// First partition, last partition, minimum log index, and whether to publish a set.
    Begin(u32, u32, u64, bool),
    /// Partition, node, and the offset from the task's generation.
    Assign(u32, u64, u64),
    Fail(u32, u64),
    /// Partition, how many attempts before the latest, and the snapshot's log index (`None` for a failure).
    Report(u32, u64, Option<u64>),
    /// In this step and the next two, jobs are counted back from the latest.
    Cancel(u64),
    Finish(u64, bool),
    Delete(u64),
    /// The limit on concurrent attempts.
    Limit(u32),
}

fn step() -> impl Strategy<Value = Step> {
    let partition = || 0..=PARTITIONS;
    let offset = || prop_oneof![8 => Just(0u64), 1 => Just(1)];
    let index = prop::option::weighted(0.5, 0u64..6);
    prop_oneof![
        3 => (partition(), partition(), 0u64..6, any::<bool>())
            .prop_map(|(a, b, index, with_set)| Step::Begin(a.min(b), a.max(b), index, with_set)),
        8 => (partition(), 1u64..3, offset()).prop_map(|(id, node, offset)| Step::Assign(id, node, offset)),
        3 => (partition(), offset()).prop_map(|(id, offset)| Step::Fail(id, offset)),
        8 => (partition(), 0u64..4, index).prop_map(|(id, back, index)| Step::Report(id, back, index)),
        1 => (0u64..4).prop_map(Step::Cancel),
        2 => (0u64..4, any::<bool>()).prop_map(|(back, published)| Step::Finish(back, published)),
        1 => (0u64..4).prop_map(Step::Delete),
        1 => (0u32..4).prop_map(Step::Limit),
    ]
}

/// A job, described by the state of its partitions.
#[derive(Clone, Debug, Default)]
struct Job {
    /// The minimum log index and the failure count of each pending partition.
    pending: BTreeMap<u32, (u64, usize)>,
    finished: BTreeMap<u32, PartState>,
    with_set: bool,
    published: Option<bool>,
}

impl Job {
    fn state(&self) -> JobState {
        let any = |state| self.finished.values().any(|finished| *finished == state);
        match self.published {
            _ if !self.pending.is_empty() => JobState::Running,
            _ if any(PartState::Cancelled) => JobState::Cancelled,
            _ if any(PartState::Failed) => JobState::Failed,
            Some(true) => JobState::Done,
            Some(false) => JobState::Failed,
            None if self.with_set => JobState::Publishing,
            None => JobState::Done,
        }
    }
}

#[derive(Default)]
struct Model {
    jobs: BTreeMap<u64, Job>,
    last_job: u64,
    last_attempt: u64,
    running: BTreeMap<u32, u64>,
    /// The limit on concurrent attempts; 0 for none.
    limit: usize,
    /// For each partition with a task, the last attempt id allocated before the task was created.
    before: BTreeMap<u32, u64>,
}

impl Model {
    fn is_pending(&self, partition: u32) -> bool {
        self.jobs.values().any(|job| job.pending.contains_key(&partition))
    }

    fn fail(&mut self, partition: u32) {
        self.running.remove(&partition);
        for job in self.jobs.values_mut() {
            let Some((_, failures)) = job.pending.get_mut(&partition) else {
                continue;
            };
            *failures += 1;
            if *failures == limits::SNAPSHOT_FAILURES {
                job.pending.remove(&partition);
                job.finished.insert(partition, PartState::Failed);
            }
        }
    }

    fn taken(&mut self, partition: u32, attempt: u64, index: u64) {
        if self
            .before
            .get(&partition)
            .is_none_or(|before| attempt <= *before)
        {
            return;
        }
        for job in self.jobs.values_mut() {
            if job.pending.get(&partition).is_some_and(|(min, _)| *min <= index) {
                job.pending.remove(&partition);
                job.finished.insert(partition, PartState::Taken);
            }
        }
        if self.running.get(&partition) == Some(&attempt) {
            self.fail(partition);
        }
    }

    fn job(&mut self, back: u64) -> Option<&mut Job> {
        self.jobs.get_mut(&self.last_job.saturating_sub(back))
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Begin(first, last, index, with_set) => {
                self.last_job += 1;
                let job = Job {
                    pending: (first..=last).map(|partition| (partition, (index, 0))).collect(),
                    with_set,
                    ..Job::default()
                };
                self.jobs.insert(self.last_job, job);
            }
            Step::Assign(partition, node, offset) => {
                let below_limit = self.limit == 0 || self.running.len() < self.limit;
                if below_limit
                    && self.is_pending(partition)
                    && !self.running.contains_key(&partition)
                    && (node, offset) == (1, 0)
                {
                    self.last_attempt += 1;
                    self.running.insert(partition, self.last_attempt);
                }
            }
            Step::Fail(partition, offset) => {
                if offset == 0 {
                    self.fail(partition);
                }
            }
            Step::Report(partition, back, index) => {
                let attempt = self.last_attempt.saturating_sub(back);
                match index {
                    Some(index) => self.taken(partition, attempt, index),
                    None if self.running.get(&partition) == Some(&attempt) => self.fail(partition),
                    None => {}
                }
            }
            Step::Cancel(back) => {
                if let Some(job) = self.job(back) {
                    let pending = std::mem::take(&mut job.pending);
                    job.finished
                        .extend(pending.keys().map(|partition| (*partition, PartState::Cancelled)));
                }
            }
            Step::Finish(back, published) => {
                if let Some(job) = self.job(back).filter(|job| job.state() == JobState::Publishing) {
                    job.published = Some(published);
                }
            }
            Step::Delete(back) => {
                if self.job(back).is_some_and(|job| job.state().is_terminal()) {
                    self.jobs.remove(&(self.last_job - back));
                }
            }
            Step::Limit(attempts) => self.limit = attempts as usize,
        }
        for partition in 0..=PARTITIONS {
            if self.is_pending(partition) {
                self.before.entry(partition).or_insert(self.last_attempt);
            } else {
                self.before.remove(&partition);
                self.running.remove(&partition);
            }
        }
    }
}

#[derive(Default)]
struct Replica {
    view: MemView,
    index: u64,
    commands: Vec<Command>,
}

impl Replica {
    fn apply(&mut self, commands: Vec<Command>) {
        self.index += 1;
        let batch = Batch {
            format: BATCH_FORMAT,
            commands,
            ..Batch::default()
        };
        let position = LogPosition {
            term: 1,
            index: self.index,
        };
        let outcome = Machine::CORE
            .apply(&self.view, position, &batch)
            .expect("memory never fails");
        self.view.commit(&outcome.changes);
        assert_eq!(
            Machine::CORE.check(&self.view).expect("readable"),
            Vec::<String>::new()
        );
        self.commands.extend(batch.commands);
    }

    fn change(&mut self, change: meta::Change) {
        self.apply(vec![Command {
            slot: u32::from(Slot::PARTITION.0),
            body: Some(Body::Meta(Box::new(MetaCommand { change: Some(change) }))),
            ..Command::default()
        }]);
    }

    fn bootstrap(&mut self) {
        let node = Node {
            incarnation: 100,
            version: 2,
            ..Node::default()
        };
        self.change(meta::Change::Bootstrap(Bootstrap {
            cluster_id: 7,
            partitions: PARTITIONS,
            node: Some(node),
            version: 2,
        }));
    }

    /// Builds the command for a step from the current records.
    fn command(&self, step: Step) -> Change {
        let counters = records::counters(&self.view).expect("readable");
        let generation = |partition, offset| {
            let task = records::task(&self.view, partition).expect("readable");
            task.map_or(0, |task| task.generation) + offset
        };
        let job = |back| counters.last_job.saturating_sub(back);
        match step {
            Step::Begin(first, last, min_index, with_set) => {
                let partitions = (first..=last).map(|partition| RequestedPartition { partition, min_index });
                Change::Begin(Begin {
                    partitions: partitions.collect(),
                    with_set,
                    ..Begin::default()
                })
            }
            Step::Assign(partition, node, offset) => {
                let assigned = TaskAssignment {
                    partition,
                    generation: generation(partition, offset),
                    node,
                    min_index: 0,
                };
                Change::Assign(Assign {
                    tasks: vec![assigned],
                })
            }
            Step::Fail(partition, offset) => {
                let failed = TaskFailure {
                    partition,
                    generation: generation(partition, offset),
                    failure: Failure::default(),
                };
                Change::Fail(Fail { tasks: vec![failed] })
            }
            Step::Report(partition, back, index) => {
                let taken = |index| {
                    Outcome::Taken(Taken {
                        manifest: "hash".into(),
                        index,
                        ..Taken::default()
                    })
                };
                let reported = AttemptReport {
                    partition,
                    attempt: counters.last_attempt.saturating_sub(back),
                    node: 1,
                    outcome: Some(index.map_or(Outcome::Failure(Failure::default()), taken)),
                };
                Change::Report(Report {
                    attempts: vec![reported],
                })
            }
            Step::Cancel(back) => Change::Cancel(JobRef { job: job(back) }),
            Step::Delete(back) => Change::Delete(JobRef { job: job(back) }),
            Step::Limit(attempts) => Change::SetLimits(SetLimits { attempts }),
            Step::Finish(back, published) => Change::Finish(Finish {
                job: job(back),
                manifest: if published { "set".into() } else { "".into() },
                text: String::new(),
            }),
        }
    }

    fn check(&self, model: &Model) {
        let jobs = records::jobs(&self.view).expect("readable");
        let states: Vec<_> = jobs.iter().map(|job| (job.id, job.state())).collect();
        let expected: Vec<_> = model.jobs.iter().map(|(id, job)| (*id, job.state())).collect();
        assert_eq!(states, expected);
        for (id, job) in &model.jobs {
            let parts = records::parts(&self.view, *id).expect("readable");
            let finished: BTreeMap<_, _> = parts.iter().map(|part| (part.partition, part.state())).collect();
            assert_eq!(finished, job.finished, "job {id}");
        }
        let tasks = records::tasks(&self.view).expect("readable");
        let partitions: BTreeSet<u32> = tasks.iter().map(|task| task.partition).collect();
        assert_eq!(partitions, model.before.keys().copied().collect());
        let running = tasks
            .iter()
            .filter_map(|task| Some((task.partition, task.running?.attempt)));
        assert_eq!(running.collect::<BTreeMap<_, _>>(), model.running);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4 * ProptestConfig::default().cases, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn jobs_agree_with_the_model(steps in prop::collection::vec(step(), 0..80)) {
        let (mut replica, mut model) = (Replica::default(), Model::default());
        replica.bootstrap();
        for step in steps {
            let begins = matches!(step, Step::Begin(..));
            let open = model.jobs.values().filter(|job| !job.state().is_terminal()).count();
            if begins && open == limits::SNAPSHOT_JOBS_OPEN {
                continue;
            }
            let change = replica.command(step);
            replica.change(meta::Change::Snapshots(records::Command { change: Some(change) }));
            model.step(step);
            replica.check(&model);
        }
        let mut again = Replica::default();
        again.apply(replica.commands.clone());
        for view in [&mut again.view, &mut replica.view] {
            view.remove(&state_key());
        }
        prop_assert_eq!(again.view, replica.view);
    }
}
