//! Tests that each handshake rule rejects exactly the hellos it should, with the right reason.

use super::*;

fn local_identity() -> LocalIdentity {
    LocalIdentity {
        cluster: ClusterId(7),
        node: NodeId(1),
        incarnation: Incarnation(11),
        boot: BootId(101),
        boots: 3,
        version: ClusterVersion(1),
        oldest: ClusterVersion(1),
        address: "127.0.0.1:1".into(),
    }
}

fn peer_hello() -> Hello {
    let identity = LocalIdentity {
        node: NodeId(2),
        incarnation: Incarnation(22),
        boot: BootId(202),
        boots: 5,
        ..local_identity()
    };
    identity.hello(Lane::Control, NodeId(1))
}

fn check(change: impl FnOnce(&mut Hello), entry: MapEntry<'_>, last: LastAccepted) -> Result<(), Refusal> {
    let mut hello = peer_hello();
    change(&mut hello);
    check_cluster(&hello, &local_identity(), false)?;
    check_node(&hello, entry, &last)
}

const MEMBER: MapEntry<'_> = MapEntry::Member(Incarnation(22), "127.0.0.1:1");

fn refused(
    change: impl FnOnce(&mut Hello),
    entry: MapEntry<'_>,
    last: LastAccepted,
) -> (RefusalKind, String) {
    let refusal = check(change, entry, last).expect_err("must be refused");
    // The rejection round-trips through its gRPC status.
    assert_eq!(Refusal::from_status(&refusal.status()), Some(refusal.clone()));
    (refusal.kind, refusal.text)
}

#[test]
fn accepts_members() {
    assert_eq!(check(|_| {}, MEMBER, LastAccepted::default()), Ok(()));
    assert_eq!(
        check(
            |_| {},
            MapEntry::Member(Incarnation(0), "127.0.0.1:1"),
            LastAccepted::default()
        ),
        Ok(())
    );
    let same = LastAccepted {
        boot: BootId(202),
        boots: 5,
        min_boots: 0,
        address: String::new(),
        live: true,
    };
    assert_eq!(check(|_| {}, MEMBER, same), Ok(()));
    let before = LastAccepted {
        boot: BootId(201),
        boots: 4,
        min_boots: 0,
        address: String::new(),
        live: false,
    };
    assert_eq!(check(|_| {}, MEMBER, before), Ok(()));
    let listed = LastAccepted {
        min_boots: 5,
        ..LastAccepted::default()
    };
    assert_eq!(check(|_| {}, MEMBER, listed.clone()), Ok(()), "matches the map");
    assert_eq!(
        check(|hello| hello.boots = 0, MEMBER, listed),
        Ok(()),
        "not counted"
    );
}

#[test]
fn rejection_names_failed_rule() {
    let none = LastAccepted::default;
    type Case = (
        fn(&mut Hello),
        MapEntry<'static>,
        LastAccepted,
        RefusalKind,
        &'static str,
    );
    let cases: Vec<Case> = vec![
        (
            |hello| hello.format = 9,
            MEMBER,
            none(),
            RefusalKind::Format,
            "peer format 9",
        ),
        (
            |hello| hello.cluster_id = 8,
            MEMBER,
            none(),
            RefusalKind::ForeignCluster,
            "foreign cluster id",
        ),
        (
            |hello| hello.to_node = 3,
            MEMBER,
            none(),
            RefusalKind::WrongNode,
            "wrong node",
        ),
        (
            |hello| hello.node_id = 1,
            MEMBER,
            none(),
            RefusalKind::Myself,
            "already in use",
        ),
        (
            |hello| hello.version = 0,
            MEMBER,
            none(),
            RefusalKind::Format,
            "version",
        ),
        (
            |_| {},
            MapEntry::Absent,
            none(),
            RefusalKind::UnknownNode,
            "unknown node id",
        ),
        (
            |_| {},
            MapEntry::Removed,
            none(),
            RefusalKind::Removed,
            "removed node",
        ),
        (
            |hello| hello.incarnation = 23,
            MEMBER,
            none(),
            RefusalKind::Wiped,
            "node id 2 belongs to another incarnation: the data directory of node 2 was wiped",
        ),
        (
            |hello| {
                hello.incarnation = 23;
                hello.peer_address = "127.0.0.1:9".into();
            },
            MEMBER,
            none(),
            RefusalKind::Reused,
            "node id 2 belongs to another incarnation, at 127.0.0.1:1: it is reused by 127.0.0.1:9",
        ),
        (
            |hello| hello.boots = 4,
            MEMBER,
            LastAccepted {
                boot: BootId(1),
                boots: 5,
                min_boots: 0,
                address: "a:1".into(),
                live: true,
            },
            RefusalKind::OlderCopy,
            "an older copy of the data directory",
        ),
        (
            |_| {},
            MEMBER,
            LastAccepted {
                min_boots: 6,
                ..none()
            },
            RefusalKind::OlderCopy,
            "it was started 5 times, expected at least 6",
        ),
        (
            |_| {},
            MEMBER,
            LastAccepted {
                boot: BootId(1),
                boots: 4,
                min_boots: 0,
                address: "a:1".into(),
                live: true,
            },
            RefusalKind::InUse,
            "node id 2 is already in use by another process at a:1: copied directory",
        ),
        (
            |_| {},
            MEMBER,
            LastAccepted {
                boot: BootId(1),
                boots: 5,
                min_boots: 0,
                address: "a:1".into(),
                live: false,
            },
            RefusalKind::OlderCopy,
            "copied directory",
        ),
    ];
    for (change, entry, last, kind, text) in cases {
        let (actual, message) = refused(change, entry, last);
        assert_eq!(actual, kind, "{message}");
        assert!(message.contains(text), "{message}");
    }
}

#[test]
fn tags_are_distinct() {
    for (kind, tag) in TAGS {
        assert_eq!(kind.tag(), tag);
        assert_eq!(TAGS.iter().filter(|(_, other)| *other == tag).count(), 1);
    }
}
