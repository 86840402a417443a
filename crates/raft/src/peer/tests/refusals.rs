//! Tests of handshake rejections and how both sides report them.

use super::*;

/// Connects a process with identity `identity` to node 1. Returns node 1's rejection message and the fatal
/// error of the rejected process, if any.
fn refused(identity: LocalIdentity, dial_as: u64, removed: Vec<u64>) -> (String, Option<String>) {
    let one = Process::fresh(1);
    let two = Process::start(identity, "127.0.0.1:0");
    let members = vec![known(2, 22, "127.0.0.1:1")];
    let members = if removed.is_empty() { members } else { Vec::new() };
    one.block_on(async {
        one.peers
            .set_peers(members, removed.into_iter().map(NodeId).collect())
    });
    let address = one.address.clone();
    two.block_on(async { two.peers.set_peers(vec![known(dial_as, 0, &address)], Vec::new()) });
    eventually("the refusal is known on both sides", || {
        one.peers.stats().refusals > 0 && two.peers.stats().refused_by_others > 0
    });
    let local = one
        .peers
        .stats()
        .last_refusals
        .first()
        .map(|(_, text)| text.clone())
        .unwrap_or_default();
    let remote = two
        .peers
        .stats()
        .last_refusals
        .first()
        .map(|(_, text)| text.clone())
        .unwrap_or_default();
    let reason = local
        .split_once(": ")
        .and_then(|(_, rest)| rest.split_once(": "))
        .map(|(_, text)| text);
    assert!(remote.contains(reason.expect("a reason")), "{local} | {remote}");
    let fatal = two.peers.fatal_refusal().borrow().clone();
    (local, fatal)
}

#[test]
fn refusals_name_the_rule_on_both_sides() {
    let cases: Vec<(LocalIdentity, u64, Vec<u64>, &str, bool)> = vec![
        (
            LocalIdentity {
                cluster: ClusterId(8),
                ..local_identity(2, 1)
            },
            1,
            vec![],
            "foreign cluster id",
            true,
        ),
        (local_identity(2, 1), 5, vec![], "wrong node", false),
        (local_identity(3, 1), 1, vec![], "unknown node id", false),
        (
            LocalIdentity {
                incarnation: Incarnation(99),
                ..local_identity(2, 1)
            },
            1,
            vec![],
            "another incarnation, at 127.0.0.1:1: it is reused by",
            true,
        ),
        (local_identity(2, 1), 1, vec![2], "removed node", true),
        (
            LocalIdentity {
                version: ClusterVersion(0),
                ..local_identity(2, 1)
            },
            1,
            vec![],
            "version",
            false,
        ),
    ];
    for (identity, dial_as, removed, text, stops) in cases {
        let (message, fatal) = refused(identity, dial_as, removed);
        assert!(message.contains(text), "{message}");
        assert_eq!(fatal.is_some(), stops, "{text}: {fatal:?}");
        if let Some(fatal) = fatal {
            assert!(fatal.contains(text), "{fatal}");
        }
    }
}

/// The peers have restarted and never saw the newer boot, but the cluster map has its count.
#[test]
fn older_copy_is_rejected_by_boot_count_in_map() {
    let one = Process::fresh(1);
    let two = Process::start(local_identity(2, 5), "127.0.0.1:0");
    let listed = KnownPeer {
        boots: 6,
        ..known(2, 22, &two.address)
    };
    one.block_on(async { one.peers.set_peers(vec![listed], Vec::new()) });
    two.set_peers(&[(1, &one.address)]);
    let mut fatal = two.peers.fatal_refusal();
    let message = two.block_on(async {
        let message = tokio::time::timeout(TIMEOUT, fatal.wait_for(Option::is_some)).await;
        message
            .expect("in time")
            .expect("alive")
            .clone()
            .unwrap_or_default()
    });
    assert!(message.contains("older copy of the data directory"), "{message}");
}

#[test]
fn older_copy_gets_fatal_rejection() {
    let one = Process::fresh(1);
    let mut two = Process::start(local_identity(2, 5), "127.0.0.1:0");
    one.set_peers(&[(2, &two.address)]);
    two.set_peers(&[(1, &one.address)]);
    eventually("the newer one is connected", || {
        two.peers.is_connected(NodeId(1)) && one.peers.is_connected(NodeId(2))
    });
    two.kill();
    eventually("it is disconnected", || !one.peers.is_connected(NodeId(2)));
    let copy = Process::start(local_identity(2, 4), "127.0.0.1:0");
    copy.set_peers(&[(1, &one.address)]);
    eventually("the copy gets a fatal rejection", || {
        copy.peers.fatal_refusal().borrow().is_some()
    });
    let fatal = copy.peers.fatal_refusal().borrow().clone().unwrap_or_default();
    assert!(fatal.contains("older copy of the data directory"), "{fatal}");
}

#[test]
fn duplicate_process_gets_fatal_rejection() {
    let (one, two) = pair();
    let second = Process::start(local_identity(2, 2), "127.0.0.1:0");
    second.set_peers(&[(1, &one.address)]);
    eventually("the second process gets a fatal rejection", || {
        second.peers.fatal_refusal().borrow().is_some()
    });
    let fatal = second.peers.fatal_refusal().borrow().clone().unwrap_or_default();
    let text = format!(
        "node id 2 is already in use by another process at {}: copied directory",
        two.address
    );
    assert!(fatal.contains(&text), "{fatal}");
    assert!(two.peers.is_connected(NodeId(1)), "the first is unaffected");
    assert!(one.peers.is_connected(NodeId(2)));
    assert!(two.peers.fatal_refusal().borrow().is_none());
}
