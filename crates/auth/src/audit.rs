//! Writes and serves the audit log.
//!
//! While authorization is enforced, a change is recorded before it runs and its outcome afterwards, so neither a
//! crash nor a cancelled request leaves a change unrecorded. Otherwise the entry is queued once the request has
//! ended, and the request never depends on the meta partition.
//!
//! Anyone can cause a denial. Denials are therefore committed at most once a second, identical ones share an entry,
//! and beyond a limit they are only counted.

use std::sync::Arc;
use std::time::Duration;

use machine::record::audit::{self, AuditBatch, AuditOutcome, AuditRecord, Completion};
use machine::record::meta::Change;
use node::rpc::RpcResult;
use node::{Core, ServerError, meta_command};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use proto::v1;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};
use types::{PartitionId, limits};

/// Delay after a batch that contained denials or could not be committed.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of queued changes and outcomes.
const MAX_QUEUED: usize = 256;
/// Maximum number of entries in a response.
const PAGE_ENTRIES: usize = 1000;

/// This node's queue of audit entries.
pub(crate) struct AuditLog {
    core: Arc<Core>,
    queue: Mutex<AuditBatch>,
    queued: Notify,
    flushing: tokio::sync::Mutex<()>,
    pub(crate) denials: Counter,
    pub(crate) dropped: Counter,
}

/// Truncates a text for storage, and replaces control characters so that it is safe on a terminal.
fn bounded(text: &mut String) {
    text.truncate(text.floor_char_boundary(limits::AUDIT_TEXT_BYTES));
    *text = text.replace(char::is_control, "?");
}

fn bound_texts(mut record: AuditRecord) -> AuditRecord {
    let AuditRecord {
        principal,
        namespace,
        target,
        message,
        ..
    } = &mut record;
    [principal, namespace, target, message]
        .into_iter()
        .for_each(bounded);
    record
}

/// Adds a denial to a batch, or to the count of one that is already there.
fn add_denial(batch: &mut Vec<AuditRecord>, mut record: AuditRecord) {
    let is_denial = |queued: &&AuditRecord| queued.outcome() == AuditOutcome::Denied;
    let is_same = |a: &AuditRecord, b: &AuditRecord| {
        (
            &a.principal,
            &a.source,
            &a.method,
            &a.namespace,
            &a.target,
            &a.message,
        ) == (
            &b.principal,
            &b.source,
            &b.method,
            &b.namespace,
            &b.target,
            &b.message,
        )
    };
    let is_full = batch.iter().filter(is_denial).count() >= limits::AUDIT_DENIALS_PER_SECOND;
    if is_full && !batch.iter().any(|queued| is_same(queued, &record)) {
        record = AuditRecord {
            wall_ms: record.wall_ms,
            node: record.node,
            outcome: record.outcome,
            count: record.count,
            message: "further denials, too many to record individually".to_owned(),
            ..AuditRecord::default()
        };
    }
    match batch.iter_mut().find(|queued| is_same(queued, &record)) {
        Some(queued) => queued.count += record.count,
        None => batch.push(record),
    }
}

impl AuditLog {
    pub(crate) fn new(core: Arc<Core>) -> AuditLog {
        AuditLog {
            core,
            queue: Mutex::default(),
            queued: Notify::new(),
            flushing: tokio::sync::Mutex::default(),
            denials: Counter::default(),
            dropped: Counter::default(),
        }
    }

    /// Queues a denial.
    pub(crate) fn denied(&self, record: AuditRecord) {
        self.denials.inc();
        self.record(record);
    }

    /// Queues an entry whose outcome is known.
    pub(crate) fn record(&self, record: AuditRecord) {
        self.enqueue(vec![bound_texts(record)], Vec::new());
    }

    fn enqueue(&self, append: Vec<AuditRecord>, complete: Vec<Completion>) {
        let mut queue = self.queue.lock();
        for record in append {
            match record.outcome() {
                AuditOutcome::Denied => add_denial(&mut queue.append, record),
                _ if queue.append.len() < MAX_QUEUED => queue.append.push(record),
                _ => drop(self.dropped.inc()),
            }
        }
        let room = MAX_QUEUED - queue.complete.len();
        self.dropped.inc_by(complete.len().saturating_sub(room) as u64);
        queue.complete.extend(complete.into_iter().take(room));
        self.queued.notify_one();
    }

    async fn commit(&self, batch: AuditBatch) -> Result<(u64, u64), ServerError> {
        let command = meta_command(Change::Audit(batch));
        let last = node::meta::allocated(self.core.propose(PartitionId::META, command).await?.reply)?;
        Ok((last.id, last.generation))
    }

    /// Commits the entry of a change that is about to run. Returns its id and position.
    pub(crate) async fn write_ahead(&self, record: &AuditRecord) -> Result<(u64, u64), ServerError> {
        let append = vec![bound_texts(record.clone())];
        let complete = Vec::new();
        self.commit(AuditBatch { append, complete }).await
    }

    /// Commits the queue. Returns whether the next batch should wait.
    async fn flush(&self) -> bool {
        let _flushing = self.flushing.lock().await;
        let batch = std::mem::take(&mut *self.queue.lock());
        if batch == AuditBatch::default() {
            return false;
        }
        let Err(error) = self.commit(batch.clone()).await else {
            return batch
                .append
                .iter()
                .any(|record| record.outcome() == AuditOutcome::Denied);
        };
        // After a timeout this can record an entry twice, which is better than losing it.
        tracing::debug!(%error, "failed to commit audit entries; retrying");
        self.enqueue(batch.append, batch.complete);
        true
    }

    /// Commits queued entries until the node shuts down.
    pub(crate) async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let write = async {
            loop {
                self.queued.notified().await;
                if self.flush().await {
                    tokio::time::sleep(BATCH_INTERVAL).await;
                }
            }
        };
        // A batch in flight must get the chance to finish too, so `write` keeps running.
        let last_batch = async {
            shutdown.cancelled().await;
            let _ = tokio::time::timeout(BATCH_INTERVAL, self.flush()).await;
        };
        tokio::select! {
            biased;
            () = write => {}
            () = last_batch => {}
        }
    }
}

/// The entry of a change in flight. Dropping it queues the outcome, which is unknown unless it has been set.
pub(crate) struct PendingEntry {
    pub(crate) log: Arc<AuditLog>,
    pub(crate) call: Arc<crate::Call>,
    pub(crate) record: AuditRecord,
    /// The result of [`AuditLog::write_ahead`].
    pub(crate) written: Option<(u64, u64)>,
}

impl PendingEntry {
    /// Records that the response has begun without an error.
    pub(crate) fn opened(mut self) -> PendingEntry {
        if self.call.arrival.rule.is_committed_on_open {
            self.record.set_outcome(AuditOutcome::Ok);
        }
        self
    }

    /// Records how the request ended.
    pub(crate) fn finish(mut self, status: &Status) {
        let is_interrupted = matches!(
            status.code(),
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled
        );
        if is_interrupted && self.record.outcome() == AuditOutcome::Ok {
            return;
        }
        self.record.set_outcome(match status.code() {
            Code::Ok => AuditOutcome::Ok,
            _ if status.metadata().contains_key(proto::metadata::NOT_SENT) => AuditOutcome::Failed,
            _ if is_interrupted => AuditOutcome::Unknown,
            // A denial has an entry of its own.
            _ => AuditOutcome::Failed,
        });
        self.record.message = match self.call.changed.get() {
            Some(text) if status.code() == Code::Ok => text.clone(),
            _ => status.message().to_owned(),
        };
    }
}

impl Drop for PendingEntry {
    fn drop(&mut self) {
        let record = bound_texts(std::mem::take(&mut self.record));
        let Some((id, position)) = self.written else {
            return self.log.enqueue(vec![record], Vec::new());
        };
        let completion = Completion {
            id,
            position,
            outcome: record.outcome,
            message: record.message,
        };
        self.log.enqueue(Vec::new(), vec![completion]);
    }
}

fn page(mut records: Vec<AuditRecord>, request: &v1::ListAuditRequest) -> v1::ListAuditResponse {
    records.retain(|record| {
        record.id > request.after
            && (request.before == 0 || record.id < request.before)
            && record.wall_ms >= request.since_wall_ms
            && (request.principal.is_empty() || request.principal == record.principal)
            && (request.namespace.is_empty() || request.namespace == record.namespace)
            && (!request.denied_only || record.outcome() == AuditOutcome::Denied)
    });
    let limit = match request.limit as usize {
        0 => PAGE_ENTRIES,
        limit => limit.min(PAGE_ENTRIES),
    };
    let excess = records.len().saturating_sub(limit);
    let entries = records.into_iter().skip(if request.newest { excess } else { 0 });
    let entries = entries.take(limit).map(|record| v1::AuditEntry {
        outcome: format!("{:?}", record.outcome()).to_lowercase(),
        id: record.id,
        wall_ms: record.wall_ms,
        principal: record.principal,
        source: record.source,
        node: record.node,
        method: record.method,
        namespace: record.namespace,
        target: record.target,
        message: record.message,
        request_id: record.request_id,
        count: record.count,
    });
    v1::ListAuditResponse {
        entries: entries.collect(),
        more: excess > 0,
    }
}

/// Implements `holdfast.v1.Audit`.
pub(crate) struct AuditService(pub(crate) Arc<AuditLog>);

#[tonic::async_trait]
impl v1::audit_server::Audit for AuditService {
    async fn list(&self, request: Request<v1::ListAuditRequest>) -> RpcResult<v1::ListAuditResponse> {
        // The caller's own requests on this node must be visible. A task keeps a cancelled call from losing them.
        let log = self.0.clone();
        let _ = tokio::spawn(async move { log.flush().await }).await;
        let core = self.0.core.clone();
        core.read_map().await?;
        let read = core.env().blocking.run(move || {
            let records = core.read_meta(audit::read)?.unwrap_or_default();
            Ok(Response::new(page(records, request.get_ref())))
        });
        read.await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_denials_is_bounded_and_fully_counted() {
        let mut batch = Vec::new();
        for number in 0..1000 {
            let denial = AuditRecord {
                target: format!("service {}", number % 100),
                outcome: AuditOutcome::Denied as i32,
                count: 1,
                ..AuditRecord::default()
            };
            add_denial(&mut batch, denial);
        }
        assert_eq!(batch.len(), limits::AUDIT_DENIALS_PER_SECOND + 1);
        assert_eq!(batch[0].count, 10);
        assert_eq!(batch.iter().map(|record| record.count).sum::<u64>(), 1000);
    }

    #[test]
    fn texts_are_truncated_and_free_of_control_characters() {
        let mut text = format!("a\n\u{1b}{}", "é".repeat(1000));
        bounded(&mut text);
        assert!(text.starts_with("a??é") && text.len() <= limits::AUDIT_TEXT_BYTES);
    }
}
