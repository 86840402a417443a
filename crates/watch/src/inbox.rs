//! Bounded queue of events for one watch stream. When it is full, it drops all further deliveries and records
//! the first missed revision. The stream then reads those events from history at its own pace.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use types::limits;

use crate::event::EventBatch;

/// A batch of events for the watches of one stream that share a selector.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// Shared by all watches with the same selector, on this stream and on others.
    pub batch: Arc<EventBatch>,
    /// The tokens of the receiving watches.
    pub tokens: Arc<Vec<u64>>,
}

/// The result of [`Inbox::take`].
#[derive(Debug)]
pub enum InboxItem {
    /// The next delivery.
    Delivery(Delivery),
    /// All queued deliveries have been taken, and the events from this revision on were dropped.
    Missed(i64),
    /// Nothing is queued and nothing was dropped.
    Empty,
}

/// The queue of deliveries for one stream.
#[derive(Debug, Default)]
pub struct Inbox {
    state: Mutex<InboxState>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct InboxState {
    deliveries: VecDeque<Delivery>,
    size_bytes: usize,
    missed_from: Option<i64>,
}

impl Inbox {
    /// Queues a delivery that covers revisions starting at `from`. If the inbox is full, records `from` as
    /// the first missed revision instead.
    pub fn push(&self, delivery: Delivery, from: i64) {
        let mut state = self.state.lock();
        if state.missed_from.is_some() {
            return;
        }
        let size_bytes = delivery.batch.size_bytes();
        let full = state.deliveries.len() >= limits::WATCH_STREAM_BUFFER
            || (state.size_bytes + size_bytes > limits::WATCH_RING_BYTES && !state.deliveries.is_empty());
        if full {
            state.missed_from = Some(from);
        } else {
            state.size_bytes += size_bytes;
            state.deliveries.push_back(delivery);
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Records that events from revision `from` on will not be delivered, unless an earlier miss is recorded.
    pub fn mark_missed(&self, from: i64) {
        self.state.lock().missed_from.get_or_insert(from);
        self.wake.notify_one();
    }

    /// Takes the oldest delivery. A miss is reported only after all queued deliveries.
    pub fn take(&self) -> InboxItem {
        let mut state = self.state.lock();
        match (state.deliveries.pop_front(), state.missed_from) {
            (Some(delivery), _) => {
                state.size_bytes = state.size_bytes.saturating_sub(delivery.batch.size_bytes());
                InboxItem::Delivery(delivery)
            }
            (None, Some(from)) => InboxItem::Missed(from),
            (None, None) => InboxItem::Empty,
        }
    }

    /// Makes the inbox accept deliveries again. The stream must have left all groups first.
    pub fn clear_missed(&self) {
        self.state.lock().missed_from = None;
    }

    /// Whether nothing is queued and nothing was missed.
    pub fn is_drained(&self) -> bool {
        let state = self.state.lock();
        state.deliveries.is_empty() && state.missed_from.is_none()
    }

    /// Wakes the stream without queueing a delivery.
    pub fn notify(&self) {
        self.wake.notify_one();
    }

    /// Waits until the stream may have work to do.
    pub async fn notified(&self) {
        self.wake.notified().await;
    }
}
