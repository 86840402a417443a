//! The effects outside Holdfast that a member is performing. It does not stop before they have ended and their results are recorded,
//! because the next owner would repeat them.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// How long a stopping member tries to record a result, after the timeout of the last effect.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct RunningEffects {
    tracker: TaskTracker,
    last_deadline: Mutex<Option<Instant>>,
}

impl RunningEffects {
    /// Counts an effect until the result is dropped. In a member that is stopping it never returns, which leaves the effect to the
    /// next owner.
    pub(super) async fn begin(&self, deadline: Instant) -> TaskTrackerToken {
        let token = self.tracker.token();
        if self.tracker.is_closed() {
            drop(token);
            return std::future::pending().await;
        }
        let mut last_deadline = self.last_deadline.lock();
        *last_deadline = Some(deadline).max(*last_deadline);
        token
    }

    /// Lets no further effect begin, and waits for the running ones.
    pub(super) async fn finish(&self) {
        self.tracker.close();
        let last_deadline = *self.last_deadline.lock();
        if let Some(deadline) = last_deadline.filter(|_| !self.tracker.is_empty()) {
            tracing::info!(
                steps = self.tracker.len(),
                "waiting for running steps before stopping"
            );
            let _ = timeout_at(deadline.max(Instant::now()) + RECORD_TIMEOUT, self.tracker.wait()).await;
        }
    }
}
