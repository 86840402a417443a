//! Runs the register workload directly against replicas: writes are Raft proposals, and reads use ReadIndex.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use checker::history::Outcome;
use checker::register::{Request, Response};
use machine::command::{
    Body, Compare, DeleteRangeRequest, Operation, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use machine::outcome::CommandResult;
use machine::query::{QueryKind as QueryBody, QueryResult};
use machine::{Command, Query};
use raft::{ProposeError, ReadPoint, Replica};
use types::{PartitionId, Slot};
use workload::Client;
use workload::record::parse_number;
use workload::register::RegisterTransport;
use xxhash_rust::xxh3::xxh3_64;

use super::cluster::Members;

/// The timeout of a proposal or a read.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// How long the client's own node waits for a write that another has committed.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of nodes that a request visits while following leader hints.
const MAX_HOPS: usize = 3;
/// etcd's compare target for values.
const VALUE: i32 = 3;
/// etcd's compare target for versions.
const VERSION: i32 = 0;

/// A client that calls the replicas of one node at a time.
pub struct DirectClient {
    members: Arc<Members>,
    client: Client,
    node: usize,
}

/// Returns the partition that holds a register.
pub fn partition_of(key: &str, partitions: u32) -> PartitionId {
    PartitionId(1 + (xxh3_64(key.as_bytes()) % u64::from(partitions)) as u32)
}

/// The outcome of a request that did not succeed.
type ErrorOutcome = Outcome<()>;

impl DirectClient {
    /// Creates a client at a random node.
    pub fn new(members: Arc<Members>, client: Client) -> DirectClient {
        let node = client.any_node();
        DirectClient {
            members,
            client,
            node,
        }
    }

    /// Simulates the latency of one message between this client and a node.
    async fn network_delay(&self) {
        let (low, high) = self.members.latency_ms;
        let ms = self.client.context.env.rng.between(low, high + 1);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    /// Sends a request to the current node, following its leader hints.
    async fn send(&self, key: &str, request: &Request) -> Result<Response, ErrorOutcome> {
        let partition = partition_of(key, self.members.partitions);
        let mut at = self.node;
        // A node's cache may know a leader that its replica has not heard of.
        if self.client.once_in(4) {
            at = self.client.any_node();
        }
        for _ in 0..MAX_HOPS {
            let Some(replica) = self.members.replica(at, partition) else {
                return Err(Outcome::Failed("the node has no replica of the partition".into()));
            };
            match replica.leader() {
                _ if replica.is_leader() => return self.perform_at(&replica, key, request).await,
                Some((_, node)) => at = node.0 as usize - 1,
                None => break,
            }
        }
        Err(Outcome::Failed("no known leader".into()))
    }

    /// Performs a request on the leader. As in a controller, the response to a write then advances the commit index of the
    /// replica on the client's own node.
    async fn perform_at(
        &self,
        leader: &Replica,
        key: &str,
        request: &Request,
    ) -> Result<Response, ErrorOutcome> {
        let (response, point) = perform(leader, key, request).await?;
        if let Some((point, own)) = point.zip(self.members.replica(self.node, leader.partition())) {
            // The write has succeeded, even if this replica is too far behind.
            let _ = own.wait_committed(point, LOCAL_APPLY_TIMEOUT).await;
        }
        Ok(response)
    }
}

#[async_trait]
impl RegisterTransport for DirectClient {
    fn node(&self) -> usize {
        self.node
    }

    async fn reconnect(&mut self) {
        self.node = self.client.any_node();
    }

    async fn perform(&mut self, key: &str, request: &Request) -> Result<Response, ErrorOutcome> {
        self.network_delay().await;
        let response = self.send(key, request).await;
        self.network_delay().await;
        response
    }
}

/// Returns the response and, for a write, the position of its entry.
async fn perform(
    replica: &Replica,
    key: &str,
    request: &Request,
) -> Result<(Response, Option<ReadPoint>), ErrorOutcome> {
    let key = Bytes::from(key.to_owned());
    let body = match request {
        Request::Read => return Ok((read(replica, key).await?, None)),
        Request::Write(value) => Body::Put(put(key, *value)),
        Request::Delete => Body::DeleteRange(DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        }),
        Request::Cas { from, to } => Body::Txn(swap(key, *from, *to)),
    };
    let slot = u32::from(Slot::of_namespace("default").0);
    let command = Command {
        principal: "root".into(),
        slot,
        namespace: 1,
        body: Some(body),
        ..Command::default()
    };
    let proposed = replica
        .propose(command, TIMEOUT)
        .await
        .map_err(|error| match error {
            ProposeError::Unknown(text) => Outcome::Unknown(text),
            error => Outcome::Failed(error.to_string()),
        })?;
    let point = Some(ReadPoint {
        term: proposed.term,
        leader: proposed.leader,
        index: proposed.index,
    });
    match proposed.reply.result {
        Some(CommandResult::Txn(txn)) => Ok((Response::Swapped(txn.succeeded), point)),
        Some(CommandResult::Put(_) | CommandResult::Deleted(_)) => Ok((Response::Done, point)),
        Some(CommandResult::Refused(refused)) => Err(Outcome::Failed(format!("{refused:?}"))),
        other => Err(Outcome::Unknown(format!("unexpected response: {other:?}"))),
    }
}

fn put(key: Bytes, value: u64) -> PutRequest {
    PutRequest {
        key,
        value: Bytes::from(value.to_string()),
        ..PutRequest::default()
    }
}

fn swap(key: Bytes, from: Option<u64>, to: u64) -> TxnRequest {
    let holds = Compare {
        target: from.map_or(VERSION, |_| VALUE),
        key: key.clone(),
        value: from.map(|from| Bytes::from(from.to_string())).unwrap_or_default(),
        ..Compare::default()
    };
    let then = RequestOp {
        operation: Some(Operation::Put(put(key, to))),
    };
    TxnRequest {
        compare: vec![holds],
        success: vec![then],
        failure: Vec::new(),
    }
}

async fn read(replica: &Replica, key: Bytes) -> Result<Response, ErrorOutcome> {
    // A read has no effect, so every error is a definite failure.
    let failed = |text: String| Outcome::Failed(text);
    let point = replica.read_index(TIMEOUT).await;
    let point = point.map_err(|error| failed(error.to_string()))?;
    let applied = replica.wait_applied(point.index, TIMEOUT).await;
    applied.map_err(|error| failed(error.to_string()))?;
    let range = RangeRequest {
        key,
        ..RangeRequest::default()
    };
    let query = Query {
        slot: u32::from(Slot::of_namespace("default").0),
        namespace: 1,
        kind: Some(QueryBody::Range(range)),
        ..Query::default()
    };
    let store = replica.store();
    let response =
        machine::execute_query(&*store.latest(), &query).map_err(|error| failed(error.to_string()))?;
    let Some(QueryResult::Range(range)) = response.result else {
        return Err(failed("unexpected query result".into()));
    };
    let pair = range.kvs.first();
    let value = pair.map(|kv| parse_number(&String::from_utf8_lossy(&kv.value)));
    Ok(Response::Value(value))
}
