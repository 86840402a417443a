//! The test kit's virtual time. The clock moves only while every handler waits, and then to the first thing that is due.
//!
//! A handler's code cannot be observed, least of all in another process. So one counts as waiting when it has steps that are open,
//! performs none of them, and has begun no other for a moment.

use crate::error::Outcome;
use crate::steps::Post;
use crate::{Error, ErrorKind, limits};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// That moment, and the one for a handler whose concurrent branches may be between two steps.
const SETTLE_TIME: Duration = Duration::from_millis(5);
const CONCURRENT_SETTLE_TIME: Duration = Duration::from_millis(100);
/// How long a handler without an open step holds the clock. It may be waiting for one that sleeps.
const HOLD_TIME: Duration = Duration::from_secs(5);

/// A request whose handler is running.
pub struct Task {
    pub entity: String,
    pub request_id: String,
    /// The entity that waits for it, if any.
    pub caller: Option<String>,
    pub is_message: bool,
    pub is_read_only: bool,
    pub progress: Vec<u8>,
    pub outbox: Vec<Post>,
    /// Whether its next step is cancelled, and whether it ever was asked to end.
    pub is_cancelling: bool,
    pub was_cancelled: bool,
    /// The number of its steps that are being performed, and of those that wait.
    pub working: usize,
    pub waiting: usize,
    pub is_concurrent: bool,
    pub active_at: Instant,
}

/// A sleep or a wait.
pub struct Timer {
    pub task: u64,
    pub signal: Option<String>,
    pub done: oneshot::Sender<Outcome>,
}

/// A due time and an ID.
pub type TimerKey = (u64, u64);

#[derive(Default)]
pub struct Clock {
    pub now_ms: u64,
    pub tasks: BTreeMap<u64, Task>,
    pub timers: BTreeMap<TimerKey, Timer>,
    /// The number of calls of `advance`, which move the clock in place of the sleeps.
    pub drivers: usize,
    pub active_at: Option<Instant>,
}

impl Clock {
    /// Changes a task, and notes that it is active.
    pub fn touch(&mut self, id: u64, change: impl FnOnce(&mut Task)) {
        let now = Instant::now();
        self.active_at = Some(now);
        if let Some(task) = self.tasks.get_mut(&id) {
            change(task);
            task.active_at = now;
            task.is_concurrent |= task.working + task.waiting > 1;
        }
    }

    /// Returns from when all handlers count as waiting, unless something happens. `None` if that must happen first.
    pub fn quiet_at(&self, awaits_messages: bool) -> Option<Instant> {
        let mut quiet_at = Instant::now();
        for task in self.tasks.values() {
            quiet_at = quiet_at.max(match task {
                Task { working: 1.., .. } => return None,
                Task {
                    waiting: 0,
                    is_message: true,
                    ..
                } if awaits_messages => return None,
                Task { waiting: 0, .. } => task.active_at + HOLD_TIME,
                Task {
                    is_concurrent: true, ..
                } => (task.active_at + CONCURRENT_SETTLE_TIME).max(self.active_at? + SETTLE_TIME),
                Task { .. } => self.active_at? + SETTLE_TIME,
            });
        }
        Some(quiet_at)
    }

    /// Whether a handler only sleeps, so that the clock moves on by itself. For a signal, it waits for the test.
    pub fn has_sleeper(&self) -> bool {
        let awaits_signal = |task| {
            self.timers
                .values()
                .any(|timer| timer.task == task && timer.signal.is_some())
        };
        self.timers
            .values()
            .any(|timer| timer.signal.is_none() && !awaits_signal(timer.task))
    }

    /// Moves the clock to the first timer, and ends it.
    pub fn fire_first(&mut self) {
        let Some((&key, timer)) = self.timers.first_key_value() else {
            return;
        };
        self.now_ms = self.now_ms.max(key.0);
        let outcome = match timer.signal {
            Some(_) => Err(Error::new(ErrorKind::Rejected, limits::TIMED_OUT)),
            None => Ok(Vec::new()),
        };
        self.end_timer(key, outcome);
    }

    pub fn end_timer(&mut self, key: TimerKey, outcome: Outcome) {
        if let Some(timer) = self.timers.remove(&key) {
            self.touch(timer.task, |task| task.waiting -= 1);
            let _ = timer.done.send(outcome);
        }
    }

    /// Returns the task that changes an entity.
    pub fn task_of(&self, entity: &str) -> Option<(u64, &Task)> {
        let found = self
            .tasks
            .iter()
            .find(|(_, task)| task.entity == entity && !task.is_read_only);
        found.map(|(id, task)| (*id, task))
    }

    /// Like [`Clock::cancel`]. Returns whether the request is running.
    pub fn cancel_request(&mut self, entity: &str, request_id: &str) -> bool {
        let running = self
            .task_of(entity)
            .filter(|(_, task)| task.request_id == request_id);
        let id = running.map(|(id, _)| id);
        id.inspect(|id| self.cancel(*id)).is_some()
    }

    /// Ends a task's sleeps and waits and cancels its callees, or else its next step.
    pub fn cancel(&mut self, id: u64) {
        let Some(task) = self.tasks.get_mut(&id).filter(|task| !task.was_cancelled) else {
            return;
        };
        task.was_cancelled = true;
        let entity = Some(task.entity.clone());
        let timers: Vec<TimerKey> = self
            .timers
            .iter()
            .filter(|(_, timer)| timer.task == id)
            .map(|(key, _)| *key)
            .collect();
        let is_callee = |task: &Task| task.caller == entity && task.waiting > 0;
        let callees: Vec<u64> = self
            .tasks
            .iter()
            .filter(|(_, task)| is_callee(task))
            .map(|(id, _)| *id)
            .collect();
        self.touch(id, |task| {
            task.is_cancelling = timers.is_empty() && callees.is_empty()
        });
        for key in timers {
            self.end_timer(key, Err(Error::new(ErrorKind::Rejected, limits::CANCELLED)));
        }
        callees.into_iter().for_each(|callee| self.cancel(callee));
    }
}
