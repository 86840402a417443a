//! etcd's `/version`, `/health`, `/livez` and `/readyz` on the client port. They describe the namespace
//! `default`, which is what a client that knows only etcd uses. The node's own checks are on the HTTP port.

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use machine::outcome::Empty;
use machine::query::QueryKind;
use machine::record::meta::{AlarmKind, DEFAULT_NAMESPACE};
use node::{KeySpace, status};
use serde_json::json;
use tonic::Status;

use crate::{ETCD_CLUSTER_VERSION, ETCD_VERSION, Etcd, query_of};

/// A check of `/livez` or `/readyz`.
#[derive(Clone, Copy)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    /// Always passes, because every node serves all requests.
    NonLearner,
}

const LIVENESS: &[(&str, Check)] = &[("serializable_read", Check::SerializableRead)];
const READINESS: &[(&str, Check)] = &[
    ("data_corruption", Check::DataCorruption),
    ("serializable_read", Check::SerializableRead),
    ("linearizable_read", Check::LinearizableRead),
    ("non_learner", Check::NonLearner),
];

/// Builds the routes, including one for each check, such as `/readyz/linearizable_read`.
pub(crate) fn router(etcd: Etcd) -> Router {
    let mut router = Router::new()
        .route("/version", get(version))
        .route("/health", get(health));
    for (path, checks) in [("/livez", LIVENESS), ("/readyz", READINESS)] {
        router = router.route(path, probe(checks));
        for one in checks.chunks(1) {
            router = router.route(&format!("{path}/{}", one[0].0), probe(one));
        }
    }
    router.with_state(etcd)
}

async fn version() -> Response {
    let body = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{ETCD_CLUSTER_VERSION}","storage":"{ETCD_CLUSTER_VERSION}"}}"#
    );
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn health(State(etcd): State<Etcd>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    let query = query.unwrap_or_default();
    let serializable = values(&query, "serializable").next() == Some("true");
    let counts = |kind: &AlarmKind| !values(&query, "exclude").any(|name| name == kind.name());
    let reason = match etcd.default_alarms().into_iter().find(counts) {
        Some(kind) => format!("ALARM {}", kind.name()),
        None => match etcd.read_default(serializable).await {
            Ok(()) => {
                return (
                    StatusCode::OK,
                    json!({"health": "true", "reason": ""}).to_string(),
                );
            }
            Err(error) if error.message() == status::NO_LEADER.text => "RAFT NO LEADER".to_owned(),
            Err(error) => format!("RANGE ERROR:{}", error.message()),
        },
    };
    let body = json!({"health": "false", "reason": reason});
    (StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"))
}

fn probe(checks: &'static [(&str, Check)]) -> MethodRouter<Etcd> {
    get(move |State(etcd): State<Etcd>, RawQuery(query): RawQuery| {
        run_checks(etcd, checks, query.unwrap_or_default())
    })
}

async fn run_checks(
    etcd: Etcd,
    checks: &'static [(&'static str, Check)],
    query: String,
) -> (StatusCode, String) {
    let mut report = String::new();
    let mut failed = false;
    for (name, check) in checks {
        if values(&query, "exclude").any(|excluded| excluded == *name) {
            continue;
        }
        let result = match check {
            Check::DataCorruption if etcd.default_alarms().contains(&AlarmKind::Corrupt) => {
                Err(Status::data_loss("alarm activated: CORRUPT"))
            }
            Check::DataCorruption | Check::NonLearner => Ok(()),
            Check::SerializableRead => etcd.read_default(true).await,
            Check::LinearizableRead => etcd.read_default(false).await,
        };
        failed |= result.is_err();
        report += &match result {
            Ok(()) => format!("[+]{name} ok\n"),
            Err(error) => format!("[-]{name} failed: {}\n", error.message()),
        };
    }
    match (failed, values(&query, "verbose").next()) {
        (true, _) => (StatusCode::SERVICE_UNAVAILABLE, report),
        (false, Some(_)) => (StatusCode::OK, report + "ok\n"),
        (false, None) => (StatusCode::OK, "ok\n".to_owned()),
    }
}

/// Returns the values of a query parameter.
fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = query
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter_map(move |(key, value)| (key == name).then_some(value))
}

impl Etcd {
    fn default_space(&self) -> Result<KeySpace, Status> {
        Ok(self.core.key_space(DEFAULT_NAMESPACE)?)
    }

    fn default_alarms(&self) -> Vec<AlarmKind> {
        let alarms = self.default_space().map(|space| self.local_alarms(&space));
        alarms
            .unwrap_or_default()
            .into_iter()
            .map(|(_, kind)| kind)
            .collect()
    }

    /// Reads the default namespace. A serializable read asks whether this node works, so a node without a
    /// replica passes: restarting it would not help if the others are down.
    async fn read_default(&self, serializable: bool) -> Result<(), Status> {
        let space = match self.default_space() {
            Ok(space) if serializable && !self.core.is_local(space.partition) => return Ok(()),
            Err(_) if serializable => return Ok(()),
            space => space?,
        };
        if !serializable && self.core.is_local(space.partition) && self.core.leader(space.partition).is_none()
        {
            return Err(status::NO_LEADER.into());
        }
        // Probes have no credentials. This reads no key, and its result is discarded.
        let query = query_of(&space, QueryKind::Namespace(Empty {}));
        self.core.query(space.partition, query, serializable).await?;
        Ok(())
    }
}
