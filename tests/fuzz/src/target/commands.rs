//! Fuzzes decoding and applying the batch in a log entry. Applying may fail only for a batch from a newer
//! version, must be deterministic, and must leave the records consistent.

mod services;

use machine::command::{
    Batch, Body, CompactStep, Compare, KeyRanges, KeyValue, LeaseExpire, LeaseId, LeaseIds, Operation,
    RequestOp, Restore, RestoreBegin, RestoreFill, RestoreStep, RestoredLease, SessionExpire, Tick,
    TxnRequest,
};
use machine::outcome::Empty;
use machine::record::audit::{AuditBatch, AuditRecord, Completion};
use machine::record::auth::{Entry, EntryKey, Update};
use machine::record::key::UserRange;
use machine::record::kv::KvRecord;
use machine::record::meta::{
    AddReplica, Alarm, Change, CommitAttempt, DeleteNamespace, LeaderPin, MoveChange, MoveCommand,
    MoveReplica, Namespace, NodeRef, NodeState, Noop, Presence, RaiseVersion, RecoverPartition, Recovery,
    RemoveReplica, ReplicaChange, ReplicaChanges, ReplicaStep, Replication, SetAlarm, SetFrozen,
    SetNodeState, SetPresence, SetVoter, SetZone, SlotMap, SlotMove, StartAttempt,
};
use machine::record::slot_set::all_slots;
use machine::record::state;
use machine::{ApplyError, Command, LogPosition, MemView};
use types::PartitionId;

use super::fixture::{self, batch, change, command, partition_command, put};
use crate::input::{decode, seed};

/// The first byte selects an empty state, a populated one, or one with a service. The rest is the batch.
pub fn run(bytes: &[u8]) {
    let Some((selector, rest)) = bytes.split_first() else {
        return;
    };
    let Some(batch) = decode::<Batch>(rest) else {
        return;
    };
    let mut view = match selector % 8 {
        0 => MemView::default(),
        services::SELECTOR => services::view().clone(),
        _ => fixture::view().clone(),
    };
    let stamp = LogPosition {
        term: 2,
        index: fixture::INDEX + 1,
    };
    let outcome = state_machine::MACHINE.apply(&view, stamp, &batch);
    assert_eq!(
        state_machine::MACHINE.apply(&view, stamp, &batch),
        outcome,
        "not deterministic"
    );
    match outcome {
        Ok(outcome) => {
            assert_eq!(outcome.replies.len(), batch.commands.len(), "a reply per command");
            assert!(outcome.replies.iter().all(|reply| reply.result.is_some()));
            view.commit(&outcome.changes);
            fixture::assert_invariants(&view);
            let state = state::read(&view).expect("just written");
            assert_eq!((state.term, state.index), (stamp.term, stamp.index));
        }
        Err(ApplyError::Unsupported(_)) => {
            let newer = batch.format > machine::command::BATCH_FORMAT;
            assert!(
                newer
                    || batch
                        .commands
                        .iter()
                        .any(|command| state_machine::MACHINE.properties(command).is_none())
            );
        }
        Err(ApplyError::View(error)) => panic!("cannot read the in-memory state: {error}"),
    }
}

fn key_commands() -> Vec<Command> {
    let op = |operation| RequestOp {
        operation: Some(operation),
    };
    let Body::Put(written) = put("t", "7", 0) else {
        unreachable!("put() returns Body::Put")
    };
    let txn = TxnRequest {
        compare: vec![Compare {
            target: 3,
            key: "a".into(),
            value: "4".into(),
            ..Compare::default()
        }],
        success: vec![op(Operation::Put(written))],
        failure: vec![op(Operation::Txn(TxnRequest::default()))],
    };
    vec![
        command(put("a", "8", 9)),
        command(Body::Txn(txn)),
        command(Body::CompactStep(CompactStep { records: 1 })),
        Command {
            writable: Some(Box::new(KeyRanges::new([UserRange::One("a".into())]))),
            ..command(Body::LeaseKeepAlive(LeaseId { id: 9 }))
        },
        command(Body::LeaseRenew(LeaseIds {
            ids: vec![9, 8, 9],
            covered: false,
        })),
        command(Body::LeaseRevoke(LeaseId { id: 9 })),
        command(Body::LeaseKeepAlive(LeaseId { id: 9 })),
        command(Body::LeaseExpire(LeaseExpire {
            id: 9,
            generation: 1,
            renewed: None,
        })),
        partition_command(Body::Tick(Tick {})),
        partition_command(Body::SessionExpire(SessionExpire {
            idle_since_ms: 20_000,
        })),
        Command {
            client_id: fixture::CLIENT,
            seq: 2,
            ..command(put("s", "9", 0))
        },
    ]
}

/// Commands that restore another namespace from a snapshot.
fn restore_commands() -> Vec<Command> {
    let record = KvRecord {
        kv: KeyValue {
            key: "r".into(),
            mod_revision: 3,
            version: 1,
            lease: 5,
            ..KeyValue::default()
        },
        ..KvRecord::default()
    };
    let lease = RestoredLease {
        id: 5,
        ttl_s: 10,
        remaining_ms: 7_000,
    };
    let steps = [
        RestoreStep::Begin(RestoreBegin { revision: 4 }),
        RestoreStep::Fill(RestoreFill {
            leases: vec![lease],
            records: vec![record],
        }),
        RestoreStep::Publish(Empty {}),
        RestoreStep::Abort(Empty {}),
    ];
    let step = |(number, step)| Command {
        namespace: fixture::SPACE.namespace.0 + 1,
        ..command(Body::Restore(Restore {
            token: 6,
            number,
            step: Some(step),
        }))
    };
    (0..).zip(steps).map(step).collect()
}

/// Commands that delete the namespace and garbage-collect its data.
fn delete_commands() -> Vec<Command> {
    let step = || command(Body::CompactStep(CompactStep { records: 3 }));
    vec![
        command(Body::NamespaceDelete(Empty {})),
        step(),
        command(put("late", "1", 0)),
        step(),
    ]
}

fn cluster_changes() -> Vec<Change> {
    let partition = 1;
    let generation = 0;
    let node = 3;
    let replica = 2;
    let voter = true;
    vec![
        Change::AdmitNode(fixture::newcomer()),
        Change::NodeStarted(machine::record::meta::Node {
            id: 2,
            boots: 2,
            incarnation: 0xb,
            ..fixture::newcomer()
        }),
        Change::SetNodeState(SetNodeState {
            node,
            state: NodeState::Draining as i32,
        }),
        Change::RemoveNode(NodeRef { node }),
        Change::AddReplica(AddReplica {
            partition,
            generation,
            node,
            voter,
        }),
        Change::RemoveReplica(RemoveReplica {
            partition,
            generation,
            replica,
        }),
        Change::SetVoter(SetVoter {
            partition,
            generation,
            replica,
            voter,
        }),
        Change::PutNamespace(Namespace {
            name: "n".into(),
            ..Namespace::default()
        }),
        Change::DeleteNamespace(DeleteNamespace { name: "n".into() }),
        Change::SetFrozen(SetFrozen { frozen: true }),
        Change::RaiseVersion(RaiseVersion { version: 1 }),
        Change::Upgrade(RaiseVersion { version: 1 }),
        Change::MoveReplica(MoveReplica {
            partition,
            generation,
            from: 1,
            to: 3,
        }),
        Change::Noop(Noop { token: 4 }),
        Change::PinLeader(LeaderPin { partition, node: 1 }),
        Change::SetAlarm(SetAlarm {
            alarm: Some(Alarm {
                namespace: 1,
                member: 1,
                kind: 1,
            }),
            raised: true,
        }),
    ]
}

/// Changes that give up on node 2, and replace its replica.
fn replication_changes() -> Vec<Change> {
    let partition = 1;
    let node = 2;
    let steps = [
        ReplicaChange::Move(MoveReplica {
            partition,
            generation: 0,
            from: node,
            to: 3,
        }),
        ReplicaChange::Add(AddReplica {
            partition: 2,
            generation: 1,
            node: 3,
            voter: true,
        }),
    ];
    vec![
        Change::SetZone(SetZone {
            node,
            zone: "z".into(),
        }),
        Change::SetPresence(SetPresence {
            node,
            presence: Presence::Lost as i32,
        }),
        Change::SetReplication(Replication {
            voters: Some(5),
            replace_after_ms: Some(5000),
        }),
        Change::ChangeReplicas(ReplicaChanges {
            steps: steps.map(|step| ReplicaStep { change: Some(step) }).into(),
        }),
        Change::RemoveDestroyedNode(NodeRef { node }),
    ]
}

/// Commands that recover partition 1 on node 3.
fn recovery_commands() -> Vec<Command> {
    let slots = SlotMap::spread(2);
    let part = SlotMove {
        slots: all_slots()
            .filter(|slot| slots.partition_of(*slot) == Some(PartitionId(1)))
            .collect(),
        recovery: Some(Recovery {
            node: 3,
            ..Recovery::default()
        }),
        ..SlotMove::default()
    };
    let changes = [
        MoveChange::Recover(RecoverPartition {
            partition: 1,
            generation: 0,
            parts: vec![part],
        }),
        MoveChange::Start(StartAttempt { id: 1, founder: 3 }),
        MoveChange::Commit(CommitAttempt {
            epoch: 1,
            verified_index: 1,
        }),
    ];
    let to_command = |step| change(Change::Moves(MoveCommand { change: Some(step) }));
    changes.map(to_command).into()
}

fn access_changes() -> [Change; 2] {
    let key = |namespace| EntryKey {
        class: 2,
        namespace,
        name: "r".into(),
    };
    let update = Update {
        revision: 0,
        delete: vec![key(0)],
        put: vec![Entry {
            key: key(1),
            value: "v".into(),
        }],
    };
    let audit = AuditBatch {
        append: vec![AuditRecord::default()],
        complete: vec![Completion {
            id: 1,
            position: 1,
            outcome: 1,
            message: "m".into(),
        }],
    };
    [Change::UpdateAuth(update), Change::Audit(audit)]
}

/// Seeds: each command alone, all of them in one entry, and the entries that built the fixture.
pub fn seeds() -> Vec<Vec<u8>> {
    let all: Vec<Command> = key_commands()
        .into_iter()
        .chain(cluster_changes().into_iter().map(change))
        .chain(replication_changes().into_iter().map(change))
        .chain(access_changes().map(change))
        .chain(services::site_changes().map(change))
        .collect();
    let singles = all.iter().map(|command| seed(1, &batch(vec![command.clone()])));
    let mut seeds: Vec<Vec<u8>> = singles.collect();
    seeds.push(seed(1, &batch(all)));
    seeds.push(seed(1, &batch(restore_commands())));
    seeds.push(seed(1, &batch(recovery_commands())));
    seeds.push(seed(1, &batch(delete_commands())));
    seeds.extend(fixture::history().iter().map(|batch| seed(0, batch)));
    seeds.extend(services::seeds());
    seeds
}
