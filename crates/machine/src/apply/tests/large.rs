//! Tests of writes that touch more data than should be held in memory.

use super::*;
use crate::apply::Context;
use crate::apply::kv_write;
use crate::apply::lease;

/// 40 keys of 1 MiB, attached to a lease.
fn forty() -> Replica {
    let mut replica = Replica::default();
    replica.execute(Body::LeaseGrant(LeaseGrant { id: 4, ttl_s: 60 }));
    let value = "v".repeat(1 << 20);
    for n in 0..40 {
        replica.execute(put(&format!("k{n:02}"), &value, 4));
    }
    replica
}

fn all(prev_kv: bool) -> DeleteRangeRequest {
    let all = Bytes::from_static(b"\0");
    DeleteRangeRequest {
        key: all.clone(),
        range_end: all,
        prev_kv,
    }
}

/// Returns the value bytes that the batch holds after `write`, and the value bytes that it read.
fn held(replica: &Replica, write: impl FnOnce(&mut Context<'_>)) -> (usize, usize) {
    let view = CountingView::new(&replica.view);
    let mut context = Context::new(&view).expect("memory never fails");
    write(&mut context);
    let events = context.events.iter().flat_map(|events| &events.events);
    let previous = events.map(|event| event.prev_kv.as_ref().map_or(0, |kv| kv.value.len()));
    let held = previous.sum::<usize>() + context.overlay.value_bytes();
    (held, view.value_bytes.get())
}

#[test]
fn deleted_values_are_read_once_and_not_retained() {
    let replica = forty();
    let (held_bytes, read_bytes) = held(&replica, |context| {
        let result = kv_write::delete_range(context, SPACE, &all(false)).expect("done");
        assert!(matches!(result, CommandResult::Deleted(deleted) if deleted.deleted == 40));
    });
    assert!(held_bytes < 1 << 20, "{held_bytes} bytes held");
    assert!(read_bytes < 41 << 20, "{read_bytes} bytes read");
    let (held_bytes, read_bytes) = held(&replica, |context| {
        lease::revoke(context, SPACE, 4).expect("done");
    });
    assert!(held_bytes < 1 << 20, "{held_bytes} bytes held");
    assert!(read_bytes < 41 << 20, "{read_bytes} bytes read");
}

#[test]
fn oversized_prev_kvs_are_omitted_from_events() {
    let mut replica = forty();
    replica.execute(delete("k00", b"k13"));
    let few = replica.outcome.events.remove(0);
    assert!(!few.prev_kvs_omitted && few.events.iter().all(|event| event.prev_kv.is_some()));
    let CommandResult::Deleted(deleted) = replica.execute(Body::DeleteRange(all(true))) else {
        panic!("{:?}", replica.outcome.replies)
    };
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (27, 27));
    let many = replica.outcome.events.remove(0);
    assert_eq!((many.prev_kvs_omitted, many.events.len()), (true, 27));
    assert!(many.events.iter().all(|event| event.prev_kv.is_none()));
    assert_eq!(many.revision, few.revision + 1);
}

#[test]
fn oversized_response_is_rejected_without_changes() {
    let mut replica = forty();
    let revision = namespace_info(&replica).revision;
    let deletes = |prev_kv| {
        let halves = [("a", "k30"), ("k30", "z")].map(|(key, end)| RequestOp {
            operation: Some(Operation::DeleteRange(DeleteRangeRequest {
                key: key.into(),
                range_end: end.into(),
                prev_kv,
            })),
        });
        txn(halves.to_vec())
    };
    for body in [Body::DeleteRange(all(true)), deletes(true)] {
        assert_eq!(replica.refusal(body), Some(RefusalKind::Invalid));
        assert_eq!(namespace_info(&replica).revision, revision);
    }
    assert_eq!(replica.refusal(deletes(false)), None);
    assert_eq!(
        (namespace_info(&replica).revision, namespace_info(&replica).keys),
        (revision + 1, 0)
    );
}

/// The number of records that contain `value`.
fn records_with(replica: &Replica, value: &[u8]) -> usize {
    let mut count = 0;
    let visit = &mut |_: &[u8], record: &[u8]| {
        count += usize::from(record.windows(value.len()).any(|window| window == value));
        std::ops::ControlFlow::Continue(())
    };
    let scanned = crate::View::scan(&replica.view, &[], &[0xff; 8], false, visit);
    scanned.expect("memory never fails");
    count
}

#[test]
fn large_value_is_stored_once_from_its_format_on() {
    let size = record::kv::LARGE_VALUE_BYTES;
    let format = crate::replay::LARGE_VALUES_FORMAT;
    let newest = crate::replay::SEPARATE_HISTORY_FORMAT;
    let small = record::kv::SINGLE_COPY_BYTES;
    for (format, size, copies) in [
        (format, size, 1),
        (format, size - 1, 2),
        (format - 1, size, 2),
        (newest, small, 1),
        (newest, small - 1, 2),
    ] {
        let mut replica = Replica {
            format: Some(format),
            ..Replica::default()
        };
        replica.put("key", &"v".repeat(size));
        assert_eq!(
            records_with(&replica, "v".repeat(size).as_bytes()),
            copies,
            "{format}, {size}"
        );
    }
}

/// Heads of both forms are overwritten and deleted, by a replica with watchers and by one without.
#[test]
fn previous_values_are_read_only_for_watchers() {
    let value = "v".repeat(record::kv::LARGE_VALUE_BYTES);
    for (format, is_read) in [
        (crate::replay::LARGE_VALUES_FORMAT, true),
        (crate::command::BATCH_FORMAT, false),
    ] {
        for body in [put("key", "new", 0), delete("key", b"")] {
            let mut replica = Replica {
                format: Some(format),
                ..Replica::default()
            };
            replica.put("key", &value);
            let batch = Batch {
                format: crate::command::BATCH_FORMAT,
                commands: vec![command(SPACE, body)],
                ..Batch::default()
            };
            let apply = |is_watched: bool| {
                let view = CountingView::new(&replica.view);
                let outcome =
                    Machine::CORE.apply_watched(&view, LogPosition::default(), &batch, &|_| is_watched);
                (outcome.expect("memory never fails"), view.value_bytes.get())
            };
            let (watched, _) = apply(true);
            let (unwatched, read_bytes) = apply(false);
            assert_eq!(watched.events[0].events[0].prev_kv.as_ref().unwrap().value, value);
            assert_eq!(
                (&unwatched.changes, &unwatched.replies),
                (&watched.changes, &watched.replies)
            );
            assert_eq!(read_bytes >= value.len(), is_read, "{format}");
            assert_eq!(unwatched.events[0].prev_kvs_omitted, !is_read, "{format}");
        }
    }
}
