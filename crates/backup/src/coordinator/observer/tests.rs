//! Tests of the observed state when reports arrive on time, late or unchanged.

use machine::record::snapshot::Task;

use super::*;

fn report(takes_snapshots: bool, attempts: &[u64]) -> NodeReport {
    let snapshot = |attempt: &u64| SnapshotReport {
        attempt: *attempt,
        ..SnapshotReport::default()
    };
    NodeReport {
        takes_snapshots,
        snapshots: attempts.iter().map(snapshot).collect(),
        ..NodeReport::default()
    }
}

fn running(node: u64, attempt: u64) -> RunningAttempt {
    RunningAttempt {
        attempt,
        node,
        min_index: 0,
    }
}

#[test]
fn detects_nodes_without_repository_and_unknown_attempts() {
    let reports = BTreeMap::from([(NodeId(1), report(true, &[10])), (NodeId(2), report(false, &[]))]);
    assert_eq!(observed_cluster(&reports).full, BTreeSet::from([NodeId(2)]));
    let attempts = [running(1, 10), running(1, 11), running(3, 12)];
    assert_eq!(
        unknown_attempts(&reports, &attempts),
        BTreeSet::from([11]),
        "node 3 is unreachable"
    );
}

/// A cluster in which attempt 10 is assigned to node 2.
struct Fixture {
    observer: Observer,
    snapshots: Snapshots,
    now: Instant,
}

impl Fixture {
    fn new() -> Fixture {
        let task = Task {
            running: Some(running(2, 10)),
            ..Task::default()
        };
        Fixture {
            observer: Observer::default(),
            snapshots: Snapshots {
                tasks: vec![task],
                ..Snapshots::default()
            },
            now: Instant::now(),
        }
    }

    /// Advances time and observes node 2's report, if any. Returns whether node 2 counts as alive and whether
    /// its attempt counts as progressing.
    fn after(&mut self, elapsed_s: u64, response: Option<NodeReport>) -> (bool, bool) {
        self.now += Duration::from_secs(elapsed_s);
        let mut reports = BTreeMap::from([(NodeId(1), report(true, &[]))]);
        reports.extend(response.map(|report| (NodeId(2), report)));
        self.observer
            .observe(reports, &self.snapshots, &ClusterMap::default(), self.now);
        (
            self.observer.nodes.alive.contains(&NodeId(2)),
            !self.observer.partitions.stalled.contains(&10),
        )
    }
}

#[test]
fn node_stays_alive_during_grace_period() {
    let mut fixture = Fixture::new();
    assert_eq!(
        fixture.after(0, None),
        (true, true),
        "first observation by a new leader"
    );
    assert_eq!(fixture.after(4, Some(report(true, &[10]))), (true, true));
    // The grace period starts at the first missed report, however old the previous observation is.
    assert_eq!(fixture.after(60, None), (true, true));
    assert_eq!(fixture.after(4, None), (true, true));
    assert_eq!(fixture.after(1, None), (false, true), "unreachable for 5 s");
    assert_eq!(fixture.after(1, None), (false, true), "still unreachable");
    assert_eq!(fixture.after(1, Some(report(true, &[10]))), (true, true));
}

#[test]
fn attempt_is_not_stalled_while_its_node_progresses() {
    let mut fixture = Fixture::new();
    let sent = |bytes| {
        let mut report = report(true, &[10, 11]);
        report.snapshots[1].sent_bytes = bytes;
        Some(report)
    };
    for minute in 0..10 {
        assert_eq!(
            fixture.after(540, sent(minute)),
            (true, true),
            "another attempt is progressing"
        );
    }
    assert_eq!(fixture.after(300, None), (true, true));
    assert_eq!(fixture.after(1, sent(9)), (true, true));
    assert_eq!(
        fixture.after(299, sent(9)),
        (true, false),
        "no progress for 10 min"
    );
    assert_eq!(fixture.after(1, sent(10)), (true, true));
    assert_eq!(fixture.after(1, Some(report(true, &[]))), (true, true));
    assert_eq!(
        fixture.after(5, Some(report(true, &[]))),
        (true, false),
        "the node does not know the attempt"
    );
}

#[test]
fn leader_with_higher_term_wins() {
    let replica = |term, applied| ReplicaReport {
        partition: 1,
        leads: true,
        term,
        applied,
        written_bytes: 1000 * applied,
        members: vec![proto::peer::MemberReport {
            node: 1,
            voter: true,
            ..Default::default()
        }],
        ..ReplicaReport::default()
    };
    let of = |node, replica| {
        let replicas = vec![replica];
        let report = NodeReport {
            replicas,
            ..NodeReport::default()
        };
        (NodeId(node), report)
    };
    let reports = BTreeMap::from([of(1, replica(3, 90)), of(2, replica(4, 80))]);
    let mut observer = Observer::default();
    observer.observe(
        reports,
        &Snapshots::default(),
        &ClusterMap::default(),
        Instant::now(),
    );
    let of_one = |value: u64| BTreeMap::from([(PartitionId(1), value)]);
    assert_eq!(observer.partitions.applied, of_one(80));
    assert_eq!(observer.partitions.written_bytes, of_one(80_000));
}

#[test]
fn partition_is_leaderless_while_its_leader_has_no_quorum_and_it_is_observed() {
    use machine::record::meta::{Cluster, Partition};
    let map = ClusterMap {
        cluster: Some(Cluster::default()),
        partitions: vec![Partition::default()],
        ..ClusterMap::default()
    };
    let voter = |node| proto::peer::MemberReport {
        node,
        voter: true,
        ..Default::default()
    };
    let leader = NodeReport {
        replicas: vec![ReplicaReport {
            leads: true,
            members: (1..=3).map(voter).collect(),
            ..ReplicaReport::default()
        }],
        ..NodeReport::default()
    };
    let mut observer = Observer::default();
    let mut now = Instant::now();
    let mut after = |elapsed_s, has_follower: bool| {
        now += Duration::from_secs(elapsed_s);
        let mut reports = BTreeMap::from([(NodeId(1), leader.clone())]);
        reports.extend(has_follower.then(|| (NodeId(2), NodeReport::default())));
        observer.observe(reports, &Snapshots::default(), &map, now);
        observer.partitions.leaderless_ms.get(&PartitionId(0)).copied()
    };
    assert_eq!(after(0, false), Some(0));
    assert_eq!(after(10, false), Some(10_000));
    assert_eq!(after(3600, false), Some(0), "it may have had a leader in between");
    assert_eq!(after(1, true), None);
}
