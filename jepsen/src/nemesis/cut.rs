//! Symmetric and asymmetric network partitions, which either drop packets or reset connections.

use anyhow::Result;

use super::{ActiveFault, Nemesis};
use crate::cluster::Cluster;
use crate::cuts::{self, CutAction, Link};
use workload::random::RandomStream;

/// A partition that drops packets.
pub struct Cut;

/// A partition that resets connections and refuses new ones.
pub struct Reset;

impl Nemesis for Cut {
    fn name(&self) -> &'static str {
        "cut"
    }

    fn description(&self) -> &'static str {
        "drops packets to or from one node (sometimes clients' too), or by halves, bridge, ring or one way"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let duration_ms = rng.between(200, 8000);
        begin(cluster, rng, CutAction::Drop, duration_ms)
    }
}

impl Nemesis for Reset {
    fn name(&self) -> &'static str {
        "reset"
    }

    fn description(&self) -> &'static str {
        "briefly resets and refuses connections, in the same topologies as cut"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let duration_ms = rng.between(50, 2000);
        begin(cluster, rng, CutAction::Reset, duration_ms)
    }
}

fn begin(
    cluster: &mut Cluster,
    rng: &mut RandomStream,
    action: CutAction,
    duration_ms: u64,
) -> Result<Option<ActiveFault>> {
    let nodes = cluster.controllers.len();
    if nodes < 2 {
        return Ok(None);
    }
    let (shape, mut links) = shape(nodes, rng);
    if action == CutAction::Reset {
        // A reset affects both directions of a connection.
        links.extend(links.clone().into_iter().map(|(from, to)| (to, from)));
        links.sort_unstable();
        links.dedup();
    }
    if links.is_empty() {
        return Ok(None);
    }
    let before = cluster.hosts.cuts.blocked_packets()?;
    cluster.hosts.cuts.begin(&links, action)?;
    let kind = match action {
        CutAction::Drop => "cut",
        CutAction::Reset => "reset",
    };
    let names: Vec<String> = links
        .iter()
        .map(|(from, to)| format!("{}>{}", from + 1, to + 1))
        .collect();
    // Name an isolated node in brackets, as other faults do, so that the report measures the outage.
    let touches_all_links = |at: &usize| links.iter().all(|(from, to)| from == at || to == at);
    let isolated = (0..nodes).find(touches_all_links).filter(|_| shape == "isolate");
    let isolated = isolated.map_or_else(String::new, |at| format!(" [{}]", at + 1));
    let text = format!("{kind} {shape}{isolated}: {}", names.join(" "));
    Ok(ActiveFault::new(duration_ms, text, move |cluster| {
        let blocked = cluster.hosts.cuts.blocked_packets()?.saturating_sub(before);
        cluster.hosts.cuts.end(&links, action)?;
        Ok((blocked > 0).then(|| format!("{blocked} packets blocked")))
    }))
}

/// Picks a topology and returns its name and the directed links to cut. Port `nodes` is the clients' port.
fn shape(nodes: usize, rng: &mut RandomStream) -> (&'static str, Vec<Link>) {
    let one = rng.below(nodes as u64) as usize;
    let ports = nodes + usize::from(rng.once_in(3));
    let all = || (0..nodes).flat_map(move |from| (0..nodes).map(move |to| (from, to)));
    match rng.below(7) {
        0 => ("isolate", cuts::all_links(one, ports)),
        1 => ("outbound", cuts::outbound_links(one, ports)),
        2 => ("inbound", cuts::inbound_links(one, ports)),
        3 => {
            let half = nodes.div_ceil(2);
            let side = |at: usize| (at + nodes - one) % nodes < half;
            (
                "halves",
                all().filter(|(from, to)| side(*from) != side(*to)).collect(),
            )
        }
        // Both sides reach the bridge node, but not each other.
        4 => {
            let side = |at: usize| (at + nodes - one) % nodes <= nodes / 2;
            let crosses_sides = |(from, to): &Link| *from != one && *to != one && side(*from) != side(*to);
            ("bridge", all().filter(crosses_sides).collect())
        }
        5 => {
            let next = (one + 1 + rng.below(nodes as u64 - 1) as usize) % nodes;
            ("one way", vec![(one, next)])
        }
        // Each node reaches only its neighbours, or only its successor if there are three nodes.
        _ => {
            let next = |from: usize, to: usize| (from + 1) % nodes == to;
            let near = |(from, to): &Link| next(*from, *to) || nodes > 3 && next(*to, *from);
            (
                "ring",
                all().filter(|link| link.0 != link.1 && !near(link)).collect(),
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_topology_cuts_links_between_distinct_nodes() {
        for nodes in 2..6 {
            for seed in 0..200 {
                let (shape, links) = shape(nodes, &mut RandomStream::named(seed, "shape"));
                // Two nodes are too few for a bridge or a ring.
                let may_be_empty = nodes == 2 && ["bridge", "ring"].contains(&shape);
                assert!(may_be_empty || !links.is_empty(), "{shape} of {nodes}");
                for (from, to) in links {
                    assert!(from != to && from <= nodes && to <= nodes, "{shape} of {nodes}");
                }
            }
        }
    }
}
