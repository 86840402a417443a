//! What a journal knows about one run: the steps that wait for a commit, and whether the handler only waits.

use super::Origin;
use crate::limits::{ENTITY_ACTIONS, ENTITY_JOURNAL_BYTES, ENTITY_JOURNAL_STEPS};
use crate::replay::{REPLAY_TIMEOUT, Replay, marker};
use crate::steps::{Post, check_message};
use crate::{Error, ErrorKind, v1};
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// How long a handler whose steps all wait may take to begin another, before it is suspended.
const SUSPENSION_DELAY: Duration = Duration::from_millis(50);
/// The name of the marker that only records an order of results. No handler asks for it.
const ORDER: &str = "holdfast-order";
/// Size of the steps after which a commit takes no more. With a request and one more step, they fit into it.
const COMMIT_BYTES: usize = 512 * 1024;

type Committed = Result<v1::JournalStep, Error>;

pub(super) struct Queued {
    pub step: v1::JournalStep,
    pub is_new: bool,
    pub action: Option<v1::EntityAction>,
    /// `None` for a read, a patch or a message from the outbox.
    pub waiter: Option<oneshot::Sender<Committed>>,
}

impl Queued {
    /// Returns the message if it is from the outbox.
    fn into_message(self) -> Option<Post> {
        let Queued {
            step,
            action: Some(action),
            waiter: None,
            ..
        } = self
        else {
            return None;
        };
        Some(Post { step, action })
    }
}

#[derive(Default)]
pub(super) struct State {
    /// Whether the state that the handler has read is committed, so that others may learn of it.
    pub is_released: bool,
    pub has_seen_error: bool,
    pub renewed_at: Option<Instant>,
    pub replay: Replay,
    /// The messages that the handler has queued and that have not left.
    pub outbox: Vec<Post>,
    /// The children that it has started, by request ID.
    pub children: BTreeMap<String, v1::JournalStep>,
    /// The number of its effects that are being performed or recorded.
    pub executing: usize,
    /// The number of those that wait for a permit.
    pub throttled: usize,
    /// What the handler has published last in this run, and what is stored.
    pub progress: Option<Vec<u8>>,
    pub stored_progress: Vec<u8>,
    pub has_stepped: bool,
    pub is_interrupted: bool,
    pub origin: Option<Origin>,
    /// 0 until the invocation is open.
    pub id: u64,
    pub next_step: u32,
    /// The number of new steps that are queued or being committed.
    pub uncommitted: u32,
    queue: VecDeque<Queued>,
    /// Whether the queue is committed although the handler waits for none of its steps.
    is_flushing: bool,
    /// The steps whose results the handler has got since the last new one was queued, and that no recorded one follows.
    pub returned: Vec<u32>,
    /// The size of all reads so far.
    read_bytes: u64,
    /// Why no further step can be recorded.
    pub failure: Option<Error>,
    pub divergence: Option<String>,
    working: usize,
    /// The steps that the handler only waits for, each with the number of its branches that do.
    pub awaited: BTreeMap<u32, usize>,
    /// When a step last began, ended or was replayed.
    pub active_at: Option<Instant>,
    /// Whether the handler has been able to react to everything up to then.
    pub has_caught_up: bool,
}

impl State {
    pub(super) fn new(running: Option<&v1::EntityMessage>) -> State {
        let Some(v1::EntityMessage {
            id,
            invocation: Some(invocation),
            ..
        }) = running
        else {
            return State::default();
        };
        State {
            id: *id,
            next_step: invocation.next_step,
            replay: Replay::new(invocation),
            stored_progress: invocation.progress.clone(),
            ..State::default()
        }
    }

    pub(super) fn link(&self, number: u32, retried: bool) -> v1::StepRef {
        v1::StepRef {
            entity: self
                .origin
                .as_ref()
                .map(|origin| origin.entity.clone())
                .unwrap_or_default(),
            invocation: self.id,
            number,
            retried,
        }
    }

    pub(super) fn is_working(&self) -> bool {
        self.working > 0
    }

    pub(super) fn note_activity(&mut self) {
        self.active_at = Some(Instant::now());
        self.has_caught_up = false;
    }

    pub(super) fn claim(&mut self, asked: &v1::JournalStep, is_durable: bool) -> Option<v1::JournalStep> {
        self.note_activity();
        self.replay.claim(asked, is_durable)
    }

    pub(super) fn enter(&mut self, awaited: Option<u32>) {
        self.note_activity();
        self.working += usize::from(awaited.is_none());
        if let Some(number) = awaited {
            *self.awaited.entry(number).or_default() += 1;
        }
    }

    pub(super) fn leave(&mut self, awaited: Option<u32>) {
        self.note_activity();
        match awaited {
            Some(number) => {
                self.awaited.entry(number).and_modify(|branches| *branches -= 1);
                if self.awaited.get(&number) == Some(&0) {
                    self.awaited.remove(&number);
                }
            }
            None => self.working -= 1,
        }
    }

    /// Gives a new step its number, and its place among the results.
    fn number(&mut self, step: &mut v1::JournalStep) {
        step.number = self.next_step + self.uncommitted;
        step.follows = std::mem::take(&mut self.returned);
        self.uncommitted += 1;
    }

    /// Adds a read whose result the handler has waited for.
    pub(super) fn add_read(&mut self, step: v1::JournalStep) {
        let number = self.add_observation(step);
        self.returned.extend(number);
    }

    /// Adds a step that has its result, and returns its number unless there are too many.
    pub(super) fn add_observation(&mut self, step: v1::JournalStep) -> Option<u32> {
        self.read_bytes += step.encoded_len() as u64;
        if self.read_bytes > ENTITY_JOURNAL_BYTES || self.queue.len() >= ENTITY_JOURNAL_STEPS as usize {
            let message = format!(
                "a handler that makes a step can have read at most {ENTITY_JOURNAL_STEPS} times and {ENTITY_JOURNAL_BYTES} bytes"
            );
            self.failure
                .get_or_insert(Error::new(ErrorKind::Invalid, message));
            return None;
        }
        Some(self.add_unawaited(step, None))
    }

    /// Adds a step that is committed with the next one that the handler waits for. Returns its number.
    pub(super) fn add_unawaited(
        &mut self,
        mut step: v1::JournalStep,
        action: Option<v1::EntityAction>,
    ) -> u32 {
        self.number(&mut step);
        let number = step.number;
        self.queue.push_back(Queued {
            step,
            is_new: true,
            action,
            waiter: None,
        });
        number
    }

    /// Makes each message in the outbox a step, unless one is invalid.
    pub(super) fn send_outbox(&mut self) -> Result<(), Error> {
        self.failure.clone().map_or(Ok(()), Err)?;
        self.outbox
            .iter()
            .try_for_each(|post| check_message(&post.action))?;
        for Post { step, action } in std::mem::take(&mut self.outbox) {
            self.add_unawaited(step, Some(action));
        }
        Ok(())
    }

    /// Gives up `taken` and the queued steps, which will never be committed. Their messages return to the outbox.
    pub(super) fn abandon_queue(&mut self, taken: Vec<Queued>, error: &Error) {
        let mut messages = Vec::new();
        for mut queued in taken.into_iter().chain(self.queue.drain(..)) {
            match queued.waiter.take() {
                Some(waiter) => drop(waiter.send(Err(error.clone()))),
                None => messages.extend(queued.into_message()),
            }
        }
        self.outbox.splice(..0, messages);
    }

    /// Queues what a suspension would otherwise hold back or forget: the outbox, and the reads and results since the last step. Returns
    /// whether there is any. A retry's backoff sends nothing, because the handler has not chosen to wait.
    pub(super) fn flush_before_suspension(&mut self, sends_early: bool) -> bool {
        if self.replay.remaining() > 0 || self.failure.is_some() {
            return false;
        }
        if sends_early && self.awaited.keys().any(|number| self.replay.is_wait(*number)) {
            // The handler's next step or its end reports an invalid message.
            let _ = self.send_outbox();
        }
        if !self.returned.is_empty() {
            // Otherwise a replay could not tell that these results came before those that the handler now waits for.
            self.add_unawaited(marker(ORDER, true), None);
        }
        self.is_flushing = !self.queue.is_empty();
        self.is_flushing
    }

    /// Queues a step for the next commit.
    pub(super) fn queue(
        &mut self,
        mut step: v1::JournalStep,
        is_new: bool,
        action: Option<v1::EntityAction>,
    ) -> Result<oneshot::Receiver<Committed>, Error> {
        self.failure.clone().map_or(Ok(()), Err)?;
        if is_new {
            self.number(&mut step);
        }
        let (waiter, committed) = oneshot::channel();
        self.queue.push_back(Queued {
            step,
            is_new,
            action,
            waiter: Some(waiter),
        });
        Ok(committed)
    }

    pub(super) fn diverge(&mut self, asked: &v1::JournalStep) {
        self.divergence.get_or_insert(self.replay.mismatch(asked));
    }

    /// Takes the steps for one commit, if any is waited for.
    pub(super) fn take_steps(&mut self) -> Vec<Queued> {
        self.is_flushing &= !self.queue.is_empty();
        if !self.is_flushing && self.queue.iter().all(|queued| queued.waiter.is_none()) {
            return Vec::new();
        }
        let mut bytes = 0;
        let mut taken = Vec::new();
        while let Some(queued) = self
            .queue
            .pop_front_if(|_| taken.len() < ENTITY_ACTIONS && bytes < COMMIT_BYTES)
        {
            bytes += queued.step.encoded_len() + queued.action.as_ref().map_or(0, Message::encoded_len);
            taken.push(queued);
        }
        taken
    }

    /// Returns when to suspend the handler if nothing happens until then.
    pub(super) fn suspension_time(&self) -> Option<Instant> {
        let delay = if self.replay.remaining() == 0 {
            SUSPENSION_DELAY
        } else {
            REPLAY_TIMEOUT
        };
        let is_idle = self.working == 0 && !self.awaited.is_empty();
        self.active_at
            .filter(|_| is_idle)
            .map(|active_at| active_at + delay)
    }
}
