//! Network partitions ("cuts"). Each host drops or resets the packets from selected peers. The nftables rules
//! live in the receiver's namespace, so each direction of a link can be cut independently, and their counters
//! show whether a cut affected any packet.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::fabric;
use crate::system;

/// What happens to a blocked packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CutAction {
    /// It is dropped silently.
    Drop,
    /// The sender receives a TCP reset.
    Reset,
}

/// A directed link between two fabric ports: `(from, to)`.
pub type Link = (usize, usize);

/// All links to and from port `one`.
pub fn all_links(one: usize, ports: usize) -> Vec<Link> {
    let others = (0..ports).filter(|other| *other != one);
    others.flat_map(|other| [(one, other), (other, one)]).collect()
}

/// All links from port `one`.
pub fn outbound_links(one: usize, ports: usize) -> Vec<Link> {
    all_links(one, ports)
        .into_iter()
        .filter(|(from, _)| *from == one)
        .collect()
}

/// All links to port `one`.
pub fn inbound_links(one: usize, ports: usize) -> Vec<Link> {
    all_links(one, ports)
        .into_iter()
        .filter(|(_, to)| *to == one)
        .collect()
}

/// The active cuts. They are reference-counted, because overlapping faults may cut the same link.
#[derive(Debug)]
pub struct Cuts {
    namespaces: Vec<String>,
    ref_counts: BTreeMap<(Link, CutAction), u32>,
}

/// The nftables table, counters and chain that are created once in each namespace.
const TABLE: &str = "add table inet chaos
add counter inet chaos dropped
add counter inet chaos refused
add chain inet chaos input { type filter hook input priority 0; policy accept; }
";

impl Cuts {
    /// Creates the table in each network namespace. `namespaces` is indexed by port.
    pub fn new(namespaces: Vec<String>) -> Result<Cuts> {
        for namespace in &namespaces {
            nft(namespace, TABLE)?;
        }
        Ok(Cuts {
            namespaces,
            ref_counts: BTreeMap::new(),
        })
    }

    /// Cuts these links.
    pub fn begin(&mut self, links: &[Link], action_kind: CutAction) -> Result<()> {
        for link in links {
            *self.ref_counts.entry((*link, action_kind)).or_default() += 1;
        }
        self.apply_rules(links)
    }

    /// Releases these cuts. A link heals when no other fault holds it.
    pub fn end(&mut self, links: &[Link], action_kind: CutAction) -> Result<()> {
        for link in links {
            let count = self.ref_counts.entry((*link, action_kind)).or_default();
            *count = count.saturating_sub(1);
        }
        self.ref_counts.retain(|_, count| *count > 0);
        self.apply_rules(links)
    }

    /// Heals all links, regardless of reference counts.
    pub fn end_all(&mut self) -> Result<()> {
        let links: Vec<Link> = self.ref_counts.keys().map(|(link, _)| *link).collect();
        self.ref_counts.clear();
        self.apply_rules(&links)
    }

    /// Total number of packets that all hosts have dropped or rejected so far.
    pub fn blocked_packets(&self) -> Result<u64> {
        let mut total = 0;
        for namespace in &self.namespaces {
            let listed = system::run(
                "nsenter",
                &[&netns_flag(namespace), "nft", "-j", "list", "counters"],
            )?;
            let listed: Value = serde_json::from_str(&listed).context("cannot parse the nft counters")?;
            let counters = listed["nftables"].as_array().into_iter().flatten();
            total += counters
                .filter_map(|entry| entry["counter"]["packets"].as_u64())
                .sum::<u64>();
        }
        Ok(total)
    }

    fn apply_rules(&self, changed: &[Link]) -> Result<()> {
        let mut hosts: Vec<usize> = changed.iter().map(|(_, to)| *to).collect();
        hosts.sort_unstable();
        hosts.dedup();
        for host in hosts {
            let inbound = self.ref_counts.keys().filter(|((_, to), _)| *to == host);
            let inbound = inbound.map(|((from, _), action_kind)| (*from, *action_kind));
            nft(&self.namespaces[host], &rules(inbound))?;
        }
        Ok(())
    }
}

/// Renders the nft script that replaces one host's rules.
fn rules(blocked: impl Iterator<Item = (usize, CutAction)>) -> String {
    let mut text = String::from("flush chain inet chaos input\n");
    for (from, action_kind) in blocked {
        let action = match action_kind {
            CutAction::Drop => "counter name dropped drop",
            CutAction::Reset => "meta l4proto tcp counter name refused reject with tcp reset",
        };
        let _ = writeln!(
            text,
            "add rule inet chaos input ip saddr {} {action}",
            fabric::address(from)
        );
    }
    text
}

/// The `nsenter` flag that selects a network namespace.
pub fn netns_flag(namespace: &str) -> String {
    format!("--net={namespace}")
}

fn nft(namespace: &str, text: &str) -> Result<()> {
    system::run_with_input("nsenter", &[&netns_flag(namespace), "nft", "-f", "-"], text).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_contain_source_and_action() {
        let text = rules([(1, CutAction::Drop), (2, CutAction::Reset)].into_iter());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines,
            [
                "flush chain inet chaos input",
                "add rule inet chaos input ip saddr 10.77.0.2 counter name dropped drop",
                "add rule inet chaos input ip saddr 10.77.0.3 meta l4proto tcp counter name refused reject with tcp reset",
            ]
        );
        assert_eq!(rules([].into_iter()).lines().count(), 1);
    }
}
