//! A handler's waits for signals, its patches, its readings of the clock and its progress.

use super::Journal;
use crate::error::{Outcome, from_response};
use crate::replay::{Branch, marker};
use crate::v1;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

/// How often a wait looks for its signal while other steps keep the handler in memory.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Journal {
    /// Only the controllers end a wait, so that a signal and the timeout cannot both win.
    pub(crate) async fn wait_for(&self, asked: v1::JournalStep) -> Outcome {
        let wait = async {
            // A recorded wait is not committed again yet. The rerun may be about to abandon it, and it would take a signal.
            let step = match self.claim(&asked) {
                Some(step) => step,
                None => self.begin(asked).await?.step,
            };
            self.await_result(step).await
        };
        self.perform(wait).await
    }

    /// Waits until the controllers have given a recorded step its result. A handler that does nothing else is suspended instead.
    pub(super) async fn await_result(&self, mut step: v1::JournalStep) -> Outcome {
        while step.result.is_none() {
            let waiting = self.activity(Some(step.number));
            sleep(POLL_INTERVAL).await;
            while !self.state.lock().is_working() {
                sleep(POLL_INTERVAL).await;
            }
            drop(waiting);
            step = self.submit(step, false, None).await?;
        }
        self.await_turn(step.number).await;
        self.renew(&step);
        let outcome = from_response(step.result.unwrap_or_default());
        self.state.lock().has_seen_error |= outcome.is_err();
        outcome
    }

    /// Returns the recorded reading of the clock, or else records this one.
    pub(crate) fn observe(&self, reading: v1::JournalStep) -> Option<v1::JournalStep> {
        let recorded = self.claim(&reading);
        if recorded.is_none() && self.is_recorded {
            self.state.lock().add_observation(reading);
        }
        recorded
    }

    pub(crate) fn times(&self) -> BTreeMap<String, u64> {
        self.state.lock().replay.times()
    }

    /// A marker is committed with the next step.
    pub(crate) fn patched(&self, name: &str, is_deprecated: bool) -> bool {
        let mut state = self.state.lock();
        let branch = state.replay.branch(name);
        if branch == Branch::Unmarked && self.is_recorded {
            state.add_unawaited(marker(name, is_deprecated), None);
        }
        drop(state);
        self.changed.notify_waiters();
        branch != Branch::Old
    }

    pub(crate) fn marked_patches(&self) -> Option<Vec<String>> {
        self.state.lock().replay.marked_patches()
    }

    pub(crate) fn set_progress(&self, progress: Vec<u8>) {
        self.state.lock().progress = Some(progress);
    }

    /// Whether a cancellation may end the next step. It may not while the handler is presumably compensating.
    pub(crate) fn is_cancellable(&self) -> bool {
        !self.state.lock().has_seen_error
    }

    pub(crate) fn allow_cancel(&self) {
        self.state.lock().has_seen_error = false;
    }
}
