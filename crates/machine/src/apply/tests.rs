//! Cases that the model test does not cover: limits, time, session windows, formats and housekeeping.

use bytes::Bytes;
use types::limits;

use crate::Machine;
use crate::command::*;
use crate::memory::MemView;
use crate::outcome::*;
use crate::query::*;
use crate::record::{self, Space};
use crate::testing::{Replica, SPACE, command, put, refusal_of};
use crate::view::{View, ViewError, Visit};
use crate::{ApplyError, LogPosition};

mod bounds;
mod budgets;
mod corruption;
mod housekeeping;
mod large;
mod lookups;
mod renewals;
mod session;

fn delete(key: &str, range_end: &'static [u8]) -> Body {
    let key = key.to_owned().into();
    Body::DeleteRange(DeleteRangeRequest {
        key,
        range_end: Bytes::from_static(range_end),
        prev_kv: false,
    })
}

fn op(body: Body) -> RequestOp {
    let operation = match body {
        Body::Put(put) => Operation::Put(put),
        Body::DeleteRange(delete) => Operation::DeleteRange(delete),
        Body::Txn(txn) => Operation::Txn(txn),
        other => panic!("{other:?} is not a transaction operation"),
    };
    RequestOp {
        operation: Some(operation),
    }
}

fn txn(success: Vec<RequestOp>) -> Body {
    Body::Txn(TxnRequest {
        success,
        ..Default::default()
    })
}

fn nest(depth: usize) -> Body {
    if depth == 0 {
        txn(Vec::new())
    } else {
        txn(vec![op(nest(depth - 1))])
    }
}

fn namespace_info(replica: &Replica) -> NamespaceInfo {
    match replica.query(QueryKind::Namespace(Empty {})) {
        QueryResult::Namespace(info) => info,
        other => panic!("expected namespace info, got {other:?}"),
    }
}

#[test]
fn malformed_requests_are_refused_and_change_nothing() {
    use RefusalKind::*;
    let long = "k".repeat(limits::KEY_BYTES + 1);
    let large = "v".repeat(limits::REQUEST_BYTES + 1);
    let many = |n: usize| {
        (0..n)
            .map(|i| op(put(&format!("k{i}"), "", 0)))
            .collect::<Vec<_>>()
    };
    let with = |change: fn(&mut PutRequest)| {
        let mut request = PutRequest {
            key: "a".into(),
            ..Default::default()
        };
        change(&mut request);
        Body::Put(request)
    };
    let cases = [
        (put("", "v", 0), Some(EmptyKey)),
        (put(&long, "v", 0), Some(Invalid)),
        (put("a", &large, 0), Some(Invalid)),
        (put("a", "v", 77), Some(LeaseNotFound)),
        (
            with(|put| (put.ignore_value, put.value) = (true, "v".into())),
            Some(Invalid),
        ),
        (
            with(|put| (put.ignore_lease, put.lease) = (true, 1)),
            Some(Invalid),
        ),
        (with(|put| put.ignore_value = true), Some(KeyNotFound)),
        (delete("", b"\0"), Some(EmptyKey)),
        (txn(vec![RequestOp { operation: None }]), Some(KeyNotFound)),
        (txn(many(limits::TXN_OPERATIONS + 1)), Some(TooManyOperations)),
        (nest(limits::TXN_DEPTH), Some(TooManyOperations)),
        (
            txn(vec![op(put("a", "1", 0)), op(put("a", "2", 0))]),
            Some(DuplicateKey),
        ),
        (
            txn(vec![op(put("a", "1", 0)), op(delete("a", b""))]),
            Some(DuplicateKey),
        ),
        (
            txn(vec![op(delete("A", b"\0")), op(put("a", "1", 0))]),
            Some(DuplicateKey),
        ),
        (
            txn(vec![
                op(txn(vec![op(put("a", "1", 0))])),
                op(txn(vec![op(delete("a", b"b"))])),
            ]),
            Some(DuplicateKey),
        ),
        (Body::Compact(Compact { revision: 0 }), Some(Compacted)),
        (Body::Compact(Compact { revision: 2 }), Some(FutureRevision)),
        (
            Body::LeaseGrant(LeaseGrant {
                id: 1,
                ttl_s: limits::LEASE_TTL_MAX_S + 1,
            }),
            Some(LeaseTtlTooLarge),
        ),
        (Body::LeaseRevoke(LeaseId { id: 1 }), Some(LeaseNotFound)),
        (Body::LeaseKeepAlive(LeaseId { id: 1 }), Some(LeaseNotFound)),
        (Body::SessionOpen(SessionOpen {}), Some(Invalid)),
        (
            Body::NamespaceConfigure(NamespaceSettings {
                retain_revisions: -1,
                ..Default::default()
            }),
            Some(Invalid),
        ),
        (delete("a", b""), None),
        (Body::CompactStep(CompactStep { records: 0 }), None),
        (nest(limits::TXN_DEPTH - 1), None),
    ];
    let mut replica = Replica::default();
    for (body, expected) in cases {
        assert_eq!(replica.refusal(body.clone()), expected, "{body:?}");
        assert_eq!(namespace_info(&replica).revision, 1);
        assert_eq!(
            replica.view.len(),
            1 + usize::from(expected.is_none() && replica.view.len() == 2)
        );
    }
    assert_eq!(replica.refusal(txn(many(limits::TXN_OPERATIONS))), None);
    assert_eq!(namespace_info(&replica).revision, 2);
}

#[test]
fn unknown_formats_and_commands_fail_the_batch() {
    let replica = Replica::default();
    let unknown = Command {
        body: None,
        ..command(SPACE, Body::Tick(Tick {}))
    };
    let meta = Body::Meta(Box::new(crate::record::meta::MetaCommand { change: None }));
    let batches = [
        Batch {
            format: BATCH_FORMAT + 1,
            ..Default::default()
        },
        Batch {
            format: BATCH_FORMAT,
            commands: vec![unknown],
            ..Default::default()
        },
        Batch {
            format: BATCH_FORMAT,
            commands: vec![command(Space::PARTITION, meta)],
            ..Default::default()
        },
    ];
    for batch in batches {
        let expected = batch
            .commands
            .iter()
            .any(|command| Machine::CORE.properties(command).is_some());
        assert!(!expected, "an unknown command must not count as known");
        let result = Machine::CORE.apply(&replica.view, LogPosition::default(), &batch);
        assert!(matches!(result, Err(ApplyError::Unsupported(_))), "{result:?}");
    }
    assert!(
        Machine::CORE
            .properties(&command(SPACE, Body::Tick(Tick {})))
            .is_some()
    );
    // A state written by a newer build is unsupported too.
    let mut replica = Replica::default();
    replica.execute(put("a", "1", 0));
    let newer = record::state::State {
        format: BATCH_FORMAT + 1,
        ..record::state::read(&replica.view).expect("memory never fails")
    };
    let key = record::key::single(Space::PARTITION, record::key::Kind::State);
    replica.view.put(key, record::encode(&newer));
    let result = Machine::CORE.apply(&replica.view, LogPosition::default(), &Batch::default());
    assert!(matches!(result, Err(ApplyError::Unsupported(_))), "{result:?}");
}

#[test]
fn invalid_key_spaces_are_rejected() {
    let mut replica = Replica::default();
    for (slot, namespace) in [(4096, 1), (65535, 1), (70_000, 1), (5, 0)] {
        let reply = replica.reply(Command {
            slot,
            namespace,
            ..command(SPACE, put("a", "v", 0))
        });
        assert_eq!(
            refusal_of(&reply.result.expect("done")),
            Some(RefusalKind::Invalid)
        );
        let kind = Some(QueryKind::Namespace(Empty {}));
        let response = crate::execute_query(
            &replica.view,
            &Query {
                slot,
                namespace,
                kind,
                clock_ms: 0,
                accepts_encoded: false,
                slot_epoch: 0,
            },
        )
        .expect("memory never fails");
        assert!(matches!(response.result, Some(QueryResult::Refused(_))));
    }
}

#[test]
fn settings_of_an_older_generation_change_nothing() {
    let mut replica = Replica::default();
    let space = |replica: &Replica| record::kv::namespace(&replica.view, SPACE).expect("memory never fails");
    let settings = |generation, quota_bytes| NamespaceSettings {
        generation,
        quota_bytes,
        ..Default::default()
    };
    assert!(
        !space(&replica).is_outdated(&settings(1, 0)),
        "these are the defaults"
    );
    assert!(space(&replica).is_outdated(&settings(1, 10)));
    for (generation, quota_bytes, expected) in
        [(2, 20, 20), (1, 10, 20), (0, 5, 20), (2, 20, 20), (3, 30, 30)]
    {
        replica.execute(Body::NamespaceConfigure(settings(generation, quota_bytes)));
        assert_eq!(space(&replica).quota_bytes(), expected, "at {generation}");
    }
    for (generation, outdated) in [(2, false), (3, false), (4, true)] {
        assert_eq!(space(&replica).is_outdated(&settings(generation, 0)), outdated);
    }
}

#[test]
fn quota_rejects_writes_until_compaction_frees_space() {
    let mut replica = Replica::default();
    let settings = NamespaceSettings {
        quota_bytes: 100,
        ..Default::default()
    };
    assert_eq!(replica.refusal(Body::NamespaceConfigure(settings)), None);
    let value = "v".repeat(29);
    for _ in 0..3 {
        replica.put("a", &value);
    }
    assert_eq!(replica.refusal(put("a", &value, 0)), Some(RefusalKind::NoSpace));
    let two = txn(vec![op(put("a", "123456", 0)), op(put("b", "123456", 0))]);
    assert_eq!(replica.refusal(two), Some(RefusalKind::NoSpace));
    let grant = Body::LeaseGrant(LeaseGrant { id: 1, ttl_s: 10 });
    assert_eq!(replica.refusal(grant), Some(RefusalKind::NoSpace));
    assert_eq!(namespace_info(&replica).total_bytes, 90);
    assert_eq!(replica.refusal(Body::Compact(Compact { revision: 4 })), None);
    assert_eq!(record::kv::compaction_pending(&replica.view), Ok(vec![SPACE]));
    let mut removed = 0;
    loop {
        match replica.execute(Body::CompactStep(CompactStep { records: 1 })) {
            CommandResult::Step(step) => {
                removed += step.removed;
                if !step.remaining {
                    break;
                }
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((removed, namespace_info(&replica).total_bytes), (2, 30));
    assert_eq!(record::kv::compaction_pending(&replica.view), Ok(vec![]));
    assert_eq!(replica.put("a", &value), 5);
    assert_eq!(
        replica.refusal(delete("a", b"")),
        None,
        "deletes are never refused"
    );
}

#[test]
fn leases_expire_by_command_on_the_partition_clock() {
    let mut replica = Replica::default();
    let granted = replica.execute(Body::LeaseGrant(LeaseGrant { id: 0, ttl_s: 0 }));
    let CommandResult::Lease(LeaseResult { id, ttl_s }) = granted else {
        panic!("{granted:?}")
    };
    assert!(id > 0 && ttl_s == limits::LEASE_TTL_MIN_S);
    replica.batch(vec![
        command(SPACE, put("a", "1", id)),
        command(SPACE, put("b", "1", id)),
    ]);
    assert_eq!(record::lease::next_deadline(&replica.view), Ok(Some(2000)));
    replica.clock_ms = 1999;
    assert_eq!(
        record::lease::expired(&replica.view, replica.clock_ms, 9),
        Ok(vec![])
    );
    assert!(matches!(
        replica.execute(Body::LeaseKeepAlive(LeaseId { id })),
        CommandResult::Lease(_)
    ));
    replica.clock_ms = 2500;
    // An expiry for a generation before the renewal has no effect.
    replica.execute(Body::LeaseExpire(LeaseExpire {
        id,
        generation: 1,
        renewed: None,
    }));
    assert_eq!(namespace_info(&replica).leases, 1);
    // The partition clock does not go backwards, and an expiry before the deadline has no effect.
    replica.clock_ms = 0;
    replica.execute(Body::LeaseExpire(LeaseExpire {
        id,
        generation: 2,
        renewed: None,
    }));
    assert_eq!(
        record::state::read(&replica.view)
            .expect("memory never fails")
            .clock_ms,
        2500
    );
    replica.clock_ms = 3999;
    let due = record::lease::expired(&replica.view, replica.clock_ms, 9).expect("memory never fails");
    assert_eq!(
        due.iter().map(|due| (due.id, due.generation)).collect::<Vec<_>>(),
        vec![(id, 2)]
    );
    // An overdue lease cannot be renewed, even though it still exists.
    let late = replica.execute(Body::LeaseKeepAlive(LeaseId { id }));
    assert_eq!(refusal_of(&late), Some(RefusalKind::LeaseNotFound));
    assert_eq!(namespace_info(&replica).leases, 1);
    let before = namespace_info(&replica).revision;
    replica.execute(Body::LeaseExpire(LeaseExpire {
        id,
        generation: 2,
        renewed: None,
    }));
    let info = namespace_info(&replica);
    assert_eq!((info.leases, info.keys, info.revision), (0, 0, before + 1));
    let kinds: Vec<_> = replica.outcome.events[0]
        .events
        .iter()
        .map(|event| event.kind)
        .collect();
    assert_eq!(kinds, vec![EventKind::Delete, EventKind::Delete]);
    assert_eq!(record::lease::next_deadline(&replica.view), Ok(None));
}

#[test]
fn retention_by_count_and_by_age() {
    let mut replica = Replica::default();
    let settings = NamespaceSettings {
        retain_revisions: 50,
        retain_ms: 64_000,
        ..Default::default()
    };
    replica.execute(Body::NamespaceConfigure(settings));
    for at in 0..40 {
        replica.clock_ms = at * 1000;
        replica.put("a", "v");
    }
    let targets = |replica: &Replica, clock_ms| record::kv::auto_compaction_targets(&replica.view, clock_ms);
    assert_eq!(targets(&replica, 40_000), Ok(vec![]));
    // Revision r was written at (r - 2) seconds. Anything older than 64 s can be compacted.
    assert_eq!(targets(&replica, 64_000 + 10_000), Ok(vec![(SPACE, 12)]));
    for _ in 0..20 {
        replica.put("a", "v");
    }
    assert_eq!(targets(&replica, 40_000), Ok(vec![(SPACE, 11)]));
    assert_eq!(replica.refusal(Body::Compact(Compact { revision: 11 })), None);
    assert_eq!(targets(&replica, 40_000), Ok(vec![]));
    // The number of samples stays bounded over time.
    for at in 40..500 {
        replica.clock_ms = at * 1000;
        replica.put("a", "v");
    }
    let samples = record::kv::samples(&replica.view, SPACE)
        .expect("memory never fails")
        .samples;
    assert!(samples.len() <= record::kv::MAX_SAMPLES && samples.is_sorted_by_key(|sample| sample.clock_ms));
    assert!(targets(&replica, 500_000).expect("memory never fails")[0].1 > 400);
}

#[test]
fn retention_by_age_reaches_the_last_write_and_never_a_recent_one() {
    let mut replica = Replica::default();
    let retain = |retain_ms| {
        Body::NamespaceConfigure(NamespaceSettings {
            retain_ms,
            ..Default::default()
        })
    };
    let targets = |replica: &Replica, clock_ms| record::kv::auto_compaction_targets(&replica.view, clock_ms);
    replica.execute(retain(3_200_000));
    replica.clock_ms = 1000;
    let sampled = replica.put("a", "v");
    replica.clock_ms = 90_000;
    let last = replica.put("a", "v");
    assert_eq!(targets(&replica, 3_289_999), Ok(vec![(SPACE, sampled)]));
    assert_eq!(targets(&replica, 3_400_000), Ok(vec![(SPACE, last)]));

    replica.execute(retain(5000));
    assert_eq!(targets(&replica, 94_999), Ok(vec![(SPACE, sampled)]));
    assert_eq!(targets(&replica, 95_000), Ok(vec![(SPACE, last)]));
}

#[test]
fn key_spaces_are_isolated() {
    let mut replica = Replica::default();
    let other = Space::new(types::Slot(3), types::NamespaceId(1));
    replica.put("a", "here");
    let reply = replica.reply(command(other, put("a", "there", 0)));
    assert_eq!(reply.revision, 2);
    assert_eq!(replica.put("b", "here"), 3);
    assert_eq!(
        record::state::namespaces_in(&replica.view),
        Ok(vec![other, SPACE])
    );
    let (sum, records) =
        record::state::recompute_slot(&replica.view, types::Slot(3)).expect("memory never fails");
    let state = record::state::read(&replica.view).expect("memory never fails");
    assert_eq!(
        (sum, records as usize),
        (state.records_hash(), replica.view.len() - 1)
    );
    let later = record::state::State {
        index: state.index + 1,
        ..state
    };
    assert_ne!(state.digest(), later.digest());
}

/// A session under the partition's slot with a nonzero namespace would be counted, but no scan would find it.
#[test]
fn the_partition_has_no_namespaces() {
    let mut replica = Replica::default();
    let mut open = command(Space::PARTITION, Body::SessionOpen(SessionOpen {}));
    open.client_id = 77;
    open.namespace = 1;
    let result = replica.reply(open).result.expect("a reply has a result");
    assert_eq!(refusal_of(&result), Some(RefusalKind::Invalid));
}

#[test]
fn transaction_reads_its_own_writes() {
    let mut replica = Replica::default();
    replica.put("a", "1");
    let get = RequestOp {
        operation: Some(Operation::Range(RangeRequest {
            key: "a".into(),
            ..Default::default()
        })),
    };
    let read_only = TxnRequest {
        success: vec![get.clone()],
        ..Default::default()
    };
    assert!(
        matches!(replica.query(QueryKind::Txn(read_only)), QueryResult::Txn(result) if result.responses[0].revision == 2)
    );
    let writing = TxnRequest {
        success: vec![op(put("a", "2", 0))],
        ..Default::default()
    };
    assert!(matches!(
        replica.query(QueryKind::Txn(writing)),
        QueryResult::Refused(_)
    ));
    let result = replica.execute(txn(vec![get.clone(), op(put("a", "2", 0)), get]));
    let CommandResult::Txn(result) = result else {
        panic!("{result:?}")
    };
    let revisions: Vec<_> = result
        .responses
        .iter()
        .map(|response| match &response.result {
            Some(OperationResult::Range(range)) => (response.revision, range.kvs[0].mod_revision),
            _ => (response.revision, 0),
        })
        .collect();
    assert_eq!(revisions, vec![(2, 2), (3, 0), (3, 3)]);
}

#[test]
fn a_watch_at_the_compact_revision_sees_its_deletion() {
    let mut replica = Replica::default();
    replica.put("a", "1");
    replica.execute(delete("a", b""));
    replica.put("b", "1");
    replica.execute(Body::Compact(Compact { revision: 3 }));
    let history = |replica: &Replica, from| {
        let all = Bytes::from_static(b"\0");
        replica.query(QueryKind::History(HistoryQuery {
            from,
            key: all.clone(),
            range_end: all,
            limit_bytes: 0,
            prev_kv: true,
        }))
    };
    for _ in 0..2 {
        let QueryResult::History(page) = history(&replica, 3) else {
            panic!("not compacted")
        };
        assert_eq!((page.events.len(), page.through), (1, 3));
        assert!(page.events[0].delete && page.events[0].prev_kv.is_none());
        replica.execute(Body::CompactStep(CompactStep { records: 100 }));
    }
    let QueryResult::Refused(refusal) = history(&replica, 2) else {
        panic!("compacted")
    };
    assert_eq!((refusal.kind(), refusal.detail), (RefusalKind::Compacted, 3));
}

/// A view that counts scans, the records they visit, and the bytes of all values read.
struct CountingView<'a> {
    view: &'a MemView,
    scans: std::cell::Cell<usize>,
    scanned: std::cell::Cell<usize>,
    value_bytes: std::cell::Cell<usize>,
}

impl CountingView<'_> {
    fn new(view: &MemView) -> CountingView<'_> {
        CountingView {
            view,
            scans: std::cell::Cell::default(),
            scanned: std::cell::Cell::default(),
            value_bytes: std::cell::Cell::default(),
        }
    }
}

impl View for CountingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let value = self.view.get(key)?;
        let bytes = value.as_ref().map_or(0, Bytes::len);
        self.value_bytes.set(self.value_bytes.get() + bytes);
        Ok(value)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.scans.set(self.scans.get() + 1);
        self.view.scan(from, to, reverse, &mut |key, value| {
            self.scanned.set(self.scanned.get() + 1);
            self.value_bytes.set(self.value_bytes.get() + value.len());
            visit(key, value)
        })
    }
}

#[test]
fn compacting_a_hot_key_is_linear_in_its_versions() {
    const VERSIONS: usize = 1500;
    let mut replica = Replica::default();
    replica.batch(
        (0..VERSIONS)
            .map(|_| command(SPACE, put("hot", "v", 0)))
            .collect(),
    );
    let revision = namespace_info(&replica).revision;
    replica.execute(Body::Compact(Compact { revision }));
    let view = CountingView::new(&replica.view);
    let step = Body::CompactStep(CompactStep {
        records: VERSIONS as u32,
    });
    let batch = Batch {
        format: BATCH_FORMAT,
        clock_ms: 0,
        wall_ms: 0,
        commands: vec![command(SPACE, step)],
    };
    let stamp = LogPosition {
        term: 1,
        index: replica.index + 1,
    };
    let outcome = Machine::CORE
        .apply(&view, stamp, &batch)
        .expect("memory never fails");
    let Some(CommandResult::Step(step)) = &outcome.replies[0].result else {
        panic!("{:?}", outcome.replies)
    };
    assert_eq!((step.remaining, step.removed), (false, VERSIONS as u64 - 1));
    assert!(
        view.scanned.get() <= 3 * VERSIONS,
        "scanned {} records for {VERSIONS} events",
        view.scanned.get()
    );
}
