//! Tests of the verdicts on partitions, and of when they become moves.

use machine::record::meta::{Cluster, Moves, Node, Partition, SlotMap};

use super::*;

const POLICY: ReshapePolicy = ReshapePolicy {
    split_bytes: 1000,
    saturated_percent: 80,
    split_after_ms: 30,
    merge_after_ms: 600,
    max_moves: 2,
};
const FIRST: PartitionId = PartitionId(1);

struct World {
    map: ClusterMap,
    load: ClusterLoad,
    hysteresis: Hysteresis,
}

impl World {
    /// An idle cluster in which the nodes lead the partitions in turn.
    fn new(nodes: u64, partitions: u32) -> World {
        let mut world = World {
            map: ClusterMap {
                cluster: Some(Cluster::default()),
                slots: SlotMap::spread(partitions),
                ..ClusterMap::default()
            },
            load: ClusterLoad::default(),
            hysteresis: Hysteresis::default(),
        };
        for id in 1..=nodes {
            world.map.nodes.push(Node {
                id,
                ..Node::default()
            });
            world.set_node(id, 0, 1);
        }
        for id in 1..=partitions {
            world.map.partitions.push(Partition {
                id,
                ..Partition::default()
            });
            let load = PartitionLoad {
                leader: NodeId(u64::from(id - 1) % nodes + 1),
                ..PartitionLoad::default()
            };
            world.load.partitions.insert(PartitionId(id), load);
        }
        world
    }

    fn set_node(&mut self, id: u64, busy_percent: u32, workers: u32) {
        self.load.nodes.insert(
            NodeId(id),
            NodeLoad {
                busy_percent,
                workers,
            },
        );
    }

    fn partition(&mut self, id: u32) -> &mut PartitionLoad {
        self.load.partitions.get_mut(&PartitionId(id)).unwrap()
    }

    /// Gives the weights to the first slots of a partition.
    fn weights(&self, id: u32, weights: &[u64]) -> BTreeMap<Slot, u64> {
        self.map
            .slots_of(PartitionId(id))
            .zip(weights.iter().copied())
            .collect()
    }

    fn set_writes(&mut self, id: u32, writes: &[u64]) {
        self.partition(id).writes = self.weights(id, writes);
    }

    fn set_move(&mut self, state: MoveState) {
        let entry = SlotMove {
            source: FIRST.0,
            state: state as i32,
            ..SlotMove::default()
        };
        self.map.cluster.as_mut().unwrap().moves = Some(Moves {
            moves: vec![entry],
            ..Moves::default()
        });
    }

    fn verdict(&self) -> Verdict {
        assess(&self.map, &self.load, &POLICY, 0).remove(&FIRST).unwrap()
    }

    fn plan(&mut self, now_ms: u64) -> Option<Reshape> {
        let verdicts = assess(&self.map, &self.load, &POLICY, now_ms);
        self.hysteresis
            .plan(&self.map, &self.load, &verdicts, &POLICY, now_ms)
    }
}

fn first_slot() -> SlotSet {
    [Slot(0)].into_iter().collect()
}

#[test]
fn large_partition_is_split_once_that_has_lasted_unless_one_slot_is_to_blame() {
    let mut world = World::new(3, 3);
    for (now_ms, sizes) in [
        (0, [500, 600]),
        (20, [500, 400]),
        (30, [500, 600]),
        (59, [500, 600]),
    ] {
        world.partition(1).sizes = world.weights(1, &sizes);
        assert_eq!(world.plan(now_ms), None);
    }
    assert_eq!(world.plan(60), Some(Reshape::Split(FIRST, first_slot())));
    world.load.nodes.remove(&NodeId(3));
    assert_eq!(world.plan(61), None, "the new partition could not be replicated");
    world.partition(1).sizes = world.weights(1, &[50, 2000]);
    assert_eq!(world.verdict(), Verdict::Outgrown(Slot(1), Limit::Size));
}

#[test]
fn saturated_leader_is_relieved_only_by_spare_capacity() {
    let mut world = World::new(3, 3);
    (1..=3).for_each(|id| world.set_writes(id, &[900, 1000]));
    world.set_node(1, 79, 1);
    assert_eq!(world.verdict(), Verdict::Steady);
    world.set_node(1, 95, 1);
    assert_eq!(world.verdict(), Verdict::NoSpareCapacity);
    world.set_node(4, 90, 1);
    assert_eq!(world.verdict(), Verdict::NoSpareCapacity);
    world.set_node(4, 40, 1);
    assert_eq!(
        world.verdict(),
        Verdict::Saturated(first_slot(), Spare::Node(NodeId(4)))
    );
    world.set_node(1, 30, 8);
    world.partition(1).apply_percent = 90;
    assert_eq!(world.verdict(), Verdict::Saturated(first_slot(), Spare::Core));
    world.set_writes(1, &[10, 1000]);
    assert_eq!(world.verdict(), Verdict::Outgrown(Slot(1), Limit::Load));
}

#[test]
fn idle_surplus_is_merged_but_unknown_is_not_idle() {
    let mut world = World::new(3, 3);
    assert_eq!([world.plan(0), world.plan(9000)], [None, None]);
    let mut world = World::new(3, 4);
    world.set_writes(2, &[10]);
    world.partition(1).sizes = world.weights(1, &[9]);
    world.partition(3).sizes = world.weights(3, &[250]);
    assert_eq!([world.plan(0), world.plan(599)], [None, None]);
    assert_eq!(world.plan(600), Some(Reshape::Merge(PartitionId(4), FIRST)));
    world.load.partitions.remove(&FIRST);
    assert_eq!(world.verdict(), Verdict::Unknown);
    assert_eq!(world.plan(601), None);
}

#[test]
fn cancelled_move_is_not_repeated_soon() {
    let mut world = World::new(3, 3);
    world.partition(1).sizes = world.weights(1, &[500, 600]);
    world.set_move(MoveState::Copying);
    assert_eq!(world.verdict(), Verdict::Moving);
    world.set_move(MoveState::Cancelled);
    assert_eq!([0, 599, 600].map(|now_ms| world.plan(now_ms)), [None, None, None]);
    assert!(world.plan(630).is_some());
}

#[test]
fn partition_that_awaits_its_retirement_delays_no_merge() {
    let mut world = World::new(3, 5);
    world.map.partitions.push(Partition {
        id: 6,
        ..Partition::default()
    });
    assert_eq!(world.plan(0), None);
    assert!(matches!(
        world.plan(POLICY.merge_after_ms),
        Some(Reshape::Merge(..))
    ));
}
