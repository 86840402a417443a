//! Proposes moves off overloaded hosts. `relocate` performs them, once a change plan holds them.
//!
//! Agents measure hosts and not instances, so each instance is assumed to cause an equal part of its host's
//! utilisation. A move must leave its target below the threshold, or the next rebalance would move it again. It stays
//! within its site and never makes a group's spread worse, so it undoes nothing that placement has achieved.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use service_machine::workload::PRIMARY;
use service_machine::{Desired, Instance, InstanceIntent, InstanceState, instance_name, safety};

use super::eligibility::Reserved;
use super::explain::PlacedService;
use super::sites::SiteCounts;
use super::{Context, Draft, ObservedHost, eligibility, rank};

/// Maximum number of instances for which one proposal searches a target.
const SEARCHES: usize = 1024;
/// Maximum number of notes in a proposal.
const NOTES: usize = 64;

/// The replacement of an instance by one on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The index of its service in the input.
    pub service: usize,
    /// The instance's id.
    pub instance: u64,
    /// The instance's name.
    pub name: String,
    /// The id of its host.
    pub from: u64,
    /// The id of the target host.
    pub to: u64,
    /// Why it is moved.
    pub reason: String,
}

/// The result of [`propose_moves`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rebalance {
    /// Sorted by service.
    pub moves: Vec<Move>,
    /// Why hosts stay overloaded.
    pub notes: Vec<String>,
}

/// What the moves so far leave of the hosts.
struct Projection {
    threshold: u32,
    /// The expected utilisation of each measured host.
    peaks: BTreeMap<u64, u32>,
    reserved: BTreeMap<u64, Reserved>,
    searches: usize,
}

/// Proposes up to `max_moves` moves off the hosts whose utilisation is at least `threshold` percent, the busiest
/// first. `services` are the ones whose instances may move.
pub fn propose_moves(
    hosts: &BTreeMap<u64, ObservedHost>,
    mut services: Vec<PlacedService>,
    threshold: u32,
    max_moves: usize,
) -> Rebalance {
    let measured = hosts
        .iter()
        .filter(|(_, host)| host.is_reachable() && !host.draining);
    let peaks: BTreeMap<u64, u32> = measured
        .filter_map(|(id, host)| Some((*id, host.peak_utilization()?)))
        .collect();
    let mut overloaded: Vec<(u64, u32)> = peaks
        .clone()
        .into_iter()
        .filter(|(_, peak)| *peak >= threshold)
        .collect();
    overloaded.sort_by_key(|(_, peak)| Reverse(*peak));
    let mut projection = Projection {
        threshold,
        peaks,
        reserved: BTreeMap::new(),
        searches: 0,
    };
    let counts: Vec<SiteCounts> = services.iter().map(PlacedService::site_counts).collect();
    let mut result = Rebalance::default();
    for (from, peak) in overloaded {
        let host = &hosts[&from];
        let part = peak.div_ceil((host.other_instances + host.report.instances.len()).max(1) as u32);
        let mut obstacles = BTreeSet::new();
        for (service, instance) in instances_on(&services, from) {
            if projection.peaks[&from] < threshold {
                break;
            }
            if result.moves.len() >= max_moves || projection.searches >= SEARCHES {
                obstacles.insert("this rebalance has reached its limit");
                break;
            }
            match projection.relocate(&mut services[service], &counts[service], &instance, part) {
                Ok(to) => result.moves.push(Move {
                    service,
                    instance: instance.id,
                    name: instance_name(&instance),
                    from,
                    to,
                    reason: format!(
                        "{} is at {peak}% utilisation; {} would be at about {}%",
                        host.name, hosts[&to].name, projection.peaks[&to]
                    ),
                }),
                Err(obstacle) => drop(obstacles.insert(obstacle)),
            }
        }
        if projection.peaks[&from] >= threshold && result.notes.len() < NOTES {
            let causes = if obstacles.is_empty() {
                "the selected services have no further instance there".to_owned()
            } else {
                Vec::from_iter(obstacles).join("; ")
            };
            let name = &host.name;
            let left = projection.peaks[&from];
            result
                .notes
                .push(format!("{name} stays at about {left}%: {causes}"));
        }
    }
    result.moves.sort_by_key(|proposed| proposed.service);
    result
}

/// The instances on a host with the index of their service, the cheapest to move first.
fn instances_on(services: &[PlacedService], host: u64) -> Vec<(usize, Instance)> {
    let mut found = Vec::new();
    for (index, service) in services.iter().enumerate() {
        let instances = service.records.instances.iter();
        let own = instances.filter(|instance| instance.host == host && instance.holds_ordinal());
        found.extend(own.map(|instance| (index, instance.clone())));
    }
    found.sort_by_key(|(_, instance)| (instance.pinned, instance.role == PRIMARY));
    found
}

impl Projection {
    /// Finds a target for an instance that causes `part` percent, and moves it there in `service` and in `self`.
    fn relocate(
        &mut self,
        service: &mut PlacedService,
        counts: &SiteCounts,
        instance: &Instance,
        part: u32,
    ) -> Result<u64, &'static str> {
        let all = &service.records;
        let spec = all
            .part(all.service.version, &instance.component)
            .filter(|spec| !spec.external);
        let spec = spec.ok_or("Holdfast does not place some of its instances")?;
        let is_changing = all.service.desired() != Desired::Running
            || all.service.status.rollout.is_some()
            || all.plans.iter().any(|plan| plan.is_open());
        let is_steady = instance.state() == InstanceState::Ready && instance.intent() == InstanceIntent::Same;
        if is_changing || !is_steady || instance.moving {
            return Err("some instances are not ready, or their service is changing");
        }
        if safety::last_copy(
            instance,
            spec,
            all.groups.get(&instance.group_id()),
            &all.instances,
        )
        .is_some()
        {
            return Err("some instances have the only copy of their data");
        }
        self.searches += 1;
        let to = service.in_group(&instance.group_id(), counts, |context, draft| {
            self.target(context, draft, instance, part)
        });
        let to = to
            .flatten()
            .ok_or("no suitable host in its site would stay below the threshold")?;
        self.reserved
            .entry(to)
            .or_default()
            .add(&spec.launch_for(instance.ordinal));
        self.peaks
            .entry(instance.host)
            .and_modify(|peak| *peak = peak.saturating_sub(part));
        self.peaks.entry(to).and_modify(|peak| *peak += part);
        let mut instances = service.records.instances.iter_mut();
        if let Some(moved) = instances.find(|other| other.id == instance.id) {
            moved.host = to;
        }
        Ok(to)
    }

    fn target(
        &self,
        context: &Context<'_>,
        draft: &Draft<'_>,
        instance: &Instance,
        part: u32,
    ) -> Option<u64> {
        let hosts = context.input.hosts;
        let nothing = Reserved::default();
        let current = hosts.get(&instance.host)?;
        let constraints = eligibility::constraints(context, draft, instance, None);
        let ranking = rank::ranking(context, draft, &constraints, &[]);
        let before = ranking.rank(instance.host, current, &nothing);
        let candidates = hosts.iter().filter_map(|(id, host)| {
            let peak = self.peaks.get(id).filter(|peak| **peak + part < self.threshold)?;
            let reserved = self.reserved.get(id).unwrap_or(&nothing);
            let is_peer =
                host.site_name() == current.site_name() && host.is_preemptible() == current.is_preemptible();
            if !is_peer || *id == instance.host || constraints.check(*id, host, reserved).is_some() {
                return None;
            }
            let rank = ranking.rank(*id, host, reserved);
            let is_no_worse = rank.priority.spread <= before.priority.spread
                && rank.priority.missing_neighbors <= before.priority.missing_neighbors
                && (!context.is_shard() || rank.on_host.instances <= before.on_host.instances);
            is_no_worse.then_some((*peak, rank))
        });
        candidates.min().map(|(_, rank)| rank.host)
    }
}
