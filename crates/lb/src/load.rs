//! Counts requests and reports the load to the service's autoscaler and its gates on traffic.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use env::Env;
use holdfast_client::{Client, ErrorKind, ServiceName, v1};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use types::limits;

use crate::open_files::WarningLimiter;
use crate::version_load::{VersionCursor, VersionLoads, VersionRegistry};

/// Counts one request as in flight until dropped.
#[derive(Debug)]
pub struct InFlightGuard(Arc<AtomicU32>);

impl InFlightGuard {
    /// Increments `count` until the guard is dropped.
    pub fn begin(count: &Arc<AtomicU32>) -> InFlightGuard {
        count.fetch_add(1, Relaxed);
        InFlightGuard(count.clone())
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Request counters since startup.
#[derive(Default)]
pub struct LoadCounters {
    in_flight: Arc<AtomicU32>,
    requests: AtomicU64,
    answered: AtomicU64,
    latency_us: AtomicU64,
    /// Notified when a request is held with no ready instance. Triggers an immediate report, to scale up from
    /// zero.
    pub report_now: Notify,
}

impl LoadCounters {
    /// Counts a new request. Returns `None` if too many are in flight.
    pub fn begin(&self) -> Option<InFlightGuard> {
        self.requests.fetch_add(1, Relaxed);
        let guard = InFlightGuard::begin(&self.in_flight);
        (self.in_flight.load(Relaxed) <= limits::LB_REQUESTS).then_some(guard)
    }

    /// Returns the number of requests in flight or queued.
    pub fn in_flight(&self) -> u32 {
        self.in_flight.load(Relaxed)
    }

    /// Records the time from sending a request to receiving the response head.
    pub fn answered(&self, latency: Duration) {
        self.answered.fetch_add(1, Relaxed);
        self.latency_us.fetch_add(latency.as_micros() as u64, Relaxed);
    }

    fn totals(&self) -> Totals {
        Totals {
            requests: self.requests.load(Relaxed),
            answered: self.answered.load(Relaxed),
            latency_us: self.latency_us.load(Relaxed),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    requests: u64,
    answered: u64,
    latency_us: u64,
}

/// Tracks how much of the totals has been reported. Controllers aggregate in buckets of
/// [`limits::LOAD_BUCKET_MS`]. A second report in a bucket replaces the first, so it must repeat everything
/// that belongs to that bucket.
#[derive(Debug, Default)]
struct ReportCursor {
    /// Totals already attributed to earlier buckets.
    before: Totals,
    /// Totals at the last acknowledged report.
    last: Totals,
    bucket: u64,
}

impl ReportCursor {
    /// Returns the counts to report for `bucket`.
    fn pending(&mut self, totals: Totals, bucket: u64) -> Totals {
        if bucket != self.bucket {
            self.before = self.last;
            self.bucket = bucket;
        }
        Totals {
            requests: totals.requests - self.before.requests,
            answered: totals.answered - self.before.answered,
            latency_us: totals.latency_us - self.before.latency_us,
        }
    }

    /// Records that a report based on `totals` was acknowledged.
    fn acknowledge(&mut self, totals: Totals) {
        self.last = totals;
    }
}

/// After this many consecutive empty reports, reporting pauses until there is traffic.
const MAX_EMPTY_REPORTS: u32 = 6;
/// Number of reports between two readings of the partition's clock.
const REPORTS_PER_CLOCK_SYNC: u32 = 60;
/// Minimum time between two reports.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How many reports a load balancer sends after its start if it gets no request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FirstReports {
    Several,
    /// For a process with many services, most of which may be idle.
    One,
}

/// Sends periodic load reports to the controllers.
pub struct LoadReporter {
    /// Client for the controllers.
    pub client: Client,
    /// The service to report on.
    pub service: ServiceName,
    /// See [`crate::Config::name`].
    pub name: String,
    /// Provides the clock.
    pub env: Env,
    /// Limits the warnings about denied reports.
    pub denials: WarningLimiter,
    pub first_reports: FirstReports,
}

impl LoadReporter {
    /// Reports load until the future is dropped.
    pub async fn run(self, load: &LoadCounters, versions: &VersionRegistry) {
        let mut cursor = ReportCursor::default();
        let mut version_cursor = VersionCursor::default();
        let mut ahead_ms = 0;
        let mut until_clock_sync = 0_u32;
        let mut has_reported_idle = self.first_reports == FirstReports::Several;
        let mut empty = if has_reported_idle { 0 } else { MAX_EMPTY_REPORTS };
        loop {
            if until_clock_sync == 0 && empty < MAX_EMPTY_REPORTS {
                // Without the clock offset, reports would not align with buckets, and some would be
                // overwritten.
                (ahead_ms, until_clock_sync) = match Box::pin(self.ahead_ms()).await {
                    Some(ahead_ms) => (ahead_ms, REPORTS_PER_CLOCK_SYNC),
                    None => (ahead_ms, 1),
                };
            }
            let now_ms = self.env.clock.now_ms().wrapping_add(ahead_ms);
            tokio::select! {
                () = sleep_until(Instant::now() + until_middle(now_ms)) => {}
                () = load.report_now.notified() => {}
            }
            let now_ms = self.env.clock.now_ms().wrapping_add(ahead_ms);
            let totals = load.totals();
            let bucket = now_ms / limits::LOAD_BUCKET_MS;
            let counts = cursor.pending(totals, bucket);
            let by_version = version_cursor.pending(versions.take(), bucket);
            let in_flight = u64::from(load.in_flight.load(Relaxed));
            empty = if counts == Totals::default() && in_flight == 0 && by_version.is_empty() {
                empty.saturating_add(1)
            } else {
                0
            };
            // Until the controllers know that it is idle, they do not scale down.
            if (empty <= MAX_EMPTY_REPORTS || !has_reported_idle)
                && Box::pin(self.send(counts, in_flight, by_version.clone())).await
            {
                cursor.acknowledge(totals);
                version_cursor.acknowledge(by_version);
                has_reported_idle = empty > 0;
            }
            until_clock_sync = until_clock_sync.saturating_sub(1);
            sleep(MIN_REPORT_INTERVAL).await;
        }
    }

    /// Returns how far the clock of the service's partition is ahead of the local clock.
    async fn ahead_ms(&self) -> Option<u64> {
        let view = self.client.service(&self.service).await.ok()?;
        Some(view.now_ms.wrapping_sub(self.env.clock.now_ms()))
    }

    async fn send(&self, counts: Totals, in_flight: u64, versions: VersionLoads) -> bool {
        let report = v1::LoadReport {
            reporter: self.name.clone(),
            continues: counts != Totals::default() || in_flight > 0,
            requests: counts.requests,
            in_flight,
            latency_us: counts.latency_us,
            answered: counts.answered,
            versions,
            ..v1::LoadReport::default()
        };
        let result = self.client.report_load(&self.service, report).await;
        match &result {
            Ok(_) => {}
            Err(error) if error.kind == ErrorKind::Denied && self.denials.allow(self.env.clock.now_ms()) => {
                tracing::warn!(%error, "failed to report load; the service cannot scale on it");
            }
            Err(error) => tracing::debug!(%error, "failed to report load"),
        }
        result.is_ok()
    }
}

/// Returns the time until the middle of a bucket. Reporting there tolerates half a bucket of clock skew.
fn until_middle(now_ms: u64) -> Duration {
    let middle_ms = limits::LOAD_BUCKET_MS / 2;
    let since_ms = (now_ms + middle_ms) % limits::LOAD_BUCKET_MS;
    Duration::from_millis(limits::LOAD_BUCKET_MS - since_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(requests: u64) -> Totals {
        Totals {
            requests,
            ..Totals::default()
        }
    }

    #[test]
    fn each_request_is_reported_in_one_bucket() {
        let mut cursor = ReportCursor::default();
        for (total, bucket, arrives, counts) in [
            (5, 1, true, 5),
            // A second report in the same bucket includes the first.
            (8, 1, true, 8),
            (9, 2, true, 1),
            // This report is lost.
            (10, 3, false, 1),
            (14, 4, true, 5),
            (14, 5, true, 0),
        ] {
            assert_eq!(
                cursor.pending(requests(total), bucket),
                requests(counts),
                "{total} in {bucket}"
            );
            if arrives {
                cursor.acknowledge(requests(total));
            }
        }
    }

    #[test]
    fn reports_are_sent_mid_bucket() {
        for (now_ms, until_ms) in [(0, 5000), (4999, 1), (5000, 10_000), (5001, 9999), (19_000, 6000)] {
            assert_eq!(until_middle(now_ms).as_millis(), until_ms, "{now_ms}");
        }
    }

    #[test]
    fn rejected_requests_do_not_leak_in_flight_counts() {
        let load = LoadCounters::default();
        let all: Vec<_> = (0..limits::LB_REQUESTS)
            .map(|_| load.begin().expect("below the limit"))
            .collect();
        assert!(load.begin().is_none());
        drop(all);
        assert_eq!(load.in_flight.load(Relaxed), 0);
        assert!(load.begin().is_some());
    }
}
