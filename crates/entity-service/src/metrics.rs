//! The metrics of the requests that this node has served.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub(crate) struct Metrics {
    pub(crate) calls: Counter,
    pub(crate) call_errors: Counter,
    pub(crate) loads: Counter,
    pub(crate) commits: Counter,
    pub(crate) updates: Counter,
    pub(crate) rejected_updates: Counter,
    pub(crate) assignments: Counter,
    pub(crate) streams: Gauge,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Metrics {
        let streams = Gauge::default();
        let help = "Members of entity applications that are attached to this node";
        registry.register("entity_members", help, streams.clone());
        let mut counter = |name: &str, help: &str| {
            let counter = Counter::default();
            registry.register(format!("entity_{name}"), help, counter.clone());
            counter
        };
        Metrics {
            calls: counter(
                "calls",
                "Calls that this node has forwarded to entities. The SDKs bypass it",
            ),
            call_errors: counter("call_errors", "Forwarded calls of entities that did not succeed"),
            loads: counter(
                "loads",
                "Entities that members have read or confirmed through this node",
            ),
            commits: counter("commits", "Batches of entity updates that this node has proposed"),
            updates: counter("updates", "Entity updates in those batches"),
            rejected_updates: counter(
                "rejected_updates",
                "Entity updates that changed nothing, such as duplicates and those of deposed owners",
            ),
            assignments: counter(
                "assignments",
                "Assignments of entity shards that this node has committed",
            ),
            streams,
        }
    }
}
