//! Tests how reports of leaders, lagging replicas and disk problems become observed state.

use proto::peer::{MemberReport, ReplicaReport};

use super::*;

fn report(node: u64, term: u64, matched: &[(u64, u64)]) -> (NodeId, NodeReport) {
    let members = matched.iter().map(|(replica, matched)| MemberReport {
        replica: *replica,
        node: *replica,
        voter: true,
        matched: *matched,
    });
    let replica = ReplicaReport {
        partition: 1,
        replica: node,
        leader_node: node,
        leads: true,
        term,
        last_log: 1000,
        members: members.collect(),
        ..ReplicaReport::default()
    };
    (
        NodeId(node),
        NodeReport {
            node,
            replicas: vec![replica],
            ..NodeReport::default()
        },
    )
}

fn empty_report(node: u64) -> (NodeId, NodeReport) {
    (
        NodeId(node),
        NodeReport {
            node,
            ..NodeReport::default()
        },
    )
}

#[test]
fn highest_term_wins_and_lagging_replicas_are_excluded() {
    let reports = [
        report(1, 7, &[(1, 1000), (2, 990), (3, 10)]),
        report(2, 6, &[]),
        empty_report(3),
    ]
    .into_iter()
    .collect();
    let state = observed(&reports);
    let group = &state.partitions[&PartitionId(1)];
    assert_eq!(group.leader, Some(NodeId(1)));
    assert_eq!(
        group.caught_up,
        [ReplicaId(1), ReplicaId(2)].into_iter().collect()
    );
    assert_eq!(group.voters.len(), 3);
}

#[test]
fn leaders_avoid_slow_disks_unless_all_are_slow() {
    let avoided = |slow: [bool; 3]| {
        let node = |(node, disk_slow)| {
            let (node, report) = empty_report(node);
            (node, NodeReport { disk_slow, ..report })
        };
        observed(&(1..).zip(slow).map(node).collect()).avoid_leaders
    };
    assert_eq!(avoided([false, true, true]), [NodeId(2), NodeId(3)].into());
    assert!(avoided([true; 3]).is_empty());
    let full = NodeReport {
        disk_full: true,
        ..NodeReport::default()
    };
    let slow = NodeReport {
        disk_slow: true,
        ..NodeReport::default()
    };
    let reports = [(NodeId(1), full), (NodeId(2), slow.clone()), (NodeId(3), slow)];
    let state = observed(&reports.into());
    assert_eq!(
        state.avoid_leaders,
        [NodeId(1)].into(),
        "slow nodes must take over the leaders of a full node"
    );
    assert!(avoided([false; 3]).is_empty());
}

#[test]
fn replica_on_a_starting_node_is_not_caught_up() {
    let (second, starting) = report(2, 6, &[]);
    let starting = NodeReport {
        starting: true,
        ..starting
    };
    let reports = [
        report(1, 7, &[(1, 1000), (2, 1000), (3, 1000)]),
        (second, starting),
        empty_report(3),
    ]
    .into_iter()
    .collect();
    let group = &observed(&reports).partitions[&PartitionId(1)];
    assert_eq!(
        group.caught_up,
        [ReplicaId(1), ReplicaId(3)].into_iter().collect()
    );
    assert_eq!(group.voters.len(), 3);
}

/// Otherwise a drain could remove replicas until the group's majority is on dead nodes.
#[test]
fn replica_on_an_unreachable_node_is_not_caught_up() {
    let reports = [report(1, 7, &[(1, 1000), (2, 1000), (3, 1000)]), empty_report(2)]
        .into_iter()
        .collect();
    let group = &observed(&reports).partitions[&PartitionId(1)];
    assert_eq!(
        group.caught_up,
        [ReplicaId(1), ReplicaId(2)].into_iter().collect()
    );
}

/// The leader with the lower id has been superseded by the other and cannot commit.
#[test]
fn higher_replica_id_wins_within_a_term() {
    let led = |node: u64, replica: u64| {
        let (at, mut report) = report(node, 7, &[]);
        report.replicas[0].replica = replica;
        (at, report)
    };
    let leader = |reports: [(NodeId, NodeReport); 2]| {
        let state = observed(&reports.into_iter().collect());
        state.partitions[&PartitionId(1)].leader
    };
    assert_eq!(leader([led(1, 12), led(2, 11)]), Some(NodeId(1)));
    assert_eq!(leader([led(1, 11), led(2, 12)]), Some(NodeId(2)));
}
