//! Symmetric and asymmetric network partitions between controllers. As with TCP retransmission, data sent
//! during a partition arrives when it heals, unless the connection is closed first.

use super::{ActiveFault, Fault, FaultTarget};
use workload::random::RandomStream;

/// A network partition with a random topology.
pub struct NetworkPartition;

impl<W: FaultTarget> Fault<W> for NetworkPartition {
    fn name(&self) -> &'static str {
        "cut"
    }

    fn inject(&self, world: &mut W, rng: &mut RandomStream) -> Option<ActiveFault<W>> {
        let count = world.nodes();
        if count < 2 {
            return None;
        }
        let (shape, links) = shape(count, rng);
        let links: Vec<_> = links.into_iter().filter(|link| world.block(*link)).collect();
        if links.is_empty() {
            return None;
        }
        Some(ActiveFault {
            duration_ms: rng.between(100, 8000),
            text: format!("network partition ({shape}): {links:?}"),
            heal: Box::new(move |world| links.iter().for_each(|link| world.unblock(*link))),
        })
    }
}

/// Picks a topology and returns its name and the directed links to block.
fn shape(count: usize, rng: &mut RandomStream) -> (&'static str, Vec<(usize, usize)>) {
    let node = rng.below(count as u64) as usize;
    let others = || (0..count).filter(move |other| *other != node);
    let all = || (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
    match rng.below(6) {
        0 => (
            "one node isolated",
            others()
                .flat_map(|other| [(node, other), (other, node)])
                .collect(),
        ),
        1 => (
            "one node cannot send",
            others().map(|other| (node, other)).collect(),
        ),
        2 => (
            "one node cannot receive",
            others().map(|other| (other, node)).collect(),
        ),
        // Both sides reach the bridge node, but not each other.
        3 => (
            "bridge",
            all()
                .filter(|(from, to)| from != to && *from != node && *to != node)
                .filter(|(from, to)| (from < &node) != (to < &node) || count == 3)
                .collect(),
        ),
        4 => {
            let other = others().nth(rng.below(count as u64 - 1) as usize).unwrap_or(node);
            ("one link, one way", vec![(node, other)])
        }
        // Each node reaches only its neighbours; with three nodes, only one of them.
        _ => (
            "ring",
            all()
                .filter(|(from, to)| {
                    from != to && (from + 1) % count != *to && (to + 1) % count != *from
                        || count == 3 && (from + 1) % count == *to
                })
                .collect(),
        ),
    }
}
