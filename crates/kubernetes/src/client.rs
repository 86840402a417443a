//! The connection to the Kubernetes API server.

use std::path::Path;
use std::time::Duration;

use env::Blocking;
use holdfast_client::chain;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::driver::api::{parse_quantity, request};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two runs of an exec plugin.
const MIN_RENEWAL_DELAY: Duration = Duration::from_secs(1);

/// Why there is no client for a Kubernetes cluster.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConnectError(pub(crate) String);

/// Creates a client from a kubeconfig file, or else from the service account of the Pod that it runs in. It never
/// reads `KUBECONFIG` or `~/.kube/config`, whose current context could be any cluster.
pub async fn connect(kubeconfig: Option<&Path>) -> Result<Client, ConnectError> {
    let mut config = match kubeconfig {
        Some(path) => {
            let invalid = |error| ConnectError(format!("cannot use {}: {}", path.display(), chain(&error)));
            let file = Kubeconfig::read_from(path).map_err(invalid)?;
            let loaded = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;
            loaded.map_err(invalid)?
        }
        None => Config::incluster().map_err(|error| {
            ConnectError(format!(
                "cannot use the Pod's service account: {}; outside a Pod, pass --kubeconfig",
                chain(&error)
            ))
        })?,
    };
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    // The client's own retries take minutes, and callers already retry.
    config.default_retry = false;
    let client = Client::try_from(config.clone());
    let client = client
        .map_err(|error| ConnectError(format!("cannot create a Kubernetes client: {}", chain(&error))))?;
    Ok(if client.valid_until().is_some() {
        renewing(client, config)
    } else {
        client
    })
}

/// Wraps a client whose certificate comes from an exec plugin. `kube` runs the plugin only when it creates a client, so the
/// wrapper creates another halfway to each expiry.
fn renewing(first: Client, config: Config) -> Client {
    let namespace = first.default_namespace().to_owned();
    let (sender, current) = watch::channel(first);
    let renew = async move {
        loop {
            let Some(expiry) = *sender.borrow().valid_until() else {
                return;
            };
            let left = expiry.duration_since(Timestamp::now());
            let delay = Duration::try_from(left / 2)
                .unwrap_or_default()
                .max(MIN_RENEWAL_DELAY);
            if timeout(delay, sender.closed()).await.is_ok() {
                return;
            }
            let config = config.clone();
            match Blocking::Pool.run(move || Client::try_from(config)).await {
                Ok(Ok(client)) => drop(sender.send_replace(client)),
                Ok(Err(error)) => tracing::warn!(
                    error = chain(&error),
                    "failed to renew the Kubernetes client certificate"
                ),
                Err(_) => return,
            }
        }
    };
    tokio::spawn(renew);
    let send = tower::service_fn(move |request| {
        let client = current.borrow().clone();
        async move { client.send(request).await }
    });
    Client::new(send, namespace)
}

/// Returns the CPU millicores and the memory bytes that the cluster's nodes offer to Pods.
pub async fn allocatable(client: &Client) -> Result<(u64, u64), ConnectError> {
    let api = Api::<Node>::all(client.clone());
    let all = ListParams::default();
    let nodes = request("list the nodes", || api.list(&all)).await;
    let nodes = nodes.map_err(|error| ConnectError(error.message))?;
    let total = |resource: &str| -> f64 {
        let each = nodes
            .iter()
            .filter_map(|node| node.status.as_ref()?.allocatable.as_ref()?.get(resource));
        each.filter_map(|quantity| parse_quantity(&quantity.0)).sum()
    };
    match ((total("cpu") * 1000.0).round() as u64, total("memory") as u64) {
        (0, _) | (_, 0) => Err(ConnectError(
            "the Kubernetes cluster has no nodes; pass --capacity".to_owned(),
        )),
        capacity => Ok(capacity),
    }
}
