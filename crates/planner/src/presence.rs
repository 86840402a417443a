//! Decides when a silent node is lost, and when one that is back has proved stable.
//!
//! One node's silence may be the observer's fault, so the meta leader needs a majority of the nodes to agree. Each node
//! measures the silence itself, in memory, so a restart only delays the decision.

use std::collections::BTreeMap;

use machine::record::meta::{ClusterMap, Node, Presence};
use types::NodeId;
use types::limits::PROBATION_MS;

/// For each reachable node, the time since it last heard from each of its silent peers, in milliseconds.
pub type Silences = BTreeMap<NodeId, BTreeMap<NodeId, u64>>;

/// The meta leader's timers. Losing them only prolongs a probation.
#[derive(Debug, Default)]
pub struct PresenceTracker {
    /// Since when each node on probation has been reachable.
    stable_since_ms: BTreeMap<NodeId, u64>,
}

impl PresenceTracker {
    /// Returns the changes that are due at the monotonic time `now_ms`. `leader` is the node that runs this.
    pub fn plan(
        &mut self,
        map: &ClusterMap,
        silences: &Silences,
        leader: NodeId,
        now_ms: u64,
    ) -> Vec<(NodeId, Presence)> {
        let probation_ms = map
            .replace_after_ms()
            .map_or(PROBATION_MS, |time_ms| time_ms.min(PROBATION_MS));
        let earlier = std::mem::take(&mut self.stable_since_ms);
        let mut changes = Vec::new();
        for node in map.members() {
            let id = NodeId(node.id);
            let next = match (node.presence(), silences.contains_key(&id)) {
                (Presence::Lost, true) => Presence::Probation,
                (Presence::Probation, true) => {
                    let since_ms = earlier.get(&id).copied().unwrap_or(now_ms);
                    self.stable_since_ms.insert(id, since_ms);
                    if now_ms.saturating_sub(since_ms) < probation_ms {
                        continue;
                    }
                    Presence::Present
                }
                (Presence::Present | Presence::Probation, false) if is_lost(map, silences, leader, id) => {
                    Presence::Lost
                }
                _ => continue,
            };
            changes.push((id, next));
        }
        changes
    }
}

/// Nodes that are lost already have no say, or a cluster that has healed once might never do so again.
fn is_lost(map: &ClusterMap, silences: &Silences, leader: NodeId, node: NodeId) -> bool {
    let Some(limit_ms) = map.replace_after_ms() else {
        return false;
    };
    let has_given_up = |observer: NodeId| {
        let silent_ms = silences.get(&observer).and_then(|silences| silences.get(&node));
        silent_ms.is_some_and(|silent_ms| *silent_ms >= limit_ms)
    };
    let observers = map
        .members()
        .filter(|observer| observer.presence() != Presence::Lost);
    let agrees = |observer: &&Node| has_given_up(NodeId(observer.id));
    has_given_up(leader) && 2 * observers.clone().filter(agrees).count() > observers.count()
}

#[cfg(test)]
mod tests {
    use machine::record::meta::{Cluster, Replication};
    use types::limits::REPLACE_AFTER_MS;

    use super::*;

    fn map(presences: &[Presence]) -> ClusterMap {
        let node = |(id, presence): (u64, &Presence)| Node {
            id,
            presence: *presence as i32,
            ..Node::default()
        };
        ClusterMap {
            cluster: Some(Cluster::default()),
            nodes: (1..).zip(presences).map(node).collect(),
            ..ClusterMap::default()
        }
    }

    /// Nodes 1, 2 and so on have not heard from `node` for these times.
    fn silences(node: u64, times_ms: &[u64]) -> Silences {
        let of = |(id, time_ms): (u64, &u64)| (NodeId(id), [(NodeId(node), *time_ms)].into());
        (1..).zip(times_ms).map(of).collect()
    }

    #[test]
    fn node_is_lost_once_the_leader_and_a_majority_have_given_up() {
        const LONG: u64 = REPLACE_AFTER_MS;
        let lost = |map: &ClusterMap, times_ms: &[u64]| {
            let changes = PresenceTracker::default().plan(map, &silences(5, times_ms), NodeId(1), 0);
            changes.contains(&(NodeId(5), Presence::Lost))
        };
        let mut five = map(&[Presence::Present; 5]);
        assert!(lost(&five, &[LONG, LONG, LONG, 0]));
        assert!(!lost(&five, &[LONG, LONG, LONG - 1, 0]), "no majority");
        assert!(
            !lost(&five, &[0, LONG, LONG, LONG]),
            "the leader has heard from it"
        );
        five.nodes[2].set_presence(Presence::Lost);
        five.nodes[3].set_presence(Presence::Lost);
        assert!(lost(&five, &[LONG, LONG]), "lost nodes have no say");
        five.cluster.as_mut().unwrap().replication = Some(Replication {
            voters: None,
            replace_after_ms: Some(0),
        });
        assert!(!lost(&five, &[u64::MAX, u64::MAX]), "never");
    }

    #[test]
    fn returning_node_must_stay_reachable_for_the_whole_probation() {
        let mut map = map(&[Presence::Present, Presence::Lost]);
        let both = silences(9, &[0, 0]);
        let mut tracker = PresenceTracker::default();
        assert_eq!(
            tracker.plan(&map, &both, NodeId(1), 0),
            [(NodeId(2), Presence::Probation)]
        );
        map.nodes[1].set_presence(Presence::Probation);
        let mut plan = |silences: &Silences, now_ms| tracker.plan(&map, silences, NodeId(1), now_ms);
        assert_eq!(plan(&both, 0), []);
        assert_eq!(plan(&silences(2, &[2000]), 10), []);
        assert_eq!(plan(&both, 20), []);
        assert_eq!(plan(&both, PROBATION_MS + 19), []);
        assert_eq!(plan(&both, PROBATION_MS + 20), [(NodeId(2), Presence::Present)]);
    }
}
