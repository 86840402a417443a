//! Readiness probes: checks an instance periodically and reports changes.

mod check;
mod streak;

use std::time::Duration;

use env::Env;
use prometheus_client::metrics::counter::Counter;
use proto::v1::Probe;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use types::limits::SERVICE_TEXT_BYTES;

use crate::docker::RunningContainer;
pub use check::ProbeTarget;
use streak::Streak;

/// Minimum time between two reports that differ only in the reason, which may include a timestamp.
const REASON_INTERVAL: Duration = Duration::from_secs(5);

/// Time between an image's health checks until one has passed, in milliseconds.
const STARTING_PERIOD_MS: u64 = 1000;

/// Whether an instance is ready. The error is the reason why it is not, or empty before the first check.
pub type Readiness = Result<(), String>;

/// Probes an instance forever, and calls `report` whenever its readiness or the reason changes.
///
/// If `just_started`, the instance begins as not ready and gets its initial delay. Otherwise it may have been
/// ready for a long time, so nothing is reported until the probe reaches a verdict.
pub async fn watch<T>(
    env: Env,
    probe: Probe,
    target: ProbeTarget,
    just_started: bool,
    failures: Counter,
    report: impl Fn(Readiness) -> T,
) where
    T: Future<Output = ()>,
{
    let limit = Duration::from_millis(probe.timeout_ms.max(1));
    let mut streak = Streak::new(&probe, just_started);
    if just_started {
        sleep(Duration::from_millis(probe.initial_delay_ms)).await;
    }
    let mut ticks = interval(Duration::from_millis(probe.period_ms.max(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reported: Option<(Readiness, Instant)> = None;
    loop {
        ticks.tick().await;
        let mut result = check::run(&env, &probe, &target, limit).await;
        if let Err(reason) = &mut result {
            *reason = target.redactor.text(reason);
            reason.truncate(reason.floor_char_boundary(SERVICE_TEXT_BYTES));
            failures.inc();
        }
        let has_changed = streak.record(result.is_ok()).is_some();
        let has_new_reason = result.is_err()
            && streak.is_not_ready()
            && reported
                .as_ref()
                .is_none_or(|(last, at)| *last != result && at.elapsed() >= REASON_INTERVAL);
        if !has_changed && !has_new_reason {
            continue;
        }
        match &result {
            Ok(()) => tracing::info!(instance = target.name, "instance is ready"),
            Err(reason) => tracing::info!(instance = target.name, reason, "instance is not ready"),
        }
        reported = Some((result.clone(), Instant::now()));
        report(result).await;
    }
}

/// Like [`watch`] with the `HEALTHCHECK` of a container's image. Without one, the instance is ready.
pub async fn watch_image<T>(
    env: Env,
    container: RunningContainer,
    mut target: ProbeTarget,
    just_started: bool,
    failures: Counter,
    report: impl Fn(Readiness) -> T,
) where
    T: Future<Output = ()>,
{
    let Some((probe, runner)) = container.health_check().await else {
        return report(Ok(())).await;
    };
    target.runner = runner;
    // An image's interval is meant for a running program. By default it would delay each start by 30 seconds.
    let starting = Probe {
        period_ms: probe.period_ms.min(STARTING_PERIOD_MS),
        ..probe.clone()
    };
    let passed = Notify::new();
    let report_start = |readiness: Readiness| async {
        let is_ready = readiness.is_ok();
        report(readiness).await;
        if is_ready {
            passed.notify_one();
        }
    };
    tokio::select! {
        () = passed.notified() => {}
        () = watch(env.clone(), starting, target.clone(), just_started, failures.clone(), report_start) => {}
    }
    watch(env, probe, target, false, failures, report).await;
}
