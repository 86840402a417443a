//! Retries with exponential backoff and jitter. Permanent errors are never retried.

use std::time::Duration;

use env::Rng;
use holdfast_api::Backoff;
use tokio::time::Instant;

use crate::config::Config;
use crate::error::Cause;
use crate::permit::{Permit, Permits, QueuePosition};

/// Retry state of one request.
pub struct Retry<'a> {
    rng: &'a dyn Rng,
    config: &'a Config,
    /// Start of the retry budget: the time of the first failure, shifted by the time spent waiting for
    /// permits.
    budget_start: Option<Instant>,
    backoff: Backoff,
    /// Four times as long as `backoff`, up to the same maximum.
    throttled_backoff: Backoff,
}

impl<'a> Retry<'a> {
    /// Creates the state before the first try.
    pub fn new(rng: &'a dyn Rng, config: &'a Config) -> Retry<'a> {
        let initial = Duration::from_millis(config.retry_initial_ms);
        let max = Duration::from_millis(config.retry_max_ms);
        Retry {
            rng,
            config,
            budget_start: None,
            backoff: Backoff::new(initial, max),
            throttled_backoff: Backoff::new(4 * initial, max),
        }
    }

    /// Excludes time spent waiting for a permit from the budget, since nothing was tried during it.
    fn extend_budget(&mut self, waited: Duration) {
        if let Some(failed) = &mut self.budget_start {
            *failed += waited;
        }
    }

    /// Acquires the permit for the next try, and returns how long that took.
    pub async fn permit(&mut self, permits: &Permits, position: QueuePosition) -> (Permit, Duration) {
        let start = Instant::now();
        let permit = permits.acquire(position).await;
        let waited = start.elapsed();
        self.extend_budget(waited);
        (permit, waited)
    }

    /// Backs off before the next try. Returns `false` immediately if the error is permanent or the budget is
    /// spent.
    pub async fn back_off(&mut self, cause: &Cause) -> bool {
        let random = self.rng.next_u64();
        let normal = self.backoff.next_delay_with(random);
        let throttled = self.throttled_backoff.next_delay_with(random);
        let wait = if *cause == Cause::Throttled {
            throttled
        } else {
            normal
        };
        let budget = Duration::from_millis(self.config.retry_budget_ms);
        let failed = *self.budget_start.get_or_insert_with(Instant::now);
        if !cause.is_transient() || failed.elapsed() + wait > budget {
            return false;
        }
        tokio::time::sleep(wait).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use env::SeededRng;

    #[tokio::test(start_paused = true)]
    async fn permit_wait_does_not_consume_budget() {
        let config = Config::default();
        let rng = SeededRng::new(1);
        let mut retry = Retry::new(&rng, &config);
        let long = Duration::from_millis(config.retry_budget_ms + 60_000);
        for _ in 0..3 {
            tokio::time::advance(long).await;
            retry.extend_budget(long);
            assert!(retry.back_off(&Cause::Unavailable).await);
        }
        tokio::time::advance(long).await;
        assert!(!retry.back_off(&Cause::Unavailable).await);
    }

    #[tokio::test(start_paused = true)]
    async fn retries_stop_at_budget_and_skip_permanent_errors() {
        let config = Config::default();
        let rng = SeededRng::new(1);
        let started = Instant::now();
        let mut retry = Retry::new(&rng, &config);
        assert!(!retry.back_off(&Cause::Credentials).await);
        let mut tries = 0;
        while retry.back_off(&Cause::Unavailable).await {
            tries += 1;
        }
        assert!((12..40).contains(&tries), "{tries}");
        assert!(started.elapsed() <= Duration::from_millis(config.retry_budget_ms));
    }
}
