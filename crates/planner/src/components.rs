//! Plans a service with components.
//!
//! Each group is planned by the stages of [`crate::services`]. What ties the
//! groups together is reduced to one `Directive` per group, which `order` derives from the records: start, update
//! and stop order, and whose turn it is to reshard or to back up. `summary` maintains the service's own status.
//!
//! A service can have tens of thousands of groups, and a failover must not wait for all of them. A pass therefore reads only
//! the groups that have changed, and [`ComponentPlanner`] keeps what it needs of the others:
//!
//! ```text
//!                      .--> census, waves --> rollout, gates, directives --.
//! changed groups ------+--> occupancy -------------------------------------+--> the stages of each due group --> step
//! (records, reports,   '--> agenda: which groups are due ------------------'
//!  hosts)
//! ```
//!
//! All of that is only a cache: a new planner counts every group as changed, and reaches the same decisions. In builds with
//! debug assertions, `verify` checks that in every pass.

mod agenda;
mod occupancy;
mod order;
mod permit_queue;
mod queue;
mod revival;
mod summary;
#[cfg(test)]
pub(crate) mod tests;
mod verify;

use std::borrow::Cow;
use std::collections::BTreeSet;

use service_machine::guard::Gate;
use service_machine::workload::Component;
use service_machine::{Desired, Group, GroupId, Instance, Operation, ServiceRecords, Spec, VolumeId};

use crate::census::Census;
use crate::change::{Holds, WaveIndex, instances_of, needs_move};
use crate::driver::{Outcome, Pass, Snapshot};
use crate::services::shortlist::SHORTLIST_ABOVE_HOSTS;
use crate::services::volumes::plan_volumes;
use crate::services::{
    Context, HostLoads, HostView, ReportChanges, ServiceInput, ServiceLimits, ServicePlan, permits,
    plan_group,
};
use agenda::Agenda;
use occupancy::Occupancy;
use order::Directives;
pub use order::groups_of;

/// Maximum number of groups planned in one pass.
const GROUPS_PER_PASS: usize = 128;
/// Maximum number of instance records in one step, apart from those of the last group.
const INSTANCES_PER_STEP: usize = 256;
/// The same during an update. Admissions and failovers wait while a step is applied, and an update is in no hurry.
const INSTANCES_PER_UPDATE_STEP: usize = 16;

/// What the rest of the service allows one group to do.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Directive {
    /// The version to run.
    pub(crate) version: u64,
    /// The restart count to run it with.
    pub(crate) restarts: u64,
    /// Whether to run, stop or delete the instances.
    pub(crate) desired: Desired,
    /// A component that has to be available before the instances start.
    pub(crate) waits_for: Option<String>,
    /// The spec no longer has this shard.
    pub(crate) retires: bool,
    /// The spec no longer has the component either, so no shard could take the data.
    pub(crate) abandons: bool,
    /// The service is being deleted, with its data.
    pub(crate) erases: bool,
    /// All shards of the component that are being abandoned have stopped, so their removal may become final.
    pub(crate) may_finish_removal: bool,
    /// It is this shard's turn to be added or removed.
    pub(crate) may_reshard: bool,
    /// Data is moving between the shards of its component, so no switchover may begin.
    pub(crate) keeps_primary: bool,
    /// The desired version has other `acks`, and is held back until the group has a primary.
    pub(crate) defers_acks: bool,
    /// The desired version is asynchronous, and is held back only until the primary has reported a barrier's position.
    pub(crate) needs_sign_of_life: bool,
    /// The group loads a backup, if it is one of the first of its component.
    pub(crate) restores: bool,
    /// The backup operation for which the group may upload its part.
    pub(crate) backup: Option<u64>,
    /// For a group that is being upgraded, the service's latest backup.
    pub(crate) last_backup: Option<Operation>,
    /// What the service's change plans forbid.
    pub(crate) holds: Holds,
}

impl Directive {
    /// That of a service without components, which only its change plans restrain.
    pub(crate) fn of_service(all: &ServiceRecords, holds: Holds) -> Directive {
        let service = &all.service;
        Directive {
            version: service.version,
            restarts: service.restarts,
            desired: service.desired(),
            waits_for: None,
            retires: false,
            abandons: false,
            erases: service.desired() == Desired::Deleted,
            may_finish_removal: false,
            may_reshard: false,
            keeps_primary: false,
            defers_acks: false,
            needs_sign_of_life: false,
            restores: false,
            backup: None,
            last_backup: None,
            holds,
        }
    }

    /// The spec that a group is to run. One that is waiting for its turn keeps its template, but not its settings. Its members
    /// were started for its roles, so those wait too, and with them a size that they rule out.
    fn spec<'a>(&self, all: &'a ServiceRecords, component: &str) -> Option<Cow<'a, Spec>> {
        let own = all.part(self.version, component)?;
        let acks = own.roles.as_ref().map_or(0, |roles| roles.acks);
        Some(match all.part(all.service.version, component) {
            Some(desired) if self.holds.is_waiting && desired.scaling.min > acks => Cow::Owned(Spec {
                roles: own.roles.clone(),
                ..desired.part_with_template_of(own)
            }),
            _ => Cow::Borrowed(own),
        })
    }
}

/// Inputs to [`ComponentPlanner::plan`].
#[derive(Debug, Clone)]
pub struct ComponentInput<'a> {
    /// All records of the service.
    pub records: &'a ServiceRecords,
    /// The registered hosts, each with its report on this service.
    pub hosts: HostView,
    /// How the reports have changed since the previous pass, unless the hosts' roster has the reports.
    pub reported: ReportChanges,
    /// The partition clock.
    pub now_ms: u64,
    /// The wall clock.
    pub wall_ms: u64,
}

/// Plans successive steps of one service. Whenever the records change in any other way than by the step that it
/// planned last, call [`ComponentPlanner::mark_changed`] if only some groups have changed, and otherwise replace it.
#[derive(Debug, Default)]
pub struct ComponentPlanner {
    census: Census,
    waves: WaveIndex,
    occupancy: Occupancy,
    loads: HostLoads,
    agenda: Agenda,
}

impl ComponentPlanner {
    /// Makes the next passes plan these groups again.
    pub fn mark_changed(&mut self, groups: impl IntoIterator<Item = GroupId>) {
        self.agenda.changed.extend(groups);
    }

    /// Plans the next step. Commit it with [`ServicePlan::take_reconcile`].
    pub fn plan(&mut self, input: ComponentInput<'_>, limits: &ServiceLimits) -> ServicePlan {
        let ComponentInput {
            records: all,
            mut hosts,
            reported,
            now_ms,
            wall_ms,
        } = input;
        let Some(spec) = all.spec() else {
            return ServicePlan::default();
        };
        hosts.loads = std::mem::take(&mut self.loads);
        let changed = self.catch_up(all, spec, &mut hosts, reported, now_ms);
        let snapshot = Snapshot {
            all,
            spec,
            census: &self.census,
            limits,
            now_ms,
            wall_ms,
        };
        let mut status = summary::health(snapshot);
        let pass = Pass::begin(snapshot, &hosts, &mut self.waves, &changed, &mut status);
        let directives = Directives::new(snapshot, &pass.changes);
        self.agenda.review(snapshot, &directives, &pass.changes);
        if cfg!(debug_assertions) {
            verify::against_recomputation(&pass, &self.agenda, &self.occupancy, &hosts);
        }

        // These concern the committed records, and the occupancy is about to include what is planned.
        let mut volumes = ServicePlan::default();
        let on_host = |host: u64| self.occupancy.on_host(all, host);
        let is_attached = |id: VolumeId| on_host(id.host).any(|instance| instance.volume_id() == Some(id));
        plan_volumes(all, &hosts, is_attached, now_ms, &mut volumes);
        let draining = hosts.roster().draining().iter().copied();
        let drained = draining.filter(|host| on_host(*host).any(needs_move)).collect();

        let mut created = order::missing_groups(snapshot);
        created.retain(|_| !pass.changes.keeps_size);
        let mut groups = GroupPlanner {
            snapshot,
            hosts: &mut hosts,
            occupancy: &mut self.occupancy,
            gate: permits::gate(all, now_ms, wall_ms),
        };
        // A rollback's hazards are judged from the committed groups, so they stay as they are until the next pass.
        let mut plan = if pass.rolls_back() {
            ServicePlan::default()
        } else {
            groups.plan_due(&mut self.agenda, &directives, &created)
        };
        plan.volumes.extend(volumes.volumes);
        plan.removed_volumes.extend(volumes.removed_volumes);
        volumes.wake_ms.into_iter().for_each(|at_ms| plan.wake(at_ms));
        let outcome = Outcome {
            step: summary::advance(snapshot, &mut status, &mut plan),
            problems: Vec::from_iter(summary::problem(snapshot)),
            status,
            plan,
            drained,
        };
        let plan = pass.finish(&hosts, outcome);
        self.loads = hosts.loads;
        plan
    }

    /// Counts the groups that have changed since the previous pass again, and returns them.
    fn catch_up(
        &mut self,
        all: &ServiceRecords,
        spec: &Spec,
        hosts: &mut HostView,
        reported: ReportChanges,
        now_ms: u64,
    ) -> BTreeSet<GroupId> {
        let roster = hosts.roster().clone();
        let has_other_hosts = self.agenda.has_other_hosts(&roster);
        let changed = self
            .agenda
            .take_changed(all, &roster, reported, &self.occupancy, now_ms);
        self.census.update(all, spec, &changed);
        for id in &changed {
            let members = all.groups.get(id).into_iter().flat_map(|group| &group.instances);
            self.occupancy
                .set(id, members.filter_map(|id| all.instance(*id)), spec, hosts);
        }
        if has_other_hosts {
            let fills_hosts = |component: &&Component| {
                let instances = component.shards * component.spec.scaling.min;
                roster.len() > SHORTLIST_ABOVE_HOSTS && instances as usize >= roster.len()
            };
            let large = spec.components.iter().filter(fills_hosts);
            hosts.prepare_shortlists(large.map(|component| &component.spec.placement));
        }
        changed
    }
}

/// Plans the groups of one pass.
struct GroupPlanner<'a> {
    snapshot: Snapshot<'a>,
    hosts: &'a mut HostView,
    occupancy: &'a mut Occupancy,
    gate: Gate,
}

impl GroupPlanner<'_> {
    /// Plans the groups that are due and then the `created` ones, as far as one step allows.
    fn plan_due(
        &mut self,
        agenda: &mut Agenda,
        directives: &Directives<'_>,
        created: &[Group],
    ) -> ServicePlan {
        let Snapshot { all, now_ms, .. } = self.snapshot;
        let mut plan = ServicePlan::default();
        let due = agenda.due(all, &self.gate, now_ms, GROUPS_PER_PASS + 1, &mut plan);
        let status = &all.service.status;
        let is_updating = status.rollout.is_some() && status.last_good != 0;
        let max_size = if is_updating {
            INSTANCES_PER_UPDATE_STEP
        } else {
            INSTANCES_PER_STEP
        };
        let mut size = 0;
        for (n, group) in due.into_iter().chain(created).enumerate() {
            if n >= GROUPS_PER_PASS || size >= max_size {
                plan.wake(now_ms);
                break;
            }
            let directive = directives.of(group);
            let result = self.plan_one(group, &directive);
            agenda.record(
                self.snapshot,
                group,
                directive,
                &result,
                self.hosts.take_searched(),
                &mut plan,
            );
            size += result
                .groups
                .first()
                .map_or(0, |step| step.instances.len().max(1));
            plan.groups.extend(result.groups);
            plan.hazards.extend(result.hazards);
            plan.volumes.extend(result.volumes);
            plan.removed_volumes.extend(result.removed_volumes);
        }
        plan
    }

    /// Plans one group, and deducts the instances that it starts from their hosts, for the groups that follow.
    fn plan_one(&mut self, group: &Group, directive: &Directive) -> ServicePlan {
        let Snapshot { all, spec, .. } = self.snapshot;
        if let Some(step) = revival::revive(all, group, directive) {
            return ServicePlan {
                groups: vec![step],
                ..ServicePlan::default()
            };
        }
        let Some(part) = directive.spec(all, &group.id.component) else {
            return ServicePlan::default();
        };
        let members: Vec<&Instance> = instances_of(all, Some(group)).collect();
        let report = |instance: &Instance| {
            let report = self
                .hosts
                .get(&instance.host)?
                .report
                .instances
                .get(&instance.id)?;
            Some((instance.id, report.clone()))
        };
        let input = ServiceInput {
            records: all,
            hosts: self.hosts,
            reports: &members.iter().copied().filter_map(report).collect(),
            now_ms: self.snapshot.now_ms,
            wall_ms: self.snapshot.wall_ms,
        };
        let context = Context::of_group(
            input,
            self.snapshot.limits,
            &part,
            directive,
            group,
            &self.occupancy.sites,
        );
        let plan = plan_group(&context, &mut self.gate);
        let Some(step) = plan.groups.first().filter(|step| !step.instances.is_empty()) else {
            return plan;
        };
        let is_unchanged = |old: &&Instance| step.instances.iter().all(|next| next.id != old.id);
        let planned = members.into_iter().filter(is_unchanged).chain(&step.instances);
        self.occupancy.set(&group.id, planned, spec, self.hosts);
        let starts = |next: &&Instance| {
            all.instance(next.id)
                .is_some_and(|old| !old.may_run() && old.incarnation != next.incarnation)
        };
        for started in step.instances.iter().filter(starts) {
            if let Some((host, spec)) = self
                .hosts
                .get_mut(started.host)
                .zip(all.part(started.version, &started.component))
            {
                let launch = spec.launch_for(started.ordinal);
                host.free_cpu_milli = host.free_cpu_milli.saturating_sub(launch.cpu_milli);
                host.free_memory_bytes = host.free_memory_bytes.saturating_sub(launch.memory_bytes);
                host.ports.extend(launch.ports.iter().map(|port| port.port));
                for (kind, free) in &mut host.free_devices {
                    *free = free.saturating_sub(launch.devices.get(kind).copied().unwrap_or(0));
                }
            }
        }
        plan
    }
}
