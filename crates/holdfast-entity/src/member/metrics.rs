//! A member's Prometheus metrics, which it serves at `/metrics` on the port for calls.

use super::MemberStats;
use super::batch::HandlerResult;
use crate::HandlerError;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::time::Duration;

/// The media type of [`Metrics::render`].
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Labels = Vec<(&'static str, String)>;

/// The series of one entity type.
struct OfType {
    succeeded: Counter,
    rejected: Counter,
    failed: Counter,
    duration: Histogram,
}

pub(super) struct Metrics {
    types: BTreeMap<String, OfType>,
    handlers: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
    pub(super) steps: Counter,
    pub(super) suspensions: Counter,
}

impl Metrics {
    pub(super) fn new<'a>(types: impl Iterator<Item = &'a String>) -> Metrics {
        let handlers = Family::<Labels, Counter>::default();
        let durations = Family::<Labels, Histogram>::new_with_constructor(|| {
            Histogram::new(exponential_buckets(0.0005, 4.0, 9))
        });
        let series = |kind: &String| {
            let count = |outcome: &str| {
                handlers.get_or_create_owned(&vec![("type", kind.clone()), ("outcome", outcome.to_owned())])
            };
            let series = OfType {
                succeeded: count("succeeded"),
                rejected: count("rejected"),
                failed: count("failed"),
                duration: durations.get_or_create_owned(&vec![("type", kind.clone())]),
            };
            (kind.clone(), series)
        };
        Metrics {
            types: types.map(series).collect(),
            handlers,
            durations,
            steps: Counter::default(),
            suspensions: Counter::default(),
        }
    }

    /// Counts a handler that has returned or timed out.
    pub(super) fn observe(&self, kind: &str, result: &HandlerResult, duration: Duration) {
        let Some(series) = self.types.get(kind) else {
            return;
        };
        series.duration.observe(duration.as_secs_f64());
        match result {
            Ok(_) => series.succeeded.inc(),
            Err(HandlerError::Failed(_)) => series.failed.inc(),
            Err(_) => series.rejected.inc(),
        };
    }

    pub(super) fn render(&self, stats: MemberStats) -> String {
        let mut registry = Registry::with_prefix("holdfast_member");
        registry.register("handlers", "Runs of handlers", self.handlers.clone());
        registry.register(
            "handler_duration_seconds",
            "Time that they took",
            self.durations.clone(),
        );
        registry.register("steps", "Steps that handlers have recorded", self.steps.clone());
        registry.register(
            "suspensions",
            "Invocations that have left memory to wait",
            self.suspensions.clone(),
        );
        for (name, help, value) in [
            ("calls", "Calls received", stats.calls),
            ("loads", "Requests that have read entities", stats.loads),
            ("commits", "Requests that have committed entities", stats.commits),
        ] {
            registry.register(name, help, ConstCounter::new(value));
        }
        for (name, help, value) in [
            ("shards", "Shards that the member owns", stats.shards as u64),
            ("active_entities", "Entities in memory", stats.active as u64),
            (
                "memory_bytes",
                "Estimated size of the idle entities in memory",
                stats.memory_bytes,
            ),
        ] {
            registry.register(name, help, ConstGauge::new(value));
        }
        let mut text = String::new();
        encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }
}
