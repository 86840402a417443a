//! Counts each namespace's etcd requests, their latency and their rejections. The gate is the first to know the namespace.
//!
//! A node has series for the first [`MAX_NAMESPACES`] that it serves, until they are deleted. The others share one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use node::{Core, KeySpace, MetricsPage};
use parking_lot::RwLock;
use tonic::Code;

const MAX_NAMESPACES: usize = 256;
/// The label of the others, which is no namespace's name.
const OTHERS: &str = "(others)";
/// The upper bounds of the latency histogram's buckets, in microseconds.
const BUCKETS_US: [u64; 6] = [1000, 4000, 16_000, 64_000, 256_000, 1_024_000];

#[derive(Default)]
struct Series {
    /// The last bucket has no bound.
    requests: [AtomicU64; BUCKETS_US.len() + 1],
    total_us: AtomicU64,
    rejected: AtomicU64,
}

/// The counters of one node.
#[derive(Default)]
pub(crate) struct NamespaceTraffic {
    named: RwLock<BTreeMap<u32, (Arc<str>, Series)>>,
    others: Series,
}

impl Series {
    fn record(&self, time: Duration, code: Code) {
        let time_us = time.as_micros() as u64;
        self.requests[BUCKETS_US.partition_point(|bound| *bound < time_us)].fetch_add(1, Relaxed);
        self.total_us.fetch_add(time_us, Relaxed);
        if code == Code::ResourceExhausted {
            self.rejected.fetch_add(1, Relaxed);
        }
    }
}

impl NamespaceTraffic {
    /// Counts a request that has one response.
    pub(crate) fn record(&self, space: &KeySpace, time: Duration, code: Code) {
        match &*self.named.read() {
            named if let Some((_, series)) = named.get(&space.id.0) => return series.record(time, code),
            named if named.len() >= MAX_NAMESPACES => return self.others.record(time, code),
            _ => {}
        }
        let mut named = self.named.write();
        let entry = named
            .entry(space.id.0)
            .or_insert_with(|| (space.name.clone(), Series::default()));
        entry.1.record(time, code);
    }

    pub(crate) fn collect(&self, core: &Core, page: &mut MetricsPage) {
        self.named
            .write()
            .retain(|id, _| core.key_space_by_id(*id).is_some());
        let named = self.named.read();
        let all = named.values().map(|(name, series)| (&**name, series));
        let all = all.chain([(OTHERS, &self.others)]);
        let metric = "holdfast_namespace_request_duration_seconds";
        let help = "Latency of the etcd requests with one response, by `name`. Those beyond the first 256 are `(others)`";
        page.describe(metric, "histogram", help);
        for (name, series) in all.clone() {
            let label = ("name", name);
            let bounds = BUCKETS_US.iter().map(|bound| (*bound as f64 / 1e6).to_string());
            let mut count = 0.0;
            for (bound, requests) in bounds.chain(["+Inf".to_owned()]).zip(&series.requests) {
                count += requests.load(Relaxed) as f64;
                page.sample(&format!("{metric}_bucket"), &[label, ("le", &bound)], count);
            }
            page.sample(&format!("{metric}_count"), &[label], count);
            page.sample(
                &format!("{metric}_sum"),
                &[label],
                series.total_us.load(Relaxed) as f64 / 1e6,
            );
        }
        let help =
            "Number of those requests that a quota, a rate limit or an overload has rejected, by `name`";
        page.describe("holdfast_namespace_rejections", "counter", help);
        for (name, series) in all {
            let rejected = series.rejected.load(Relaxed) as f64;
            page.sample("holdfast_namespace_rejections_total", &[("name", name)], rejected);
        }
    }
}
