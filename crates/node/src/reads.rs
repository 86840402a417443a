//! Executes queries within the node's budgets of threads and memory.
//!
//! A query of a few bytes can scan a whole namespace, and its cost is known only afterwards. Scans therefore run
//! on a bounded number of blocking threads, first with a small limit on their result. A scan that exceeds the
//! limit reserves memory for a larger one and starts again. A result keeps its reservation until the client has
//! received it, so slow clients count too.
//!
//! Handing a query to a thread costs half as much as a short range itself. A range is therefore first tried on the
//! request's thread, in a [view](View::bounded) that gives up early.
//!
//! ```text
//! run with 4 MiB --too large--> reserve 32 MiB, run --too large--> reserve 256 MiB, run --too large--> refuse
//! ```
//!
//! Invariants:
//!
//! - No query holds a thread or a result while it waits for memory.
//! - Small results have their own pool, so they never wait for large ones.
//! - Waiting happens in a task of its own. The caller's future may be parked by HTTP/2 flow control, and would
//!   then hold up everyone behind it in the queue.

mod cache;
mod offload;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use env::Blocking;
use machine::outcome::RefusalKind;
use machine::query::{QueryKind, QueryOptions, QueryResult};
use machine::{Machine, Query, QueryResponse, View, ViewError};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use types::limits::{
    READ_BYTES, SCANS_PER_NODE, SCANS_PER_PARTITION, SHORT_RANGE_RECORDS, SMALL_READ_BYTES,
    SMALL_READS_NODE_BYTES,
};
use types::{PartitionId, ReplicaId};

use self::cache::ScanCache;
use crate::admission::BUSY_RETRY_MS;
use crate::error::ServerError;

pub use offload::{EncodeOffRuntime, is_large};

/// The limits with which a scan is run in turn. Each is eight times the previous one, which bounds the wasted
/// work.
const LIMITS_BYTES: [u64; 3] = [SMALL_READ_BYTES, READ_BYTES / 8, READ_BYTES];
/// The limit with which a range is tried on the request's thread.
const SHORT_RANGE_BYTES: u64 = 256 * 1024;
/// Results up to this size are not accounted. HTTP/2 buffers as much for each stream anyway.
const UNACCOUNTED_BYTES: u64 = 64 * 1024;
/// The memory that one permit of a pool stands for.
const PERMIT_BYTES: u64 = 1024;
/// Cached counts and indexes are evicted after they have been unused for between one and two of these.
const EVICTION_INTERVAL: Duration = Duration::from_secs(15);

/// Memory that is set aside for one result. Dropping the last clone releases it.
#[derive(Debug, Clone)]
pub struct Reservation(Arc<OwnedSemaphorePermit>);

impl Reservation {
    /// Shrinks `permit` to the size of the result.
    fn new(mut permit: OwnedSemaphorePermit, size_bytes: u64) -> Reservation {
        drop(permit.split(permit.num_permits().saturating_sub(permits(size_bytes) as usize)));
        Reservation(Arc::new(permit))
    }

    /// The size of the result, rounded up.
    pub fn size_bytes(&self) -> u64 {
        self.0.num_permits() as u64 * PERMIT_BYTES
    }
}

fn permits(size_bytes: u64) -> u32 {
    size_bytes.div_ceil(PERMIT_BYTES) as u32
}

/// A response and its share of the memory budget, if it is large enough to need one.
type Executed = (QueryResponse, Option<Reservation>);

/// The budgets and caches that all reads on a node share.
pub(crate) struct Reads {
    machine: Machine,
    blocking: Blocking,
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
    threads: Arc<Semaphore>,
    partition_threads: Mutex<BTreeMap<PartitionId, Arc<Semaphore>>>,
    cache: ScanCache,
}

impl Reads {
    pub(crate) fn new(machine: Machine, blocking: Blocking, large_bytes: u64) -> Reads {
        let pool = |bytes| Arc::new(Semaphore::new(permits(bytes) as usize));
        Reads {
            machine,
            blocking,
            small: pool(SMALL_READS_NODE_BYTES),
            large: pool(large_bytes),
            threads: Arc::new(Semaphore::new(SCANS_PER_NODE)),
            partition_threads: Mutex::default(),
            cache: ScanCache::default(),
        }
    }

    /// Executes a query on a point-in-time view of `replica`. Fails with `Busy` if there is no capacity to start
    /// it before `deadline`.
    pub(crate) async fn execute(
        self: &Arc<Self>,
        replica: &raft::Replica,
        query: Query,
        deadline: Instant,
    ) -> Result<Executed, ServerError> {
        let response = if self.machine.is_scan(&query) {
            self.try_short_range(replica, &query)
        } else {
            let response = self
                .machine
                .query(&*replica.view(), &query, &QueryOptions::default());
            Some(response.map_err(|error| corrupt(replica.partition(), &error))?)
        };
        if let Some(response) = response {
            let size_bytes = response.encoded_len() as u64;
            if let Some(executed) = self.account_small(response, size_bytes) {
                return Ok(executed);
            }
        }
        let task = tokio::spawn(self.clone().scan(replica.clone(), Arc::new(query), deadline));
        AbortOnDropHandle::new(task).await.map_err(internal)?
    }

    /// Executes a range at the current revision without blocking. Returns `None` if it needs a thread.
    fn try_short_range(&self, replica: &raft::Replica, query: &Query) -> Option<QueryResponse> {
        let Some(QueryKind::Range(range)) = &query.kind else {
            return None;
        };
        if range.revision > 0 || range.limit > SHORT_RANGE_RECORDS as i64 {
            return None;
        }
        let view = replica.view();
        let bounded = view.bounded()?;
        let response = self.run(&*bounded, replica.replica_id(), query, SHORT_RANGE_BYTES);
        response
            .ok()
            .filter(|response| !exceeded(response, SHORT_RANGE_BYTES))
    }

    /// Returns `None`, and drops the response, if its memory is not available immediately.
    fn account_small(&self, response: QueryResponse, size_bytes: u64) -> Option<Executed> {
        if size_bytes <= UNACCOUNTED_BYTES {
            return Some((response, None));
        }
        let permit = self
            .small
            .clone()
            .try_acquire_many_owned(permits(size_bytes))
            .ok()?;
        Some((response, Some(Reservation::new(permit, size_bytes))))
    }

    async fn scan(
        self: Arc<Self>,
        replica: raft::Replica,
        query: Arc<Query>,
        deadline: Instant,
    ) -> Result<Executed, ServerError> {
        let partition = replica.partition();
        let mut tier = 0;
        let mut memory = None;
        loop {
            let limit_bytes = LIMITS_BYTES[tier];
            let threads = self.acquire_thread(partition, deadline).await?;
            let reads = self.clone();
            let replica = replica.clone();
            let query = query.clone();
            // The permits move to the thread, because it keeps running if this task is aborted.
            let executed = self.blocking.run(move || {
                let _threads = threads;
                let response = reads.run(&*replica.view(), replica.replica_id(), &query, limit_bytes)?;
                let size_bytes = response.encoded_len() as u64;
                Ok((response, size_bytes, memory))
            });
            let executed = executed.await.map_err(internal)?;
            let (response, size_bytes, reserved) = executed.map_err(|error| corrupt(partition, &error))?;
            if exceeded(&response, limit_bytes) && tier + 1 < LIMITS_BYTES.len() {
                drop(reserved);
                tier += 1;
            } else if let Some(permit) = reserved {
                return Ok((response, Some(Reservation::new(permit, size_bytes))));
            } else if let Some(executed) = self.account_small(response, size_bytes) {
                return Ok(executed);
            }
            let pool = if tier == 0 { &self.small } else { &self.large };
            memory = Some(acquire(pool, permits(LIMITS_BYTES[tier]), partition, deadline).await?);
        }
    }

    /// Waits for one of the partition's share of threads first, so that its queue does not delay other
    /// partitions.
    async fn acquire_thread(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<[OwnedSemaphorePermit; 2], ServerError> {
        let new_share = || Arc::new(Semaphore::new(SCANS_PER_PARTITION));
        let share = self
            .partition_threads
            .lock()
            .entry(partition)
            .or_insert_with(new_share)
            .clone();
        Ok([
            acquire(&share, 1, partition, deadline).await?,
            acquire(&self.threads, 1, partition, deadline).await?,
        ])
    }

    /// Runs a scan. Blocks if `view` does.
    fn run(
        &self,
        view: &dyn View,
        id: ReplicaId,
        query: &Query,
        limit_bytes: u64,
    ) -> Result<QueryResponse, ViewError> {
        if query.tenure(view)?.is_none() {
            // The query is refused, and the cache must learn nothing from records that may be incomplete.
            return self.machine.query(view, query, &QueryOptions::default());
        }
        let mut options = self.cache.options(view, id, query)?;
        options.limit_bytes = limit_bytes;
        let response = self.machine.query(view, query, &options)?;
        self.cache.record(id, query, &response);
        Ok(response)
    }

    /// Frees unused cache entries. Never returns.
    pub(crate) async fn evict_idle(self: Arc<Self>) {
        loop {
            tokio::time::sleep(EVICTION_INTERVAL).await;
            self.cache.evict_idle();
        }
    }
}

async fn acquire(
    pool: &Arc<Semaphore>,
    permits: u32,
    partition: PartitionId,
    deadline: Instant,
) -> Result<OwnedSemaphorePermit, ServerError> {
    match timeout_at(deadline, pool.clone().acquire_many_owned(permits)).await {
        Ok(permit) => Ok(permit.expect("the semaphore is never closed")),
        Err(_) => Err(ServerError::Busy {
            partition,
            retry_ms: BUSY_RETRY_MS,
        }),
    }
}

/// Whether the query was rejected because its result is larger than `limit_bytes`.
fn exceeded(response: &QueryResponse, limit_bytes: u64) -> bool {
    matches!(&response.result, Some(QueryResult::Refused(refusal))
        if refusal.kind() == RefusalKind::Invalid && refusal.detail == limit_bytes as i64)
}

pub(crate) fn corrupt(partition: PartitionId, error: &ViewError) -> ServerError {
    let text = error.to_string();
    ServerError::Corrupt { partition, text }
}

fn internal(error: impl std::fmt::Display) -> ServerError {
    let text = format!("failed to execute the query: {error}");
    ServerError::Internal { text }
}
