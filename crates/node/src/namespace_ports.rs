//! Listens on the client ports that namespaces have in the cluster map.
//!
//! Their connections go to the server of the node's own client port, so that all clients share one executor and one
//! limit of connections. When a namespace loses a port, the connections that arrived on it are closed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use env::{Connection, Incoming, NetListener};
use futures::future::OptionFuture;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::codegen::http::HeaderValue;

use crate::core::Core;
use crate::tls::Accepted;

/// Time after which a port that could not be bound is tried again.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A connection, with the namespace's port on which it arrived.
pub(crate) type Routed = (Connection, Arc<NamespacePort>);

/// A port that is being served.
pub(crate) struct NamespacePort {
    namespace: HeaderValue,
    client_port: u32,
    removed: CancellationToken,
}

impl NamespacePort {
    /// Sends a connection's requests to the namespace, for as long as that has the port.
    pub(crate) fn claim(&self, accepted: &mut Accepted) {
        accepted.client.namespace = Some(self.namespace.clone());
        accepted.client.namespace_port = self.client_port;
        let invalid = OptionFuture::from(accepted.connection.take_stale());
        let removed = self.removed.clone();
        let stale = async move {
            tokio::select! {
                biased;
                () = removed.cancelled() => {}
                Some(()) = invalid => {}
            }
        };
        accepted.connection.set_stale(stale.boxed());
    }
}

/// A port that the map asks of this node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Wanted {
    local_port: u16,
    namespace_id: u32,
    namespace: String,
    client_port: u32,
}

fn wanted(core: &Core) -> Vec<Wanted> {
    let map = core.map();
    let Some(node) = map.members().find(|node| node.id == core.node_id().0) else {
        return Vec::new();
    };
    let ports = map.namespaces.iter().filter_map(|namespace| {
        Some(Wanted {
            local_port: map.namespace_address(node, namespace.client_port)?.1,
            namespace_id: namespace.id,
            namespace: namespace.name.clone(),
            client_port: namespace.client_port,
        })
    });
    ports.collect()
}

/// Keeps the ports open on the host of `listen_address` until `shutdown`. `limit` wraps each listener.
pub(crate) async fn run(
    core: Arc<Core>,
    listen_address: String,
    limit: impl Fn(Box<dyn NetListener>) -> Box<dyn NetListener>,
    connections: mpsc::Sender<Routed>,
    shutdown: CancellationToken,
) {
    let host = listen_address.rsplit_once(':').map_or("", |(host, _)| host);
    let mut open: BTreeMap<Wanted, DropGuard> = BTreeMap::new();
    let mut map_changed = core.map_changed();
    loop {
        let mut missing = wanted(&core);
        open.retain(|port, _| missing.contains(port));
        missing.retain(|port| !open.contains_key(port));
        let mut problems = Vec::new();
        for port in missing {
            let address = format!("{host}:{}", port.local_port);
            match core.env().net.listen(&address).await {
                Ok(listener) => {
                    let removed = CancellationToken::new();
                    let served = NamespacePort {
                        namespace: port.namespace.parse().expect("names are printable ASCII"),
                        client_port: port.client_port,
                        removed: removed.clone(),
                    };
                    tokio::spawn(accept(limit(listener), Arc::new(served), connections.clone()));
                    open.insert(port, removed.drop_guard());
                }
                Err(error) => problems.push(format!(
                    "cannot listen on {address} for namespace {}: {error}",
                    port.namespace
                )),
            }
        }
        let must_retry = !problems.is_empty();
        if *core.port_problems.read() != problems {
            problems.iter().for_each(|problem| tracing::warn!("{problem}"));
            *core.port_problems.write() = problems;
        }
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            _ = map_changed.changed() => {}
            () = tokio::time::sleep(BIND_RETRY_INTERVAL), if must_retry => {}
        }
    }
}

async fn accept(listener: Box<dyn NetListener>, port: Arc<NamespacePort>, connections: mpsc::Sender<Routed>) {
    let mut incoming = Incoming::new(listener);
    let forward = async {
        while let Some(Ok(connection)) = incoming.next().await {
            if connections.send((connection, port.clone())).await.is_err() {
                return;
            }
        }
    };
    port.removed.run_until_cancelled(forward).await;
}
