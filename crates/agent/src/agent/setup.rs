//! Decides when the directories of templates are set up and collected. `template` describes them on disk.
//!
//! Admitted instances wait for their template without a step in flight, so that they can be stopped while waiting. After a
//! failure, the next start tries again in a new directory.
//!
//! Invariants:
//!
//! - A service has one job at a time, a setup, a download or a collection, and a cancelled job still runs to its end.
//!   So they can share the service's directory and its cache of artifacts without locks.
//! - A template is not collected while an instance is assigned to it or may still be running it.

mod attempt;
mod prefetch;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use proto::v1::{Artifact, Launch, Prefetch, PrefetchStatus};

use super::InstanceKey;
use super::admission::{self, Denial};
use super::context::ContextBuilder;
use super::events::{Event, EventSender};
use super::host::LocalHost;
use super::state::{HostState, InstanceView};
use crate::artifact::{self, Artifacts};
use crate::cancel::{CancelGuard, Cancellation};
use crate::disk::PrepareError;
use crate::secrets::SecretStore;
use crate::service::Instance;
use crate::task::ScopedTask;
use crate::template::{self, Record, Records, State};
use attempt::Attempt;
pub use attempt::DEFAULT_TIMEOUT;
use prefetch::requested_prefetch;

/// Number of templates of a service that are kept for a rollback, although no instance uses them.
const IDLE_TEMPLATES: usize = 2;

/// The templates of all services, by key space.
pub struct Setups {
    host: Arc<LocalHost>,
    events: EventSender,
    artifacts: Artifacts,
    secrets: SecretStore,
    records: BTreeMap<u32, Records>,
    jobs: BTreeMap<u32, Job>,
    /// The latest download ahead of an update, with its result.
    prefetched: BTreeMap<u32, (Prefetch, PrefetchStatus)>,
}

enum Work {
    /// With the name of the directory.
    Setup(String),
    Prefetch(Box<Prefetch>),
    Collection,
}

struct Job {
    work: Work,
    /// `None` once the setup has been cancelled.
    guard: Option<CancelGuard>,
    _task: ScopedTask,
}

impl Setups {
    pub fn new(
        host: Arc<LocalHost>,
        records: BTreeMap<u32, Records>,
        secrets: SecretStore,
        events: EventSender,
    ) -> Setups {
        Setups {
            secrets,
            artifacts: Artifacts::new(host.config.download_stall_timeout, host.env.blocking),
            host,
            events,
            records,
            jobs: BTreeMap::new(),
            prefetched: BTreeMap::new(),
        }
    }

    pub fn is_busy(&self, space: u32) -> bool {
        self.jobs.contains_key(&space)
    }

    /// Records that all files of a service are being erased.
    pub fn reset(&mut self, space: u32) {
        self.records.remove(&space);
        self.prefetched.remove(&space);
    }

    /// Returns the directory that a template's instances use.
    fn usable(&self, space: u32, digest: u64) -> Option<(&String, &Record)> {
        let records = self.records.get(&space)?.iter();
        // After a downgrade and another upgrade there are two, and the instances run in the released agent's.
        records
            .filter(|(_, record)| record.digest == digest && record.is_usable())
            .min_by_key(|(_, record)| record.state() == State::Ready)
    }

    /// Returns whether the host must be prepared for a launch. A sandbox runs `setup` as part of each launch.
    pub fn is_needed(&self, state: &HostState, space: u32, launch: &Launch) -> bool {
        template::has_files(launch)
            && !state.drivers.is_sandboxed(&launch.driver)
            && self.usable(space, template::digest(launch)).is_none()
    }

    /// Returns the directory of an instance's assigned template, if that has its own and it is ready.
    pub fn directory(&self, instance: InstanceView<'_>) -> Option<PathBuf> {
        let space = instance.key.0;
        let launch = instance.record.launch()?;
        let digest = template::has_files(launch).then(|| template::digest(launch))?;
        let (name, record) = self.usable(space, digest)?;
        (record.state() == State::Ready).then(|| self.host.store.templates(space).directory(name))
    }

    /// Cancels a job that is no longer needed, or starts the next. Collections go first, to make room.
    pub fn sync(&mut self, state: &HostState, space: u32, contexts: &ContextBuilder<'_>) {
        let waiting = self.waiting(state, space);
        if let Some(job) = self.jobs.get(&space) {
            let is_needed = match &job.work {
                Work::Setup(name) => {
                    let record = self.records.get(&space).and_then(|records| records.get(name));
                    record.is_some_and(|record| waiting.iter().any(|(_, digest)| *digest == record.digest))
                }
                Work::Prefetch(prefetch) => {
                    waiting.is_empty() && requested_prefetch(state, space) == Some(&**prefetch)
                }
                Work::Collection => true,
            };
            if !is_needed {
                self.jobs.entry(space).and_modify(|job| job.guard = None);
            }
        } else if !self.start_collection(state, space) {
            match waiting.first().copied() {
                Some((key, digest)) => {
                    let instance = state.instance(key).expect("a waiting instance exists");
                    self.start_setup(instance, digest, contexts);
                }
                None => self.start_prefetch(state, space),
            }
        }
    }

    pub fn finish(&mut self, state: &mut HostState, space: u32, outcome: Result<(), PrepareError>) {
        let Some(job) = self.jobs.remove(&space) else {
            return;
        };
        let name = match job.work {
            Work::Setup(name) => name,
            Work::Prefetch(prefetch) if job.guard.is_some() => {
                return self.finish_prefetch(space, *prefetch, outcome);
            }
            Work::Prefetch(_) | Work::Collection => return,
        };
        let Some(record) = self
            .records
            .get_mut(&space)
            .and_then(|records| records.get_mut(&name))
        else {
            return;
        };
        let digest = record.digest;
        match outcome {
            Ok(()) => record.set_state(State::Ready),
            // An instance that has come to wait since the cancellation gets a new attempt.
            Err(_) if job.guard.is_none() => {}
            Err(error) => {
                tracing::warn!(space, %error, "failed to set up a template");
                let waiting = self.waiting(state, space).into_iter();
                for (key, _) in waiting.filter(|(_, other)| *other == digest) {
                    admission::deny(state, key, Denial::from(&error));
                }
            }
        }
    }

    /// Returns the instances that wait for a setup, each with the digest of its template.
    pub fn waiting(&self, state: &HostState, space: u32) -> Vec<(InstanceKey, u64)> {
        let waiting = state.instances(space).filter_map(|instance| {
            let launch = instance.record.launch()?;
            let is_waiting = instance.is_admitted()
                && !instance.observation.is_busy
                && self.is_needed(state, space, launch);
            is_waiting.then(|| (instance.key, template::digest(launch)))
        });
        waiting.collect()
    }

    /// Sets a template up with the environment and the log of one of the instances that wait for it.
    fn start_setup(&mut self, instance: InstanceView<'_>, digest: u64, contexts: &ContextBuilder<'_>) {
        let space = instance.key.0;
        let launch = instance.record.launch().cloned().unwrap_or_default();
        let store = self.host.store.templates(space);
        let name = format!("{:016x}", self.host.env.rng.next_u64());
        let mut context = contexts.build(instance, Some(store.directory(&name)));
        context.container = None;
        let commands = context.commands(&self.host, self.host.setup_tag(space));
        let records = self.records.entry(space).or_default();
        let mut earlier: Vec<String> = records.keys().cloned().collect();
        earlier.sort_by_key(|name| Reverse(records[name].last_used));
        let record = Record {
            digest,
            state: State::Incomplete.into(),
            last_used: next_use(records),
            artifacts: artifact_names(&launch.artifacts).collect(),
        };
        records.insert(name.clone(), record.clone());
        let (guard, cancellation) = Cancellation::new();
        let attempt = Attempt {
            name: name.clone(),
            record,
            earlier,
            launch,
            store,
            context,
            commands,
            artifacts: self.artifacts.clone(),
            blocking: self.host.env.blocking,
            cancellation,
        };
        let job = Job {
            work: Work::Setup(name),
            guard: Some(guard),
            _task: self.spawn_job(space, attempt.run()),
        };
        self.jobs.insert(space, job);
    }

    /// Starts to collect the templates that are no longer needed. Returns whether there are any.
    fn start_collection(&mut self, state: &HostState, space: u32) -> bool {
        let (Some(service), Some(records)) = (state.services.get(space), self.records.get_mut(&space)) else {
            return false;
        };
        // Without its assignments, the agent cannot tell what the instances run.
        if !service.is_assigned() {
            return false;
        }
        let launches = || service.instances.values().filter_map(Instance::launch);
        let started = service.instances.values().map(|instance| instance.template);

        let used = launches()
            .map(template::digest)
            .chain(started)
            .chain([service.last_ready_template])
            .collect();
        let garbage = find_garbage(records, &used);
        let garbage: Records = garbage
            .iter()
            .filter_map(|name| records.remove_entry(name))
            .collect();
        if garbage.is_empty() {
            return false;
        }
        // A template whose `setup` has failed keeps its downloads for the next attempt.
        let kept = records.values().flat_map(|record| record.artifacts.clone());
        let orders = service
            .instances
            .values()
            .filter_map(|instance| instance.assignment.as_ref());
        let prefetched = orders
            .flat_map(|order| &order.prefetch)
            .flat_map(|prefetch| artifact_names(&prefetch.artifacts));
        let assigned = launches().flat_map(|launch| artifact_names(&launch.artifacts));
        let kept: BTreeSet<String> = kept.chain(assigned).chain(prefetched).collect();
        let has_incomplete = garbage.values().any(|record| record.state() == State::Incomplete);
        let store = self.host.store.templates(space);
        let collect = move || {
            let collected: Vec<_> = garbage
                .iter()
                .map(|(name, record)| store.collect(name, record))
                .collect();
            artifact::trim_cache(&store.artifacts(), &kept)?;
            collected.into_iter().collect::<std::io::Result<()>>()
        };
        let runner = self.host.runner.clone();
        let tag = self.host.setup_tag(space);
        let blocking = self.host.env.blocking;
        let collection = async move {
            if has_incomplete {
                runner.kill_tagged(tag).await;
            }
            if let Err(error) = blocking.run(collect).await.flatten() {
                tracing::warn!(space, %error, "failed to collect a template; the agent retries when it restarts");
            }
            Ok(())
        };
        let job = Job {
            work: Work::Collection,
            guard: None,
            _task: self.spawn_job(space, collection),
        };
        self.jobs.insert(space, job);
        true
    }

    fn spawn_job(
        &self,
        space: u32,
        work: impl Future<Output = Result<(), PrepareError>> + Send + 'static,
    ) -> ScopedTask {
        let events = self.events.clone();
        ScopedTask::spawn(async move {
            let outcome = work.await;
            events.send(Event::SetupFinished { space, outcome }).await;
        })
    }
}

/// Marks the templates in `used` as the most recent ones, and returns the directories that are no longer needed.
fn find_garbage(records: &mut Records, used: &BTreeSet<u64>) -> Vec<String> {
    let now = next_use(records);
    let mut idle = Vec::new();
    let mut garbage = Vec::new();
    for (name, record) in records {
        if record.is_usable() && used.contains(&record.digest) {
            record.last_used = now;
        } else if matches!(record.state(), State::Ready | State::Legacy) {
            idle.push((Reverse(record.last_used), name.clone()));
        } else {
            garbage.push(name.clone());
        }
    }
    idle.sort();
    garbage.extend(idle.into_iter().skip(IDLE_TEMPLATES).map(|(_, name)| name));
    garbage
}

fn next_use(records: &Records) -> u64 {
    records
        .values()
        .map(|record| record.last_used + 1)
        .max()
        .unwrap_or(0)
}

fn artifact_names(artifacts: &[Artifact]) -> impl Iterator<Item = String> {
    artifacts
        .iter()
        .filter_map(|artifact| artifact::cache_name(artifact).ok())
}
