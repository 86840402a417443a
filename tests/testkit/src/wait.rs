//! Polls for a condition with a deadline, on the paused clock or the real one.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How long and how often to poll.
///
/// The last check begins after the deadline, so a wait does not fail merely because the process was paused.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    timeout: Duration,
    interval: Duration,
}

impl Wait {
    /// What [`eventually`] uses.
    pub const DEFAULT: Wait = Wait::up_to(Duration::from_secs(20));

    /// Polls every two milliseconds for `timeout`.
    pub const fn up_to(timeout: Duration) -> Wait {
        Wait {
            timeout,
            interval: Duration::from_millis(2),
        }
    }

    /// Sets the pause between two checks.
    pub const fn every(self, interval: Duration) -> Wait {
        Wait { interval, ..self }
    }

    /// Starts the wait, for a caller that makes the checks itself. The other methods take async closures, whose
    /// futures the compiler cannot always prove to be `Send`.
    pub fn start(self) -> Schedule {
        Schedule {
            deadline: Instant::now() + self.timeout,
            interval: self.interval,
            has_expired: false,
        }
    }

    /// Calls `attempt` until it succeeds. Returns its last error on timeout.
    pub async fn retry<T, E>(self, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> Result<T, E> {
        let mut schedule = self.start();
        loop {
            let result = attempt().await;
            if result.is_ok() || !schedule.pause().await {
                return result;
            }
        }
    }

    /// Calls `check` until it returns a value or fails. Returns `Ok(None)` on timeout.
    pub async fn poll<T, E>(
        self,
        mut check: impl AsyncFnMut() -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        let outcome = self.retry(async || check().await.transpose().ok_or(())).await;
        outcome.ok().transpose()
    }

    /// Like [`Wait::retry`], but panics on timeout. `what` completes the phrase "waiting until".
    pub async fn until_ok<T, E: Debug>(self, what: &str, attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
        match self.retry(attempt).await {
            Ok(value) => value,
            Err(error) => panic!(
                "timed out after {:?} waiting until {what}: {error:?}",
                self.timeout
            ),
        }
    }

    /// Waits until `holds` returns true, and panics on timeout.
    pub async fn until(self, what: &str, mut holds: impl AsyncFnMut() -> bool) {
        let outcome = self.retry(async || holds().await.then_some(()).ok_or(())).await;
        assert!(
            outcome.is_ok(),
            "timed out after {:?} waiting until {what}",
            self.timeout
        );
    }

    /// Like [`Wait::until`], for a thread outside any runtime.
    #[track_caller]
    #[expect(clippy::disallowed_methods, reason = "there is no runtime")]
    pub fn block_until(self, what: &str, mut holds: impl FnMut() -> bool) {
        let deadline = Instant::now() + self.timeout;
        loop {
            let is_last = Instant::now() >= deadline;
            if holds() {
                return;
            }
            assert!(
                !is_last,
                "timed out after {:?} waiting until {what}",
                self.timeout
            );
            std::thread::sleep(self.interval);
        }
    }
}

/// The pauses between the checks of one [`Wait`].
#[derive(Debug)]
pub struct Schedule {
    deadline: Instant,
    interval: Duration,
    has_expired: bool,
}

impl Schedule {
    /// Waits until the next check is due. Returns false instead if the previous one was the last.
    pub async fn pause(&mut self) -> bool {
        self.pause_for(self.interval).await
    }

    /// Like [`Schedule::pause`], with another interval.
    pub async fn pause_for(&mut self, interval: Duration) -> bool {
        if self.has_expired {
            return false;
        }
        sleep(interval).await;
        self.has_expired = Instant::now() >= self.deadline;
        true
    }
}

/// Waits until `holds` returns true, and panics after 20 seconds.
pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    Wait::DEFAULT.until(what, async || holds()).await;
}

/// Polls a condition for `time` and asserts that it always holds.
pub async fn holds_for(what: &str, time: Duration, mut holds: impl FnMut() -> bool) {
    let violation = Wait::up_to(time).retry(async || if holds() { Err(()) } else { Ok(()) });
    assert!(violation.await.is_err(), "condition no longer holds: {what}");
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn retry_returns_the_last_error_at_the_deadline() {
        let start = Instant::now();
        let wait = Wait::up_to(3 * SECOND).every(SECOND);
        let result: Result<(), _> = wait.retry(async || Err(start.elapsed())).await;
        assert_eq!(result, Err(3 * SECOND));
    }

    #[tokio::test(start_paused = true)]
    async fn check_that_outlasts_the_deadline_is_repeated() {
        let mut checks = 0;
        let slow = async || {
            crate::pass_time(2 * SECOND).await;
            checks += 1;
            checks == 2
        };
        Wait::up_to(SECOND).until("the second check", slow).await;
    }

    #[tokio::test(start_paused = true)]
    async fn poll_ends_with_a_value_an_error_or_a_timeout() {
        for result in [Ok(Some(1)), Err("failed"), Ok(None)] {
            let start = Instant::now();
            assert_eq!(Wait::up_to(SECOND).poll(async || result).await, result);
            assert_eq!(start.elapsed() >= SECOND, result == Ok(None));
        }
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "waiting until never")]
    async fn eventually_panics_on_timeout() {
        eventually("never", || false).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "no longer holds: early")]
    async fn holds_for_panics_on_a_violation() {
        let start = Instant::now();
        holds_for("early", 2 * SECOND, || start.elapsed() < SECOND).await;
    }
}
