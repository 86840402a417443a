//! The interface from watches to the rest of the node: revisions, history, and event streams from other
//! nodes.

use bytes::Bytes;
use machine::Query;
use machine::outcome::{Empty, RefusalKind};
use machine::query::{History, HistoryQuery, QueryKind, QueryResult};
use machine::record::meta::Location;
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
    /// Returns the latest revision applied on this node, or `None` if it has no replica that serves the key space.
    async fn local_revision(&self, space: &KeySpace) -> Result<Option<i64>, ServerError>;
    /// Returns where the key space is now.
    fn location(&self, space: &KeySpace) -> Location {
        Location {
            partition: space.partition,
            epoch: 0,
        }
    }

    /// Completes once the key space has left `from`.
    async fn moved(&self, _space: &KeySpace, _from: Location) {
        std::future::pending().await
    }

    /// Whether this node has a replica of the partition that pushes its events to the hub.
    fn is_local(&self, partition: PartitionId) -> bool;
    /// Opens a stream to [`super::proxy::serve_remote`] on a node that has a replica.
    async fn open_remote(
        &self,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<mpsc::Receiver<Result<Bytes, ServerError>>, ServerError>;
    /// Returns the latest known Raft term at a location, as clients see it.
    fn term(&self, location: Location) -> u64;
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

/// Whether a watch repeats a read that has failed. It outlasts a restore, and then learns that its history is compacted.
pub(crate) fn is_worth_retrying(error: &ServerError) -> bool {
    error.is_transient()
        || matches!(error, ServerError::Refused(refusal) if refusal.kind() == RefusalKind::Restoring)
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
        let queried = self.follow_slot(space.partition, query.slot, |location| {
            self.query_applied_at(location, query.clone())
        });
        let response = queried.await?.response;
        match response.result {
            Some(QueryResult::History(history)) => Ok(HistoryPage {
                revision: response.revision,
                history,
            }),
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
        let mut query = build_query(space, QueryKind::Namespace(Empty {}));
        query.slot_epoch = self.locate(space.slot).epoch;
        let response = self.query_replica(&replica, query).await?.response;
        let is_moving = matches!(&response.result, Some(QueryResult::Refused(refusal))
            if refusal.kind() == RefusalKind::Moved);
        Ok((!is_moving).then_some(response.revision))
    }

    fn location(&self, space: &KeySpace) -> Location {
        self.locate(space.slot)
    }

    async fn moved(&self, space: &KeySpace, from: Location) {
        self.slot_moved(space.slot, from).await;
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

    fn term(&self, location: Location) -> u64 {
        self.client_term(location, self.leaders().highest_term(location.partition))
    }

    fn identity(&self) -> (u64, u64) {
        (self.cluster_id().0, self.node_id().0)
    }
}
