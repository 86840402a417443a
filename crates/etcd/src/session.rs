//! The queue of candidates behind the lock and election services.
//!
//! Clients may use these services and etcd's client-side `concurrency` package on the same name, so both must
//! use the same keys. A session is a lease. To enqueue, it creates the key `<name>/<lease id in hex>`,
//! attached to that lease. The key with the lowest create revision holds the lock or the leadership. Every
//! other candidate watches only its predecessor, so that a release wakes one waiter instead of all of them.
//!
//! Invariants:
//!
//! - All state is in the key space. A client can retry on any node with the same lease, and keeps its
//!   position if its key still exists.
//! - A candidate is updated or withdrawn only by a transaction that compares its create revision, so a stale
//!   request cannot affect a later key of the same name.
//! - A candidate proceeds only after a linearizable operation has found no older key, and its own key still
//!   exists. A watch event only triggers that check.
//! - A request that fails or is cancelled while it enqueues or waits deletes its key ([`CandidateGuard`]). If that fails
//!   too, the key is deleted when its lease expires.

use std::sync::Arc;

use bytes::Bytes;
use etcd_client::proto::{
    PbCompare, PbDeleteRequest, PbEvent, PbKeyValue, PbPutRequest, PbRangeRequest, PbRangeResponse,
    PbTargetUnion, PbTxnOpRequest, PbTxnOpResponse, PbTxnRequest, PbTxnRequestOp,
};
use futures::StreamExt;
use machine::command::Body;
use machine::outcome::TxnResult;
use node::{KeySpace, status};
use tonic::{Code, Status};
use watch::WatchSource;
use watch::stream;
use watch::stream::{CreateWatch, Responses, StreamOptions, StreamRequest};

use crate::access::CallerSpace;
use crate::{Etcd, check, convert};

/// TTL in seconds of the lease that is granted when a request names none. This is the default of etcd's
/// `concurrency` package.
const SESSION_TTL_S: i64 = 60;

/// A key in the queue of a lock or an election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// The prefix followed by the lease id in hexadecimal.
    pub key: Vec<u8>,
    /// Determines the position in the queue, and distinguishes this key from a later one with the same name.
    pub create_revision: i64,
    /// The key-value, if the session was already in the queue.
    pub existing: Option<PbKeyValue>,
    /// The create revision of the oldest key under the prefix, if there was one.
    pub oldest_revision: Option<i64>,
    /// The response header of the transaction that enqueued the candidate.
    pub header: etcd_client::proto::PbResponseHeader,
}

/// Returns `name/`, the prefix of the candidates' keys.
pub(crate) fn prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

/// Returns the exclusive end of the range of keys that start with `prefix`, which must end in `/`.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

/// Builds a request for the key with the lowest create revision under the prefix.
pub(crate) fn oldest(prefix: &[u8]) -> PbRangeRequest {
    PbRangeRequest {
        key: prefix.to_vec(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: 1,
        sort_target: 2,
        ..PbRangeRequest::default()
    }
}

fn op(request: PbTxnOpRequest) -> PbTxnRequestOp {
    PbTxnRequestOp {
        request: Some(request),
    }
}

fn created_at(key: &[u8], revision: i64) -> PbCompare {
    PbCompare {
        result: 0,
        target: 1,
        key: key.to_vec(),
        range_end: Vec::new(),
        target_union: Some(PbTargetUnion::CreateRevision(revision)),
    }
}

/// Builds the transaction that deletes a candidate's key, provided that it still has this create revision.
fn withdrawal(key: Vec<u8>, create_revision: i64) -> PbTxnRequest {
    let delete = PbDeleteRequest {
        key: key.clone(),
        ..PbDeleteRequest::default()
    };
    PbTxnRequest {
        compare: vec![created_at(&key, create_revision)],
        success: vec![op(PbTxnOpRequest::RequestDeleteRange(delete))],
        failure: Vec::new(),
    }
}

/// Returns an `UNKNOWN` status, the code with which etcd's lock and election servers report their errors.
pub(crate) fn unknown(text: impl Into<String>) -> Status {
    Status::new(Code::Unknown, text)
}

/// Converts the error of an internal request to the client's status, as in [`unknown`]. Transport and server
/// failures keep their codes, so that clients fail over. They lose their "not sent" marker, because an
/// earlier step may have taken effect.
fn to_client_status(status: Status) -> Status {
    match status.code() {
        Code::Unavailable | Code::Internal | Code::DataLoss | Code::DeadlineExceeded => {
            status::after_write(status)
        }
        _ => Status::with_metadata(Code::Unknown, status.message(), status.metadata().clone()),
    }
}

/// Like [`to_client_status`] for a call that has one step, whose other errors keep their codes.
pub(crate) fn as_etcd_denial(status: Status) -> Status {
    match status.code() {
        Code::PermissionDenied => to_client_status(status),
        _ => status,
    }
}

impl Etcd {
    /// Returns the session's lease id: `lease`, or a newly granted one if `lease` is 0.
    pub(crate) async fn session_lease(&self, space: &CallerSpace, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        Ok(self
            .grant(space, 0, SESSION_TTL_S)
            .await
            .map_err(to_client_status)?
            .id)
    }

    /// Creates the session's key under the prefix unless it exists, and reads the oldest key in the same
    /// transaction. The key is withdrawn unless the caller disarms the guard.
    pub(crate) async fn enqueue_candidate(
        &self,
        space: &CallerSpace,
        prefix: &[u8],
        lease: i64,
        value: Vec<u8>,
    ) -> Result<(Candidate, CandidateGuard), Status> {
        let etcd = self.clone();
        let space = space.clone();
        let prefix = prefix.to_vec();
        // A task outlives a cancelled request, and learns the key's revision. Its unread result drops the guard.
        let enqueued = tokio::spawn(node::request::detach(async move {
            let candidate = etcd.write_candidate(&space, &prefix, lease, value).await?;
            // A key that existed may be holding the lock for an earlier request.
            let mut guard = CandidateGuard::new(&etcd, &space, &candidate);
            guard.armed = candidate.existing.is_none();
            Ok::<_, Status>((candidate, guard))
        }));
        let (candidate, mut guard) = enqueued
            .await
            .map_err(|error| Status::internal(error.to_string()))??;
        guard.armed = true;
        Ok((candidate, guard))
    }

    async fn write_candidate(
        &self,
        space: &CallerSpace,
        prefix: &[u8],
        lease: i64,
        value: Vec<u8>,
    ) -> Result<Candidate, Status> {
        let key = [prefix, format!("{lease:x}").as_bytes()].concat();
        let put = PbPutRequest {
            key: key.clone(),
            value,
            lease,
            ..PbPutRequest::default()
        };
        let get = PbRangeRequest {
            key: key.clone(),
            ..PbRangeRequest::default()
        };
        let oldest = op(PbTxnOpRequest::RequestRange(oldest(prefix)));
        let txn = PbTxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![op(PbTxnOpRequest::RequestPut(put)), oldest.clone()],
            failure: vec![op(PbTxnOpRequest::RequestRange(get)), oldest],
        };
        check::size(&txn)?;
        check::txn(&txn)?;
        let (header, result) = self.write_txn(space, txn).await.map_err(to_client_status)?;
        let created = result.succeeded;
        let mut ranges = ranges(header, result).into_iter();
        let existing = if created {
            None
        } else {
            ranges.next().and_then(|r| r.kvs.into_iter().next())
        };
        let oldest = ranges
            .next()
            .and_then(|r| r.kvs.first().map(|kv| kv.create_revision));
        let create_revision = existing.as_ref().map_or(header.revision, |kv| kv.create_revision);
        Ok(Candidate {
            key,
            create_revision,
            existing,
            oldest_revision: oldest,
            header,
        })
    }

    /// Waits until the candidate is at the front of the queue, and returns the header of the read that
    /// confirmed it. Returns `None` if its key was deleted meanwhile, as it is when the lease expires.
    pub(crate) async fn wait_for_turn(
        &self,
        space: &CallerSpace,
        prefix: &[u8],
        candidate: &Candidate,
    ) -> Result<Option<TxnHeader>, Status> {
        self.wait_for_predecessors(space, prefix, candidate.create_revision)
            .await?;
        let get = PbRangeRequest {
            key: candidate.key.clone(),
            ..PbRangeRequest::default()
        };
        let found = self.read_range(space, get).await.map_err(status::after_write)?;
        let exists = found
            .kvs
            .iter()
            .any(|kv| kv.create_revision == candidate.create_revision);
        Ok(found.header.filter(|_| exists))
    }

    /// Waits until no key under the prefix is older than `create_revision`.
    async fn wait_for_predecessors(
        &self,
        space: &CallerSpace,
        prefix: &[u8],
        create_revision: i64,
    ) -> Result<(), Status> {
        loop {
            let predecessor = PbRangeRequest {
                key: prefix.to_vec(),
                range_end: prefix_end(prefix),
                limit: 1,
                sort_order: 2,
                sort_target: 2,
                max_create_revision: create_revision - 1,
                ..PbRangeRequest::default()
            };
            let found = self
                .read_range(space, predecessor)
                .await
                .map_err(to_client_status)?;
            let Some(kv) = found.kvs.into_iter().next() else {
                return Ok(());
            };
            let from = found.header.map_or(0, |header| header.revision) + 1;
            self.wait_for_delete(space, kv.key, from).await?;
        }
    }

    /// Waits until the key is deleted or the watch is cancelled. The caller must check the queue again.
    async fn wait_for_delete(&self, space: &CallerSpace, key: Vec<u8>, from: i64) -> Result<(), Status> {
        let create = CreateWatch {
            key: key.into(),
            start_revision: from,
            no_put: true,
            ..CreateWatch::default()
        };
        let mut watcher = InternalWatch::new(self, space, create).await?;
        watcher.next().await.map(drop)
    }

    /// Deletes the candidate's key, provided that it still has this create revision.
    pub(crate) async fn withdraw_candidate(
        &self,
        space: &CallerSpace,
        key: Vec<u8>,
        create_revision: i64,
    ) -> Result<TxnHeader, Status> {
        let txn = withdrawal(key, create_revision);
        check::txn(&txn)?;
        let (header, _) = self.write_txn(space, txn).await.map_err(to_client_status)?;
        Ok(header)
    }

    /// Writes a new value to the candidate's key. Returns `None` if the key no longer has this create
    /// revision.
    pub(crate) async fn update_candidate(
        &self,
        space: &CallerSpace,
        key: Vec<u8>,
        create_revision: i64,
        lease: i64,
        value: Vec<u8>,
    ) -> Result<Option<TxnHeader>, Status> {
        let put = PbPutRequest {
            key: key.clone(),
            value,
            lease,
            ..PbPutRequest::default()
        };
        let txn = PbTxnRequest {
            compare: vec![created_at(&key, create_revision)],
            success: vec![op(PbTxnOpRequest::RequestPut(put))],
            failure: Vec::new(),
        };
        check::size(&txn)?;
        check::txn(&txn)?;
        let (header, result) = self.write_txn(space, txn).await.map_err(to_client_status)?;
        Ok(result.succeeded.then_some(header))
    }
}

/// The response header of a transaction.
pub(crate) type TxnHeader = etcd_client::proto::PbResponseHeader;

fn ranges(header: TxnHeader, result: TxnResult) -> Vec<PbRangeResponse> {
    let responses = convert::txn_response(header, result).responses;
    let range = |response| match response {
        Some(PbTxnOpResponse::ResponseRange(range)) => Some(range),
        Some(_) | None => None,
    };
    responses
        .into_iter()
        .filter_map(|op| range(op.response))
        .collect()
}

/// A watch that the server opens for its own use.
pub(crate) struct InternalWatch {
    responses: Responses,
}

impl InternalWatch {
    /// Opens a stream that has this one watch.
    pub(crate) async fn new(
        etcd: &Etcd,
        space: &CallerSpace,
        create: CreateWatch,
    ) -> Result<InternalWatch, Status> {
        space
            .check_read(&create.key, &create.range_end)
            .await
            .map_err(status::after_write)?;
        let source: Arc<dyn WatchSource> = etcd.core.clone();
        let requests =
            futures::stream::iter([Ok(StreamRequest::CreateWatch(create))]).chain(futures::stream::pending());
        let responses = stream::open(
            &etcd.hub,
            source,
            KeySpace::clone(space),
            StreamOptions::default(),
            Box::pin(requests),
        );
        Ok(InternalWatch { responses })
    }

    /// Waits for the next events. An empty result means that the watch was cancelled and will yield no more.
    pub(crate) async fn next(&mut self) -> Result<Vec<PbEvent>, Status> {
        let mut events = Vec::new();
        while let Some(chunk) = self.responses.recv().await {
            let mut ended = false;
            for frame in chunk? {
                let response = frame
                    .into_response()
                    .map_err(|error| Status::internal(error.to_string()))?;
                ended |= response.canceled;
                events.extend(response.events);
            }
            if ended || !events.is_empty() {
                return Ok(events);
            }
        }
        Err(Status::unavailable(
            "the internal watch stream ended unexpectedly",
        ))
    }
}

/// Withdraws a candidate if its request fails or is cancelled before it reaches the front of the queue.
///
/// It acts on the permission with which the key was enqueued. A request also ends when its caller's permissions
/// shrink, and its key must not block the queue then.
pub(crate) struct CandidateGuard {
    etcd: Etcd,
    space: CallerSpace,
    key: Bytes,
    create_revision: i64,
    armed: bool,
}

impl CandidateGuard {
    /// Creates an armed guard for `candidate`.
    fn new(etcd: &Etcd, space: &CallerSpace, candidate: &Candidate) -> CandidateGuard {
        CandidateGuard {
            etcd: etcd.clone(),
            space: space.clone(),
            key: Bytes::copy_from_slice(&candidate.key),
            create_revision: candidate.create_revision,
            armed: true,
        }
    }

    /// Keeps the key, because the candidate has acquired the lock or the leadership.
    pub(crate) fn disarm(mut self) {
        self.armed = false;
    }
}

impl Drop for CandidateGuard {
    fn drop(&mut self) {
        if !self.armed {
            return;
        }
        let etcd = self.etcd.clone();
        let space = self.space.clone();
        let txn = convert::txn(withdrawal(self.key.to_vec(), self.create_revision));
        tokio::spawn(async move {
            if let Err(error) = etcd.propose(&space, Body::Txn(txn), None).await {
                tracing::debug!(%error, "failed to delete a waiter's key; it remains until its lease expires");
            }
        });
    }
}
