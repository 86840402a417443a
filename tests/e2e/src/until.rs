//! Adapts [`Wait`] to end-to-end tests, which return a timeout as an error so that they can be retried.

use std::future::Future;
use std::time::Duration;

use anyhow::{Error, Result, anyhow};
use testkit::Wait;
use tokio::time::Instant;

/// The pause after the first checks.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// The pause that a long wait reaches if its checks take no time.
const CHEAP_CHECK_PAUSE: Duration = Duration::from_millis(50);
/// The pause that a long wait reaches if its checks are slow.
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The time after which [`until_conclusive`] gives up.
const ROUNDS_TIMEOUT: Duration = Duration::from_secs(120);

/// Polls `check` until it returns `Ok(Some(_))`. `what` completes the phrase "waiting until".
///
/// An error from `check` means "not yet"; the last one is included in the timeout error. Tests that time out
/// are retried, so a safety check inside `check` must use `assert!`, not `ensure!` or `bail!`.
pub async fn until<T, F, Fut>(what: &str, timeout: Duration, mut check: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<Option<T>>>,
{
    let started = Instant::now();
    let mut schedule = Wait::up_to(timeout).start();
    let mut last = String::from("not yet");
    loop {
        let check_started = Instant::now();
        match check().await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => {}
            Err(error) => last = format!("{error:#}"),
        }
        let pause = next_pause(started.elapsed(), check_started.elapsed());
        if !schedule.pause_for(pause).await {
            return Err(timeout_error(what, timeout, &last));
        }
    }
}

/// A short wait ends promptly. A long one spends a tenth of its time on checks, many of which start a process.
fn next_pause(waited: Duration, check_time: Duration) -> Duration {
    let longest = (9 * check_time).clamp(CHEAP_CHECK_PAUSE, MAX_PAUSE);
    (waited / 8).clamp(MIN_PAUSE, longest)
}

/// Repeats `round` until it returns `Ok(Some(_))`. A round returns `Ok(None)` if it has proved nothing, as when
/// an election has changed its premise. Unlike in [`until`], an error fails the test at once.
pub async fn until_conclusive<T>(what: &str, round: impl AsyncFnMut() -> Result<Option<T>>) -> Result<T> {
    let outcome = Wait::up_to(ROUNDS_TIMEOUT).every(MIN_PAUSE).poll(round).await?;
    outcome.ok_or_else(|| timeout_error(what, ROUNDS_TIMEOUT, "every round was inconclusive"))
}

fn timeout_error(what: &str, timeout: Duration, last: &str) -> Error {
    // `xtask retryable` recognises a timeout by the start of this text.
    anyhow!("deadline has elapsed after {timeout:?} ({last})").context(format!("waiting until {what}"))
}
