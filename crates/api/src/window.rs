//! An AIMD-style limit on requests in flight, for a sender that cannot know its receiver's capacity.

use std::time::{Duration, Instant};

/// Rejections within this interval count as one, because they belong to requests that were sent together.
const DECREASE_INTERVAL: Duration = Duration::from_millis(20);

/// A congestion window.
///
/// - After a full window of accepted requests, the limit grows by one plus a sixteenth, provided that at least half of
///   it is in use.
/// - When a request is rejected for overload, the limit shrinks by an eighth, at most once in 20 ms and not below
///   [`Window::MIN_LIMIT`].
#[derive(Clone, Copy, Debug)]
pub struct Window {
    in_flight: usize,
    limit: usize,
    /// Requests that were accepted since the limit last changed.
    accepted: usize,
    last_decrease: Option<Instant>,
}

impl Window {
    /// No rejection shrinks the limit below this.
    pub const MIN_LIMIT: usize = 16;

    /// Returns an empty window.
    pub const fn new(limit: usize) -> Window {
        Window {
            in_flight: 0,
            limit,
            accepted: 0,
            last_decrease: None,
        }
    }

    /// Takes a slot, or returns false if there is none. [`Window::release`] must follow.
    pub fn try_acquire(&mut self) -> bool {
        let has_room = self.in_flight < self.limit;
        self.in_flight += usize::from(has_room);
        has_room
    }

    /// Frees a slot.
    pub fn release(&mut self) {
        self.in_flight -= 1;
    }

    /// Records that a request was accepted.
    pub fn accepted(&mut self) {
        self.accepted += 1;
        // A mostly unused window is no evidence that the receiver could handle more.
        if self.accepted >= self.limit && 2 * self.in_flight >= self.limit {
            self.accepted = 0;
            self.limit += 1 + self.limit / 16;
        }
    }

    /// Records that a request was rejected for overload.
    pub fn rejected(&mut self, now: Instant) {
        let is_recent = |decreased_at| now.saturating_duration_since(decreased_at) < DECREASE_INTERVAL;
        if !self.last_decrease.is_some_and(is_recent) {
            self.last_decrease = Some(now);
            self.accepted = 0;
            self.limit = (self.limit - self.limit.div_ceil(8)).max(Window::MIN_LIMIT);
        }
    }

    /// The number of slots in use.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The number of slots.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Replaces the limit.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }
}
