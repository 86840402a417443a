//! Collects the files of a debug bundle. Requests run concurrently and fail independently, and none waits for more
//! than one other, so a broken cluster yields a partial bundle within two request timeouts.
//!
//! Paths consist of constants and node ids. Users' text appears only inside the files.

use super::services;
use crate::command::namespaces;
use crate::failure::Result;
use crate::output::json;
use futures::future::join_all;
use holdfast_client::{Client, Error, v1};
use serde::Serialize;
use serde_json::Value;
use server::config::redact_url;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

type Response<T> = std::result::Result<T, Error>;

/// The files of a bundle by path, and what could not be collected.
#[derive(Default)]
pub(super) struct Bundle {
    pub(super) files: BTreeMap<String, String>,
    pub(super) missing: Vec<Missing>,
}

/// A file or directory that is absent or incomplete.
#[derive(Serialize)]
pub(super) struct Missing {
    pub(super) path: String,
    pub(super) reason: String,
}

/// The responses from one address.
struct NodeResponses {
    address: String,
    status: Response<v1::StatusResponse>,
    diagnostics: Response<v1::NodeDiagnostics>,
}

/// Collects everything that is available. Fails only if nothing is.
pub(super) async fn collect(client: &Client, timeout: Duration) -> Result<Bundle> {
    let snapshots = async {
        tokio::join!(
            client.snapshot_jobs(false),
            client.snapshot_sets(),
            client.snapshot_schedules()
        )
    };
    let (status, (nodes, responses), partitions, namespaces, hosts, sites, services, (jobs, sets, schedules)) = tokio::join!(
        client.status(),
        query_nodes(client),
        client.partitions(&[]),
        client.namespaces(),
        client.hosts(),
        client.sites(),
        services::collect(client, timeout),
        snapshots,
    );
    let mut bundle = Bundle::default();
    bundle.add("cluster/status.json", &status);
    bundle.add("cluster/nodes.json", &nodes);
    bundle.add("cluster/partitions.json", &partitions);
    let namespaces = namespaces.map(|all| all.iter().map(namespaces::to_json).collect::<Vec<_>>());
    bundle.add("cluster/namespaces.json", &namespaces);
    bundle.add("snapshots/jobs.json", &jobs);
    bundle.add("snapshots/sets.json", &sets);
    bundle.add("snapshots/schedules.json", &schedules);
    bundle.add("hosts.json", &hosts);
    bundle.add("sites.json", &sites);
    bundle.add(
        "services.json",
        &services
            .as_ref()
            .map(|found| &found.services)
            .map_err(Error::clone),
    );
    if let Some(reason) = services.ok().and_then(|found| found.incomplete) {
        bundle.add_missing("services.json", &reason);
    }
    bundle.add_nodes(nodes.ok().as_deref(), &responses);
    match status {
        Err(error) if bundle.files.is_empty() => Err(error.into()),
        Ok(_) | Err(_) => Ok(bundle),
    }
}

fn members(nodes: &[v1::Node]) -> impl Iterator<Item = &v1::Node> {
    nodes.iter().filter(|node| node.state() != v1::NodeState::Removed)
}

/// Lists the nodes and queries each. The client's own endpoints are queried too, since the list may be unavailable
/// and the advertised addresses may be unreachable from here.
async fn query_nodes(client: &Client) -> (Response<Vec<v1::Node>>, Vec<NodeResponses>) {
    let nodes = client.nodes().await;
    let advertised = members(nodes.as_deref().unwrap_or_default()).map(|node| node.client_address.clone());
    let addresses: BTreeSet<String> = advertised.chain(client.endpoints()).collect();
    let queries = addresses.into_iter().map(|address| async move {
        let (status, diagnostics) = match client.for_endpoint(&address) {
            Ok(node) => tokio::join!(node.status(), node.describe_node()),
            Err(error) => (Err(error.clone()), Err(error)),
        };
        NodeResponses {
            address,
            status,
            diagnostics,
        }
    });
    (nodes, join_all(queries).await)
}

impl NodeResponses {
    /// The id of the node that has responded.
    fn node_id(&self) -> std::result::Result<u64, &Error> {
        let described = self.diagnostics.as_ref().map(|found| found.node_id);
        described.or_else(|_| self.status.as_ref().map(|status| status.node_id))
    }
}

impl Bundle {
    fn add<T: Serialize>(&mut self, path: &str, response: &Response<T>) {
        match response {
            Ok(value) => self.add_json(path, value),
            Err(error) => self.add_error(path, error),
        }
    }

    pub(super) fn add_json<T: Serialize>(&mut self, path: &str, value: &T) {
        let mut value = json(value);
        redact_strings(&mut value);
        self.files.insert(path.to_owned(), format!("{value:#}\n"));
    }

    fn add_error(&mut self, path: &str, error: &Error) {
        self.add_missing(path, &error.to_string());
    }

    fn add_missing(&mut self, path: &str, reason: &str) {
        self.missing.push(Missing {
            path: path.to_owned(),
            reason: redact_urls(reason),
        });
    }

    /// Adds each node that has responded, once, and lists the others as missing.
    fn add_nodes(&mut self, nodes: Option<&[v1::Node]>, responses: &[NodeResponses]) {
        let mut added = BTreeSet::new();
        let mut errors = BTreeMap::new();
        for response in responses {
            match response.node_id() {
                Ok(id) if added.insert(id) => self.add_node(id, response),
                Ok(_) => {}
                Err(error) => drop(errors.insert(&response.address, error)),
            }
        }
        let Some(nodes) = nodes else {
            errors.values().for_each(|error| self.add_error("nodes/", error));
            return;
        };
        for node in members(nodes).filter(|node| !added.contains(&node.id)) {
            let path = format!("nodes/{}/", node.id);
            let address = &node.client_address;
            match errors.get(address) {
                Some(error) => self.add_error(&path, error),
                None => self.add_missing(&path, &format!("another node responds at {address}")),
            }
        }
    }

    fn add_node(&mut self, id: u64, responses: &NodeResponses) {
        let path = |name: &str| format!("nodes/{id}/{name}");
        self.add(&path("status.json"), &responses.status);
        match &responses.diagnostics {
            Ok(found) => {
                let summary = serde_json::json!({
                    "node_id": id,
                    "address": responses.address,
                    "version": found.version,
                    "wall_ms": found.wall_ms,
                    "not_ready_reasons": found.not_ready_reasons,
                });
                self.add_json(&path("node.json"), &summary);
                self.files.insert(path("config.toml"), found.config.clone());
                self.files.insert(path("metrics.txt"), found.metrics.clone());
            }
            Err(error) => self.add_error(&path("{node.json,config.toml,metrics.txt}"), error),
        }
    }
}

/// Errors and problems can quote the repository's URL, and those that are stored may still have its credentials.
fn redact_urls(text: &str) -> String {
    text.split(' ').map(redact_url).collect::<Vec<_>>().join(" ")
}

fn redact_strings(value: &mut Value) {
    match value {
        Value::String(text) => *text = redact_urls(text),
        Value::Array(items) => items.iter_mut().for_each(redact_strings),
        Value::Object(fields) => fields.values_mut().for_each(redact_strings),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_diagnostics_contributes_its_status() {
        let error = Client::new([""; 0], Default::default())
            .err()
            .expect("no endpoints");
        let reason = error.to_string();
        let responses = NodeResponses {
            address: "node:2379".to_owned(),
            status: Ok(v1::StatusResponse {
                node_id: 7,
                ..Default::default()
            }),
            diagnostics: Err(error),
        };
        let mut bundle = Bundle::default();
        bundle.add_nodes(None, &[responses]);
        assert_eq!(bundle.files.keys().collect::<Vec<_>>(), ["nodes/7/status.json"]);
        assert_eq!(bundle.missing[0].reason, reason);
    }

    #[test]
    fn urls_in_responses_and_errors_lose_their_credentials() {
        let problem = "az://container/prefix?sig=secret cannot be used";
        let mut bundle = Bundle::default();
        bundle.add_json("status.json", &serde_json::json!({ "problems": [problem] }));
        bundle.add_missing("sets.json", problem);
        let expected = "az://container/prefix?REDACTED cannot be used";
        assert!(bundle.files["status.json"].contains(expected));
        assert_eq!(bundle.missing[0].reason, expected);
    }
}
