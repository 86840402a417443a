//! Fan-out of the live events of one key space to the watch streams on this node.
//!
//! Thousands of watches may match one write, and the apply thread must not wait for any of them. It therefore
//! only appends to a queue that has its own lock. A dispatch task moves the queued revisions into a ring
//! buffer, matches them against the index, and puts one shared batch per selector into the streams' inboxes.
//!
//! ```text
//!  apply (or another node) ──push──► ring ──dispatch──► inboxes of streams ──► responses
//!                                     ▲
//!                                     └── join: replay from the ring, or read history first
//! ```
//!
//! The feed may drop revisions: when an inbox or the queue overflows, when the replica's state is replaced,
//! or when the origin changes. It then records the first missed revision in the inbox, and the stream catches
//! up from history and joins again. After a restart the feed's *head*, its latest revision, is unknown until
//! the driver calls [`Feed::start_at`], and no watch can join.
//!
//! Invariant: a watch that joined at `next` receives every matching event of revisions `>= next` exactly
//! once, unless its stream's inbox reports the first revision that it missed. `watch::tests` checks this.

mod state;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use types::{PartitionId, limits};

use crate::event::{EncodedRevision, EventBatch};
use crate::inbox::Inbox;
use crate::index::Selector;
use crate::leader_probe::LeaderProbe;

use state::{FeedState, Subscriber};

/// Identifies a stream within a feed.
pub type StreamId = u64;

/// Where a feed's events come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Origin {
    /// Not determined yet.
    #[default]
    None,
    /// The replica on this node.
    Local,
    /// A proxy stream from another node.
    Remote,
}

/// The result of [`Feed::join`].
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "values are short-lived and stay on the stack"
)]
pub enum JoinResult {
    /// The watches have joined. The caller sends `batch`, and later events arrive in the inbox.
    Live {
        /// Matching events replayed from the ring.
        batch: Option<EventBatch>,
        /// The first revision that the replay does not cover.
        next: i64,
    },
    /// The first requested revision is not in the ring, so the caller must read history.
    Behind,
    /// The feed's head is not known yet. The inbox is woken once it is.
    NotReady,
}

/// The recent revisions of one key space and the watches that are subscribed to new ones.
#[derive(Debug, Default)]
pub struct Feed {
    /// Revisions that were pushed but are not in the ring yet. This is the only lock that [`Feed::push`]
    /// takes.
    incoming: Mutex<PushQueue>,
    state: Mutex<FeedState>,
    pushed: Notify,
    /// Notifies the driver that the feed was restarted.
    pub reset: Notify,
    /// Tracks when the partition's leader last responded.
    pub leader_probe: LeaderProbe,
    /// Set when the namespace is deleted.
    closed: AtomicBool,
    /// The partition that holds the key space.
    partition: AtomicU32,
}

#[derive(Debug, Default)]
struct PushQueue {
    /// Only revisions from this origin are queued. Others could evict them without leaving a detectable gap.
    origin: Origin,
    revisions: Vec<(Origin, EncodedRevision)>,
    size_bytes: usize,
}

impl PushQueue {
    fn take(&mut self) -> Vec<(Origin, EncodedRevision)> {
        self.size_bytes = 0;
        std::mem::take(&mut self.revisions)
    }
}

impl Feed {
    /// Locks the state and moves all queued revisions into it. This lock is held during dispatch, so
    /// [`Feed::push`] does not take it.
    fn lock(&self) -> MutexGuard<'_, FeedState> {
        let mut state = self.state.lock();
        let incoming = self.incoming.lock().take();
        for (origin, revision) in incoming {
            state.append(origin, revision);
        }
        state
    }

    /// Registers a stream's inbox and returns the stream's id.
    pub fn attach(&self, inbox: Arc<Inbox>) -> StreamId {
        let mut state = self.lock();
        state.next_stream += 1;
        let stream = state.next_stream;
        let groups = HashSet::new();
        state.streams.insert(stream, Subscriber { inbox, groups });
        stream
    }

    /// Removes a stream and its watches.
    pub fn detach(&self, stream: StreamId) {
        let mut state = self.lock();
        state.leave_all(stream);
        state.streams.remove(&stream);
    }

    /// Removes a stream's watches from all groups.
    pub fn leave_all(&self, stream: StreamId) {
        self.lock().leave_all(stream);
    }

    /// Removes one watch from its group.
    pub fn leave(&self, stream: StreamId, selector: &Selector, token: u64) {
        self.lock().leave(stream, selector, token);
    }

    /// The partition whose local replica may push events.
    pub fn partition(&self) -> PartitionId {
        PartitionId(self.partition.load(Ordering::Acquire))
    }

    /// Sets that partition. Revisions that it has applied before must be covered by a restart.
    pub fn set_partition(&self, partition: PartitionId) {
        self.partition.store(partition.0, Ordering::Release);
    }

    /// Sets the origin. A change of origin restarts the feed, as in [`Feed::restart`].
    pub fn set_origin(&self, origin: Origin) {
        let mut state = self.lock();
        // Revisions pushed before this point are covered by the starting revision that the driver reads next.
        self.incoming.lock().origin = origin;
        if state.origin != origin {
            state.origin = origin;
            state.restart();
        }
    }

    /// Discards the buffered revisions because later ones may not follow them contiguously, for example after
    /// a snapshot was installed. All watches resume from history, and the head becomes unknown.
    pub fn restart(&self) {
        self.lock().restart();
        self.reset.notify_one();
    }

    /// Ends all streams because the namespace was deleted.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        for member in self.lock().streams.values() {
            member.inbox.notify();
        }
    }

    /// Whether [`Feed::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Returns the number of restarts so far.
    pub fn epoch(&self) -> u64 {
        self.lock().epoch
    }

    /// Like [`Feed::restart`], but only if the origin is the local replica.
    pub fn restart_local(&self) {
        let mut state = self.lock();
        if state.origin == Origin::Local {
            state.restart();
        }
        drop(state);
        self.reset.notify_one();
    }

    /// Sets the head: the origin has applied everything up to `revision` and will push all later revisions.
    /// `epoch` must be read before `revision`. The call is ignored if the feed has restarted since then.
    pub fn start_at(&self, revision: i64, epoch: u64) {
        let mut state = self.lock();
        if state.epoch == epoch && state.head.is_none() {
            state.start_at(revision);
            self.pushed.notify_one();
        }
    }

    /// Returns the latest revision, if it is known.
    pub fn head(&self) -> Option<i64> {
        self.lock().head
    }

    /// Queues the next revision. It is ignored if it is a duplicate or `origin` is not the feed's origin. If
    /// it follows a gap, all watches resume from history.
    pub fn push(&self, origin: Origin, revision: EncodedRevision) {
        let mut incoming = self.incoming.lock();
        if incoming.origin != origin {
            return;
        }
        incoming.size_bytes += revision.size_bytes();
        if incoming.size_bytes > limits::WATCH_RING_BYTES {
            // Dispatch has fallen too far behind. The resulting gap makes all watches resume from history.
            incoming.revisions.clear();
            incoming.size_bytes = revision.size_bytes();
        }
        incoming.revisions.push((origin, revision));
        drop(incoming);
        self.pushed.notify_one();
    }

    /// Adds a stream's watches to the group of `selector`, provided that revision `next` is in the ring or
    /// has not been dispatched yet.
    pub fn join(&self, stream: StreamId, selector: &Selector, tokens: &[u64], next: i64) -> JoinResult {
        let mut state = self.lock();
        if state.head.is_none() {
            return JoinResult::NotReady;
        }
        let mut batch = None;
        let mut resume_at = next;
        if next <= state.dispatched {
            if state.ring.first().is_none_or(|first| first > next) {
                return JoinResult::Behind;
            }
            let mut matching = EventBatch::default();
            for revision in state
                .ring
                .since(next)
                .take_while(|r| r.revision <= state.dispatched)
            {
                for (n, event) in revision.events.iter().enumerate() {
                    if selector.matches(event.key()) {
                        matching.push(revision, n);
                    }
                }
            }
            resume_at = state.dispatched + 1;
            batch = (!matching.is_empty()).then_some(matching);
        }
        state.join(stream, selector, tokens);
        JoinResult::Live {
            batch,
            next: resume_at,
        }
    }

    /// Delivers the pushed revisions to the inboxes. Returns the number of watches that had matching events.
    pub fn dispatch(&self) -> usize {
        self.lock().dispatch()
    }

    /// Returns the latest dispatched revision, provided that the stream has drained its inbox and missed
    /// nothing.
    pub fn progress(&self, inbox: &Inbox) -> Option<i64> {
        let mut state = self.lock();
        state.head?;
        state.dispatch();
        inbox.is_drained().then_some(state.dispatched)
    }

    /// Dispatches after each push and never returns. It sleeps after a large fan-out, so that one response
    /// carries several revisions and dispatch uses only a small share of the CPU.
    pub async fn run_dispatch(&self) {
        loop {
            self.pushed.notified().await;
            let matched_watches = self.dispatch();
            let delay = DISPATCH_DELAY_PER_WATCH
                .saturating_mul(u32::try_from(matched_watches).unwrap_or(u32::MAX))
                .min(MAX_DISPATCH_DELAY);
            if delay >= MIN_DISPATCH_DELAY {
                tokio::time::sleep(delay).await;
            }
        }
    }
}

/// About ten times the cost of delivering an event to one watch, which limits fan-out to a tenth of a CPU.
const DISPATCH_DELAY_PER_WATCH: Duration = Duration::from_micros(50);
/// Shorter delays are skipped.
const MIN_DISPATCH_DELAY: Duration = Duration::from_millis(1);
const MAX_DISPATCH_DELAY: Duration = Duration::from_millis(40);

#[cfg(test)]
mod tests;
