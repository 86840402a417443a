//! What a leader keeps between passes over a service with components, so that a pass costs about as much as the
//! groups that have changed.
//!
//! Every change of the records increments the service's generation, and a step applies only to the generation that
//! it was planned from. If the generation has advanced by one after a committed step, that step is therefore the
//! only change. Otherwise the revision log tells which groups have changed, so that a burst of admissions does not
//! cost a full read each. After a change that can concern all groups, everything is read again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use machine::query::{HistoryQuery, QueryKind, QueryResult};
use machine::record::{Space, kv};
use machine::{Query, View, ViewError, execute_query};
use node::KeySpace;
use planner::components::ComponentPlanner;
use prost::Message;
use service_machine::change::PLANS;
use service_machine::group::GROUPS;
use service_machine::guard::{GUARD, GuardState};
use service_machine::record::SERVICE;
use service_machine::volume::VOLUMES;
use service_machine::{
    EntitySchemas, Family, Group, GroupId, GroupStep, Instance, Reconcile, Service, ServiceRecords, read,
};
use tokio::task::JoinHandle;

use super::assignments::{ChangedHosts, GroupExcerpt, all_hosts, discovering_hosts};
use super::hosts::Hosts;
use super::residents::Residents;

/// Maximum size of the revision log that is read instead of all records.
const HISTORY_BYTES: u64 = 1024 * 1024;

/// The records of a service, and the state that goes with them.
#[derive(Default)]
pub(super) struct ServiceCache {
    pub(super) records: ServiceRecords,
    pub(super) residents: Residents,
    /// The revision of the key space at which `records` were read.
    revision: i64,
    pub(super) planner: ComponentPlanner,
    /// The step that has been committed since `records` were read.
    pub(super) committed: Option<Reconcile>,
    /// The hosts whose assignments may have changed since they were last sent; `None` for all.
    pub(super) changed_hosts: Option<ChangedHosts>,
    /// The task that is writing a backup's manifest.
    pub(super) manifest: Option<JoinHandle<()>>,
    pub(super) errands: super::errands::Errands,
    /// The task that is finding out which rotated secrets the service may take.
    pub(super) accepted: Option<JoinHandle<Option<super::rotation::Accepted>>>,
    /// A version whose recipe only an operator can update.
    pub(super) keeps_recipe: Option<u64>,
}

impl ServiceCache {
    /// Whether the service has components. The records of any other service are read again in each pass.
    pub(super) fn has_components(&self) -> bool {
        self.records
            .spec()
            .is_some_and(|spec| !spec.components.is_empty())
    }

    /// Brings the records up to date. Returns `None` if the key space holds no service.
    pub(super) fn refresh(
        mut self,
        view: &dyn View,
        space: Space,
    ) -> Result<Option<ServiceCache>, ViewError> {
        let mut step = self.committed.take();
        let revision = kv::namespace(view, space)?.revision;
        let expected = self.records.service.generation + u64::from(step.is_some());
        let is_current = self.has_components()
            && read::service(view, space)?.is_some_and(|service| service.generation == expected)
            && step.as_ref().is_none_or(|step| step.step.version == 0);
        if !is_current {
            let Some(changed) = self.changed_groups(view, space, revision, step.as_ref())? else {
                // Two copies of a large service would double its memory.
                drop((self.records, self.residents, self.planner));
                let mut records = read::service_records(view, space)?;
                if let Some(records) = records.as_mut().filter(|records| {
                    records
                        .versions
                        .iter()
                        .any(|version| version.spec.entities.is_some())
                }) {
                    records.schemas = entity_schemas(view, space)?;
                }
                return Ok(records.map(|records| ServiceCache {
                    residents: Residents::of(&records),
                    records,
                    revision,
                    manifest: self.manifest,
                    errands: self.errands,
                    accepted: self.accepted,
                    ..ServiceCache::default()
                }));
            };
            self.planner.mark_changed(changed.iter().cloned());
            step = Some(with_groups(step.unwrap_or_default(), changed));
        }
        if let Some(step) = step {
            self.read_step(view, space, &step)?;
        }
        self.revision = revision;
        Ok(Some(self))
    }

    /// Reads what `step` has changed, and notes the hosts that this concerns.
    fn read_step(&mut self, view: &dyn View, space: Space, step: &Reconcile) -> Result<(), ViewError> {
        let mut excerpts = Vec::new();
        for id in step.groups.iter().map(|changed| &changed.group.id) {
            members(&self.records, id).for_each(|instance| self.residents.remove(instance));
            excerpts.push((id, GroupExcerpt::new(&self.records, id)));
        }
        read::refresh(view, space, &mut self.records, step)?;
        let mut unneeded = ChangedHosts::new();
        let changed = self.changed_hosts.as_mut().unwrap_or(&mut unneeded);
        let mut note = |hosts: &BTreeSet<u64>, only: Option<&GroupId>| {
            for host in hosts {
                match (changed.entry(*host).or_insert(Some(BTreeSet::new())), only) {
                    (Some(groups), Some(id)) => drop(groups.insert(id.clone())),
                    (groups, _) => *groups = None,
                }
            }
        };
        let mut discovering = BTreeMap::new();
        for (id, before) in excerpts {
            members(&self.records, id).for_each(|instance| self.residents.insert(instance));
            let after = GroupExcerpt::new(&self.records, id);
            note(
                &after.changed_hosts(&before),
                after.has_same_entries(&before).then_some(id),
            );
            if after.discovered() != before.discovered() {
                let hosts = discovering.entry(&id.component);
                let hosts = hosts.or_insert_with(|| discovering_hosts(&self.records, &id.component));
                note(hosts, after.discovered().and(before.discovered()).map(|_| id));
            }
        }
        let volumes = step
            .volumes
            .iter()
            .map(|volume| &volume.id)
            .chain(&step.removed_volumes);
        note(&volumes.map(|id| id.host).collect(), None);
        Ok(())
    }

    /// Returns the hosts that have to be sent their assignments, and forgets them. The `arrived` ones may lack any.
    pub(super) fn take_targets(
        &mut self,
        hosts: &Hosts,
        space: &KeySpace,
        arrived: BTreeSet<u64>,
    ) -> ChangedHosts {
        let Some(mut targets) = self.changed_hosts.replace(ChangedHosts::new()) else {
            return all_hosts(hosts, space, &self.records);
        };
        let service = space.id.0;
        let lacks_assignment = |host: &u64| {
            let is_concerned =
                self.residents.uses(&self.records, *host) || hosts.report(*host, service).is_some();
            is_concerned
                && hosts
                    .connection(*host)
                    .is_some_and(|connection| !connection.has_assignment(service))
        };
        targets.extend(
            arrived
                .into_iter()
                .filter(lacks_assignment)
                .map(|host| (host, None)),
        );
        targets
    }

    /// The groups that have changed up to `revision`. `None` if anything else has, apart from what the committed `step`
    /// names, or if that is not known.
    fn changed_groups(
        &self,
        view: &dyn View,
        space: Space,
        revision: i64,
        step: Option<&Reconcile>,
    ) -> Result<Option<BTreeSet<GroupId>>, ViewError> {
        if !self.has_components() || revision <= self.revision || !self.has_same_rules(view, space)? {
            return Ok(None);
        }
        let query = Query {
            slot: space.slot.0.into(),
            namespace: space.namespace.0,
            kind: Some(QueryKind::History(HistoryQuery {
                from: self.revision + 1,
                key: Bytes::from_static(&[0]),
                range_end: Bytes::from_static(&[0]),
                limit_bytes: HISTORY_BYTES,
                prev_kv: false,
            })),
            clock_ms: 0,
            accepts_encoded: false,
            slot_epoch: 0,
        };
        let events = match execute_query(view, &query)?.result {
            Some(QueryResult::History(history)) if history.through == revision => history.events,
            _ => return Ok(None),
        };
        let of_groups = events.into_iter().filter_map(|event| {
            let kv = event.kv.unwrap_or_default();
            let is_in = |family: Family| family.number(&kv.key).is_some();
            match Family::Instance.number(&kv.key) {
                _ if kv.key == SERVICE || kv.key == GUARD => None,
                // The cache holds neither of them.
                _ if is_in(Family::Event) || is_in(Family::Endpoint) => None,
                _ if step.is_some_and(|step| is_read_again(step, &kv.key)) => None,
                // The record of a new instance's group has changed too.
                Some(id) => self
                    .records
                    .instance(id)
                    .map(|instance| Some(instance.group_id())),
                None if kv.key.starts_with(GROUPS.0) && !event.delete => {
                    Some(Group::decode(kv.value).ok().map(|group| group.id))
                }
                None => Some(None),
            }
        });
        Ok(of_groups.collect())
    }

    /// Whether the service's and the guard's records differ from the cached ones only in what a step can change.
    fn has_same_rules(&self, view: &dyn View, space: Space) -> Result<bool, ViewError> {
        let old = &self.records.service;
        let service = read::service(view, space)?.map(|new| Service {
            generation: old.generation,
            status: old.status.clone(),
            last: old.last,
            ..new
        });
        let rules = |guard: GuardState| (guard.policies, guard.overrides, guard.halted, guard.initiators);
        Ok(service.as_ref() == Some(old)
            && read::guard(view, space)?.map(rules) == self.records.guard.clone().map(rules))
    }
}

/// Reads which schemas an application's entities have, and which its members can read.
fn entity_schemas(view: &dyn View, space: Space) -> Result<EntitySchemas, ViewError> {
    let usage = entity_machine::read::usage(view, space)?;
    let mut schemas = EntitySchemas {
        stored: usage.schemas,
        failed_replay: usage
            .failed_replay
            .map(|verdict| (verdict.version, verdict.mismatch)),
        ..EntitySchemas::default()
    };
    for (kind, schema) in entity_machine::read::members(view, space)?
        .into_iter()
        .flat_map(|member| member.schemas)
    {
        let newest = schemas.declared.entry(kind).or_default();
        *newest = schema.max(*newest);
    }
    Ok(schemas)
}

fn members<'a>(records: &'a ServiceRecords, id: &GroupId) -> impl Iterator<Item = &'a Instance> + use<'a> {
    let ids = records
        .groups
        .get(id)
        .into_iter()
        .flat_map(|group| &group.instances);
    ids.filter_map(|id| records.instance(*id))
}

/// Whether the plan, operation or volume with this key is read again after `step`.
fn is_read_again(step: &Reconcile, key: &[u8]) -> bool {
    let mut volumes = step
        .volumes
        .iter()
        .map(|volume| &volume.id)
        .chain(&step.removed_volumes);
    (key.starts_with(PLANS.0) && !step.plans.is_empty())
        || (Family::Operation.number(key).is_some() && !step.step.operations.is_empty())
        || (key.starts_with(VOLUMES.0) && volumes.any(|id| id.key() == key))
}

/// Makes `step` name these groups instead of its own.
fn with_groups(step: Reconcile, ids: BTreeSet<GroupId>) -> Reconcile {
    let groups = ids.into_iter().map(|id| GroupStep {
        group: Group {
            id,
            ..Group::default()
        },
        ..GroupStep::default()
    });
    Reconcile {
        groups: groups.collect(),
        ..step
    }
}

#[cfg(test)]
mod tests;
