//! Counts requests, errors and latency by the version of the instance, for a rollout's gates on traffic.
//!
//! Each entry of the routing table holds the counters of its version, so a request only adds to atomics. The reporter
//! empties the counters into a [`VersionCursor`], which keeps the counts until a controller has acknowledged them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use holdfast_client::v1;
use hyper::Response;
use types::limits::LOAD_VERSIONS;

use crate::head;

/// Maximum number of versions whose counts wait for a report. Beyond it, those of the oldest are dropped.
const MAX_UNREPORTED_VERSIONS: usize = 4 * LOAD_VERSIONS;
/// How long an attempt must have waited for its cancellation to count as an error. It is then taken for a client's timeout.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The gRPC status codes that map to a 5xx status: UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE
/// and DATA_LOSS.
const GRPC_SERVER_FAULTS: [&str; 6] = ["2", "4", "12", "13", "14", "15"];

/// Counts by version.
pub type VersionLoads = BTreeMap<u64, v1::VersionLoad>;

/// The attempts at the instances of one version since the reporter last took them. An attempt increments only one of
/// the two counts, so no report can have more errors than requests.
#[derive(Default)]
pub struct VersionCounters {
    successes: AtomicU64,
    errors: AtomicU64,
    latency_us: AtomicU64,
}

impl VersionCounters {
    /// Records an attempt that got the head of a response.
    pub fn record_response<B>(&self, response: &Response<B>, latency: Duration) {
        if is_server_fault(response) {
            return self.record_error(latency);
        }
        self.successes.fetch_add(1, Relaxed);
        self.latency_us.fetch_add(latency.as_micros() as u64, Relaxed);
    }

    /// Records an attempt that the instance has failed.
    pub fn record_error(&self, latency: Duration) {
        self.errors.fetch_add(1, Relaxed);
        self.latency_us.fetch_add(latency.as_micros() as u64, Relaxed);
    }

    fn take(&self) -> v1::VersionLoad {
        let errors = self.errors.swap(0, Relaxed);
        v1::VersionLoad {
            requests: errors + self.successes.swap(0, Relaxed),
            errors,
            latency_us: self.latency_us.swap(0, Relaxed),
        }
    }
}

/// An attempt that is waiting for its response. Dropping it means that the request was cancelled, which is all that a
/// version that hangs ever shows.
pub struct PendingAttempt<'a, F: Fn() -> Duration> {
    counters: Option<&'a VersionCounters>,
    elapsed: F,
}

impl<'a, F: Fn() -> Duration> PendingAttempt<'a, F> {
    /// `elapsed` returns the time since the start of the attempt.
    pub fn new(counters: &'a VersionCounters, elapsed: F) -> Self {
        PendingAttempt {
            counters: Some(counters),
            elapsed,
        }
    }

    /// Ends the wait, and returns how long it was.
    pub fn finish(mut self) -> Duration {
        self.counters = None;
        (self.elapsed)()
    }
}

impl<F: Fn() -> Duration> Drop for PendingAttempt<'_, F> {
    fn drop(&mut self) {
        if let Some(counters) = self.counters {
            let latency = (self.elapsed)();
            if latency >= MIN_TIMEOUT {
                counters.record_error(latency);
            }
        }
    }
}

/// The head has a `grpc-status` only in a trailers-only response, which is how a call fails before its first message.
fn is_server_fault<B>(response: &Response<B>) -> bool {
    let grpc_status = response.headers().get("grpc-status");
    response.status().is_server_error()
        || grpc_status.is_some_and(|status| GRPC_SERVER_FAULTS.iter().any(|fault| status == fault))
        || head::check_response(response, true).is_err()
}

/// The counters of all versions. Only endpoint changes and the reporter take its lock.
#[derive(Default)]
pub struct VersionRegistry(Mutex<BTreeMap<u64, Arc<VersionCounters>>>);

impl VersionRegistry {
    /// Returns the counters of a version.
    pub fn counters(&self, version: u64) -> Arc<VersionCounters> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry(version).or_default().clone()
    }

    /// Empties the counters, and forgets the versions that no instance or request refers to any more.
    pub fn take(&self) -> VersionLoads {
        let mut taken = VersionLoads::new();
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|version, counters| {
            // Checked first, or the last request could end between the two steps and be lost.
            let is_in_use = Arc::get_mut(counters).is_none();
            let load = counters.take();
            if load != v1::VersionLoad::default() {
                taken.insert(*version, load);
            }
            is_in_use
        });
        taken
    }
}

/// Assigns counts to buckets. A second report in a bucket replaces the first, so it repeats the first one's counts.
#[derive(Debug, Default)]
pub struct VersionCursor {
    bucket: u64,
    /// The last acknowledged report of `bucket`.
    reported: VersionLoads,
    unreported: VersionLoads,
}

impl VersionCursor {
    /// Adds new counts, and returns those to report for `bucket`. If they have more than [`LOAD_VERSIONS`] versions,
    /// the oldest wait for a later bucket.
    pub fn pending(&mut self, taken: VersionLoads, bucket: u64) -> VersionLoads {
        if bucket != self.bucket {
            self.reported.clear();
            self.bucket = bucket;
        }
        for (version, load) in &taken {
            add(&mut self.unreported, *version, load);
        }
        while self.unreported.len() > MAX_UNREPORTED_VERSIONS {
            self.unreported.pop_first();
        }
        let mut report = self.reported.clone();
        for (version, load) in self.unreported.iter().rev() {
            if report.len() < LOAD_VERSIONS || report.contains_key(version) {
                add(&mut report, *version, load);
            }
        }
        report
    }

    /// Records that the latest result of [`VersionCursor::pending`] was acknowledged.
    pub fn acknowledge(&mut self, report: VersionLoads) {
        self.unreported.retain(|version, _| !report.contains_key(version));
        self.reported = report;
    }
}

fn add(loads: &mut VersionLoads, version: u64, load: &v1::VersionLoad) {
    let sum = loads.entry(version).or_default();
    sum.requests += load.requests;
    sum.errors += load.errors;
    sum.latency_us += load.latency_us;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(versions: impl IntoIterator<Item = u64>, requests: u64) -> VersionLoads {
        let load = v1::VersionLoad {
            requests,
            ..v1::VersionLoad::default()
        };
        versions.into_iter().map(|version| (version, load)).collect()
    }

    #[test]
    fn each_request_is_reported_in_one_bucket() {
        let mut cursor = VersionCursor::default();
        for (new, bucket, arrives, expected) in [
            (5, 1, true, 5),
            // A second report in the same bucket includes the first.
            (3, 1, true, 8),
            (1, 2, true, 1),
            // This report is lost.
            (1, 3, false, 1),
            (4, 4, true, 5),
        ] {
            let report = cursor.pending(requests([7], new), bucket);
            assert_eq!(report, requests([7], expected), "bucket {bucket}");
            if arrives {
                cursor.acknowledge(report);
            }
        }
        assert!(cursor.pending(VersionLoads::new(), 5).is_empty());
    }

    #[test]
    fn versions_beyond_the_limit_wait_for_the_next_bucket() {
        let last = LOAD_VERSIONS as u64 + 2;
        let mut cursor = VersionCursor::default();
        let report = cursor.pending(requests(1..=last, 1), 1);
        assert_eq!(report, requests(3..=last, 1));
        cursor.acknowledge(report.clone());
        assert_eq!(cursor.pending(VersionLoads::new(), 1), report);
        assert_eq!(cursor.pending(VersionLoads::new(), 2), requests(1..=2, 1));
    }

    #[test]
    fn unused_version_is_forgotten_after_its_last_counts() {
        let registry = VersionRegistry::default();
        let counters = registry.counters(1);
        assert!(registry.take().is_empty());
        counters.record_error(Duration::from_micros(9));
        drop(counters);
        let load = registry.take()[&1];
        assert_eq!((load.requests, load.errors, load.latency_us), (1, 1, 9));
        assert!(registry.0.lock().expect("not poisoned").is_empty());
    }

    #[test]
    fn only_faults_of_the_server_are_errors() {
        for (status, grpc_status, is_fault) in [
            (200, None, false),
            (404, None, false),
            (500, None, true),
            (200, Some("0"), false),
            (200, Some("5"), false),
            (200, Some("13"), true),
        ] {
            let mut response = Response::builder().status(status);
            if let Some(grpc_status) = grpc_status {
                response = response.header("grpc-status", grpc_status);
            }
            let response = response.body(()).expect("well formed");
            assert_eq!(is_server_fault(&response), is_fault, "{status} {grpc_status:?}");
        }
    }
}
