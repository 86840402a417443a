//! A handler's waits for signals, its patches and its progress.

use super::Journal;
use crate::error::{Outcome, from_response};
use crate::replay::{Branch, RULES, marker};
use crate::v1;
use std::time::Duration;
use tokio::time::sleep;

/// How often a wait looks for its signal while other steps keep the handler in memory.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Journal {
    /// Only the controllers end a wait, so that a signal and the timeout cannot both win.
    pub(crate) async fn wait_for(&self, asked: v1::JournalStep) -> Outcome {
        self.state.lock().uses_signals = true;
        let wait = async {
            // A recorded wait is not committed again yet. The rerun may be about to abandon it, and it would take a signal.
            let mut step = match self.claim(&asked) {
                Some(step) => step,
                None => self.begin(asked).await?.step,
            };
            while step.result.is_none() {
                let waiting = self.activity(Some(step.number));
                sleep(POLL_INTERVAL).await;
                while !self.state.lock().is_working() {
                    sleep(POLL_INTERVAL).await;
                }
                drop(waiting);
                step = self.submit(step, false).await?;
            }
            self.await_turn(step.number).await;
            self.renew(&step);
            let outcome = from_response(step.result.unwrap_or_default());
            self.state.lock().has_seen_error |= outcome.is_err();
            outcome
        };
        self.perform(wait).await
    }

    /// A marker is committed with the next step.
    pub(crate) fn patched(&self, name: &str, is_deprecated: bool) -> bool {
        let mut state = self.state.lock();
        let branch = state.replay.branch(name);
        state.uses_signals |= branch != Branch::Old && name != RULES;
        if branch == Branch::Unmarked && self.is_recorded {
            state.add_marker(marker(name, is_deprecated));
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

    pub(crate) fn allow_cancel(&self) {
        self.state.lock().has_seen_error = false;
    }
}
