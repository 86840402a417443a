//! Ranks the hosts that could take an instance.
//!
//! A host's [`Rank`] is compared field by field, and the lowest wins. Its [`Priority`] holds what the spec asks for;
//! the rest only breaks ties. A shard's spread precedes the shares of the sites, because the shard's availability
//! depends on it. Without components the shares come first, since spreading would otherwise even them out.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use service_machine::workload::BY_HOST;
use service_machine::{HostFailure, Instance, InstanceState};
use types::limits::{HOST_FAILURE_TTL_MS, PLACEMENT_TERMS};

use super::eligibility::{Constraints, Reserved};
use super::sites::{ShareRank, has_surge, weight};
use super::{Context, Draft, ObservedHost, relocate};

/// Utilisation counts in steps of this many percentage points above that of the idlest candidate, so that noise in
/// the measurements does not decide.
const UTILIZATION_BAND: u32 = 25;

/// The group's weight in a failure domain. Lower is better, and ties go to fewer actual instances.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SpreadWeight {
    /// Instances plus recent host failures, so that unreliable locations get fewer instances but are never excluded.
    weight: u32,
    pub(super) instances: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Priority {
    has_rejected: bool,
    is_not_destination: bool,
    is_wrong_kind: bool,
    share_before_spread: ShareRank,
    pub(super) spread: [SpreadWeight; PLACEMENT_TERMS],
    share: ShareRank,
    pub(super) missing_neighbors: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) priority: Priority,
    pub(super) on_host: SpreadWeight,
    load: usize,
    utilization_band: u32,
    free: Reverse<(u64, u64)>,
    /// See [`draw`].
    draw: u64,
    pub(super) host: u64,
}

/// A failure domain: its parent's index in [`Ranking::weights`], and its value of the next level's label.
type Domain<'a> = (usize, Option<&'a str>);

/// Ranks hosts for one instance.
pub(super) struct Ranking<'a> {
    constraints: &'a Constraints<'a>,
    /// The labels to spread over. They nest, so zone `a` of one site is not zone `a` of another.
    levels: &'a [String],
    domains: BTreeMap<Domain<'a>, usize>,
    /// Index 0 is the root.
    weights: Vec<SpreadWeight>,
    on_host: BTreeMap<u64, SpreadWeight>,
    prefers_preemptible: bool,
    is_shard: bool,
    shard: u32,
    /// The lowest utilisation among the candidates.
    idlest: u32,
    /// Their mean utilisation, which stands in for that of a host that reports none.
    typical: u32,
}

pub(super) fn ranking<'r>(
    context: &'r Context<'_>,
    draft: &'r Draft<'_>,
    constraints: &'r Constraints<'r>,
    candidates: &[(u64, &ObservedHost)],
) -> Ranking<'r> {
    let placement = &context.spec.placement;
    let hosts = context.input.hosts;
    let has_levels = !placement.spread.is_empty();
    let peaks = candidates.iter().filter_map(|(_, host)| host.peak_utilization());
    let mut ranking = Ranking {
        constraints,
        levels: if has_levels {
            &placement.spread
        } else {
            std::slice::from_ref(&placement.spread_by)
        },
        domains: BTreeMap::new(),
        weights: vec![SpreadWeight::default()],
        on_host: BTreeMap::new(),
        prefers_preemptible: relocate::prefers_preemptible(context, draft),
        is_shard: context.is_shard(),
        shard: draft.group.id.shard,
        idlest: peaks.clone().min().unwrap_or(0),
        typical: peaks.clone().sum::<u32>() / peaks.count().max(1) as u32,
    };
    let surges = has_surge(context, draft);
    let is_placed = |other: &&Instance| {
        // Where an outgoing instance runs says nothing about the spread that the rollout leaves behind.
        let is_outgoing = surges && !context.is_current(other);
        let is_leaving = is_outgoing || (has_levels && relocate::is_leaving_host(context, other));
        other.id != constraints.instance.id && other.state() != InstanceState::Pending && !is_leaving
    };
    for other in draft.holders().filter(is_placed) {
        let weight = ranking.on_host.entry(other.host).or_default();
        weight.weight += 1;
        weight.instances += 1;
    }
    for (id, weight) in ranking.on_host.clone() {
        if let Some(host) = hosts.get(&id) {
            ranking.add(ranking.path(host), weight);
        }
    }
    let now_ms = context.input.now_ms;
    let is_recent = |failure: &&HostFailure| failure.at_ms.saturating_add(HOST_FAILURE_TTL_MS) > now_ms;
    for failure in draft.status.host_failures.iter().filter(is_recent) {
        let path = match hosts.get(&failure.host) {
            _ if !has_levels => vec![Some(failure.zone.as_str()).filter(|zone| !zone.is_empty())],
            host => host.map(|host| ranking.path(host)).unwrap_or_default(),
        };
        ranking.add(
            path,
            SpreadWeight {
                weight: 1,
                instances: 0,
            },
        );
        ranking.on_host.entry(failure.host).or_default().weight += 1;
    }
    ranking
}

impl<'a> Ranking<'a> {
    fn path(&self, host: &'a ObservedHost) -> Vec<Option<&'a str>> {
        self.levels.iter().map(|label| self.value(host, label)).collect()
    }

    fn value<'h>(&self, host: &'h ObservedHost, label: &str) -> Option<&'h str> {
        let is_by_host = label == BY_HOST && !self.constraints.spec.placement.spread.is_empty();
        if is_by_host {
            Some(&host.name)
        } else {
            host.labels.get(label).map(String::as_str)
        }
    }

    fn add(&mut self, path: Vec<Option<&'a str>>, added: SpreadWeight) {
        let mut parent = 0;
        for value in path {
            parent = *self.domains.entry((parent, value)).or_insert_with(|| {
                self.weights.push(SpreadWeight::default());
                self.weights.len() - 1
            });
            self.weights[parent].weight += added.weight;
            self.weights[parent].instances += added.instances;
        }
    }

    fn spread(&self, host: &ObservedHost) -> [SpreadWeight; PLACEMENT_TERMS] {
        let mut spread = [SpreadWeight::default(); PLACEMENT_TERMS];
        let mut parent = 0;
        for (weight, label) in spread.iter_mut().zip(self.levels) {
            let Some(domain) = self.domains.get(&(parent, self.value(host, label))) else {
                break;
            };
            parent = *domain;
            if label.is_empty() || !host.delegates(label) {
                *weight = self.weights[parent];
            }
        }
        spread
    }

    pub(super) fn rank(&self, id: u64, host: &ObservedHost, reserved: &Reserved) -> Rank {
        let constraints = self.constraints;
        let instance = self.constraints.instance;
        let share = constraints.share(host).map_or_else(ShareRank::default, |share| {
            ShareRank::new(share, host.site, constraints.counts.placed(&share.name))
        });
        let neighbors = constraints.spec.placement.colocate_with.iter();
        let excess = host
            .peak_utilization()
            .unwrap_or(self.typical)
            .saturating_sub(self.idlest);
        Rank {
            priority: Priority {
                has_rejected: id == instance.host && host.has_failed(instance),
                is_not_destination: Some(id) != instance.destination_host(),
                is_wrong_kind: host.is_preemptible() != self.prefers_preemptible,
                share_before_spread: if self.is_shard {
                    ShareRank::default()
                } else {
                    share
                },
                spread: self.spread(host),
                share,
                missing_neighbors: neighbors.filter(|name| !host.neighbors.contains(*name)).count(),
            },
            on_host: self.on_host.get(&id).copied().unwrap_or_default(),
            load: host.load,
            utilization_band: excess / UTILIZATION_BAND,
            free: Reverse((
                host.free_cpu_milli.saturating_sub(reserved.cpu_milli),
                host.free_memory_bytes.saturating_sub(reserved.memory_bytes),
            )),
            draw: constraints.share(host).map_or(0, |_| draw(self.shard, id)),
            host: id,
        }
    }

    /// The figures by which a host is ranked.
    pub(super) fn describe(&self, host: &ObservedHost, rank: &Rank) -> String {
        let mut parts = Vec::new();
        if let Some(share) = self.constraints.share(host) {
            let name = &share.name;
            let weight = weight(share, host.site);
            let count = self.constraints.counts.placed(name);
            parts.push(if count < share.min as usize {
                format!("{count} in site {name} (minimum {})", share.min)
            } else {
                format!("{count} in site {name} (weight {weight})")
            });
        }
        let scope = if self.is_shard { " of the shard" } else { "" };
        for (label, weight) in self.levels.iter().zip(rank.priority.spread) {
            if let Some(value) = host.labels.get(label) {
                parts.push(format!("{}{scope} in {label} {value}", weight.instances));
            }
        }
        parts.push(format!("{}{scope} on the host", rank.on_host.instances));
        let mut text = format!("other instances: {}", parts.join(", "));
        let neighbors = self.constraints.spec.placement.colocate_with.iter();
        let notes = neighbors.filter(|name| host.neighbors.contains(*name));
        let notes = notes.map(|name| format!("runs {name}"));
        let failures = rank.on_host.weight - rank.on_host.instances;
        let notes = notes
            .chain((failures > 0).then(|| format!("recent failures: {failures}")))
            .chain(host.is_preemptible().then(|| "preemptible".to_owned()))
            .chain(host.peak_utilization().map(|peak| format!("utilisation {peak}%")));
        notes.for_each(|note| text.extend(["; ", &note]));
        text
    }
}

/// Gives each shard but the first its own order of equal hosts. With one order, the shards would take the sites in
/// lockstep, and their first instances, which become the primaries, would all be in the same few sites.
fn draw(shard: u32, host: u64) -> u64 {
    let mixed = (host ^ (u64::from(shard) << 32)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0xBF58_476D_1CE4_E5B9) * u64::from(shard != 0)
}

impl Rank {
    /// The criterion by which this host beats the second best.
    pub(super) fn advantage_over(&self, other: &Rank) -> &'static str {
        let own = &self.priority;
        let theirs = &other.priority;
        let criteria = [
            (
                own.has_rejected != theirs.has_rejected,
                "a failed launch on its previous host",
            ),
            (own.is_not_destination != theirs.is_not_destination, "a rebalance"),
            (
                own.is_wrong_kind != theirs.is_wrong_kind,
                "the policy for preemptible hosts",
            ),
            (
                own.share_before_spread != theirs.share_before_spread,
                "its site's share",
            ),
            (own.spread != theirs.spread, "spreading"),
            (own.share != theirs.share, "its site's share"),
            (
                own.missing_neighbors != theirs.missing_neighbors,
                "`colocate_with`",
            ),
            (
                (self.on_host, self.load) != (other.on_host, other.load),
                "fewest instances on the host",
            ),
            (
                self.utilization_band != other.utilization_band,
                "lower utilisation",
            ),
            (self.free != other.free, "most free capacity"),
            (self.draw != other.draw, "the shard's order of equal hosts"),
        ];
        let decisive = criteria.into_iter().find(|(differs, _)| *differs);
        decisive.map_or("lowest host id", |(_, name)| name)
    }
}
