//! The read path.
//!
//! A linearizable read obtains a ReadIndex from the leader and runs on a replica that has applied that index.
//! The local replica is preferred, so that results do not travel between nodes. A serializable read uses the
//! local replica without contacting the leader. A node without a replica forwards both kinds.

use std::time::Duration;

use machine::Query;
use machine::query::QueryKind;
use machine::query::QueryResult;
use machine::record::Space;
use machine::record::meta::Location;
use prost::Message;
use proto::peer::{self, Kind};
use telemetry::Span;
use tokio::time::Instant;
use types::{NodeId, PartitionId};

use super::Queried;
use super::{RetryPolicy, Target, into_server_error, unknown_leader};
use crate::attempt::{AttemptError, decode};
use crate::core::Core;
use crate::error::ServerError;
use crate::key_space::KeySpace;
use raft::ReadPoint;

/// Time that a linearizable read waits for a lagging local replica before it falls back to the leader.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_millis(50);

impl Core {
    /// Executes a query, which is linearizable unless `serializable` is set. Any node can call this. The query goes to the
    /// partition that now has its slot, which need not be `partition`.
    pub async fn query(
        &self,
        partition: PartitionId,
        query: Query,
        serializable: bool,
    ) -> Result<Queried, ServerError> {
        self.follow_slot(partition, query.slot, |location| {
            self.query_at(location, query.clone(), serializable)
        })
        .await
    }

    /// Executes a query on the current state of the local replica at `location`, however stale that is, or on another
    /// node's if the local one does not serve yet. Fails if the slot is not served there.
    pub async fn query_applied_at(
        &self,
        location: Location,
        mut query: Query,
    ) -> Result<Queried, ServerError> {
        let partition = location.partition;
        let Some(replica) = self.replica(partition).filter(|_| self.is_local(partition)) else {
            return self.query_at(location, query, true).await;
        };
        query.slot_epoch = location.epoch;
        reject_refusal(self.query_replica(&replica, query).await?, location)
    }

    async fn query_at(
        &self,
        location: Location,
        mut query: Query,
        serializable: bool,
    ) -> Result<Queried, ServerError> {
        let partition = location.partition;
        query.slot_epoch = location.epoch;
        let queried = match self.replica(partition).filter(|_| self.is_local(partition)) {
            Some(replica) if serializable => self
                .query_applied(&replica, query, self.timeout)
                .await
                .map_err(|error| into_server_error(partition, error))?,
            Some(replica) if !needs_leader_clock(&query) => {
                self.query_after_read_index(&replica, query).await?
            }
            _ => self.query_at_leader(partition, query, serializable).await?,
        };
        reject_refusal(queried, location)
    }

    /// Serves a linearizable read from the local replica once it has applied the ReadIndex. A query with a
    /// possibly large response waits until the deadline instead of falling back to the leader.
    async fn query_after_read_index(
        &self,
        replica: &raft::Replica,
        query: Query,
    ) -> Result<Queried, ServerError> {
        let partition = replica.partition();
        let deadline = self.request_deadline();
        let point = self.fetch_read_index(partition).await?;
        // The response to a scan may be too large to forward between nodes.
        let large = self.machine.is_scan(&query);
        let until = if large {
            deadline
        } else {
            deadline.min(Instant::now() + LOCAL_APPLY_TIMEOUT)
        };
        let result = match wait_applied(replica, point, until).await {
            Ok(()) => self.execute(replica, query, point.term, point.index).await,
            Err(_) if !large => return self.query_at_leader(partition, query, false).await,
            Err(error) => Err(error),
        };
        result.map_err(|error| into_server_error(partition, error))
    }

    async fn query_at_leader(
        &self,
        partition: PartitionId,
        query: Query,
        serializable: bool,
    ) -> Result<Queried, ServerError> {
        self.with_leader(partition, RetryPolicy::Read, |target, remaining| {
            let query = query.clone();
            async move {
                match target {
                    Target::Local(replica) => self.query_local(&replica, query, remaining).await,
                    Target::Remote(node) => {
                        self.query_remote(partition, node, query, serializable, remaining)
                            .await
                    }
                    Target::Unknown => Err(unknown_leader()),
                }
            }
        })
        .await
    }

    /// Obtains a ReadIndex and waits until the local replica, if any, has applied it.
    pub async fn read_index(&self, partition: PartitionId) -> Result<ReadPoint, ServerError> {
        let deadline = self.request_deadline();
        let point = self.fetch_read_index(partition).await?;
        if let Some(replica) = self.replica(partition).filter(|_| self.is_local(partition)) {
            let reached = wait_applied(&replica, point, deadline).await;
            reached.map_err(|error| into_server_error(partition, error))?;
        }
        Ok(point)
    }

    /// Refreshes the cluster map with a linearizable read. A node that is catching up waits until it has done
    /// so, instead of using its stale map.
    pub async fn read_map(&self) -> Result<(), ServerError> {
        let deadline = self.request_deadline();
        let point = self.fetch_read_index(PartitionId::META).await?;
        let replica = self
            .replica(PartitionId::META)
            .ok_or_else(|| ServerError::Unavailable {
                text: "this node has not yet received the cluster map".into(),
            })?;
        let reached = wait_applied(&replica, point, deadline).await;
        reached.map_err(|error| into_server_error(PartitionId::META, error))?;
        self.refresh_map().map(drop)
    }

    /// Resolves a namespace. If the local map lacks the name, it may have just been created through another
    /// node, so the map is refreshed first. Only one refresh runs at a time, and it serves all lookups that
    /// arrived before it began, so that unknown names cannot overload the meta partition.
    pub async fn find_key_space(&self, name: &str) -> Result<KeySpace, ServerError> {
        match self.key_space(name) {
            Err(ServerError::UnknownNamespace { .. }) => {}
            known => return known,
        }
        let arrived = Instant::now();
        let refresh_error = |cause: String| ServerError::Unavailable {
            text: format!(
                "namespace '{name}' is not in the local cluster map, and refreshing the map failed: {cause}"
            ),
        };
        let locked = tokio::time::timeout_at(self.request_deadline(), self.last_map_refresh.lock()).await;
        let mut last_refresh =
            locked.map_err(|_| refresh_error("timed out waiting for another refresh".to_owned()))?;
        if last_refresh.is_none_or(|began| began < arrived) {
            let began = Instant::now();
            self.read_map()
                .await
                .map_err(|error| refresh_error(error.to_string()))?;
            *last_refresh = Some(began);
        }
        drop(last_refresh);
        self.key_space(name)
    }

    /// Obtains a ReadIndex from the leader, without waiting for the local replica to apply it.
    pub(super) async fn fetch_read_index(&self, partition: PartitionId) -> Result<ReadPoint, ServerError> {
        self.with_leader(partition, RetryPolicy::Read, |target, remaining| async move {
            match target {
                Target::Local(replica) => replica
                    .read_index(remaining)
                    .await
                    .map_err(AttemptError::from_read),
                Target::Remote(node) => {
                    // Concurrent reads share one request to the leader, so this span has only the wait.
                    let mut span = Span::child("raft.read_index");
                    span.set_number("holdfast.peer.node", node.0);
                    let point = self.remote_read_index(partition, node, remaining).await?;
                    self.record_leader(partition, node, point.term);
                    Ok(point)
                }
                Target::Unknown => Err(unknown_leader()),
            }
        })
        .await
    }

    /// Obtains a ReadIndex from the leader on `node`: through the local replica if it can confirm that leader itself,
    /// and otherwise by forwarding the request.
    async fn remote_read_index(
        &self,
        partition: PartitionId,
        node: NodeId,
        remaining: Duration,
    ) -> Result<ReadPoint, AttemptError> {
        let deadline = Instant::now() + remaining;
        if let Some(replica) = self.replica(partition)
            && replica.leader().is_some_and(|(_, leader)| leader == node)
            && let Ok(Some(point)) = tokio::time::timeout_at(deadline, replica.follower_read_index()).await
        {
            return Ok(point);
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let forwarded = self
            .read_batcher
            .read_index(self.raft(), partition, node, remaining);
        forwarded.await
    }

    /// Serves a linearizable read from the local replica, which is expected to be the leader.
    pub(crate) async fn query_local(
        &self,
        replica: &raft::Replica,
        mut query: Query,
        remaining: Duration,
    ) -> Result<Queried, AttemptError> {
        let point = replica
            .read_index(remaining)
            .await
            .map_err(AttemptError::from_read)?;
        if let Some(QueryKind::Lease(lease)) = &mut query.kind {
            let space = Space::from_wire(query.slot, query.namespace);
            let last = self.renewals.last(replica, space.map(|space| (space, lease.id)));
            lease.renewed_ms = last
                .and_then(|mut last| last.pop())
                .map_or(0, |last| last.renewed_ms);
        }
        query.clock_ms = replica.clock_ms();
        self.execute(replica, query, point.term, point.index).await
    }

    /// Serves a serializable read from the local replica. After a restart, it first waits until the replica
    /// has reapplied what it served before, so that reads do not go back in time.
    pub(crate) async fn query_applied(
        &self,
        replica: &raft::Replica,
        query: Query,
        remaining: Duration,
    ) -> Result<Queried, AttemptError> {
        replica
            .wait_recovered(remaining)
            .await
            .map_err(AttemptError::from_read)?;
        let indexes = replica.log_indexes();
        self.execute(replica, query, indexes.term, indexes.applied).await
    }

    async fn query_remote(
        &self,
        partition: PartitionId,
        node: NodeId,
        query: Query,
        serializable: bool,
        remaining: Duration,
    ) -> Result<Queried, AttemptError> {
        let request = peer::QueryRequest {
            query: query.encode_to_vec().into(),
            serializable,
        };
        let response = self
            .send(
                node,
                Kind::Query,
                partition,
                request.encode_to_vec().into(),
                remaining,
            )
            .await?;
        let response = decode::<peer::Queried>(response)?;
        if !serializable {
            self.record_leader(partition, node, response.term);
        }
        Ok(Queried {
            location: Location::default(),
            term: response.term,
            index: response.index,
            response: decode(response.answer)?,
            memory: None,
        })
    }

    /// Executes a query on the current state of a local replica, however stale that is.
    pub async fn query_replica(&self, replica: &raft::Replica, query: Query) -> Result<Queried, ServerError> {
        let indexes = replica.log_indexes();
        let executed = self.execute(replica, query, indexes.term, indexes.applied).await;
        executed.map_err(|error| into_server_error(replica.partition(), error))
    }

    async fn execute(
        &self,
        replica: &raft::Replica,
        query: Query,
        term: u64,
        index: u64,
    ) -> Result<Queried, AttemptError> {
        let executed = self.reads.execute(replica, query, self.request_deadline());
        let (response, memory) = executed.await.map_err(AttemptError::Final)?;
        Ok(Queried {
            location: Location::default(),
            term,
            index,
            response,
            memory,
        })
    }
}

fn reject_refusal(queried: Queried, location: Location) -> Result<Queried, ServerError> {
    match queried.response.result {
        Some(QueryResult::Refused(refusal)) => Err(ServerError::Refused(refusal)),
        _ => Ok(Queried { location, ..queried }),
    }
}

/// Waits until the replica has applied `point`. Fails if the replica has stopped.
async fn wait_applied(replica: &raft::Replica, point: ReadPoint, until: Instant) -> Result<(), AttemptError> {
    let remaining = until.saturating_duration_since(Instant::now());
    let reached = replica.wait_committed(point, remaining).await;
    reached.map_err(AttemptError::from_read)
}

/// Whether the response depends on the leader's clock, as a lease's remaining TTL does.
fn needs_leader_clock(query: &Query) -> bool {
    matches!(query.kind, Some(QueryKind::Lease(_) | QueryKind::Entity(_)))
}
