//! Retry budget. It keeps retries from multiplying the load on instances that are already overloaded.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Tokens per retry. Each request earns one token, so a fifth of all requests can be retried.
const RETRY_COST: u32 = 5;
/// Bucket capacity: enough to retry the burst of requests that fail when instances die.
const MAX_TOKENS: u32 = 1000 * RETRY_COST;

/// A token bucket that requests fill and retries drain.
#[derive(Debug)]
pub struct RetryBudget(AtomicU32);

impl Default for RetryBudget {
    fn default() -> RetryBudget {
        RetryBudget(AtomicU32::new(MAX_TOKENS))
    }
}

impl RetryBudget {
    /// Earns a token for a new request.
    pub fn deposit(&self) {
        // The bucket is almost always full. Checking first avoids writing a cache line that all threads read.
        if self.0.load(Relaxed) < MAX_TOKENS {
            self.0.fetch_add(1, Relaxed);
        }
    }

    /// Takes the tokens for one retry. Returns false if there are not enough.
    pub fn spend(&self) -> bool {
        self.0
            .fetch_update(Relaxed, Relaxed, |left| left.checked_sub(RETRY_COST))
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_are_limited_to_a_fifth_after_the_burst() {
        let budget = RetryBudget::default();
        budget.deposit();
        let saved = std::iter::repeat_with(|| budget.spend())
            .take_while(|may| *may)
            .count();
        assert_eq!(saved, 1000);
        let repeated = (0..100).filter(|_| {
            budget.deposit();
            budget.spend()
        });
        assert_eq!(repeated.count(), 20);
    }
}
