//! The interface from watches to the rest of the node: revisions, history, and event streams from other
//! nodes.

use bytes::Bytes;
use machine::Query;
use machine::outcome::Empty;
use machine::query::{History, HistoryQuery, QueryKind, QueryResult};
use node::Core;
use node::{KeySpace, ServerError};
use proto::peer::Kind;
use tokio::sync::mpsc;
use types::PartitionId;

/// The result of one history read.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct HistoryPage {
    /// The key space's latest revision on the replica that served the read.
    pub revision: i64,
    /// The events, and the last revision that they cover.
    pub history: History,
}

/// The node operations that watches depend on. Implemented by [`Core`], and by a model in tests.
#[tonic::async_trait]
pub trait WatchSource: Send + Sync + 'static {
    /// Returns the latest revision of a key space, using a linearizable read.
    async fn revision(&self, space: &KeySpace) -> Result<i64, ServerError>;
    /// Reads events from the history of the local replica, or of another node's replica if there is none.
    async fn history(&self, space: &KeySpace, request: HistoryQuery) -> Result<HistoryPage, ServerError>;
    /// Returns the latest revision applied on this node, or `None` if it has no replica that can serve reads.
    async fn local_revision(&self, space: &KeySpace) -> Result<Option<i64>, ServerError>;
    /// Whether this node has a replica of the partition that pushes its events to the hub.
    fn is_local(&self, partition: PartitionId) -> bool;
    /// Opens a stream to [`super::proxy::serve_remote`] on a node that has a replica.
    async fn open_remote(
        &self,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<mpsc::Receiver<Result<Bytes, ServerError>>, ServerError>;
    /// Returns the partition's latest known Raft term, or 0 if none is known.
    fn term(&self, partition: PartitionId) -> u64;
    /// Returns the cluster id and node id for response headers.
    fn identity(&self) -> (u64, u64);
}

fn build_query(space: &KeySpace, kind: QueryKind) -> Query {
    Query {
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        kind: Some(kind),
        ..Query::default()
    }
}

fn unexpected_result() -> ServerError {
    ServerError::Internal {
        text: "the state machine returned an unexpected result for a history query".to_owned(),
    }
}

#[tonic::async_trait]
impl WatchSource for Core {
    async fn revision(&self, space: &KeySpace) -> Result<i64, ServerError> {
        let queried = self.query(
            space.partition,
            build_query(space, QueryKind::Namespace(Empty {})),
            false,
        );
        Ok(queried.await?.response.revision)
    }

    async fn history(&self, space: &KeySpace, request: HistoryQuery) -> Result<HistoryPage, ServerError> {
        let query = build_query(space, QueryKind::History(request));
        // A replica that is still being added can be behind the events that watchers have already received.
        let replica = self
            .replica(space.partition)
            .filter(|_| Core::is_local(self, space.partition));
        let queried = match replica {
            Some(replica) => self.query_replica(&replica, query).await?,
            None => self.query(space.partition, query, true).await?,
        };
        let response = queried.response;
        match response.result {
            Some(QueryResult::History(history)) => Ok(HistoryPage {
                revision: response.revision,
                history,
            }),
            Some(QueryResult::Refused(refusal)) => Err(ServerError::Refused(refusal)),
            Some(_) | None => Err(unexpected_result()),
        }
    }

    async fn local_revision(&self, space: &KeySpace) -> Result<Option<i64>, ServerError> {
        let Some(replica) = self.replica(space.partition) else {
            return Ok(None);
        };
        if let Err(error) = replica.wait_recovered(self.timeout()).await {
            return Err(ServerError::Unavailable {
                text: error.to_string(),
            });
        }
        let query = build_query(space, QueryKind::Namespace(Empty {}));
        Ok(Some(self.query_replica(&replica, query).await?.response.revision))
    }

    fn is_local(&self, partition: PartitionId) -> bool {
        Core::is_local(self, partition)
    }

    async fn open_remote(
        &self,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<mpsc::Receiver<Result<Bytes, ServerError>>, ServerError> {
        self.open_stream(Kind::Watch, partition, body).await
    }

    fn term(&self, partition: PartitionId) -> u64 {
        self.leaders().get(partition).term
    }

    fn identity(&self) -> (u64, u64) {
        (self.cluster_id().0, self.node_id().0)
    }
}
