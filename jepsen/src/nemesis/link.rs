//! Degraded links. The fabric delays, drops, duplicates, reorders or throttles packets, either on the links
//! of one node or on all links.

use anyhow::Result;

use super::{ActiveFault, Nemesis};
use crate::cluster::Cluster;
use crate::fabric::link::{PacketCounts, Rule};
use workload::random::RandomStream;

/// The kinds of link fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkNemesis {
    /// Packets are delayed, with or without jitter.
    Slow,
    /// Packets are dropped.
    Lossy,
    /// Packets are duplicated.
    Duplicating,
    /// Packets are reordered.
    Reordering,
    /// Bandwidth is limited.
    RateLimited,
}

impl LinkNemesis {
    fn rule(self, rng: &mut RandomStream) -> Rule {
        match self {
            LinkNemesis::Slow => Rule {
                delay_us: *rng.pick(&[1000, 5000, 20_000, 100_000, 400_000]),
                jitter_us: *rng.pick(&[0, 1000, 20_000, 200_000]),
                ..Rule::default()
            },
            LinkNemesis::Lossy => Rule {
                loss_ppm: *rng.pick(&[5000, 20_000, 100_000, 300_000]),
                ..Rule::default()
            },
            LinkNemesis::Duplicating => Rule {
                duplicate_ppm: *rng.pick(&[20_000, 200_000, 1_000_000]),
                ..Rule::default()
            },
            LinkNemesis::Reordering => Rule {
                reorder_ppm: *rng.pick(&[10_000, 100_000, 400_000]),
                reorder_delay_us: *rng.pick(&[500, 5000, 50_000]),
                ..Rule::default()
            },
            LinkNemesis::RateLimited => Rule {
                rate_bytes: *rng.pick(&[20_000, 100_000, 500_000]),
                ..Rule::default()
            },
        }
    }

    fn effect(self, before: PacketCounts, after: PacketCounts) -> u64 {
        match self {
            LinkNemesis::Slow | LinkNemesis::RateLimited => after.delayed - before.delayed,
            LinkNemesis::Lossy => after.lost - before.lost,
            LinkNemesis::Duplicating => after.duplicated - before.duplicated,
            LinkNemesis::Reordering => after.reordered - before.reordered,
        }
    }
}

impl Nemesis for LinkNemesis {
    fn name(&self) -> &'static str {
        match self {
            LinkNemesis::Slow => "slow",
            LinkNemesis::Lossy => "loss",
            LinkNemesis::Duplicating => "twice",
            LinkNemesis::Reordering => "reorder",
            LinkNemesis::RateLimited => "narrow",
        }
    }

    fn description(&self) -> &'static str {
        match self {
            LinkNemesis::Slow => "packets are delayed by 1 to 400 ms, with up to 200 ms of jitter",
            LinkNemesis::Lossy => "0.5 to 30 % of the packets are lost",
            LinkNemesis::Duplicating => "2 to 100 % of the packets are duplicated",
            LinkNemesis::Reordering => "1 to 40 % of the packets are reordered",
            LinkNemesis::RateLimited => "links are limited to 20 to 500 kB/s",
        }
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let ports = cluster.hosts.ports();
        let one = rng.below(cluster.controllers.len() as u64) as usize;
        let around = rng.once_in(2);
        let links: Vec<(usize, usize)> = (0..ports * ports)
            .map(|at| (at / ports, at % ports))
            .filter(|(from, to)| from != to && (!around || *from == one || *to == one))
            .collect();
        let rule = self.rule(rng);
        let before = cluster.hosts.fabric.total();
        cluster.hosts.set(&links, rule);
        let scope = if around {
            format!("around {}", one + 1)
        } else {
            "everywhere".into()
        };
        let text = format!("{} {scope}: {rule:?}", self.name());
        let kind = *self;
        Ok(ActiveFault::new(rng.between(500, 10_000), text, move |cluster| {
            let effect = kind.effect(before, cluster.hosts.fabric.total());
            // If an overlapping link fault has replaced the rule on these links, this clears its rule too.
            cluster.hosts.set(&links, Rule::default());
            Ok((effect > 0).then(|| format!("{effect} packets")))
        }))
    }
}
