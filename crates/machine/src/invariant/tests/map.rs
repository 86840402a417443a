//! Tests that corruption of the cluster map is detected.

use super::check;
use crate::MemView;
use crate::command::Body;
use crate::record::key::{self, Kind};
use crate::record::meta::{
    self, Bootstrap, Change, MetaCommand, MoveReplica, Node, Partition, SlotMap, SlotRange,
};
use crate::record::{Space, encode};
use crate::testing::{Replica, command};

/// Two nodes and one data partition, whose replica is moving from one node to the other.
fn cluster() -> MemView {
    let mut replica = Replica::default();
    let node = |incarnation| Node {
        incarnation,
        version: 1,
        ..Default::default()
    };
    let bootstrap = Bootstrap {
        cluster_id: 7,
        partitions: 1,
        node: Some(node(100)),
        version: 1,
    };
    let begin = MoveReplica {
        partition: 1,
        generation: 0,
        from: 1,
        to: 2,
    };
    for change in [
        Change::Bootstrap(bootstrap),
        Change::AdmitNode(node(200)),
        Change::MoveReplica(begin),
    ] {
        let body = Body::Meta(Box::new(MetaCommand { change: Some(change) }));
        replica.reply(command(Space::PARTITION, body));
    }
    replica.view
}

/// Corrupts partition 1 with `change` and expects a violation containing `text`.
fn check_partition(change: impl FnOnce(&mut Partition), text: &str) {
    let valid = cluster();
    let mut partition = meta::partition(&valid, 1).expect("readable").expect("exists");
    change(&mut partition);
    let key = key::number(Space::PARTITION, Kind::Partition, 1);
    check(&valid, key, encode(&partition), text);
}

/// Corrupts the cluster record with `change` and expects a violation containing `text`.
fn check_cluster(change: impl FnOnce(&mut meta::Cluster), text: &str) {
    let valid = cluster();
    let mut cluster = meta::cluster(&valid).expect("readable").expect("exists");
    change(&mut cluster);
    check(
        &valid,
        key::single(Space::PARTITION, Kind::Cluster),
        encode(&cluster),
        text,
    );
}

#[test]
fn detects_ids_past_their_allocators() {
    check_cluster(|cluster| cluster.next_node = 2, "node 2 is past its allocator");
    check_cluster(
        |cluster| cluster.next_replica = 4,
        "replica 4 of partition 1 is not unique",
    );
    check_cluster(
        |cluster| cluster.next_namespace = 1,
        "default is past its allocator",
    );
    check_cluster(|cluster| cluster.partitions = 2, "expected 3 partitions, found 2");
}

#[test]
fn detects_duplicates() {
    let valid = cluster();
    let mut node = meta::node(&valid, 2).expect("readable").expect("exists");
    node.incarnation = 100;
    let key = key::number(Space::PARTITION, Kind::Node, 2);
    check(&valid, key, encode(&node), "two nodes share an incarnation");
    let namespace = meta::namespace(&valid, 1).expect("readable").expect("exists");
    let key = key::number(Space::PARTITION, Kind::NamespaceEntry, 2);
    check(&valid, key, encode(&namespace), "two namespaces share a name");
    check_partition(
        |partition| partition.replicas[1].id = 1,
        "replica 1 of partition 1 is not unique",
    );
    check_partition(|partition| partition.replicas[1].node = 1, "is on node 1");
}

#[test]
fn detects_replica_on_missing_node() {
    check_partition(|partition| partition.replicas[1].node = 3, "is on node 3");
}

#[test]
fn detects_partition_without_a_voter() {
    let demote_all = |partition: &mut Partition| {
        let replicas = partition.replicas.iter_mut();
        replicas.for_each(|replica| replica.voter = false);
    };
    check_partition(demote_all, "partition 1 has no voter");
}

#[test]
fn detects_invalid_replica_moves() {
    check_partition(
        |partition| partition.replicas[1].replaces = 77,
        "replaces 77, which is missing",
    );
    let two_replacements = |partition: &mut Partition| {
        let mut other = partition.replicas[1].clone();
        other.id = 1;
        partition.replicas.push(other);
    };
    check_partition(two_replacements, "already being replaced");
    let cycle = |partition: &mut Partition| partition.replicas[0].replaces = partition.replicas[1].id;
    check_partition(cycle, "form a cycle");
}

#[test]
fn detects_invalid_slot_map() {
    let check_slots = |ranges: &[(u32, u32)], text| {
        let range = |&(first, partition)| SlotRange {
            first,
            partition,
            epoch: 0,
        };
        let slots = SlotMap {
            ranges: ranges.iter().map(range).collect(),
        };
        let key = key::single(Space::PARTITION, Kind::Slots);
        check(&cluster(), key, encode(&slots), text);
    };
    check_slots(&[(1, 1)], "not in order");
    check_slots(&[(0, 1), (9, 1), (8, 1)], "not in order");
    check_slots(&[(0, 1), (8, 2)], "slot 8 is in partition 2");
    check_slots(&[(0, 0)], "slot 0 is in partition 0");
}
