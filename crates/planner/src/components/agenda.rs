//! Decides which groups have to be planned.
//!
//! A group's plan follows from its records, its instances' reports, its hosts, its directive, the guard and the time. It is
//! due once one of those has changed in a way that can matter, and otherwise never.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use service_machine::group::RolePhase;
use service_machine::guard::Gate;
use service_machine::{Group, GroupId, Instance, ServiceRecords};

use super::occupancy::Occupancy;
use super::order::{Directives, Rules};
use super::permit_queue::PermitQueue;
use super::queue::{Due, GroupQueue, Urgency};
use super::{Directive, groups_of};
use crate::change::Changes;
use crate::driver::Snapshot;
use crate::services::{ObservedHost, ReportChanges, Roster, ServicePlan};

/// Interval at which a group with a problem is planned even if nothing about it has changed.
const RESYNC_INTERVAL_MS: u64 = 30_000;

/// Invariant: a group is due, or its directive is the one in `planned`.
#[derive(Debug, Default)]
pub(super) struct Agenda {
    /// The groups whose records may have changed since the previous pass.
    pub(super) changed: BTreeSet<GroupId>,
    /// That of the previous pass.
    roster: Option<Arc<Roster>>,
    queue: GroupQueue,
    /// The directive with which each group was last planned.
    planned: BTreeMap<GroupId, Directive>,
    /// The rules of each component, and the groups that were singled out, in the previous pass.
    rules: BTreeMap<String, Rules>,
    singled_out: Vec<GroupId>,
    /// The groups for which [`awaits_positions`] held when they were last planned.
    awaiting: BTreeSet<GroupId>,
    /// The groups whose last plan has looked for a host. Only they can gain from a new one.
    searching: BTreeSet<GroupId>,
    permits: PermitQueue,
}

impl Agenda {
    /// Whether a shortlist of the previous pass's hosts may not fit those of `roster`.
    pub(super) fn has_other_hosts(&self, roster: &Roster) -> bool {
        self.roster.as_ref().is_none_or(|previous| {
            let is_same = |old: &ObservedHost, new: &ObservedHost| {
                old.is_reachable() == new.is_reachable()
                    && old.draining == new.draining
                    && old.labels == new.labels
                    && old.drivers == new.drivers
            };
            let mut differences = roster.differences(previous);
            !std::ptr::eq(previous.as_ref(), roster)
                && (!roster.removed(previous).is_empty()
                    || differences.any(|(_, old, new)| old.is_none_or(|old| !is_same(old, new))))
        })
    }

    /// Returns the groups whose records, reports or hosts have changed since the previous call, and makes them due.
    pub(super) fn take_changed(
        &mut self,
        all: &ServiceRecords,
        roster: &Arc<Roster>,
        mut reported: ReportChanges,
        occupancy: &Occupancy,
        now_ms: u64,
    ) -> BTreeSet<GroupId> {
        let mut changed = std::mem::take(&mut self.changed);
        let previous = self.roster.replace(roster.clone());
        match &previous {
            None => all
                .groups
                .keys()
                .for_each(|id| self.queue.push(id, Due::At(now_ms))),
            Some(previous)
                if !Arc::ptr_eq(previous, roster) && compare_rosters(previous, roster, &mut reported) =>
            {
                self.searching
                    .iter()
                    .for_each(|id| self.queue.push(id, Due::At(now_ms)));
            }
            Some(_) => {}
        }
        let residents = reported
            .hosts
            .iter()
            .flat_map(|host| occupancy.on_host(all, *host));
        let instances = reported.instances.iter().filter_map(|id| all.instance(*id));
        changed.extend(residents.chain(instances).map(Instance::group_id));
        if !reported.advanced.is_empty() {
            let has_advanced = |group: &&Group| {
                let mut members = group.instances.iter().filter_map(|id| all.instance(*id));
                members.any(|member| reported.advanced.contains(&member.host))
            };
            let awaiting = self.awaiting.iter().filter_map(|id| all.groups.get(id));
            changed.extend(awaiting.filter(has_advanced).map(|group| group.id.clone()));
        }
        for id in &changed {
            self.permits.remove(id);
            match all.groups.get(id) {
                Some(group) => self.queue.push(id, Due::Changed(urgency(all, group, &reported))),
                None => self.forget(id),
            }
        }
        // Whether sites are counted at all is the same for every group.
        if previous.is_none_or(|previous| previous.has_sites() != roster.has_sites()) {
            changed.extend(all.groups.keys().cloned());
        }
        changed
    }

    fn forget(&mut self, id: &GroupId) {
        self.queue.remove(id);
        self.planned.remove(id);
        self.awaiting.remove(id);
        self.searching.remove(id);
    }

    /// Makes the groups due whose directives have changed although their records have not.
    pub(super) fn review(
        &mut self,
        snapshot: Snapshot<'_>,
        directives: &Directives<'_>,
        changes: &Changes<'_>,
    ) {
        let all = snapshot.all;
        let singled_out = directives.singled_out().chain(changes.yielding()).collect();
        let earlier = std::mem::replace(&mut self.singled_out, singled_out);
        let ids = changes.affected().chain(earlier).chain(self.singled_out.clone());
        let mut groups: Vec<&Group> = ids.filter_map(|id| all.groups.get(&id)).collect();
        for (name, rules) in directives.rules() {
            if self.rules.get(name) != Some(rules) {
                self.rules.insert(name.to_owned(), rules.clone());
                groups.extend(groups_of(all, name));
            }
        }
        for group in groups {
            if !self.is_sound(group, directives, snapshot.now_ms) {
                self.queue.push(&group.id, Due::At(snapshot.now_ms));
            }
        }
    }

    /// Whether the invariant holds for a group.
    pub(super) fn is_sound(&self, group: &Group, directives: &Directives<'_>, now_ms: u64) -> bool {
        self.queue.is_due(&group.id, now_ms) || self.planned.get(&group.id) == Some(&directives.of(group))
    }

    /// Returns up to `limit` groups that are due, the most urgent first, and schedules a pass for those that are not due yet.
    pub(super) fn due<'a>(
        &mut self,
        all: &'a ServiceRecords,
        gate: &Gate,
        now_ms: u64,
        limit: usize,
        plan: &mut ServicePlan,
    ) -> Vec<&'a Group> {
        for id in self.permits.take_unblocked(all, gate.clone(), now_ms, plan) {
            self.queue.push(&id, Due::At(now_ms));
        }
        self.queue
            .next_ms(now_ms)
            .into_iter()
            .for_each(|at_ms| plan.wake(at_ms));
        self.queue
            .due(now_ms)
            .filter_map(|id| all.groups.get(id))
            .take(limit)
            .collect()
    }

    /// Records the `result` of planning a group, and schedules the pass that it needs in `plan`.
    pub(super) fn record(
        &mut self,
        snapshot: Snapshot<'_>,
        group: &Group,
        directive: Directive,
        result: &ServicePlan,
        has_searched: bool,
        plan: &mut ServicePlan,
    ) {
        let id = &group.id;
        let now_ms = snapshot.now_ms;
        self.forget(id);
        self.planned.insert(id.clone(), directive);
        self.awaiting.extend(awaits_positions(group).then(|| id.clone()));
        self.changed
            .extend((!result.groups.is_empty()).then(|| id.clone()));
        self.searching.extend(has_searched.then(|| id.clone()));
        self.permits.update(snapshot.all, id, &result.denied);
        for retry_ms in result.denied.iter().filter_map(|stop| stop.retry_ms) {
            plan.wake(now_ms.saturating_add(retry_ms));
        }
        let resync_ms = (!group.status.reason.is_empty()).then(|| now_ms.saturating_add(RESYNC_INTERVAL_MS));
        if let Some(at_ms) = result.wake_ms.into_iter().chain(resync_ms).min() {
            self.queue.push(id, Due::At(at_ms));
            plan.wake(at_ms);
        }
    }
}

/// Adds the differences between two rosters to `changes`. Returns whether a host may have become able to take instances.
fn compare_rosters(old: &Roster, new: &Roster, changes: &mut ReportChanges) -> bool {
    changes.hosts.extend(new.removed(old));
    let mut has_new_capacity = false;
    for (id, previous, host) in new.differences(old) {
        if previous.is_none_or(|previous| !has_same_standing(previous, host)) {
            changes.hosts.insert(id);
            has_new_capacity |= host.is_reachable() && !host.draining && host.silent_ms == 0;
        }
        if let Some(previous) = previous.filter(|previous| !Arc::ptr_eq(&previous.report, &host.report)) {
            changes.compare(id, &previous.report, &host.report);
        }
    }
    has_new_capacity
}

fn has_same_standing(old: &ObservedHost, new: &ObservedHost) -> bool {
    old.unreachable == new.unreachable
        && old.reachability_unknown == new.reachability_unknown
        && (old.silent_ms > 0) == (new.silent_ms > 0)
        && old.agent_exited == new.agent_exited
        && old.draining == new.draining
        && old.is_cut_off() == new.is_cut_off()
        && old.labels == new.labels
}

fn urgency(all: &ServiceRecords, group: &Group, reported: &ReportChanges) -> Urgency {
    let is_reported = |primary: &Instance| {
        reported.instances.contains(&primary.id) || reported.hosts.contains(&primary.host)
    };
    match group.replication.phase() {
        _ if !group.started => Urgency::Starting,
        RolePhase::Fencing | RolePhase::Promoting | RolePhase::Demoting => Urgency::Primary,
        _ if all.instance(group.replication.primary).is_some_and(is_reported) => Urgency::Primary,
        _ => Urgency::Started,
    }
}

/// Whether a member's progress in the log can change the group's plan.
fn awaits_positions(group: &Group) -> bool {
    let replication = &group.replication;
    let mut members = replication.members.iter();
    replication.phase() != RolePhase::Serving
        || replication.has_backlog()
        || members.any(|member| !member.in_sync || member.leaving)
}
