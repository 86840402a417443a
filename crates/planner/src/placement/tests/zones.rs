//! Tests of zones, five voters and lost nodes, against a model whose groups change only as `membership` says.

use machine::record::meta::{Presence, Replication};

use super::*;
use crate::membership::{GroupMembership, MembershipChange, next_change};
use crate::placement::{Obstacle, obstacles};
use crate::survivability::{Remedy, assess};

impl Model {
    /// A converged cluster with a node for each character of `zones`, which join one at a time.
    fn in_zones(zones: &str, partitions: u32, voters: u32) -> Model {
        let mut model = Model::new(0, partitions);
        model.set_voters(voters);
        model.settle();
        for zone in zones.chars() {
            model.join_zone(zone);
            model.run();
        }
        model
    }

    fn join_zone(&mut self, zone: char) {
        self.join(self.map.nodes.len() as u64 + 1);
        self.map.nodes.last_mut().unwrap().zone = zone.to_string().replace('-', "");
    }

    fn set_voters(&mut self, voters: u32) {
        self.map.cluster.as_mut().unwrap().replication = Some(Replication {
            voters: Some(voters),
            replace_after_ms: None,
        });
    }

    fn lose(&mut self, node: u64) {
        self.observed.alive.remove(&NodeId(node));
        self.map.nodes[node as usize - 1].set_presence(Presence::Lost);
    }

    fn plan(&self) -> Vec<Step> {
        plan_placement(&self.map, &self.observed, &PlacementPolicy::default())
    }

    /// Lets each group with a quorum make its next change. Returns whether any has.
    fn step_groups(&mut self) -> bool {
        let mut changed = false;
        for partition in &self.map.partitions {
            let group = self
                .observed
                .partitions
                .get_mut(&PartitionId(partition.id))
                .unwrap();
            let placed = partition
                .replicas
                .iter()
                .map(|replica| (ReplicaId(replica.id), NodeId(replica.node)));
            group.nodes.extend(placed);
            let members = &group.voters | &group.learners;
            let is_alive = |id: &&ReplicaId| self.observed.alive.contains(&group.nodes[id]);
            group.caught_up = members.iter().filter(is_alive).copied().collect();
            let up = &group.voters & &group.caught_up;
            let known = up.iter().find(|id| Some(group.nodes[id]) == group.leader);
            let leader = known.or(up.first()).filter(|_| 2 * up.len() > group.voters.len());
            group.leader = leader.map(|id| group.nodes[id]);
            let Some(&leader) = leader else { continue };
            let membership = GroupMembership {
                leader,
                voters: group.voters.clone(),
                learners: group.learners.clone(),
                caught_up: group.caught_up.clone(),
                joint: false,
                nodes: members.iter().map(|id| (*id, group.nodes[id])).collect(),
            };
            match next_change(partition, &membership, true) {
                MembershipChange::Wait | MembershipChange::Done => continue,
                MembershipChange::AddLearner(id, _) => drop(group.learners.insert(id)),
                MembershipChange::RemoveLearner(id) => drop(group.learners.remove(&id)),
                MembershipChange::TransferLeadership(id) => group.leader = Some(group.nodes[&id]),
                MembershipChange::SetVoters(voters) => {
                    group.learners = &members - &voters;
                    group.voters = voters;
                }
            }
            changed = true;
        }
        changed
    }

    /// The zones of a group's voters, sorted. A voter on a dead node is `x`.
    fn layout(&self, partition: u32) -> String {
        let group = &self.observed.partitions[&PartitionId(partition)];
        let zone = |id: &ReplicaId| match group.nodes.get(id) {
            Some(node) if self.observed.alive.contains(node) => self.map.nodes[node.0 as usize - 1]
                .zone
                .chars()
                .next()
                .unwrap_or('-'),
            _ => 'x',
        };
        let mut zones: Vec<char> = group.voters.iter().map(zone).collect();
        zones.sort_unstable();
        zones.into_iter().collect()
    }

    fn layouts(&self) -> Vec<String> {
        self.map
            .partitions
            .iter()
            .map(|partition| self.layout(partition.id))
            .collect()
    }

    /// Runs until nothing changes, and returns the layouts that the groups have had after each step.
    fn run(&mut self) -> Vec<Vec<String>> {
        let mut history = Vec::new();
        for _ in 0..1000 {
            let changed = self.step_groups();
            history.push(self.layouts());
            let plan = self.plan();
            if plan.is_empty() && !changed {
                return history;
            }
            plan.into_iter().for_each(|step| self.perform(step));
        }
        panic!("placement did not converge: {:?}", self.plan());
    }
}

fn survives(layout: &str, zone: char) -> bool {
    2 * layout
        .chars()
        .filter(|voter| *voter != zone && *voter != 'x')
        .count()
        > layout.len()
}

#[test]
fn every_partition_survives_any_zone_whatever_the_order_of_joining() {
    for zones in ["abcabc", "aabbcc", "aaabbc"] {
        let model = Model::in_zones(zones, 12, 3);
        let layouts = model.layouts();
        assert!(
            layouts[1..].iter().all(|layout| layout == "abc"),
            "{zones}: {layouts:?}"
        );
        assert!(layouts[0].len() == 5 && "abc".chars().all(|zone| survives(&layouts[0], zone)));
    }
    let counts = Model::in_zones("aabbcc", 12, 3).counts();
    assert!(counts.values().all(|count| *count == 6), "{counts:?}");
}

#[test]
fn five_voters_are_used_only_where_they_cost_no_zone() {
    assert_eq!(Model::in_zones("-----", 1, 3).layouts(), ["-----", "---"]);
    assert_eq!(Model::in_zones("-----", 1, 5).layouts(), ["-----", "-----"]);
    assert_eq!(Model::in_zones("----", 1, 5).layouts(), ["---", "---"]);
    assert_eq!(Model::in_zones("abcab", 1, 5).layouts(), ["aabbc", "aabbc"]);
    assert_eq!(Model::in_zones("abcaa", 1, 5).layouts(), ["abc", "abc"]);
    let mut labelled_later = Model::in_zones("-----", 1, 3);
    for (node, zone) in labelled_later.map.nodes.iter_mut().zip("aaabc".chars()) {
        node.zone = zone.to_string();
    }
    labelled_later.run();
    assert_eq!(labelled_later.layouts(), ["abc", "abc"]);
}

#[test]
fn group_never_has_four_voters_on_its_way_between_three_and_five() {
    let mut model = Model::in_zones("abcab", 2, 3);
    for (voters, expected) in [(5, "aabbc"), (3, "abc")] {
        model.set_voters(voters);
        let history = model.run();
        assert!(
            history.iter().flatten().all(|layout| layout.len() != 4),
            "{history:?}"
        );
        assert_eq!(model.layout(1), expected);
    }
}

#[test]
fn cluster_heals_after_losing_a_zone_and_survives_one_more_node() {
    let mut model = Model::in_zones("abcabc", 12, 3);
    model.observed.alive.retain(|node| node.0 % 3 != 0);
    model.step_groups();
    assert_eq!(model.plan(), [], "unreachable is not lost");
    model.lose(3);
    model.lose(6);
    model.run();
    let layouts = model.layouts();
    assert_eq!(layouts[0], "aabbx", "an unreachable node never shrinks a group");
    assert!(
        layouts[1..]
            .iter()
            .all(|layout| layout == "aab" || layout == "abb"),
        "{layouts:?}"
    );
    model.lose(1);
    model.run();
    assert!(model.layouts()[1..].iter().all(|layout| layout == "abb"));
}

#[test]
fn voters_return_to_a_zone_while_it_is_on_probation() {
    let mut model = Model::in_zones("abcabc", 12, 3);
    model.lose(3);
    model.lose(6);
    model.run();
    for node in [3, 6] {
        model.observed.alive.insert(NodeId(node));
        model.map.nodes[node as usize - 1].set_presence(Presence::Probation);
    }
    model.step_groups();
    let remedy = assess(&model.map, &model.observed).remedy;
    assert_eq!(
        remedy,
        Some(Remedy::AwaitSpread((1..=12).map(PartitionId).collect()))
    );
    model.run();
    let layouts = model.layouts();
    assert!(layouts[1..].iter().all(|layout| layout == "abc"), "{layouts:?}");
    assert!(assess(&model.map, &model.observed).survives_any_zone());
}

#[test]
fn lost_replicas_stay_until_a_replacement_joins() {
    let mut model = Model::in_zones("---", 4, 3);
    model.lose(3);
    model.run();
    assert!(model.layouts().iter().all(|layout| layout == "--x"));
    assert_eq!(obstacles(&model.map, &model.observed)[&Obstacle::NoNode].len(), 5);
    model.join_zone('-');
    let history = model.run();
    assert!(
        history.iter().flatten().all(|layout| layout.len() == 3),
        "{history:?}"
    );
    assert!(model.layouts().iter().all(|layout| layout == "---"));
}

/// Counting the lost node, the zones have 3, 2 and 1 nodes. But five live voters would have three in zone a.
#[test]
fn lost_node_and_its_replacement_do_not_make_five_voters_possible() {
    let mut model = Model::in_zones("abcaa", 1, 5);
    model.lose(2);
    model.join_zone('b');
    model.run();
    assert_eq!(model.layouts(), ["abc", "abc"]);
}

#[test]
fn lost_voter_of_five_is_not_replaced_by_a_third_in_another_zone() {
    let mut model = Model::in_zones("aabbca", 1, 5);
    model.run();
    model.lose(4);
    model.run();
    assert_eq!(model.layouts(), ["aabcx", "aabcx"]);
    assert_eq!(obstacles(&model.map, &model.observed)[&Obstacle::Zones].len(), 2);
    model.join_zone('b');
    model.run();
    assert_eq!(model.layouts(), ["aabbc", "aabbc"]);
}

#[test]
fn replacement_gets_no_live_replica_while_a_dead_node_is_not_lost() {
    let mut model = Model::in_zones("---", 8, 3);
    model.observed.alive.remove(&NodeId(3));
    model.join_zone('-');
    model.run();
    assert_eq!(model.counts()[&4], 0);
}

#[test]
fn weakest_partitions_are_repaired_first_and_two_at_a_time() {
    let mut model = Model::in_zones("------", 6, 5);
    model.lose(1);
    model.lose(2);
    model.join_zone('-');
    model.step_groups();
    let weakest: Vec<u32> = (1..=6).filter(|id| model.layout(*id) == "---xx").collect();
    let plan = model.plan();
    assert_eq!(plan[0].partition(), PartitionId::META);
    let moves = plan.iter().filter_map(|step| match step {
        Step::Move { partition, to, .. } => Some((partition.0, to.0)),
        _ => None,
    });
    let moves: Vec<(u32, u64)> = moves.collect();
    assert_eq!([moves[0].0, moves[1].0], weakest[..2], "{plan:?}");
    assert_eq!(moves.iter().filter(|(_, to)| *to == 7).count(), 2, "{plan:?}");
}

#[test]
fn returning_node_keeps_what_has_not_been_replaced_and_gets_nothing_on_probation() {
    let mut model = Model::in_zones("----", 8, 3);
    model.lose(4);
    model.step_groups();
    let before = model.counts();
    model.plan().into_iter().for_each(|step| model.perform(step));
    assert_ne!(model.counts(), before);
    model.observed.alive.insert(NodeId(4));
    model.plan().into_iter().for_each(|step| model.perform(step));
    assert_eq!(model.counts(), before);

    model.lose(4);
    model.run();
    model.observed.alive.insert(NodeId(4));
    model.map.nodes[3].set_presence(Presence::Probation);
    model.run();
    assert_eq!(model.counts()[&4], 0);
    model.map.nodes[3].set_presence(Presence::Present);
    model.run();
    assert_eq!(model.counts(), before);
}

#[test]
fn drain_waits_for_a_node_in_the_same_zone_but_not_for_one_that_does_not_exist() {
    let mut model = Model::in_zones("abca", 2, 3);
    model.join_zone('c');
    model.observed.alive.remove(&NodeId(5));
    model.set_state(3, NodeState::Draining);
    model.run();
    assert!(model.layouts().iter().all(|layout| layout == "abc"));
    assert_eq!(obstacles(&model.map, &model.observed)[&Obstacle::Zones].len(), 3);
    model.set_state(5, NodeState::Draining);
    model.run();
    assert!(model.layouts().iter().all(|layout| layout == "aab"));
}

#[test]
fn destroyed_node_leaves_every_group_that_has_a_quorum() {
    let mut model = Model::in_zones("----", 4, 3);
    model.observed.alive.remove(&NodeId(1));
    model.set_state(1, NodeState::Removed);
    model.run();
    let mut replicas = model
        .map
        .partitions
        .iter()
        .flat_map(|partition| &partition.replicas);
    assert!(replicas.all(|replica| replica.node != 1));
    assert!(model.layouts().iter().all(|layout| layout == "---"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// Each event is a node that joins a zone, or the loss of the node with that number.
    #[test]
    fn no_automatic_change_costs_a_zone_or_a_voter(five in any::<bool>(), events in "[abc]{0,3}[abc1-6]{1,6}") {
        let mut model = Model::in_zones("abc", 4, if five { 5 } else { 3 });
        for event in events.chars() {
            match event.to_digit(10) {
                Some(node) if node as usize <= model.map.nodes.len() => model.lose(node.into()),
                Some(_) => {}
                None => model.join_zone(event),
            }
            let mut history = vec![model.layouts()];
            history.extend(model.run());
            for pair in history.windows(2) {
                for (before, after) in pair[0].iter().zip(&pair[1]) {
                    prop_assert!(after.len() >= before.len(), "{before} became {after}");
                    for zone in "abc".chars() {
                        prop_assert!(survives(after, zone) || !survives(before, zone), "{before} became {after}");
                    }
                }
            }
        }
    }
}
