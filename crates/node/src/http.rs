//! The read-only HTTP endpoints for metrics and health. They are served from the beginning of startup.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use parking_lot::Mutex;
use tower::Service;
use types::PartitionId;

use crate::core::Core;
use crate::exporter::Exporter;

/// Time without a quorum acknowledgement after which a leader's node is not ready. This is ten heartbeats at
/// the default interval.
const QUORUM_TIMEOUT_MS: u64 = 3000;
/// An OpenMetrics page without metrics.
const EMPTY_METRICS: &str = "# EOF\n";

/// A phase of startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartupPhase {
    /// The log and the state stores are being opened.
    Stores,
    /// The node is waiting for a cluster to admit it and assign its id.
    Joining,
    /// The log is damaged, and the node is waiting for a quorum that can replace its replicas.
    Damaged,
    /// The local replicas are being opened.
    Replicas {
        /// Number of replicas that have been opened or have failed to open.
        done: usize,
        /// Total number of replicas.
        total: usize,
    },
}

impl fmt::Display for StartupPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartupPhase::Stores => write!(f, "opening the stores"),
            StartupPhase::Joining => write!(f, "waiting to join the cluster"),
            StartupPhase::Damaged => write!(
                f,
                "the log is damaged; waiting for the other controllers to replace it"
            ),
            StartupPhase::Replicas { done, total: all } => write!(f, "{done} of {all} replicas are open"),
        }
    }
}

/// The progress of a node's startup.
pub struct Startup {
    phase: Mutex<StartupPhase>,
    started: OnceLock<RunningState>,
}

/// What the HTTP port serves once the node accepts requests.
pub(crate) struct RunningState {
    pub(crate) core: Arc<Core>,
    pub(crate) exporter: Exporter,
    /// The routes that features registered.
    pub(crate) routes: Router,
}

impl Default for Startup {
    fn default() -> Startup {
        Startup {
            phase: Mutex::new(StartupPhase::Stores),
            started: OnceLock::new(),
        }
    }
}

impl Startup {
    /// Enters a startup phase.
    pub fn set_phase(&self, phase: StartupPhase) {
        *self.phase.lock() = phase;
    }

    /// Counts one replica that was opened or failed to open.
    pub fn count_replica(&self) {
        if let StartupPhase::Replicas { done, .. } = &mut *self.phase.lock() {
            *done += 1;
        }
    }

    /// Ends startup, after which readiness comes from the core. Must be called only once.
    pub fn finish(&self, started: RunningState) {
        assert!(self.started.set(started).is_ok(), "startup has already finished");
    }

    fn not_ready_reasons(&self) -> Vec<String> {
        match self.started.get() {
            Some(started) => not_ready_reasons(&started.core),
            None => vec![format!("starting: {}", self.phase.lock())],
        }
    }

    fn metrics(&self) -> String {
        // The page is empty during startup. Zeros would be wrong, and an error would look like a dead process.
        let started = self.started.get();
        started.map_or(EMPTY_METRICS.to_owned(), |started| {
            started.exporter.render(&started.core)
        })
    }
}

/// Gives a feature what `/metrics` and `/readyz` serve. It does not keep a stopped node alive.
#[derive(Clone, Default)]
pub struct Introspection(pub(crate) Weak<Startup>);

impl Introspection {
    /// Samples all metrics, as a scrape does, and returns them in the OpenMetrics text format.
    pub fn metrics(&self) -> String {
        let startup = self.0.upgrade();
        startup.map_or(EMPTY_METRICS.to_owned(), |startup| startup.metrics())
    }

    /// Returns the reasons that this node should not receive requests. The list is empty if it is ready.
    pub fn not_ready_reasons(&self) -> Vec<String> {
        let startup = self.0.upgrade();
        startup.map_or(vec!["stopped".to_owned()], |startup| startup.not_ready_reasons())
    }
}

/// Builds the router for `/metrics`, `/livez`, `/readyz` and the features' routes.
pub fn router(startup: Arc<Startup>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .fallback(feature_route)
        .with_state(startup)
}

/// Builds the router for `/metrics` alone, which the client port serves too.
pub fn metrics_router(startup: Arc<Startup>) -> Router {
    Router::new().route("/metrics", get(metrics)).with_state(startup)
}

async fn feature_route(State(startup): State<Arc<Startup>>, request: Request) -> Response {
    match startup.started.get() {
        Some(started) => started.routes.clone().call(request).await.into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

async fn metrics(State(startup): State<Arc<Startup>>) -> impl IntoResponse {
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    // The gauges of a large service take too long for the runtime's thread.
    let page = match startup.started.get().map(|started| started.core.env().blocking) {
        Some(blocking) => blocking.run(move || startup.metrics()).await,
        None => Ok(EMPTY_METRICS.to_owned()),
    };
    page.map(|page| ([(header::CONTENT_TYPE, kind)], page))
        .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn readyz(State(startup): State<Arc<Startup>>) -> impl IntoResponse {
    let reasons = startup.not_ready_reasons();
    if reasons.is_empty() {
        return (StatusCode::OK, "ok\n".to_owned());
    }
    (
        StatusCode::SERVICE_UNAVAILABLE,
        reasons.iter().map(|reason| format!("{reason}\n")).collect(),
    )
}

/// Returns the reasons that this node should not receive requests. The list is empty if it is ready.
pub fn not_ready_reasons(core: &Core) -> Vec<String> {
    let mut reasons = Vec::new();
    if core.is_stopping() {
        reasons.push("stopping".to_owned());
    }
    reasons.extend(core.refusal());
    reasons.extend(crate::standing::vote_wait(core));
    let map = core.map();
    if map.cluster.is_none() {
        reasons.push("the cluster map has not been received yet".to_owned());
        return reasons;
    }
    let leaderless: Vec<u32> = map
        .partitions
        .iter()
        .filter(|partition| {
            partition
                .replicas
                .iter()
                .any(|replica| replica.node == core.node_id().0)
        })
        .map(|partition| partition.id)
        .filter(|id| core.leader(PartitionId(*id)).is_none())
        // No request needs a partition that is being created or retired.
        .filter(|id| *id == PartitionId::META.0 || map.has_slots(*id))
        .collect();
    if !leaderless.is_empty() {
        reasons.push(format!(
            "no leader is known for partitions {}",
            format_ids(&leaderless)
        ));
    }
    let unreachable = core.leaders().unreachable();
    if !unreachable.is_empty() {
        reasons.push(format!(
            "the leader is unreachable for partitions {}",
            format_ids(&unreachable)
        ));
    }
    let without_quorum: Vec<u32> = core
        .led_here()
        .iter()
        .filter(|replica| has_lost_quorum(replica))
        .map(|replica| replica.partition().0)
        .collect();
    if !without_quorum.is_empty() {
        reasons.push(format!(
            "no quorum is reachable for partitions {}",
            format_ids(&without_quorum)
        ));
    }
    if core.disk_guard().is_full() {
        reasons.push(format!(
            "disk nearly full: {} bytes free",
            core.disk_guard().free_bytes()
        ));
    }
    reasons
}

/// Whether a local leader has lost contact with its quorum and so cannot commit.
fn has_lost_quorum(replica: &raft::Replica) -> bool {
    let elapsed_ms = replica.millis_since_quorum_ack();
    // A sole voter sends no heartbeats, so its last acknowledgement ages while it is idle.
    elapsed_ms.is_some_and(|elapsed_ms| elapsed_ms > QUORUM_TIMEOUT_MS) && !replica.has_working_leader()
}

fn format_ids(ids: &[u32]) -> String {
    let shown: Vec<String> = ids.iter().take(10).map(u32::to_string).collect();
    match ids.len() {
        0..=10 => shown.join(", "),
        more => format!("{} and {} more", shown.join(", "), more - 10),
    }
}

#[cfg(test)]
mod tests {
    use super::{Startup, StartupPhase};

    #[test]
    fn readiness_reports_each_startup_phase() {
        let startup = Startup::default();
        let check =
            |expected: &str| assert_eq!(startup.not_ready_reasons(), [format!("starting: {expected}")]);
        check("opening the stores");
        startup.set_phase(StartupPhase::Joining);
        check("waiting to join the cluster");
        startup.set_phase(StartupPhase::Replicas { done: 0, total: 3 });
        startup.count_replica();
        check("1 of 3 replicas are open");
    }

    #[test]
    fn long_lists_are_truncated() {
        assert_eq!(super::format_ids(&[1, 2]), "1, 2");
        assert_eq!(
            super::format_ids(&(1..=12).collect::<Vec<_>>()),
            "1, 2, 3, 4, 5, 6, 7, 8, 9, 10 and 2 more"
        );
    }
}
