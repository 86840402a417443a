//! Tests that a cluster restore preserves user data, fences clients of the old cluster and never reuses an
//! id.

mod copy;

use proptest::prelude::*;
use types::{NamespaceId, Slot};

use super::*;
use crate::command::*;
use crate::outcome::{CommandResult, RefusalKind};
use crate::query::{HistoryQuery, LeaseQuery, QueryKind, QueryResult};
use crate::record::meta::{AddReplica, Bootstrap, MetaCommand};
use crate::record::snapshot as jobs;
use crate::testing::{Replica as Machine, SPACE, command, put};

const CLIENT: u64 = 9;

fn commit(machine: &mut Machine, changes: Vec<Change>) {
    machine.view.commit(&changes);
    let violations = crate::Machine::CORE
        .check(&machine.view)
        .expect("memory never fails");
    assert_eq!(violations, Vec::<String>::new());
}

const JUMP: RestoreJump = RestoreJump {
    from: 1,
    to: 1_800_000_000,
};
const FIRST_REVISION: i64 = (JUMP.to * RestoreJump::FAST) as i64;

pub(crate) fn occasion() -> Occasion {
    Occasion {
        cluster: ClusterId(8),
        incarnation: Incarnation(5),
        wall_ms: JUMP.to * 1000,
        last_epoch: 0,
        command: "holdfast restore",
        source: "set 1".to_owned(),
    }
}

#[test]
fn epoch_passes_the_source_the_repository_and_the_clock() {
    let map = read(&cluster());
    let epoch = |wall_ms, last_epoch| {
        let occasion = Occasion {
            wall_ms,
            last_epoch,
            ..occasion()
        };
        Plan::new(map.clone(), &occasion).map(|plan| plan.jump().to)
    };
    assert_eq!(epoch(0, 0), Ok(2));
    assert_eq!(epoch(50_000, 7), Ok(50));
    assert_eq!(epoch(50_000, 70), Ok(71));
    assert_eq!(epoch(1000 << 32, 0), Err(PlanError::EpochTooHigh(1 << 32)));
}

fn restored(mut machine: Machine) -> Machine {
    let changes = keys(&machine.view, &[SPACE], JUMP).expect("memory never fails");
    commit(&mut machine, changes);
    machine
}

fn all_kvs(machine: &Machine) -> Vec<KeyValue> {
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    match machine.query(QueryKind::Range(all)) {
        QueryResult::Range(range) => range.kvs,
        other => panic!("{other:?}"),
    }
}

/// Counts the events from revision `from` on.
fn history(machine: &Machine, from: i64) -> Result<usize, RefusalKind> {
    let key = "\0".into();
    let range_end = "\0".into();
    let query = HistoryQuery {
        from,
        key,
        range_end,
        limit_bytes: 1 << 20,
        prev_kv: false,
    };
    match machine.query(QueryKind::History(query)) {
        QueryResult::History(history) => Ok(history.events.len()),
        QueryResult::Refused(refusal) => Err(refusal.kind()),
        other => panic!("{other:?}"),
    }
}

fn lease(machine: &Machine, id: i64) -> QueryResult {
    machine.query(QueryKind::Lease(LeaseQuery {
        id,
        keys: true,
        renewed_ms: 0,
    }))
}

fn grant(machine: &mut Machine) -> i64 {
    match machine.execute(Body::LeaseGrant(LeaseGrant { id: 0, ttl_s: 60 })) {
        CommandResult::Lease(lease) => lease.id,
        other => panic!("{other:?}"),
    }
}

/// Runs compaction steps to completion and returns the number of records removed.
fn compact(machine: &mut Machine) -> u64 {
    let mut all = 0;
    loop {
        match machine.execute(Body::CompactStep(CompactStep { records: 3 })) {
            CommandResult::Step(step) => {
                all += step.removed;
                if !step.remaining {
                    return all;
                }
            }
            other => panic!("{other:?}"),
        }
    }
}

fn in_session(seq: u64, body: Body) -> Command {
    Command {
        client_id: CLIENT,
        seq,
        ..command(SPACE, body)
    }
}

#[test]
fn restore_keeps_user_data_and_compacts_history() {
    let mut old = Machine {
        clock_ms: 5_000,
        ..Machine::default()
    };
    old.reply(in_session(0, Body::SessionOpen(SessionOpen {})));
    let first = old.reply(in_session(1, put("a", "1", 0)));
    let id = grant(&mut old);
    old.execute(put("b", "1", id));
    old.put("b2", "1");
    let last = old.put("a", "2");
    old.clock_ms += 20_000;
    old.execute(Body::Tick(Tick {}));
    let before = all_kvs(&old);
    let held = lease(&old, id);

    let mut new = restored(old);
    assert_eq!((all_kvs(&new), lease(&new, id)), (before.clone(), held));
    for from in [1, last, last + 1, last + 1_000] {
        assert_eq!(history(&new, from), Err(RefusalKind::Compacted), "from {from}");
    }
    assert_eq!(
        new.reply(in_session(1, put("a", "1", 0))),
        first,
        "the cached reply"
    );
    assert_eq!(all_kvs(&new), before);
    assert_eq!(compact(&mut new), 1, "the older version of a");
    assert_eq!(all_kvs(&new), before);
    let next = new.put("a", "3");
    assert_eq!(next, FIRST_REVISION + 1);
    assert_eq!(history(&new, next), Ok(1));
}

#[test]
fn revision_jumps_in_key_spaces_without_records() {
    let unused = Space::new(Slot(8), NamespaceId(6));
    let mut machine = Machine::default();
    machine.put("a", "1");
    let changes = keys(&machine.view, &[unused, SPACE], JUMP).expect("memory never fails");
    commit(&mut machine, changes);
    let reply = machine.reply(command(unused, put("a", "1", 0)));
    assert_eq!(reply.revision, FIRST_REVISION + 1);
}

#[test]
fn lease_ids_are_not_reused_after_restore() {
    let mut old = Machine::default();
    grant(&mut old);
    let mut new = restored(Machine {
        view: old.view.clone(),
        index: old.index,
        ..Machine::default()
    });
    let since: Vec<i64> = (0..20).map(|_| grant(&mut old)).collect();
    assert!((0..20).all(|_| !since.contains(&grant(&mut new))));
}

/// Applies a command and returns the kind of refusal, if any.
fn refused(machine: &mut Machine, command: Command) -> Option<RefusalKind> {
    let result = machine.reply(command).result.expect("a reply has a result");
    crate::testing::refusal_of(&result)
}

#[test]
fn late_writers_of_the_old_cluster_are_refused() {
    let open = || Body::SessionOpen(SessionOpen {});
    let mut old = Machine::default();
    old.reply(in_session(0, open()));
    let first = old.reply(in_session(1, put("a", "1", 0)));
    let mut new = restored(old);
    let expired = Some(RefusalKind::SessionExpired);
    for (seq, expected) in [(1, None), (2, expired), (2, expired), (1, None)] {
        let actual = refused(&mut new, in_session(seq, put("a", "2", 0)));
        assert_eq!(actual, expected, "seq {seq}");
        // Reopening the session does not lift the fence.
        new.reply(in_session(0, open()));
    }
    assert_eq!(new.reply(in_session(1, put("a", "1", 0))), first);
    assert_eq!(all_kvs(&new)[0].value, "1");

    let other = |seq, body| Command {
        client_id: CLIENT + 1,
        ..in_session(seq, body)
    };
    new.reply(other(0, open()));
    assert_eq!(refused(&mut new, other(1, put("a", "3", 0))), None);
    let mut newer = restored(new);
    assert_eq!(refused(&mut newer, other(2, put("a", "4", 0))), expired);
    assert_eq!(all_kvs(&newer)[0].value, "3");
}

#[derive(Debug, Clone)]
enum Step {
    Put(u8),
    Delete(u8),
    Compact(i64),
    RemoveHistory,
    Restore,
}

proptest! {
    /// A restore may happen at any point of a compaction, and repeatedly.
    #[test]
    fn restore_preserves_keys_for_any_history(steps in prop::collection::vec(prop_oneof![
        6 => (0u8..4).prop_map(Step::Put),
        2 => (0u8..4).prop_map(Step::Delete),
        1 => (0i64..6).prop_map(Step::Compact),
        1 => Just(Step::RemoveHistory),
        1 => Just(Step::Restore),
    ], 0..40)) {
        let mut machine = Machine::default();
        let mut revision = 1;
        for step in steps {
            match step {
                Step::Put(key) => revision = machine.put(&format!("k{key}"), "v"),
                Step::Delete(key) => {
                    let key = format!("k{key}").into();
                    machine.execute(Body::DeleteRange(DeleteRangeRequest { key, ..Default::default() }));
                }
                Step::Compact(back) => {
                    machine.execute(Body::Compact(Compact { revision: revision - back }));
                }
                Step::RemoveHistory => {
                    machine.execute(Body::CompactStep(CompactStep { records: 2 }));
                }
                Step::Restore => machine = restored(machine),
            }
        }
        let before = all_kvs(&machine);
        let mut machine = restored(machine);
        prop_assert_eq!(&all_kvs(&machine), &before);
        compact(&mut machine);
        prop_assert_eq!(all_kvs(&machine), before);
    }
}

fn change(machine: &mut Machine, change: meta::Change) -> CommandResult {
    let body = Body::Meta(Box::new(MetaCommand { change: Some(change) }));
    let reply = machine.reply(command(Space::PARTITION, body));
    let result = reply.result.expect("a reply has a result");
    assert!(crate::testing::refusal_of(&result).is_none(), "{result:?}");
    result
}

fn snapshots(machine: &mut Machine, snapshot_change: jobs::Change) {
    let command = jobs::Command {
        change: Some(snapshot_change),
    };
    change(machine, meta::Change::Snapshots(command));
}

fn node(incarnation: u64) -> Node {
    Node {
        incarnation,
        version: 2,
        ..Node::default()
    }
}

/// A cluster with two nodes, three partitions, a running snapshot job, a schedule and two extra namespaces.
fn cluster() -> Machine {
    let mut machine = Machine::default();
    change(
        &mut machine,
        meta::Change::Bootstrap(Bootstrap {
            cluster_id: 7,
            partitions: 2,
            node: Some(node(100)),
            version: 2,
        }),
    );
    change(&mut machine, meta::Change::AdmitNode(node(200)));
    change(
        &mut machine,
        meta::Change::AddReplica(AddReplica {
            partition: 1,
            generation: 0,
            node: 2,
            voter: true,
        }),
    );
    let requested = (0..=2).map(|partition| jobs::RequestedPartition {
        partition,
        min_index: 0,
    });
    let begin = jobs::Begin {
        partitions: requested.collect(),
        with_set: true,
        ..Default::default()
    };
    snapshots(&mut machine, jobs::Change::Begin(begin));
    let settings = jobs::ScheduleSettings {
        interval_ms: 3_600_000,
        keep_last: 5,
        ..Default::default()
    };
    let schedule = jobs::PutSchedule {
        settings: Some(settings),
        ..Default::default()
    };
    snapshots(&mut machine, jobs::Change::PutSchedule(schedule));
    namespace(&mut machine, "kept");
    namespace(&mut machine, "gone");
    machine
}

fn namespace(machine: &mut Machine, name: &str) -> u64 {
    let namespace = Namespace {
        name: name.into(),
        ..Namespace::default()
    };
    match change(machine, meta::Change::PutNamespace(namespace)) {
        CommandResult::Allocated(allocated) => allocated.id,
        other => panic!("{other:?}"),
    }
}

fn read(machine: &Machine) -> ClusterMap {
    meta::read(&machine.view).expect("memory never fails")
}

#[test]
fn restored_cluster_starts_on_one_node() {
    let mut old = cluster();
    let mut new = Machine {
        view: old.view.clone(),
        index: old.index,
        ..Machine::default()
    };
    // These changes happen after the meta partition's snapshot and before the set is published.
    let late = namespace(&mut old, "late");
    let name = "gone".to_owned();
    change(
        &mut old,
        meta::Change::DeleteNamespace(meta::DeleteNamespace { name }),
    );
    let map = read(&old);
    assert_eq!(
        Plan::new(ClusterMap::default(), &occasion()),
        Err(PlanError::NoCluster)
    );
    let plan = Plan::new(map.clone(), &occasion()).expect("there is a cluster");
    let changes = plan
        .cluster(&new.view, &Default::default())
        .expect("memory never fails");
    commit(&mut new, changes);

    let before = map.cluster.expect("bootstrapped");
    let now = read(&new);
    let cluster = now.cluster.expect("bootstrapped");
    assert_eq!((cluster.id, cluster.restore_epoch), (8, JUMP.to));
    assert_eq!(cluster.ancestors, [before.id]);
    assert_eq!(now.nodes.len(), 1, "{:?}", now.nodes);
    assert_eq!((now.nodes[0].id, now.nodes[0].incarnation), (1, 5));
    let held = now.partitions.iter().map(|partition| {
        assert_eq!(partition.replicas.len(), 1, "{partition:?}");
        let replica = &partition.replicas[0];
        assert!(replica.voter && !replica.founder && replica.node == 1 && replica.id > before.next_replica);
        (PartitionId(partition.id), ReplicaId(replica.id))
    });
    assert_eq!(held.collect::<Vec<_>>(), plan.replicas().collect::<Vec<_>>());
    let names: Vec<&str> = now
        .namespaces
        .iter()
        .map(|namespace| namespace.name.as_str())
        .collect();
    assert_eq!(names, ["default", "kept", "late"]);

    let kept = jobs::read(&new.view).expect("memory never fails");
    assert!(kept.jobs.is_empty() && kept.tasks.is_empty() && kept.latest.is_empty());
    assert_eq!(kept.schedules.len(), 1);
    assert!(namespace(&mut new, "another") > late + 1_000);
    let mut joining = node(300);
    joining.version = CLUSTER_VERSION.0;
    change(&mut new, meta::Change::AdmitNode(joining));
    assert_eq!(read(&new).nodes[1].id, 2);
}

#[test]
fn counters_and_generations_jump_after_restore() {
    let mut machine = cluster();
    let counters = |machine: &Machine| {
        let jobs = jobs::counters(&machine.view).expect("memory never fails");
        let generation = read(machine).namespaces[1].generation;
        [
            jobs.revision,
            jobs.last_job,
            jobs.last_attempt,
            jobs.last_set,
            generation,
        ]
    };
    let before = counters(&machine);
    let plan = Plan::new(read(&machine), &occasion()).expect("there is a cluster");
    let changes = plan
        .cluster(&machine.view, &Default::default())
        .expect("memory never fails");
    commit(&mut machine, changes);
    assert_eq!(counters(&machine), before.map(|number| number + ID_JUMP));
}

#[test]
fn late_changes_of_the_old_cluster_are_refused() {
    let in_meta_session = |seq, body| Command {
        client_id: CLIENT,
        seq,
        ..command(Space::PARTITION, body)
    };
    let freeze = |frozen| {
        let change = Some(meta::Change::SetFrozen(meta::SetFrozen { frozen }));
        Body::Meta(Box::new(MetaCommand { change }))
    };
    let mut machine = cluster();
    machine.reply(in_meta_session(0, Body::SessionOpen(SessionOpen {})));
    assert_eq!(refused(&mut machine, in_meta_session(1, freeze(true))), None);
    let plan = Plan::new(read(&machine), &occasion()).expect("there is a cluster");
    let changes = plan
        .cluster(&machine.view, &Default::default())
        .expect("memory never fails");
    commit(&mut machine, changes);
    // Actions that are not commands are fenced too.
    let new = crate::record::session::is_new(&machine.view, Space::PARTITION, CLIENT, 2);
    assert_eq!(new, Ok(false));
    let late = refused(&mut machine, in_meta_session(2, freeze(false)));
    assert_eq!(late, Some(RefusalKind::SessionExpired));
    assert_eq!(
        refused(&mut machine, in_meta_session(1, freeze(true))),
        None,
        "the reply is cached"
    );
    assert!(read(&machine).cluster.expect("bootstrapped").frozen);
}

#[test]
fn recovered_partition_fences_its_sessions_without_counting_a_restore() {
    let open = || Body::SessionOpen(SessionOpen {});
    let mut machine = Machine::default();
    machine.reply(in_session(0, open()));
    let first = machine.reply(in_session(1, put("a", "1", 0)));
    let slots = std::iter::once(SPACE.slot).collect();
    let jump = RestoreJump { from: 1, to: 9 };
    let changes = recovered_partition(&machine.view, &ClusterMap::default(), &slots, 3, jump);
    commit(&mut machine, changes.unwrap());
    assert_eq!(machine.reply(in_session(1, put("a", "1", 0))), first);
    let late = refused(&mut machine, in_session(2, put("a", "2", 0)));
    assert_eq!(late, Some(RefusalKind::SessionExpired));
    assert_eq!(machine.put("a", "3"), 9_000_001);
    // A higher count would end the sessions of every partition to which these slots move.
    assert_eq!(state::read(&machine.view).unwrap().restores, 0);
}
