//! What a leader keeps between passes over a service with components, so that a pass costs about as much as the
//! groups that have changed.
//!
//! Every change of the records increments the service's generation, and a step applies only to the generation that
//! it was planned from. If the generation has advanced by one after a committed step, that step is therefore the
//! only change. Otherwise the revision log tells which groups have changed, so that a burst of admissions does not
//! cost a full read each. After a change that can concern all groups, everything is read again.

use std::collections::BTreeSet;

use bytes::Bytes;
use machine::query::{HistoryQuery, QueryKind, QueryResult};
use machine::record::{Space, kv};
use machine::{Query, View, ViewError, execute_query};
use planner::components::ComponentPlanner;
use prost::Message;
use service_machine::group::GROUPS;
use service_machine::guard::{GUARD, GuardState};
use service_machine::record::SERVICE;
use service_machine::{
    EntitySchemas, Family, Group, GroupId, GroupStep, Reconcile, Service, ServiceRecords, read,
};
use tokio::task::JoinHandle;

use super::assignments::{ChangedHosts, GroupExcerpt, other_affected_hosts, used_hosts};

/// Maximum size of the revision log that is read instead of all records.
const HISTORY_BYTES: u64 = 1024 * 1024;

/// The records of a service, and the state that goes with them.
#[derive(Default)]
pub(super) struct ServiceCache {
    pub(super) records: ServiceRecords,
    /// The hosts that have an instance or a volume in `records`.
    pub(super) used_hosts: BTreeSet<u64>,
    /// The revision of the key space at which `records` were read.
    revision: i64,
    pub(super) planner: ComponentPlanner,
    /// The step that has been committed since `records` were read.
    pub(super) committed: Option<Reconcile>,
    /// The hosts whose assignments may have changed since they were last sent; `None` for all.
    pub(super) changed_hosts: Option<ChangedHosts>,
    /// The limits under which the assignments were last sent.
    pub(super) limits: Option<planner::services::ServiceLimits>,
    /// The task that is writing a backup's manifest.
    pub(super) manifest: Option<JoinHandle<()>>,
    pub(super) errands: super::errands::Errands,
    /// The task that is finding out which rotated secrets the service may take.
    pub(super) accepted: Option<JoinHandle<Option<super::rotation::Accepted>>>,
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
            let Some(changed) = self.changed_groups(view, space, revision)? else {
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
                    used_hosts: used_hosts(&records),
                    records,
                    revision,
                    manifest: self.manifest,
                    errands: self.errands,
                    accepted: self.accepted,
                    ..ServiceCache::default()
                }));
            };
            self.planner.mark_changed(changed.iter().cloned());
            step = Some(step_of(changed));
        }
        if let Some(step) = step {
            self.read_step(view, space, &step)?;
        }
        self.revision = revision;
        Ok(Some(self))
    }

    /// Reads what `step` has changed, and notes the hosts that this concerns.
    fn read_step(&mut self, view: &dyn View, space: Space, step: &Reconcile) -> Result<(), ViewError> {
        let ids = step.groups.iter().map(|changed| &changed.group.id);
        let excerpts = ids.map(|id| (id, GroupExcerpt::new(&self.records, id)));
        let excerpts: Vec<(&GroupId, GroupExcerpt)> = excerpts.collect();
        read::refresh(view, space, &mut self.records, step)?;
        let mut affected = other_affected_hosts(&self.records, step);
        let mut has_same_hosts = step.volumes.is_empty() && step.removed_volumes.is_empty();
        for (id, before) in excerpts {
            let after = GroupExcerpt::new(&self.records, id);
            let hosts = after.changed_hosts(&before);
            if !after.has_same_entries(&before) {
                affected.extend(hosts);
            } else if let Some(changed) = &mut self.changed_hosts {
                for host in hosts {
                    if let Some(groups) = changed.entry(host).or_insert(Some(BTreeSet::new())) {
                        groups.insert(id.clone());
                    }
                }
            }
            has_same_hosts &= after.has_same_placement(&before);
        }
        if !has_same_hosts {
            self.used_hosts = used_hosts(&self.records);
        }
        if let Some(changed) = &mut self.changed_hosts {
            changed.extend(affected.into_iter().map(|host| (host, None)));
        }
        Ok(())
    }

    /// The groups that have changed up to `revision`. `None` if anything else has, or if that is not known.
    fn changed_groups(
        &self,
        view: &dyn View,
        space: Space,
        revision: i64,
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
                Some(id) => Some(self.records.instance(id).map(|instance| instance.group_id())),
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

/// A step that names these groups, and nothing else.
fn step_of(ids: BTreeSet<GroupId>) -> Reconcile {
    let groups = ids.into_iter().map(|id| GroupStep {
        group: Group {
            id,
            ..Group::default()
        },
        ..GroupStep::default()
    });
    Reconcile {
        groups: groups.collect(),
        ..Reconcile::default()
    }
}

#[cfg(test)]
mod tests;
