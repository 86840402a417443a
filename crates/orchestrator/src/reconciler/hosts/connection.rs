//! The outgoing side of a host's connection.
//!
//! Sending must neither block the reconciler nor buffer without bound for a slow host. The outbox therefore
//! keeps only the newest assignment per service, and the stream pulls from it as fast as the host reads.
//! Deletions are sent first, then leases, then assignments, then queries and log reads.

mod queries;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use proto::v1;
use proto::v1::to_host::What;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

pub use queries::PendingSession;
use queries::Queries;

/// Maximum number of log reads in flight per host.
const MAX_LOG_READS: usize = 64;
/// How long a host may take to respond to a log read.
const LOG_READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The stream to one host.
#[derive(Default)]
pub struct HostConnection {
    outbox: Mutex<Outbox>,
    /// What the host has reported and this cluster has not assigned, by key space id.
    orphans: Mutex<BTreeMap<u32, v1::Orphan>>,
    notify: Notify,
    closed: CancellationToken,
}

#[derive(Default)]
struct Outbox {
    /// The [`content`] of each service's newest assignment, whether or not it has been sent. Keeping the message
    /// instead would make the runtime's thread copy it for the stream.
    assignments: BTreeMap<u32, Vec<u8>>,
    /// The newest assignments that have not been sent.
    unsent: BTreeMap<u32, v1::HostOrders>,
    /// Deleted services that the host has not been notified of.
    deleted: BTreeSet<u32>,
    /// Requests to stop orphans that have not been sent yet.
    releases: BTreeMap<u32, v1::ReleaseOrphanRequest>,
    /// The latest request for each service's leases.
    lease_requests: BTreeMap<u32, u64>,
    leases: BTreeMap<u32, v1::HostLease>,
    logs: LogReads,
    queries: Queries,
}

/// Log reads that clients are waiting for.
#[derive(Default)]
struct LogReads {
    last_id: u64,
    unsent: VecDeque<v1::ReadLog>,
    waiting: BTreeMap<u64, oneshot::Sender<v1::LogPiece>>,
}

impl HostConnection {
    /// Queues a service's assignment, unless it is equivalent to the previous one.
    pub fn send_assignment(&self, mut orders: v1::HostOrders) {
        let content = content(&mut orders);
        let mut outbox = self.outbox.lock();
        if outbox.assignments.get(&orders.space) == Some(&content) {
            return;
        }
        outbox.assignments.insert(orders.space, content);
        outbox.unsent.insert(orders.space, orders);
        drop(outbox);
        self.notify.notify_one();
    }

    /// Queues changes to a service's previous assignment.
    pub fn send_partial(&self, changes: v1::HostOrders) {
        let mut outbox = self.outbox.lock();
        let Some(content) = outbox.assignments.get_mut(&changes.space) else {
            return;
        };
        // The host no longer has that, so the next full assignment is sent in any case.
        content.clear();
        match outbox.unsent.get_mut(&changes.space) {
            Some(unsent) => unsent.update(changes),
            None => drop(outbox.unsent.insert(changes.space, changes)),
        }
        drop(outbox);
        self.notify.notify_one();
    }

    /// Whether an assignment for the service has been queued on this connection.
    pub fn has_assignment(&self, service: u32) -> bool {
        self.outbox.lock().assignments.contains_key(&service)
    }

    /// Queues a notification that a service was permanently deleted.
    pub fn send_deleted(&self, service: u32) {
        let mut outbox = self.outbox.lock();
        outbox.assignments.remove(&service);
        outbox.unsent.remove(&service);
        outbox.lease_requests.remove(&service);
        outbox.deleted.insert(service);
        drop(outbox);
        self.notify.notify_one();
    }

    /// Records whether the host's latest report on a key space describes an orphan.
    pub fn set_orphan(&self, space: u32, orphan: Option<v1::Orphan>) {
        let mut orphans = self.orphans.lock();
        orphans.remove(&space);
        orphans.extend(
            orphan
                .filter(|orphan| orphan.running + orphan.directories > 0)
                .map(|orphan| (space, orphan)),
        );
    }

    /// The orphans that the host has reported.
    pub fn orphans(&self) -> Vec<v1::Orphan> {
        self.orphans.lock().values().cloned().collect()
    }

    /// Queues a request to stop an orphan.
    pub fn send_release(&self, request: v1::ReleaseOrphanRequest) {
        self.outbox
            .lock()
            .releases
            .entry(request.space)
            .or_insert(request)
            .erase |= request.erase;
        self.notify.notify_one();
    }

    /// Records a request for a service's leases. Returns false if it is a repetition.
    pub fn begin_lease(&self, service: u32, request: u64) -> bool {
        self.outbox.lock().lease_requests.insert(service, request) != Some(request)
    }

    /// Queues a service's leases.
    pub fn send_lease(&self, lease: v1::HostLease) {
        self.outbox.lock().leases.insert(lease.space, lease);
        self.notify.notify_one();
    }

    /// Reads a chunk of an instance's log from the host. Returns `None` if the host does not respond in time
    /// or too many reads are in flight.
    pub async fn read_log(&self, space: u32, instance: u64, from: Option<u64>) -> Option<v1::LogPiece> {
        let (sender, chunk) = oneshot::channel();
        {
            let logs = &mut self.outbox.lock().logs;
            logs.waiting.retain(|_, waiting| !waiting.is_closed());
            if logs.waiting.len() >= MAX_LOG_READS {
                return None;
            }
            // Drop abandoned requests, so that the queue stays bounded if the host stops reading.
            logs.unsent.retain(|read| logs.waiting.contains_key(&read.ask));
            logs.last_id += 1;
            let ask = logs.last_id;
            logs.waiting.insert(ask, sender);
            logs.unsent.push_back(v1::ReadLog {
                ask,
                space,
                instance,
                from,
            });
        }
        self.notify.notify_one();
        tokio::select! {
            () = self.closed() => None,
            chunk = tokio::time::timeout(LOG_READ_TIMEOUT, chunk) => chunk.ok()?.ok(),
        }
    }

    /// Delivers the host's response to a log read.
    pub fn complete_log_read(&self, chunk: v1::LogPiece) {
        let waiting = self.outbox.lock().logs.waiting.remove(&chunk.ask);
        if let Some(waiting) = waiting {
            // The client may have disconnected.
            let _ = waiting.send(chunk);
        }
    }

    /// Closes the connection.
    pub fn close(&self) {
        self.closed.cancel();
    }

    /// Waits until the connection is closed.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// Waits for the next message to send. Returns `None` once the connection is closed.
    pub async fn next(&self) -> Option<v1::ToHost> {
        loop {
            let next = self.outbox.lock().pop();
            if let Some(what) = next {
                return Some(v1::ToHost { what: Some(what) });
            }
            tokio::select! {
                () = self.closed() => return None,
                () = self.notify.notified() => {}
            }
        }
    }
}

impl Outbox {
    fn pop(&mut self) -> Option<What> {
        if !self.deleted.is_empty() {
            let spaces = std::mem::take(&mut self.deleted).into_iter().collect();
            return Some(What::Forget(v1::HostForget { spaces }));
        }
        if let Some((_, request)) = self.releases.pop_first() {
            return Some(What::Release(request));
        }
        if let Some((_, lease)) = self.leases.pop_first() {
            return Some(What::Lease(lease));
        }
        if let Some((_, orders)) = self.unsent.pop_first() {
            return Some(What::Orders(orders));
        }
        let query = self.queries.unsent.pop_front().map(What::Query);
        query.or_else(|| self.logs.unsent.pop_front().map(What::Log))
    }
}

/// Encodes what an assignment means to its host. A newer generation alone need not be sent: within one owner epoch
/// there is only one sender, so there is no one to fence off.
fn content(orders: &mut v1::HostOrders) -> Vec<u8> {
    let fence = orders.fence;
    orders.fence = fence.map(|fence| v1::Fence {
        generation: 0,
        ..fence
    });
    let content = orders.encode_to_vec();
    orders.fence = fence;
    content
}
