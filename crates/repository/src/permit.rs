//! A resizable priority semaphore that limits concurrent snapshot work on a node.
//!
//! The limit follows foreground load (see `aimd`), so it can change at any time. Lowering it revokes nothing:
//! no permit is granted until usage is below the new limit.
//!
//! Manual work goes before scheduled work, and within each class the oldest goes first. So that scheduled
//! work cannot starve, it gets every fifth permit while both classes are waiting.
//!
//! A permit is a guard that is released on drop, including on panic and cancellation, and a cancelled waiter
//! leaves the queue. To avoid deadlock, never wait for a permit while holding one from the same semaphore.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Consecutive permits granted to manual work before waiting scheduled work gets one.
const MAX_MANUAL_STREAK: u32 = 4;

/// The range within which a permit limit adapts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PermitBounds {
    /// The limit under heavy load. It drops further, to zero, only when the disk is low on space.
    pub min: usize,
    /// The limit on an otherwise idle node.
    pub max: usize,
}

/// The priority class of snapshot work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Requested by an operator.
    Manual,
    /// Started by a schedule.
    Scheduled,
}

/// Determines a waiter's order in the permit queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueuePosition {
    /// The priority class.
    pub priority: Priority,
    /// When the work became due, in milliseconds on a clock shared by all waiters. The lowest goes first.
    pub since_ms: u64,
    /// Tie-breaker, lowest first, so that uploads complete one by one instead of all at the end.
    pub number: u64,
}

impl QueuePosition {
    /// The front of the queue.
    pub const FIRST: QueuePosition = QueuePosition {
        priority: Priority::Manual,
        since_ms: 0,
        number: 0,
    };
}

/// Current usage of a semaphore, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PermitStats {
    /// The current limit.
    pub limit: usize,
    /// Permits that are held.
    pub in_use: usize,
    /// Number of waiters.
    pub waiting: usize,
}

/// Orders waiters by due time, then tie-breaker, then arrival.
type QueueKey = (u64, u64, u64);

#[derive(Default)]
struct State {
    limit: usize,
    in_use: usize,
    next: u64,
    manual_streak: u32,
    manual: BTreeMap<QueueKey, oneshot::Sender<Permit>>,
    scheduled: BTreeMap<QueueKey, oneshot::Sender<Permit>>,
}

impl State {
    fn queue(&mut self, priority: Priority) -> &mut BTreeMap<QueueKey, oneshot::Sender<Permit>> {
        match priority {
            Priority::Manual => &mut self.manual,
            Priority::Scheduled => &mut self.scheduled,
        }
    }

    /// Dequeues the next waiter if a permit is available, and counts that permit as in use.
    fn pop(&mut self) -> Option<oneshot::Sender<Permit>> {
        if self.in_use >= self.limit {
            return None;
        }
        let scheduled_now = self.manual.is_empty() || self.manual_streak >= MAX_MANUAL_STREAK;
        let next = if scheduled_now && let Some((_, next)) = self.scheduled.pop_first() {
            self.manual_streak = 0;
            next
        } else {
            let (_, next) = self.manual.pop_first()?;
            self.manual_streak = if self.scheduled.is_empty() {
                0
            } else {
                self.manual_streak + 1
            };
            next
        };
        self.in_use += 1;
        Some(next)
    }
}

/// A resizable priority semaphore. Clones share the same permits.
#[derive(Clone)]
pub struct Permits(Arc<Mutex<State>>);

/// A permit, released on drop.
pub struct Permit(Option<Permits>);

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(permits) = self.0.take() {
            permits.0.lock().in_use -= 1;
            permits.grant();
        }
    }
}

/// Removes a waiter from the queue if its `acquire` future is dropped.
struct Waiter<'a> {
    permits: &'a Permits,
    priority: Priority,
    key: QueueKey,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let sender = self.permits.0.lock().queue(self.priority).remove(&self.key);
        // Drop the sender outside the lock, because that can wake a task.
        drop(sender);
    }
}

impl Permits {
    /// Creates a semaphore with `limit` permits.
    pub fn new(limit: usize) -> Permits {
        Permits(Arc::new(Mutex::new(State {
            limit,
            ..State::default()
        })))
    }

    /// Changes the limit. Permits already granted stay valid, even if they exceed it.
    pub fn resize(&self, limit: usize) {
        self.0.lock().limit = limit;
        self.grant();
    }

    /// Waits for a permit.
    pub async fn acquire(&self, position: QueuePosition) -> Permit {
        let (sender, receiver) = oneshot::channel();
        let waiter = {
            let mut state = self.0.lock();
            state.next += 1;
            let key = (position.since_ms, position.number, state.next);
            state.queue(position.priority).insert(key, sender);
            Waiter {
                permits: self,
                priority: position.priority,
                key,
            }
        };
        self.grant();
        let permit = receiver
            .await
            .expect("a waiter stays queued until it gets a permit");
        drop(waiter);
        permit
    }

    /// Returns the current usage.
    pub fn stats(&self) -> PermitStats {
        let state = self.0.lock();
        PermitStats {
            limit: state.limit,
            in_use: state.in_use,
            waiting: state.manual.len() + state.scheduled.len(),
        }
    }

    fn grant(&self) {
        loop {
            let Some(next) = self.0.lock().pop() else { return };
            if let Err(mut unclaimed) = next.send(Permit(Some(self.clone()))) {
                // The waiter was just cancelled. Release by hand, so that `Drop` does not recurse into this
                // loop.
                unclaimed.0 = None;
                self.0.lock().in_use -= 1;
            }
        }
    }
}

#[cfg(test)]
mod tests;
