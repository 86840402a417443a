//! Tests of alarms and pinned leaders.

use types::limits;

use super::*;

fn set_alarm(namespace: u32, member: u64, kind: AlarmKind, raised: bool) -> Change {
    let alarm = Some(Alarm {
        namespace,
        member,
        kind: kind as i32,
    });
    Change::SetAlarm(SetAlarm { alarm, raised })
}

fn record(replica: &Replica) -> Cluster {
    map(replica).cluster.expect("bootstrapped")
}

#[test]
fn alarms_are_idempotent_and_bounded() {
    let mut replica = cluster();
    for (raised, count) in [(true, 1), (false, 0)] {
        let before = revision(&replica);
        for _ in 0..2 {
            change(&mut replica, set_alarm(1, 7, AlarmKind::NoSpace, raised)).expect("not refused");
        }
        assert_eq!(
            (record(&replica).alarms.len(), revision(&replica)),
            (count, before + 1)
        );
    }
    for member in 0..limits::ALARMS as u64 {
        change(&mut replica, set_alarm(1, member, AlarmKind::Corrupt, true)).expect("not refused");
    }
    for (namespace, kind, refused) in [
        (1, AlarmKind::None, RefusalKind::Invalid),
        (9, AlarmKind::NoSpace, RefusalKind::NotFound),
        (1, AlarmKind::NoSpace, RefusalKind::LimitReached),
    ] {
        assert_eq!(
            change(&mut replica, set_alarm(namespace, 7, kind, true)),
            Err(refused)
        );
    }
}

#[test]
fn deleting_a_namespace_removes_only_its_alarms() {
    let mut replica = cluster();
    let team = Namespace {
        name: "team".into(),
        ..Namespace::default()
    };
    let team = id(change(&mut replica, Change::PutNamespace(team))) as u32;
    for namespace in [1, team] {
        change(&mut replica, set_alarm(namespace, 7, AlarmKind::NoSpace, true)).expect("not refused");
    }
    let delete = DeleteNamespace { name: "team".into() };
    change(&mut replica, Change::DeleteNamespace(delete)).expect("not refused");
    let left: Vec<u32> = record(&replica)
        .alarms
        .iter()
        .map(|alarm| alarm.namespace)
        .collect();
    assert_eq!(left, [1]);
}

#[test]
fn a_partition_has_one_pin_which_names_a_voter() {
    let mut replica = cluster();
    let second = Node {
        version: 1,
        ..node(2, 200)
    };
    change(&mut replica, Change::AdmitNode(second)).expect("not refused");
    let mut pin = |partition, node| change(&mut replica, Change::PinLeader(LeaderPin { partition, node }));
    assert_eq!(pin(1, 2), Err(RefusalKind::Invalid));
    assert_eq!(pin(9, 1), Err(RefusalKind::NotFound));
    for (partition, node) in [(1, 1), (0, 1), (0, 2)] {
        pin(partition, node).expect("not refused");
    }
    let map = map(&replica);
    assert_eq!(
        [0, 1, 2].map(|id| map.pinned_leader(id)),
        [Some(2), Some(1), None]
    );
}
