//! Divides a service's instances among its sites, and holds back replacements for a site that is cut off.
//!
//! The next instance goes to a site that is below its minimum, or else to the one that is furthest below its
//! weighted share (the Sainte-Laguë method). Only counts are compared, so the result does not depend on the order
//! in which instances were placed, and a scale-down removes them in the reverse order.
//!
//! With ordinal ranges, an instance's site follows from its ordinal, so it is chosen when the instance is added.

use std::collections::{BTreeMap, BTreeSet};

use machine::record::meta::Site;
use service_machine::policy::{SITE_LABEL, SiteShare};
use service_machine::spec::Mode;
use service_machine::{Instance, InstanceIntent, InstanceState, Spec};

use types::injected_bug::{self, InjectedBug};

use super::decision::{Decision, Field};
use super::eligibility::Reserved;
use super::observed::is_preemptible;
use super::{Context, Draft, HOST_LIMIT_RECHECK_MS, HostView, ObservedHost, ObservedSite, eligibility};
use crate::reason::Reason;

/// Interval at which a service checks whether a site is still cut off, which may concern none of its own hosts.
const CUT_OFF_RECHECK_MS: u64 = 10_000;
/// Fewer absent hosts are replaced while any other is present.
const STAMPEDE_HOSTS: usize = 3;
/// Scales the quotients of a [`ShareRank`], so that they can be compared as integers.
const QUOTIENT_SCALE: u64 = 1 << 28;

/// Whether a failure of the agents or of the network is likelier than one of a site's hosts. That takes the absence of
/// all of them, or of most and at least `STAMPEDE_HOSTS`. Each host is given by its labels and whether it is absent.
/// Preemptible hosts are expected to vanish, so their absence does not count.
pub fn is_cut_off<'a>(hosts: impl Iterator<Item = (&'a BTreeMap<String, String>, bool)>) -> bool {
    let mut present = 0;
    let mut absent = 0;
    for (labels, is_absent) in hosts {
        present += usize::from(!is_absent);
        absent += usize::from(is_absent && !is_preemptible(labels));
    }
    absent > present && (present == 0 || absent >= STAMPEDE_HOSTS)
}

/// Hosts return one by one. Were the first to count at once, the instances of the last would be replaced.
fn are_cut_off(hosts: &[&mut ObservedHost]) -> bool {
    if injected_bug::is_enabled(InjectedBug::SilenceTakenForDeath) {
        return false;
    }
    // An operator has given up an absent host by draining it.
    let counted = hosts.iter().filter(|host| !host.draining || host.is_reachable());
    is_cut_off(counted.map(|host| (&host.labels, !host.is_reachable() || host.just_connected)))
}

/// Gives each host of a registered site what it inherits from the site, and the site's status. The other hosts can be cut
/// off too, as if they formed a site.
pub fn join_sites(sites: &[Site], hosts: &mut BTreeMap<u64, ObservedHost>) {
    let mut siteless = Vec::new();
    let mut members: Vec<Vec<&mut ObservedHost>> = sites.iter().map(|_| Vec::new()).collect();
    for host in hosts.values_mut() {
        if let Ok(index) = sites.binary_search_by(|site| site.name.as_str().cmp(host.site_name())) {
            members[index].push(host);
        } else {
            siteless.push(host);
        }
    }
    let is_in_outage = are_cut_off(&siteless);
    siteless
        .into_iter()
        .for_each(|host| host.is_in_outage = is_in_outage);
    for (site, members) in sites.iter().zip(members) {
        let others: usize = members.iter().map(|host| host.other_instances).sum();
        let observed = ObservedSite {
            weight: site.weight,
            room: (site.capacity != 0).then(|| (site.capacity as usize).saturating_sub(others)),
            cut_off: are_cut_off(&members),
        };
        for host in members {
            for (name, value) in &site.labels {
                host.labels.entry(name.clone()).or_insert_with(|| value.clone());
            }
            host.draining |= site.draining;
            host.site = Some(observed);
        }
    }
}

/// A service's instances in each site, without those that are leaving their host.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SiteCounts(BTreeMap<String, SiteCount>);

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct SiteCount {
    placed: usize,
    /// Instances that have an ordinal of the site, but no host yet.
    bound: usize,
}

impl SiteCounts {
    /// Counts instances of a service with the spec `root`. The result is empty if no count can matter.
    pub(crate) fn new<'i>(
        root: &Spec,
        hosts: &HostView,
        instances: impl IntoIterator<Item = &'i Instance>,
    ) -> SiteCounts {
        let mut counts = SiteCounts::default();
        if uses_sites(root, hosts) {
            counts.adjust(root, hosts, instances, 1);
        }
        counts
    }

    /// Replaces a part of the counts.
    pub(crate) fn replace(&mut self, old: &SiteCounts, new: &SiteCounts) {
        for (site, count) in &new.0 {
            self.edit(site, |own| {
                own.placed += count.placed;
                own.bound += count.bound;
            });
        }
        for (site, count) in &old.0 {
            self.edit(site, |own| {
                own.placed -= count.placed;
                own.bound -= count.bound;
            });
        }
        self.0.retain(|_, count| *count != SiteCount::default());
    }

    /// Adds or, with a negative `change`, subtracts instances.
    fn adjust<'i>(
        &mut self,
        root: &Spec,
        hosts: &HostView,
        instances: impl IntoIterator<Item = &'i Instance>,
        change: isize,
    ) {
        for instance in instances {
            let host = hosts.get(&instance.host);
            let stays = match host {
                Some(host) => stays_on(instance, host),
                None => instance.holds_ordinal() && instance.assigned_host().is_none(),
            };
            let site = host.map_or_else(
                || root.site_of_ordinal(instance.ordinal),
                |host| Some(host.site_name()),
            );
            let Some(site) = site.filter(|site| stays && !site.is_empty()) else {
                continue;
            };
            self.edit(site, |count| {
                let count = if host.is_some() {
                    &mut count.placed
                } else {
                    &mut count.bound
                };
                *count = count.saturating_add_signed(change);
            });
        }
    }

    fn edit(&mut self, site: &str, change: impl FnOnce(&mut SiteCount)) {
        match self.0.get_mut(site) {
            Some(count) => change(count),
            None => change(self.0.entry(site.to_owned()).or_default()),
        }
    }

    /// The instances that have a host in the site.
    pub(super) fn placed(&self, site: &str) -> usize {
        self.0.get(site).map_or(0, |count| count.placed)
    }

    fn total(&self, site: &str) -> usize {
        self.0.get(site).map_or(0, |count| count.placed + count.bound)
    }
}

fn uses_sites(root: &Spec, hosts: &HostView) -> bool {
    !root.sites.is_empty() || hosts.roster().has_sites()
}

/// Whether an instance counts for the site of its host.
fn stays_on(instance: &Instance, host: &ObservedHost) -> bool {
    if instance.holds_ordinal() {
        instance.pinned || !(instance.moving || host.draining)
    } else {
        is_awaited(instance, host)
    }
}

/// Whether a stateless instance is lost only because its site is cut off, and may still be running.
pub(crate) fn is_awaited(instance: &Instance, host: &ObservedHost) -> bool {
    let report = host.report.instances.get(&instance.id);
    let is_known_to_stop =
        instance.stopped_by().is_some() || report.is_some_and(|report| report.host_stopping);
    instance.state() == InstanceState::Lost
        && !is_known_to_stop
        && !instance.pinned
        && instance.intent() != InstanceIntent::Gone
        && host.is_cut_off()
}

/// How much a site needs one more instance. The lowest rank gets it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShareRank {
    has_minimum: bool,
    quotient: u64,
}

impl ShareRank {
    /// The rank of a site that has `count` instances.
    pub(super) fn new(share: &SiteShare, site: Option<ObservedSite>, count: usize) -> ShareRank {
        let has_minimum = count >= share.min as usize;
        let divisor = if has_minimum {
            weight(share, site)
        } else {
            share.min
        };
        ShareRank {
            has_minimum,
            quotient: (2 * count as u64 + 1) * QUOTIENT_SCALE / u64::from(divisor),
        }
    }
}

/// The weight that applies to a share.
pub(super) fn weight(share: &SiteShare, site: Option<ObservedSite>) -> u32 {
    match share.weight {
        0 => site.map_or(1, |site| site.weight.max(1)),
        weight => weight,
    }
}

/// What [`choose_ordinal`] needs, so that many instances can be added in one pass.
pub(super) struct OrdinalChoice<'a> {
    /// Over the whole service.
    counts: SiteCounts,
    /// Over the group, if it is spread over sites regardless of their weights.
    spread: Option<SiteCounts>,
    sites: BTreeMap<&'a str, ObservedSite>,
    /// The sites with a host that could take an instance.
    open: BTreeSet<&'a str>,
    /// For each of the service's sites, the lowest ordinal that may be free.
    next: Vec<u64>,
    taken: BTreeSet<u32>,
}

/// Whether a rollout is replacing instances by new ones, instead of updating them in place.
pub(super) fn has_surge(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    let rollout = draft.status.rollout.as_ref();
    rollout.is_some_and(|rollout| rollout.mode() == Mode::BlueGreen || context.spec.update.max_surge > 0)
}

/// The service's instances by site as of now, without the instance `except`.
pub(super) fn site_counts(context: &Context<'_>, draft: &Draft<'_>, except: Option<u64>) -> SiteCounts {
    let root = context.root;
    let hosts = context.input.hosts;
    if !uses_sites(root, hosts) {
        return SiteCounts::default();
    }
    let mut counts = context.service_sites.cloned().unwrap_or_default();
    counts.adjust(root, hosts, context.stored.iter().copied(), -1);
    // Instances that a rollout replaces by new ones do not count, or those could not stay in a full site.
    let surges = has_surge(context, draft);
    let own = draft.instances.values().chain(&draft.added);
    let own = own.filter(|other| Some(other.id) != except && (!surges || context.is_current(other)));
    counts.adjust(root, hosts, own, 1);
    counts
}

/// The status of the registered sites that have a host.
fn observed_sites<'a>(context: &Context<'a>) -> BTreeMap<&'a str, ObservedSite> {
    let hosts = context.input.hosts;
    let roster = hosts.roster().iter();
    let one_per_site: BTreeMap<&str, u64> = roster.map(|(id, host)| (host.site_name(), id)).collect();
    let sites = one_per_site.into_iter();
    sites
        .filter_map(|(name, id)| Some((name, hosts[&id].site?)))
        .collect()
}

/// The lost instances that are not replaced because their site is cut off, by ordinal.
pub(super) fn awaited_instances<'d>(
    context: &Context<'_>,
    draft: &'d Draft<'_>,
) -> BTreeMap<u32, &'d Instance> {
    let awaited = draft.instances.values().filter_map(|instance| {
        let host = context.input.hosts.get(&instance.host)?;
        is_awaited(instance, host).then_some((instance.ordinal, instance))
    });
    let mut awaited: BTreeMap<u32, &Instance> = awaited.collect();
    for holder in draft.holders().chain(&draft.added) {
        awaited.remove(&holder.ordinal);
    }
    awaited
}

/// Says in the status that there are [`awaited_instances`].
pub(super) fn name_awaited(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let first = awaited_instances(context, draft).into_values().next();
    let host = first.and_then(|lost| context.input.hosts.get(&lost.host));
    Vec::from_iter(host.map(|host| wait_for_site(context, draft, host)))
}

pub(super) fn wait_for_site(context: &Context<'_>, draft: &Draft<'_>, host: &ObservedHost) -> Decision {
    draft.wake(context.input.now_ms.saturating_add(CUT_OFF_RECHECK_MS));
    Decision::Wait(match host.site {
        Some(_) => Reason::SiteCutOff(host.site_name().to_owned()),
        None => Reason::HostsCutOff(host.name.clone()),
    })
}

/// Prepares the choice of ordinals. Returns `None` while it is unknown which sites are reachable.
pub(super) fn ordinal_choice<'a>(context: &Context<'a>, draft: &Draft<'_>) -> Option<OrdinalChoice<'a>> {
    let root = context.root;
    let hosts = context.input.hosts;
    let mut taken: BTreeSet<u32> = awaited_instances(context, draft).into_keys().collect();
    taken.extend(draft.holders().chain(&draft.added).map(|holder| holder.ordinal));
    let mut choice = OrdinalChoice {
        counts: SiteCounts::default(),
        spread: None,
        sites: BTreeMap::new(),
        open: BTreeSet::new(),
        next: vec![0; root.sites.len().max(1)],
        taken,
    };
    if !root.has_ordinal_ranges() {
        return Some(choice);
    }
    if hosts.iter().any(|(_, host)| host.reachability_unknown) {
        draft.wake(context.input.now_ms.saturating_add(HOST_LIMIT_RECHECK_MS));
        return None;
    }
    let placement = &context.spec.placement;
    let spreads =
        placement.spread_by == SITE_LABEL || placement.spread.iter().any(|label| label == SITE_LABEL);
    if placement.anti_affinity == SITE_LABEL || (spreads && context.is_shard()) {
        let own = draft.instances.values().chain(&draft.added);
        choice
            .spread
            .insert(SiteCounts::default())
            .adjust(root, hosts, own, 1);
    }
    let probe = Instance {
        ordinal: u32::MAX,
        pinned: context.spec.volume.is_some(),
        ..Instance::default()
    };
    let constraints = eligibility::constraints(context, draft, &probe, None);
    let suitable = hosts
        .iter()
        .filter(|(id, host)| constraints.check(**id, host, &Reserved::default()).is_none());
    choice.open = suitable.map(|(_, host)| host.site_name()).collect();
    choice.counts = site_counts(context, draft, None);
    choice.sites = observed_sites(context);
    Some(choice)
}

/// Takes the lowest free ordinal, with ranges that of the site that is next. `preferred` is a site that the
/// instance prefers. Returns `None` if all sites are full.
pub(super) fn choose_ordinal(
    context: &Context<'_>,
    choice: &mut OrdinalChoice<'_>,
    preferred: Option<&str>,
) -> Option<u32> {
    let index = if context.root.has_ordinal_ranges() {
        choose_site(context, choice, preferred)?.index
    } else {
        choice.advance(0, 0, u32::MAX).then_some(0)?
    };
    let ordinal = u32::try_from(choice.next[index]).ok()?;
    choice.taken.insert(ordinal);
    let new = Instance {
        ordinal,
        ..Instance::default()
    };
    for counts in std::iter::once(&mut choice.counts).chain(&mut choice.spread) {
        counts.adjust(context.root, context.input.hosts, [&new], 1);
    }
    Some(ordinal)
}

/// The site with the lowest rank gets the next instance.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SiteRank {
    /// Whether the instance could not be placed there now.
    is_closed: bool,
    is_not_preferred: bool,
    /// The group's instances there, if it is spread over sites.
    group_instances: Option<usize>,
    share: ShareRank,
    /// In the spec's list of sites.
    index: usize,
}

fn choose_site(
    context: &Context<'_>,
    choice: &mut OrdinalChoice<'_>,
    preferred: Option<&str>,
) -> Option<SiteRank> {
    let ranks = context
        .root
        .sites
        .iter()
        .enumerate()
        .filter_map(|(index, share)| {
            let name = share.name.as_str();
            let range = share.ordinals?;
            let count = choice.counts.total(name);
            let site = choice.sites.get(name).copied();
            let is_allowed = share.max.is_none_or(|max| count < max as usize);
            let has_room = site.and_then(|site| site.room).is_none_or(|room| count < room);
            let rank = SiteRank {
                is_closed: !(has_room && choice.open.contains(name)),
                is_not_preferred: preferred != Some(name),
                group_instances: choice.spread.as_ref().map(|group| group.total(name)),
                share: ShareRank::new(share, site, count),
                index,
            };
            (is_allowed && choice.advance(index, range.first, range.last)).then_some(rank)
        });
    ranks.min()
}

/// Removes instances without data that wait for their ordinal's site while another could take a replacement.
pub(super) fn release_bound_instances(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if !context.root.has_ordinal_ranges() {
        return Vec::new();
    }
    let stuck = draft.ids(|instance| {
        let host = context.input.hosts.get(&instance.host);
        let has_no_host = host.is_none_or(|host| host.draining || (host.unreachable && !host.is_cut_off()));
        let is_waiting = instance.state() == InstanceState::Pending && !instance.text.is_empty();
        let is_plain = instance.inherited_directory().is_none()
            && context.spec.overrides_for(instance.ordinal).next().is_none();
        has_no_host
            && is_waiting
            && is_plain
            && instance.intent() == InstanceIntent::Same
            && !instance.has_pinned_data()
    });
    let Some(mut choice) = stuck.first().and_then(|_| ordinal_choice(context, draft)) else {
        return Vec::new();
    };
    if choose_site(context, &mut choice, None).is_none_or(|best| best.is_closed) {
        return Vec::new();
    }
    let is_closed = |id: &u64| {
        let site = context.root.site_of_ordinal(draft.instances[id].ordinal);
        site.is_some_and(|site| !choice.open.contains(site))
    };
    let release = |id| Decision::Set(id, Field::Intent(InstanceIntent::Gone));
    stuck.into_iter().filter(is_closed).map(release).collect()
}

/// Ranks instances for a scale-down, by how far their site exceeds its share with them. The highest goes first.
pub(super) fn surplus_ranks(
    context: &Context<'_>,
    draft: &Draft<'_>,
    ids: &[u64],
) -> BTreeMap<u64, (bool, ShareRank)> {
    if context.root.sites.is_empty() {
        return BTreeMap::new();
    }
    let sites = observed_sites(context);
    let mut counts = site_counts(context, draft, None);
    let mut instances: Vec<&Instance> = ids.iter().map(|id| &draft.instances[id]).collect();
    instances.sort_by_key(|instance| std::cmp::Reverse(instance.ordinal));
    let rank = |instance: &Instance| {
        let host = context.input.hosts.get(&instance.host);
        let name = host.map_or(instance.site.as_str(), ObservedHost::site_name);
        counts.adjust(context.root, context.input.hosts, [instance], -1);
        let count = counts.total(name);
        let share = context.root.sites.iter().find(|share| share.name == name);
        let rank = share.map_or((true, ShareRank::default()), |share| {
            let is_excess = share.max.is_some_and(|max| count >= max as usize);
            (is_excess, ShareRank::new(share, sites.get(name).copied(), count))
        });
        (instance.id, rank)
    };
    instances.into_iter().map(rank).collect()
}

impl OrdinalChoice<'_> {
    /// Moves a cursor to the lowest free ordinal in a range. Returns whether there is one.
    fn advance(&mut self, index: usize, first: u32, last: u32) -> bool {
        let mut free = (self.next[index].max(first.into())..=last.into())
            .filter(|ordinal| !self.taken.contains(&(*ordinal as u32)));
        self.next[index] = free.next().unwrap_or(u64::MAX);
        self.next[index] != u64::MAX
    }
}
