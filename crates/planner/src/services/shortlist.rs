//! Narrows the choice of a host in a large cluster, without changing what a spec can ask for.
//!
//! Hosts that agree in their site, their kind and the labels that the placement rules name form a *class*. Within a class,
//! the first criteria of [`super::rank`] that differ are the group's own instances and failures on a host, and then the
//! service's load. The least loaded suitable hosts of each class therefore include one that is as good as any in all of these.
//! Only the later criteria, utilisation and free capacity, are compared among fewer hosts. A service with an instance on
//! every host gains little from those.

use std::collections::{BTreeMap, BTreeSet};

use service_machine::spec::Placement;
use service_machine::workload::BY_HOST;

use super::Roster;

/// Up to this many hosts, all are compared.
pub(crate) const SHORTLIST_ABOVE_HOSTS: usize = 256;
/// The good hosts that are taken from each class.
const HOSTS_PER_CLASS: usize = 4;

/// What a host of a class has turned out to be.
pub(super) enum Suitability {
    /// It can start the instance now, and the group has neither an instance nor a failure there.
    Good,
    /// It can take the instance, but a more loaded host may be better.
    Possible,
    Unsuitable,
    /// It is ruled out by something that its whole class shares.
    WrongClass,
}

/// The available hosts for some placement rules.
#[derive(Debug, Clone)]
pub(crate) struct Shortlist {
    placement: Placement,
    /// The load and the id of each host.
    classes: Vec<BTreeSet<(usize, u64)>>,
    /// Indexes in `classes`, by host.
    class_of: BTreeMap<u64, usize>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Class<'a> {
    site: &'a str,
    is_preemptible: bool,
    is_kubernetes: bool,
    labels: Vec<Option<&'a String>>,
}

impl Shortlist {
    /// Returns `None` if the rules can rank any two hosts differently.
    pub(super) fn new(
        placement: &Placement,
        roster: &Roster,
        load: impl Fn(u64) -> usize,
    ) -> Option<Shortlist> {
        if !placement.colocate_with.is_empty() {
            return None;
        }
        let levels = placement.spread.iter().chain([&placement.anti_affinity]);
        let names: Vec<&String> = levels
            .filter(|name| *name != BY_HOST)
            .chain([&placement.spread_by])
            .chain(placement.labels.keys())
            .collect();
        let mut shortlist = Shortlist {
            placement: placement.clone(),
            classes: Vec::new(),
            class_of: BTreeMap::new(),
        };
        let mut indexes = BTreeMap::new();
        for (id, host) in roster
            .iter()
            .filter(|(_, host)| host.is_reachable() && !host.draining)
        {
            let class = Class {
                site: host.site_name(),
                is_preemptible: host.is_preemptible(),
                is_kubernetes: host.is_kubernetes(),
                labels: names.iter().map(|name| host.labels.get(*name)).collect(),
            };
            let index = *indexes.entry(class).or_insert_with(|| {
                shortlist.classes.push(BTreeSet::new());
                shortlist.classes.len() - 1
            });
            shortlist.classes[index].insert((load(id), id));
            shortlist.class_of.insert(id, index);
        }
        Some(shortlist)
    }

    pub(super) fn is_for(&self, placement: &Placement) -> bool {
        self.placement == *placement
    }

    /// Records that a host's load has changed.
    pub(super) fn move_host(&mut self, id: u64, from: usize, to: usize) {
        if let Some(index) = self.class_of.get(&id) {
            self.classes[*index].remove(&(from, id));
            self.classes[*index].insert((to, id));
        }
    }

    /// Returns the suitable hosts that are worth ranking.
    pub(super) fn candidates(&self, judge: impl Fn(u64) -> Suitability) -> Vec<u64> {
        let mut candidates = Vec::new();
        for class in &self.classes {
            let mut good = 0;
            for (_, id) in class {
                match judge(*id) {
                    Suitability::Good => good += 1,
                    Suitability::Possible => {}
                    Suitability::Unsuitable => continue,
                    Suitability::WrongClass => break,
                }
                candidates.push(*id);
                if good == HOSTS_PER_CLASS {
                    break;
                }
            }
        }
        candidates
    }
}
