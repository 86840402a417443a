//! Batches ReadIndex requests to a remote leader, so that concurrent linearizable reads share one round trip.
//!
//! At most one request is in flight per partition and leader. A read that arrives during that time waits for
//! the next request, which is sent as soon as the current one completes:
//!
//! ```text
//! reads arrive   A B      C  D  E
//! requests          |---- 1 ----|---- 2 ----|
//! reads served                 A B        C D E
//! ```
//!
//! Invariant: a read only ever gets an index that was requested after the read arrived. An earlier index
//! could miss a write that completed in between, which would violate linearizability.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use proto::peer::{self, Kind};
use raft::ReadPoint;
use tokio::sync::oneshot;
use types::{NodeId, PartitionId, ReplicaId};

use crate::attempt::{ATTEMPT_TIMEOUT, AttemptError, decode};

type Waiter = oneshot::Sender<Result<ReadPoint, AttemptError>>;

/// The reads that wait for the next ReadIndex request, by partition and leader. An entry exists exactly while
/// a task is sending requests for it. The number of open client requests bounds the queues.
#[derive(Default)]
pub struct ReadIndexBatcher(Mutex<BTreeMap<(PartitionId, NodeId), Vec<Waiter>>>);

impl ReadIndexBatcher {
    pub(crate) async fn read_index(
        self: &Arc<Self>,
        raft: &Arc<raft::Node>,
        partition: PartitionId,
        node: NodeId,
        remaining: Duration,
    ) -> Result<ReadPoint, AttemptError> {
        let raft = raft.clone();
        let request = move || {
            let raft = raft.clone();
            async move {
                let empty = Bytes::new();
                let pending = raft.request(
                    node,
                    Kind::ReadIndex,
                    partition,
                    empty.clone(),
                    empty,
                    ATTEMPT_TIMEOUT,
                );
                let body = pending
                    .await
                    .map_err(|error| AttemptError::from_request(partition, node, error))?;
                let response = decode::<peer::ReadIndex>(body)?;
                Ok(ReadPoint {
                    term: response.term,
                    leader: ReplicaId(response.leader),
                    index: response.index,
                })
            }
        };
        self.wait((partition, node), remaining, request).await
    }

    /// Waits up to `remaining` for the result of a call to `request` that begins after this call.
    async fn wait<F>(
        self: &Arc<Self>,
        key: (PartitionId, NodeId),
        remaining: Duration,
        request: impl Fn() -> F + Send + 'static,
    ) -> Result<ReadPoint, AttemptError>
    where
        F: Future<Output = Result<ReadPoint, AttemptError>> + Send,
    {
        let (waiter, receiver) = oneshot::channel();
        let first = match self.0.lock().entry(key) {
            Entry::Occupied(mut waiting) => {
                waiting.get_mut().push(waiter);
                false
            }
            Entry::Vacant(none) => {
                none.insert(vec![waiter]);
                true
            }
        };
        if first {
            let batcher = self.clone();
            tokio::spawn(async move {
                while let Some(waiters) = batcher.take(key) {
                    let point = request().await;
                    for waiter in waiters {
                        let _ = waiter.send(point.clone());
                    }
                }
            });
        }
        match tokio::time::timeout(remaining, receiver).await {
            Ok(Ok(point)) => point,
            Ok(Err(_)) => Err(AttemptError::NotExecuted {
                leader: None,
                text: "the node is stopping".into(),
            }),
            Err(_) => Err(AttemptError::Unknown(format!(
                "ReadIndex request to node {} timed out",
                key.1
            ))),
        }
    }

    /// Takes the waiting reads. If there are none, removes the entry and returns `None`, which ends its task.
    fn take(&self, key: (PartitionId, NodeId)) -> Option<Vec<Waiter>> {
        let mut queues = self.0.lock();
        let waiting = std::mem::take(queues.get_mut(&key)?);
        if waiting.is_empty() {
            queues.remove(&key);
            return None;
        }
        Some(waiting)
    }
}

#[cfg(test)]
mod tests;
