//! Exponential backoff with jitter, so that clients that failed together do not retry together.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The delays between retries. The limit starts at `initial` and doubles up to `max`, and each delay is a random time
/// between half of the limit and the limit.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    limit: Duration,
}

impl Backoff {
    /// Returns a backoff that has not been used yet.
    pub const fn new(initial: Duration, max: Duration) -> Backoff {
        Backoff {
            initial,
            max,
            limit: initial,
        }
    }

    /// Returns the next delay.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_with(RandomState::new().hash_one(()))
    }

    /// Returns the next delay, with the jitter taken from `random`, for callers that must be reproducible.
    pub fn next_delay_with(&mut self, random: u64) -> Duration {
        let limit = self.limit.min(self.max);
        self.limit = limit.saturating_mul(2);
        limit - (limit / 2).mul_f64(random as f64 / u64::MAX as f64)
    }

    /// Starts again from the initial delay.
    pub fn reset(&mut self) {
        self.limit = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        for (random, expected) in [
            (0, [100, 200, 400, 500, 500]),
            (u64::MAX, [50, 100, 200, 250, 250]),
        ] {
            let mut backoff = BACKOFF;
            assert_eq!(
                [(); 5].map(|()| backoff.next_delay_with(random).as_millis()),
                expected
            );
            backoff.reset();
            assert_eq!(backoff.next_delay_with(random).as_millis(), expected[0]);
        }
    }

    #[test]
    fn callers_get_different_delays() {
        let delays = [BACKOFF; 8].map(|mut backoff| backoff.next_delay());
        assert!(delays.iter().any(|delay| *delay != delays[0]), "{delays:?}");
    }
}
