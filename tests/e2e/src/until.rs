//! Polls for a condition with a deadline, so that tests never rely on fixed sleeps.

use std::future::Future;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Polls `check` until it returns `Ok(Some(_))`. `what` completes the phrase "waiting until".
///
/// An error from `check` means "not yet"; the last one is included in the timeout error. Tests that time out
/// are retried, so a safety check inside `check` must use `assert!`, not `ensure!` or `bail!`.
pub async fn until<T, F, Fut>(what: &str, timeout: Duration, mut check: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<Option<T>>>,
{
    let deadline = Instant::now() + timeout;
    let mut ticker = interval(Duration::from_millis(50));
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = String::from("not yet");
    while Instant::now() < deadline {
        match check().await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => {}
            Err(error) => last = format!("{error:#}"),
        }
        ticker.tick().await;
    }
    // `xtask retryable` recognises a timeout by the start of this text.
    Err(anyhow!("deadline has elapsed after {timeout:?} ({last})").context(format!("waiting until {what}")))
}
