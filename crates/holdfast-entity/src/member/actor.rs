//! The task of a busy entity. Each round has these steps, and skips those that it does not need:
//!
//! ```text
//! take the queued work -> Load -> read-only calls -> handlers of messages and calls -> Commit -> respond
//! ```
//!
//! - The `Load` starts after the reads of its round have arrived, and nothing is uncommitted while they run.
//! - The cached state is only ever a committed one. A batch's handlers run on the state in its update.
//! - A request whose ID may have a response is looked up before its handler runs.
//! - While the entity has a running invocation, that is its only job. Other calls wait, or are turned away while it sleeps.
//! - Unless an update is committed, the entity is loaded again before its next handler.
//! - A handler that is still running when the batch's time is up does not hold back the earlier ones: they are committed
//!   concurrently. Otherwise it could wait for an entity that waits for one of their responses. Its own steps
//!   wait for that commit, so that they reveal no state that is then discarded.

mod commit;
mod handler;
mod suspects;

pub(super) use handler::for_call;
pub(super) use suspects::Isolation;

use super::batch::{Batch, HandlerResult, Job};
use super::cache::Cached;
use super::reads::{check_schema, stopped};
use super::table::{Call, Work};
use super::{Runtime, not_owner};
use crate::error::to_response;
use crate::limits::ENTITY_SCAN_HORIZON_MS;
use crate::request::{identify, repeat};
use crate::v1::{self, EntityCallKind};
use crate::{ACTIVATE, Error, ErrorKind, HandlerError, TypeInfo};
use futures::future::join_all;
use handler::Ran;
use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time after which a batch takes no more handlers.
const BATCH_TIME: Duration = Duration::from_millis(5);
/// The same for a round in which no caller waits, so that a backlog takes few commits.
const MESSAGE_BATCH_TIME: Duration = Duration::from_millis(25);
/// The delay before messages or an activation are tried again, if no stored backoff applies.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How often an entity that waits to be resumed is loaded.
const RESUME_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Actor {
    runtime: Arc<Runtime>,
    name: Arc<str>,
    entity: Cached,
    work: Work,
    /// Set if the last round had no time for a call, so that a backlog of messages cannot starve calls.
    calls_first: bool,
    /// The number of rounds that run a single job, to find the one for which the controllers have rejected a batch.
    single_rounds: usize,
    /// The ID of that job, and the error that replaces its handler's result.
    rejected: Option<(String, HandlerError)>,
}

/// What a load has found to run.
enum Due {
    Messages(Vec<v1::EntityMessage>),
    /// The running invocation, with its journal.
    Invocation(v1::EntityMessage),
    /// The running invocation, which is not due or was not asked for.
    Suspended(v1::EntityMessage),
}

/// The error of a call whose handler only another member has.
pub(super) fn other_code() -> Error {
    Error::new(
        ErrorKind::NotOwner,
        "the entity is moving to a member that has this handler",
    )
}

impl Actor {
    pub(super) fn new(runtime: Arc<Runtime>, name: Arc<str>, entity: Cached, work: Work) -> Actor {
        Actor {
            runtime,
            name,
            entity,
            work,
            calls_first: false,
            single_rounds: 0,
            rejected: None,
        }
    }

    pub(super) async fn run(mut self) {
        let runtime = self.runtime.clone();
        let unknown = TypeInfo::default();
        let info = runtime.type_of(&self.name).unwrap_or(&unknown);
        loop {
            let table = &runtime.shared.table;
            let is_pinned = self.is_pinned(info);
            if !table
                .lock()
                .next_work(&self.name, &mut self.work, &mut self.entity, is_pinned)
            {
                return;
            }
            self.round(info).await;
            tokio::task::coop::consume_budget().await;
        }
    }

    fn is_pinned(&self, info: &TypeInfo) -> bool {
        self.entity.keep_active || info.singleton
    }

    fn wake_after(&self, delay: Duration) {
        self.runtime.wake_after(self.name.clone(), delay);
    }

    fn depose(&mut self) {
        self.runtime.shared.membership.request_heartbeat();
        self.entity = Cached::default();
        self.work.fail(&not_owner());
    }

    async fn round(&mut self, info: &TypeInfo) {
        let wants_messages = take(&mut self.work.is_woken) || !self.entity.is_usable;
        let needs_confirmation = |call: &Call| call.request.kind() != EntityCallKind::CallStale;
        let needs_lookup = self.work.calls.iter().any(|call| !call.is_new);
        let mut due = Due::Messages(Vec::new());
        if wants_messages || needs_lookup || self.work.reads.iter().any(needs_confirmation) {
            let Some(loaded) = Box::pin(self.load(wants_messages, info)).await else {
                return;
            };
            due = loaded;
        }
        for call in take(&mut self.work.reads) {
            if !call.reply.is_closed() {
                let outcome = self
                    .runtime
                    .read(&call.request, self.entity.state.as_ref(), Some(&self.name))
                    .await;
                call.respond(outcome);
            }
        }
        match due {
            Due::Messages(messages) => self.run_jobs(messages, info).await,
            Due::Invocation(running) => Box::pin(self.resume(running, info)).await,
            Due::Suspended(running) => self.turn_away(&running),
        }
    }

    /// Returns whether handlers that write may run, once the previous owner's have ended.
    async fn may_write(&mut self) -> bool {
        let is_owner = self.runtime.await_handover(&self.name, self.entity.epoch).await;
        if !is_owner {
            self.depose();
        }
        is_owner
    }

    async fn run_jobs(&mut self, mut messages: Vec<v1::EntityMessage>, info: &TypeInfo) {
        let needs_activation = info.has_activate && !self.entity.is_activated;
        let has_jobs = !messages.is_empty() || !self.work.calls.is_empty();
        if !(has_jobs || (needs_activation && self.is_pinned(info))) || !self.may_write().await {
            return;
        }
        let runtime = self.runtime.clone();
        let mut admitted = suspects::Admitted::FREELY;
        if messages.iter().any(suspects::is_suspect) {
            if self.calls_first && !self.work.calls.is_empty() {
                messages.clear();
                self.work.is_woken = true;
            }
            let Some(checked) = Box::pin(self.admit_suspects(&runtime, &mut messages, info)).await else {
                return;
            };
            admitted = checked;
        }
        let messages = messages.into_iter().map(Job::Message);
        let calls = self.work.calls.drain(..).map(Job::Call);
        let mut jobs: VecDeque<Job> = if self.calls_first {
            calls.chain(messages).collect()
        } else {
            messages.chain(calls).collect()
        };
        let is_needed = jobs
            .front()
            .map_or(self.is_pinned(info), |first| !first.is_expiry());
        if needs_activation && is_needed {
            jobs.push_front(Job::Activate);
        }
        admitted.run(&runtime, self.run_batch(jobs, info)).await;
    }

    /// Repeats the handler of the running invocation.
    async fn resume(&mut self, running: v1::EntityMessage, info: &TypeInfo) {
        let runtime = self.runtime.clone();
        let mut messages = vec![running];
        // It is loaded again unless this round ends it.
        self.entity.is_usable = false;
        if !self.may_write().await {
            return;
        }
        let Some(admitted) = self.admit_suspects(&runtime, &mut messages, info).await else {
            return;
        };
        let run = async {
            if info.has_activate
                && !self.entity.is_activated
                && messages.iter().all(|running| running.method != ACTIVATE)
            {
                self.prepare().await;
            }
            self.run_batch(messages.into_iter().map(Job::Message).collect(), info)
                .await;
        };
        admitted.run(&runtime, run).await;
    }

    /// Sends callers away from an entity that waits in an invocation, so that neither holds memory during the wait.
    fn turn_away(&mut self, running: &v1::EntityMessage) {
        self.entity.is_usable = false;
        let is_waiting = running.invocation.as_ref().is_some_and(|open| open.waiting);
        if running.delay_ms == 0 && !is_waiting {
            self.work.is_woken = true;
            return;
        }
        let v1::EntityMessage {
            id, method, error, ..
        } = running;
        let message = if running.blocks {
            format!(
                "{} is blocked until its parked request {id} for {method} is retried or dropped: {error}",
                self.name
            )
        } else {
            format!("{} is busy with invocation {id} of {method}", self.name)
        };
        for call in self.work.calls.drain(..) {
            let error = Error::new(ErrorKind::Unavailable, message.as_str());
            call.respond_with(v1::OwnerResponse {
                busy: true,
                parked: running.blocks,
                ..to_response(Err(error))
            });
        }
        if is_waiting || running.delay_ms > ENTITY_SCAN_HORIZON_MS {
            self.leave_memory();
        }
    }

    /// Drops the entity's copy, unless it stays active.
    fn leave_memory(&mut self) {
        let is_singleton = self.runtime.type_of(&self.name).is_ok_and(|info| info.singleton);
        if !self.entity.keep_active && !is_singleton {
            self.entity = Cached::default();
        }
    }

    /// Reads the entity, and the rest of its journal if that has several pages.
    async fn fetch(&mut self, messages: bool) -> Result<v1::LoadedEntity, Error> {
        let repeated = self.work.calls.iter().filter(|call| !call.is_new);
        let mut request = v1::LoadEntity {
            entity: self.name.to_string(),
            version: self.entity.version,
            messages,
            journals: true,
            signals: true,
            children: true,
            first_step: 0,
            requests: repeated.map(|call| identify(&call.request)).collect(),
        };
        let store = &self.runtime.shared.store;
        let mut loaded = store.load(request.clone()).await?;
        while loaded.next_page != 0 {
            request.first_step = loaded.next_page;
            request.version = loaded.version;
            request.requests.clear();
            let page = store.load(request.clone()).await?;
            loaded.next_page = page.next_page;
            let is_due = page.wake_in_ms == Some(0);
            match (loaded.running.as_mut(), page.running) {
                (Some(first), Some(next)) if first.id == next.id && is_due => {
                    let steps = next.invocation.unwrap_or_default().journal;
                    first.invocation.get_or_insert_default().journal.extend(steps);
                }
                _ => {
                    return Err(Error::new(
                        ErrorKind::Unavailable,
                        "the invocation changed while it was loaded",
                    ));
                }
            }
        }
        Ok(loaded)
    }

    /// Answers the calls that are repetitions. `responses` has an entry for each of the first calls that were looked up.
    fn answer_repetitions(&mut self, responses: Vec<Vec<u8>>) {
        let mut responses = responses.into_iter();
        for call in take(&mut self.work.calls) {
            let first = if call.is_new { None } else { responses.next() };
            match first.filter(|first| !first.is_empty()) {
                Some(first) => {
                    let response = repeat(&first, call.digest);
                    call.respond_with(response);
                }
                None => self.work.calls.push_back(call),
            }
        }
    }

    /// Loads or confirms the entity. Returns what is due, or `None` if no handler can run now.
    async fn load(&mut self, messages: bool, info: &TypeInfo) -> Option<Due> {
        let mut loaded = match self.fetch(messages).await {
            Ok(loaded) if loaded.epoch != 0 => loaded,
            Ok(_) => {
                self.depose();
                return None;
            }
            Err(error) => {
                if messages {
                    self.wake_after(RETRY_DELAY);
                }
                self.work.fail(&error);
                return None;
            }
        };
        self.answer_repetitions(take(&mut loaded.responses));
        let is_due = messages && loaded.wake_in_ms == Some(0);
        let entity = &mut self.entity;
        entity.is_activated &= (entity.epoch, entity.version) == (loaded.epoch, loaded.version);
        if entity.version != loaded.version {
            entity.state = loaded.state;
        }
        entity.epoch = loaded.epoch;
        entity.version = loaded.version;
        entity.keep_active = loaded.keep_active;
        entity.is_usable = false;
        if let Some(delay_ms) = loaded.wake_in_ms.filter(|_| !is_due) {
            self.runtime.wake_soon(&self.name, delay_ms);
        }
        if !loaded.stopped.is_empty() {
            Box::pin(self.reject_stopped(&loaded.stopped)).await;
        } else if let Err(error) = check_schema(&self.name, self.entity.state.as_ref(), info) {
            self.work.fail(&error);
        } else if loaded.suspended_ms > 0 {
            let backoff = Duration::from_millis(loaded.suspended_ms);
            if self.is_pinned(info) {
                self.wake_after(backoff);
            }
            if self.work.has_callers() {
                sleep(backoff.min(RESUME_POLL_INTERVAL)).await;
            }
        } else {
            self.entity.is_usable = true;
        }
        self.entity.is_usable.then_some(match loaded.running {
            Some(running) if is_due => Due::Invocation(running),
            Some(running) => Due::Suspended(running),
            None => Due::Messages(loaded.messages),
        })
    }

    /// Commits the error of each durable call, because it may be a retry of one that has taken effect.
    async fn reject_stopped(&mut self, reason: &str) {
        let error = stopped(&self.name, reason);
        let calls = take(&mut self.work.calls);
        self.work.fail(&error);
        let runtime = &self.runtime;
        let epoch = self.entity.epoch;
        let error = &error;
        let reject = |call: Call| async move {
            let committed = runtime
                .commit_response(&call.request, epoch, Err(error.clone()), Vec::new())
                .await;
            call.respond_with(committed.unwrap_or_else(|error| to_response(Err(error))));
        };
        join_all(calls.into_iter().map(reject)).await;
        if self.entity.keep_active {
            self.wake_after(RESUME_POLL_INTERVAL);
        }
    }

    /// Runs and commits the first of `jobs`, and as many more as the batch can take.
    async fn run_batch(&mut self, mut jobs: VecDeque<Job>, info: &TypeInfo) {
        let mut batch = Batch::default();
        let is_single = self.single_rounds > 0;
        self.single_rounds = self.single_rounds.saturating_sub(1);
        self.calls_first = jobs.iter().any(|job| matches!(job, Job::Call(_)));
        let ends_at = Instant::now()
            + if self.calls_first {
                BATCH_TIME
            } else {
                MESSAGE_BATCH_TIME
            };
        while let Some(mut job) = jobs.pop_front_if(|job| batch.admits(job)) {
            if batch.supersedes(&job) {
                continue;
            }
            self.calls_first &= !matches!(job, Job::Call(_));
            let earlier = batch.jobs.len();
            let result = match self.run_job(&job, &mut batch, ends_at, info).await {
                Ran::Discarded => {
                    jobs.push_front(job);
                    break;
                }
                Ran::Deferred => {
                    self.defer(job, &mut jobs);
                    break;
                }
                Ran::Journaled(ending) => {
                    Box::pin(self.conclude(job, *ending, &mut jobs, info)).await;
                    break;
                }
                Ran::Plain(result) => job.classify(result, info),
            };
            if !batch.fits(&result, info) && !self.commit(take(&mut batch), info).await {
                jobs.push_front(job);
                break;
            }
            // Messages were loaded before any commit of this round, which may have removed them.
            let is_isolated = matches!(&job, Job::Message(message) if suspects::is_isolated(message));
            let is_last = is_single || is_isolated || batch.jobs.len() < earlier || job.is_expiry();
            if matches!(job, Job::Activate) && result.is_err() {
                // It fails in place of the job that needed it, so that attempts and restarts are counted.
                job = jobs.pop_front().unwrap_or(job);
            }
            self.log(&job, &result);
            batch.add(job, result, &self.entity, info);
            if is_last || jobs.is_empty() || Instant::now() >= ends_at {
                break;
            }
        }
        jobs.into_iter().for_each(|job| self.requeue(job));
        self.commit(batch, info).await;
    }

    /// Leaves a job to the member that has its handler. The messages behind it keep their order.
    fn defer(&mut self, job: Job, jobs: &mut VecDeque<Job>) {
        match job {
            Job::Call(call) => call.respond(Err(other_code())),
            Job::Message(_) | Job::Activate => {
                jobs.retain(|job| matches!(job, Job::Call(_)));
                self.wake_after(RETRY_DELAY);
                if !self.entity.is_usable {
                    self.work.fail(&other_code());
                }
            }
        }
    }

    fn log(&self, job: &Job, result: &HandlerResult) {
        let entity = &*self.name;
        match (job, result) {
            (_, Err(HandlerError::Failed(error))) => tracing::warn!(entity, error, "a handler failed"),
            (Job::Message(v1::EntityMessage { method, .. }), Err(error)) if !job.is_call() => {
                let error = Error::from(error.clone()).without_class();
                tracing::info!(entity, method, %error, "a message was rejected");
            }
            _ => {}
        }
    }

    fn requeue(&mut self, job: Job) {
        match job {
            Job::Call(call) => self.work.calls.push_back(call),
            Job::Message(_) | Job::Activate => self.work.is_woken = true,
        }
    }
}
