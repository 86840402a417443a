//! Node shutdown. A graceful shutdown first transfers leadership away, within a time limit.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, timeout};

use super::Node;
use crate::replica::Replica;

/// How long a stopping node tries to transfer its leaderships.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the last references to a stopped replica's store to be dropped.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Node {
    /// Transfers leaderships to caught-up voters on a best-effort basis, then stops all groups, flushes their
    /// state and notifies the peers.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.shutdown_inner())
    }

    async fn shutdown_inner(&self) {
        let replicas = self.groups.all();
        let transfers = join_all(replicas.iter().map(|replica| self.transfer_leadership(replica)));
        if timeout(LEADER_TRANSFER_TIMEOUT, transfers).await.is_err() {
            tracing::warn!("timed out transferring leadership during shutdown");
        }
        let replicas = self.groups.drain();
        let stores: Vec<_> = replicas
            .iter()
            .map(|replica| (replica.partition(), replica.store()))
            .collect();
        join_all(replicas.iter().map(Replica::stop)).await;
        drop(replicas);
        let flushed = self.env.blocking.run(move || {
            for (partition, store) in stores {
                // A failed flush loses nothing: unflushed entries are replayed from the log.
                if let Err(error) = store.flush() {
                    tracing::warn!(%partition, %error, "failed to flush state during shutdown");
                }
            }
        });
        let _ = flushed.await;
        self.network.peers.stop().await;
        for task in &self.tasks {
            task.abort();
        }
    }

    /// Simulates a crash in tests: drops all connections, then stops without transferring leadership,
    /// flushing or notifying peers.
    pub fn simulate_crash(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.network.peers.set_peers(Vec::new(), Vec::new());
            stop(self.groups.drain()).await;
            for task in &self.tasks {
                task.abort();
            }
        })
    }

    /// Tries the voters on connected nodes, the most caught-up first.
    async fn transfer_leadership(&self, replica: &Replica) {
        let status = replica.status();
        if !status.is_leader {
            return;
        }
        let mut voters: Vec<_> = status
            .voters
            .iter()
            .filter(|(voter, node)| *voter != replica.replica_id() && self.network.peers.is_connected(*node))
            .map(|(voter, _)| (status.matched.get(voter).copied().unwrap_or(0), *voter))
            .collect();
        voters.sort_unstable_by(|a, b| b.cmp(a));
        replica
            .transfer_leader_to_any(voters.into_iter().map(|(_, voter)| voter))
            .await;
    }
}

/// Stops the replicas and waits, up to a timeout, until their stores are no longer referenced.
pub(super) async fn stop(replicas: Vec<Replica>) {
    join_all(replicas.iter().map(Replica::stop)).await;
    let stores: Vec<_> = replicas
        .iter()
        .map(|replica| Arc::downgrade(&replica.store()))
        .collect();
    drop(replicas);
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while stores.iter().any(|store| store.strong_count() > 0) && Instant::now() < deadline {
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
}
