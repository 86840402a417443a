//! etcd's `/version`, `/health`, `/livez` and `/readyz` on the client port. They describe the namespace
//! that the caller's port or certificate selects, or else `default`. The node's own checks are on the HTTP port.

use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Extension, Router};
use machine::outcome::Empty;
use machine::query::QueryKind;
use machine::record::meta::{AlarmKind, DEFAULT_NAMESPACE};
use node::{ClientInfo, status};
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

/// The header is not consulted, because probes have no credentials and must not learn of other namespaces.
fn namespace_of(client: &ClientInfo) -> &str {
    let selected = client.namespace.as_ref().and_then(|name| name.to_str().ok());
    selected.unwrap_or(DEFAULT_NAMESPACE)
}

async fn health(
    State(etcd): State<Etcd>,
    Extension(client): Extension<ClientInfo>,
    RawQuery(query): RawQuery,
) -> (StatusCode, String) {
    let namespace = namespace_of(&client);
    let query = query.unwrap_or_default();
    let serializable = values(&query, "serializable").next() == Some("true");
    let counts = |kind: &AlarmKind| !values(&query, "exclude").any(|name| name == kind.name());
    let reason = match etcd.alarms_of(namespace).into_iter().find(counts) {
        Some(kind) => format!("ALARM {}", kind.name()),
        None => match etcd.probe_read(namespace, serializable).await {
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
    get(
        move |State(etcd): State<Etcd>,
              Extension(client): Extension<ClientInfo>,
              RawQuery(query): RawQuery| {
            run_checks(etcd, client, checks, query.unwrap_or_default())
        },
    )
}

async fn run_checks(
    etcd: Etcd,
    client: ClientInfo,
    checks: &'static [(&'static str, Check)],
    query: String,
) -> (StatusCode, String) {
    let namespace = namespace_of(&client);
    let mut report = String::new();
    let mut failed = false;
    for (name, check) in checks {
        if values(&query, "exclude").any(|excluded| excluded == *name) {
            continue;
        }
        let result = match check {
            Check::DataCorruption if etcd.alarms_of(namespace).contains(&AlarmKind::Corrupt) => {
                Err(Status::data_loss("alarm activated: CORRUPT"))
            }
            Check::DataCorruption | Check::NonLearner => Ok(()),
            Check::SerializableRead => etcd.probe_read(namespace, true).await,
            Check::LinearizableRead => etcd.probe_read(namespace, false).await,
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
    fn alarms_of(&self, namespace: &str) -> Vec<AlarmKind> {
        let alarms = self
            .core
            .key_space(namespace)
            .map(|space| self.local_alarms(&space));
        alarms
            .unwrap_or_default()
            .into_iter()
            .map(|(_, kind)| kind)
            .collect()
    }

    /// Reads a namespace. A serializable read asks whether this node works, so a node without a
    /// replica passes: restarting it would not help if the others are down.
    async fn probe_read(&self, namespace: &str, serializable: bool) -> Result<(), Status> {
        let space = match self.core.key_space(namespace) {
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
