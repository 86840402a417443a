//! Classifies queries by their cost, and commands by whether they are idempotent or add data.

use machine::command::{Body, Operation, RequestOp, RestoreStep, TxnRequest};
use machine::query::QueryKind;
use machine::service::Change;
use machine::{Command, Query};

/// Whether a query may scan many records.
pub(super) fn is_scan(query: &Query) -> bool {
    match &query.kind {
        // A limit bounds only the results. The count still covers the whole range.
        Some(QueryKind::Range(range)) => !range.range_end.is_empty(),
        Some(QueryKind::Lease(lease)) => lease.keys,
        Some(QueryKind::Entity(query)) => query.is_scan(),
        Some(QueryKind::Namespace(_)) | None => false,
        Some(QueryKind::Leases(_) | QueryKind::HashKv(_) | QueryKind::History(_) | QueryKind::Txn(_)) => true,
    }
}

/// Whether the response may be too large to forward between nodes.
pub(super) fn may_be_large(query: &Query) -> bool {
    is_scan(query) && !needs_leader_clock(query)
}

/// Whether the response depends on the leader's clock, as a lease's remaining TTL does.
pub(super) fn needs_leader_clock(query: &Query) -> bool {
    matches!(query.kind, Some(QueryKind::Lease(_) | QueryKind::Entity(_)))
}

/// Whether applying a command twice is harmless, so that it can be retried after an unknown outcome.
pub(super) fn is_idempotent(command: &Command) -> bool {
    match &command.body {
        Some(Body::LeaseKeepAlive(_) | Body::LeaseRenew(_) | Body::CompactStep(_) | Body::Tick(_)) => true,
        Some(Body::Restore(_) | Body::NamespaceDelete(_)) => true,
        Some(Body::Service(command)) => command.is_repeatable(),
        Some(Body::Entity(command)) => command.is_idempotent(),
        _ => false,
    }
}

/// Whether a command may add data, and so is rejected when the disk is nearly full.
///
/// Opening a session is allowed. Sessions are small and few, and an operator needs one to free up space, for
/// example to retain fewer snapshots or drain a node.
pub(super) fn adds_data(command: &Command) -> bool {
    fn txn(request: &TxnRequest) -> bool {
        request.success.iter().chain(&request.failure).any(operation)
    }
    fn operation(op: &RequestOp) -> bool {
        match &op.operation {
            Some(Operation::Put(_)) => true,
            Some(Operation::Txn(nested)) => txn(nested),
            Some(Operation::Range(_) | Operation::DeleteRange(_)) | None => false,
        }
    }
    match &command.body {
        Some(Body::Put(_) | Body::LeaseGrant(_)) => true,
        Some(Body::Txn(request)) => txn(request),
        // The other service commands are small, and the service's owner needs them to keep it running.
        Some(Body::Service(command)) => matches!(command.change, Some(Change::Apply(_) | Change::Begin(_))),
        Some(Body::Entity(command)) => command.adds_data(),
        Some(Body::Restore(request)) => matches!(request.step, Some(RestoreStep::Fill(_))),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use machine::command::{DeleteRangeRequest, PutRequest, RangeRequest, SessionOpen};
    use machine::outcome::Empty;

    fn txn(operations: Vec<Operation>) -> TxnRequest {
        let failure = operations
            .into_iter()
            .map(|op| RequestOp { operation: Some(op) })
            .collect();
        TxnRequest {
            failure,
            ..TxnRequest::default()
        }
    }

    #[test]
    fn full_disk_rejects_only_commands_that_add_data() {
        let put = || Operation::Put(PutRequest::default());
        let nested = txn(vec![Operation::Txn(txn(vec![put()]))]);
        let frees = txn(vec![Operation::DeleteRange(DeleteRangeRequest::default())]);
        for (body, expected) in [
            (Body::Put(PutRequest::default()), true),
            (Body::Txn(nested), true),
            (Body::Txn(frees), false),
            (Body::DeleteRange(DeleteRangeRequest::default()), false),
            (Body::SessionOpen(SessionOpen {}), false),
        ] {
            assert_eq!(
                adds_data(&Command {
                    body: Some(body.clone()),
                    ..Command::default()
                }),
                expected,
                "{body:?}"
            );
        }
    }

    #[test]
    fn range_queries_count_as_scans() {
        let range = |end: &'static [u8], limit| {
            QueryKind::Range(RangeRequest {
                range_end: Bytes::from_static(end),
                limit,
                ..RangeRequest::default()
            })
        };
        for (kind, expected) in [
            (range(b"", 0), false),
            (range(b"z", 0), true),
            (range(b"z", 10), true),
            (QueryKind::Namespace(Empty {}), false),
        ] {
            assert_eq!(
                is_scan(&Query {
                    kind: Some(kind.clone()),
                    ..Query::default()
                }),
                expected,
                "{kind:?}"
            );
        }
    }
}
