//! A handler's effects outside Holdfast.

use super::{Begun, Journal};
use crate::error::{Outcome, from_response};
use crate::steps::{RunOptions, ended, execute};
use crate::{Error, Router, v1};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longer timeouts of a step are shortened to this, so that a deadline cannot overflow.
const MAX_STEP_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// How often a step asks the controllers for a permit that other members hold.
const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Journal {
    /// Performs an effect outside Holdfast, unless its result is recorded. `action` gets its idempotency key and its timeout.
    pub(crate) async fn run<F: Future<Output = Outcome>>(
        &self,
        mut asked: v1::JournalStep,
        options: RunOptions,
        mut action: impl FnMut(String, Duration) -> F,
    ) -> Outcome {
        let limit = options
            .timeout
            .unwrap_or(self.runtime.handler_timeout)
            .min(MAX_STEP_TIMEOUT);
        if let Some(keys) = self.keys.get() {
            let compares_arguments = self.is_durable || self.state.lock().replay.has_rules();
            asked.request_id = keys.for_effect(&asked, compares_arguments);
        }
        if let Some(concurrency) = options.concurrency {
            asked.concurrency = concurrency;
            asked.delay_ms = crate::entity::millis(limit);
        }
        let run = async {
            let mut tries = 0;
            loop {
                let mut begun = self.begin(self.next_try(&asked, tries, options.attempts)).await?;
                if !begun.step.request_id.is_empty() {
                    asked.request_id.clone_from(&begun.step.request_id);
                }
                let outcome = match begun.step.result.take() {
                    Some(result) => from_response(result),
                    None => {
                        let _working = self.activity(None);
                        let _unfinished = self.runtime.effects.begin(Instant::now() + limit).await;
                        let _executing = self.count(|state| &mut state.executing);
                        let outcome = execute(action(asked.request_id.clone(), limit), limit, options).await;
                        self.record(begun.step.number, outcome).await.ok_or_else(ended)?
                    }
                };
                if let Some(outcome) = self.settle(begun, outcome, tries).await {
                    return outcome;
                }
                tries += 1;
            }
        };
        self.perform(run).await
    }

    /// Commits an effect whose concurrency is limited, until the controllers let it run.
    pub(super) async fn begin_with_permit(
        &self,
        step: v1::JournalStep,
        is_new: bool,
    ) -> Result<Begun<'_>, Error> {
        let _working = self.activity(None);
        let _throttled = self.count(|state| &mut state.throttled);
        let permit = self.runtime.permits.acquire(&step.method, step.concurrency).await;
        let mut step = self.submit(step, is_new, None).await?;
        while step.concurrency > 0 {
            sleep(PERMIT_POLL_INTERVAL).await;
            step = self.submit(step, false, None).await?;
        }
        Ok(Begun {
            step,
            is_new,
            _call_permit: None,
            _run_permit: Some(permit),
        })
    }

    pub(crate) fn router_for(&self, application: &str) -> Router {
        self.runtime.router_for(application)
    }
}
