//! Tests of the access control entries and the audit log.

use bytes::Bytes;
use types::limits;

use super::*;
use crate::record::audit::{self, AuditBatch, AuditOutcome, AuditRecord, Completion};
use crate::record::auth::{self, AuthState, Entry, EntryKey, Update};
use crate::record::{encode, key};

fn entry(namespace: u32, name: &str, bytes: usize) -> Entry {
    let name = name.to_owned();
    let value = Bytes::from(vec![7; bytes]);
    let key = EntryKey {
        class: 1,
        namespace,
        name,
    };
    Entry { key, value }
}

fn update(revision: u64, delete: &[Entry], put: &[Entry]) -> Change {
    let delete = delete.iter().map(|entry| entry.key.clone()).collect();
    Change::UpdateAuth(Update {
        revision,
        delete,
        put: put.to_vec(),
    })
}

/// The revision and the entries, once the invariants have been checked.
fn stored(replica: &Replica) -> (u64, Vec<Entry>) {
    assert_eq!(crate::Machine::CORE.check(&replica.view).unwrap(), [""; 0]);
    let revision = auth::state(&replica.view).unwrap().revision;
    (revision, auth::entries(&replica.view, 0..2).unwrap())
}

/// A cluster with one cluster-wide entry, one in `default` and one in `team`.
fn cluster_with_entries() -> (Replica, [Entry; 3]) {
    let mut replica = cluster();
    let team = Namespace {
        name: "team".into(),
        ..Namespace::default()
    };
    let team = id(change(&mut replica, Change::PutNamespace(team))) as u32;
    let entries = [0, 1, team].map(|namespace| entry(namespace, "a", 10));
    assert_eq!(id(change(&mut replica, update(0, &[], &entries))), 1);
    (replica, entries)
}

#[test]
fn update_commits_atomically_and_only_at_its_revision() {
    let (mut replica, entries) = cluster_with_entries();
    assert_eq!(replica.outcome.effects, [Effect::AuthChanged]);
    for stale in [0, 2] {
        assert_eq!(
            change(&mut replica, update(stale, &entries, &[])),
            Err(RefusalKind::Stale)
        );
    }
    let orphan = update(1, &entries, &[entry(99, "b", 1)]);
    assert_eq!(change(&mut replica, orphan), Err(RefusalKind::NotFound));
    assert_eq!(stored(&replica), (1, entries.to_vec()));
    let twice = [entry(0, "a", 300), entry(0, "a", 20)];
    assert_eq!(id(change(&mut replica, update(1, &entries, &twice))), 2);
    assert_eq!(stored(&replica), (2, twice[1..].to_vec()));
}

#[test]
fn full_store_accepts_only_changes_that_do_not_grow_it() {
    let (mut replica, entries) = cluster_with_entries();
    let full = AuthState {
        revision: 1,
        bytes: limits::AUTH_BYTES + 1000,
    };
    replica
        .view
        .put(key::single(Space::PARTITION, key::Kind::AuthState), encode(&full));
    let violations = crate::Machine::CORE.check(&replica.view).unwrap();
    assert!(violations.iter().any(|text| text.contains("access control")));
    let mut put = |revision, bytes| {
        let body = Body::Meta(Box::new(MetaCommand {
            change: Some(update(revision, &entries[..1], &[entry(0, "b", bytes)])),
        }));
        let batch = crate::Batch {
            commands: vec![command(Space::PARTITION, body)],
            ..crate::Batch::default()
        };
        replica.index += 1;
        let position = crate::LogPosition {
            term: 1,
            index: replica.index,
        };
        let outcome = crate::Machine::CORE
            .apply(&replica.view, position, &batch)
            .unwrap();
        refusal_of(outcome.replies[0].result.as_ref().unwrap())
    };
    assert_eq!([put(1, 11), put(1, 10)], [Some(RefusalKind::LimitReached), None]);
}

#[test]
fn deleting_a_namespace_removes_only_its_entries() {
    let (mut replica, entries) = cluster_with_entries();
    let delete = DeleteNamespace { name: "team".into() };
    change(&mut replica, Change::DeleteNamespace(delete)).unwrap();
    assert!(replica.outcome.effects.contains(&Effect::AuthChanged));
    assert_eq!(stored(&replica), (2, entries[..2].to_vec()));
}

#[test]
fn restore_keeps_the_entries_of_the_namespaces_in_the_map() {
    let (mut replica, entries) = cluster_with_entries();
    append(&mut replica, AuditOutcome::Ok, 1);
    let mut newer = map(&replica);
    newer.namespaces.retain(|namespace| namespace.name != "team");
    let plan = crate::restore::Plan::new(newer, &crate::restore::tests::occasion()).unwrap();
    let changes = plan.cluster(&replica.view, &Default::default()).unwrap();
    replica.view.commit(&changes);
    assert_eq!(stored(&replica), (2, entries[..2].to_vec()));
    let ids: Vec<u64> = audit::read(&replica.view)
        .unwrap()
        .iter()
        .map(|entry| entry.id)
        .collect();
    assert!(
        matches!(ids[..], [1, of_restore] if of_restore > limits::AUDIT_ENTRIES),
        "{ids:?}"
    );
}

/// Appends to the audit log, and returns the last id with the position of the last change.
fn append(replica: &mut Replica, outcome: AuditOutcome, count: u64) -> Allocated {
    let record = AuditRecord {
        outcome: outcome as i32,
        ..AuditRecord::default()
    };
    let batch = AuditBatch {
        append: vec![record; count as usize],
        complete: Vec::new(),
    };
    change(replica, Change::Audit(batch)).unwrap().unwrap()
}

/// Completes a change, and returns the ids of the retained entries that have succeeded.
fn complete(replica: &mut Replica, change_of: &Allocated) -> Vec<u64> {
    let completion = Completion {
        id: change_of.id,
        position: change_of.generation,
        outcome: AuditOutcome::Ok as i32,
        message: String::new(),
    };
    let batch = AuditBatch {
        append: Vec::new(),
        complete: vec![completion],
    };
    change(replica, Change::Audit(batch)).unwrap();
    let records = audit::read(&replica.view).unwrap().into_iter();
    records
        .filter(|record| record.outcome() == AuditOutcome::Ok)
        .map(|record| record.id)
        .collect()
}

#[test]
fn audit_rings_are_bounded_and_denials_never_evict_a_change() {
    let mut replica = cluster();
    let size = limits::AUDIT_ENTRIES;
    let before = revision(&replica);
    let first = append(&mut replica, AuditOutcome::Unknown, 1);
    append(&mut replica, AuditOutcome::Denied, size + 5);
    assert_eq!(complete(&mut replica, &first), [1]);
    let last = append(&mut replica, AuditOutcome::Unknown, size);
    // The last change has taken the slot of the first, whose outcome must not be attributed to it.
    assert_eq!(complete(&mut replica, &first), [0; 0]);
    assert_eq!(complete(&mut replica, &last), [last.id]);
    let records = audit::read(&replica.view).unwrap();
    assert!(records.iter().map(|record| record.id).eq(7..=2 * size + 6));
    assert_eq!(revision(&replica), before);
}
