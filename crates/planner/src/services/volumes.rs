//! Tracks the data directories that instances leave behind, from retention to erasure.
//!
//! ```text
//! attached --instance removed or moved--> retained --expired or deleted--> released --host confirms--> no record
//! ```
//!
//! Hosts report the directories that they retain, so one is found even if the records never knew of it, as after
//! a cluster restore. Its retention period starts then, however long the host was away.

use std::collections::BTreeSet;

use service_machine::{Desired, Instance, ServiceRecords, Volume, VolumeId};
use types::limits::RETAINED_VOLUMES;

use super::decision::Decision;
use super::{Context, Draft, HostView, ServiceInput, ServicePlan};

/// The partition clock survives a change of leader only up to the last log entry. Rewriting an expiring record
/// at this interval bounds the time that an idle partition loses.
const CLOCK_CHECKPOINT_MS: u64 = 60 * 60 * 1000;
/// Maximum number of volume records that one step changes.
const CHANGES_PER_STEP: usize = 256;

/// Records the volume of an instance that is leaving it. Most stateless instances leave nothing behind, so
/// theirs are recorded only if their host reports them, or cannot be relied on to.
pub(super) fn leave_volume(context: &Context<'_>, instance: &Instance) -> Option<Decision> {
    let id = instance.volume_id()?;
    let host = context.input.hosts.get(&instance.host)?;
    let erases = context.directive.erases;
    let may_have_data = instance.has_run || instance.inherited_directory().is_some();
    let is_recorded = if erases {
        host.is_reachable()
    } else {
        may_have_data && (instance.pinned || !host.is_reachable())
    };
    is_recorded.then(|| {
        Decision::RetainVolume(Volume {
            id,
            component: instance.component.clone(),
            shard: instance.shard,
            ordinal: instance.ordinal,
            released: erases,
            since_ms: context.input.now_ms,
            written_ms: context.input.now_ms,
            stateful: instance.pinned,
            reusable: instance.pinned && instance.removed_permanently && !context.spec.is_replicated(),
            restore_epoch: context.input.records.service.restore_epoch,
            version: instance.version,
        })
    })
}

/// Gives a new instance the volume that its ordinal had before the service was scaled down. Returns `None` if
/// the instance must wait, because its predecessor has not stopped yet.
pub(super) fn with_earlier_volume(
    context: &Context<'_>,
    draft: &Draft<'_>,
    mut new: Instance,
) -> Option<Instance> {
    if !new.pinned || context.spec.is_replicated() {
        return Some(new);
    }
    let mut existing = draft.instances.values();
    if existing.any(|old| old.removed_permanently && old.ordinal == new.ordinal) {
        return None;
    }
    // A shard that is created again starts from scratch.
    let is_new_shard = context.record.is_some_and(|group| !group.started);
    if is_new_shard || context.input.records.volume_to_load(&new).is_some() {
        return Some(new);
    }
    let is_own = |volume: &&Volume| {
        let is_available =
            volume.reusable && !volume.released && context.input.hosts.contains_key(&volume.id.host);
        is_available
            && (&volume.component, volume.shard, volume.ordinal) == (&new.component, new.shard, new.ordinal)
    };
    let volumes = context.input.records.volumes.iter().filter(is_own);
    if let Some(volume) = volumes.max_by_key(|volume| volume.since_ms) {
        new.host = volume.id.host;
        new.volume = volume.id.directory;
        // A version that is newer than the stable one may have migrated the data.
        let is_newer = volume.version > context.holds.stable && context.part(volume.version).is_some();
        if context.holds.is_partial && is_newer {
            new.version = volume.version;
            new.has_run = true;
        }
    }
    Some(new)
}

/// Like [`plan_volumes`], for a service without components.
pub(super) fn plan_ungrouped_volumes(input: ServiceInput<'_>, plan: &mut ServicePlan) {
    let all = input.records;
    let attached: BTreeSet<VolumeId> = all.instances.iter().filter_map(Instance::volume_id).collect();
    plan_volumes(all, input.hosts, |id| attached.contains(&id), input.now_ms, plan);
}

/// Adds the changes that follow from the hosts' reports and from the retention periods to `plan`.
pub(crate) fn plan_volumes(
    all: &ServiceRecords,
    hosts: &HostView,
    is_attached: impl Fn(VolumeId) -> bool,
    now_ms: u64,
    plan: &mut ServicePlan,
) {
    let reported = reported_volumes(all, hosts, now_ms);
    let Some(spec) = all
        .spec()
        .filter(|_| !reported.is_empty() || !all.volumes.is_empty())
    else {
        return;
    };
    let is_deleted = all.service.desired() == Desired::Deleted;
    let restore_epoch = all.service.restore_epoch;
    let mut changed = Vec::new();
    for volume in &all.volumes {
        let is_ending = volume.released || is_deleted;
        let host = is_ending.then(|| hosts.get(&volume.id.host)).flatten();
        let is_settled = !hosts.contains_key(&volume.id.host)
            || host.is_some_and(|host| {
                let is_erased = host.report.erased.contains(&volume.id.directory);
                // An unreachable host erases a deleted service's data when it returns.
                (volume.released && is_erased) || (is_deleted && host.unreachable)
            });
        if is_settled || is_attached(volume.id) {
            plan.removed_volumes.push(volume.id);
            continue;
        }
        let mut next = volume.clone();
        if next.restore_epoch != restore_epoch {
            next.released = false;
            next.since_ms = now_ms;
            next.restore_epoch = restore_epoch;
        }
        let expires_ms = next.expires_ms(spec);
        next.released |= is_deleted || expires_ms.is_some_and(|at_ms| at_ms <= now_ms);
        if let Some(at_ms) = expires_ms.filter(|_| !next.released) {
            if next.written_ms.saturating_add(CLOCK_CHECKPOINT_MS) <= now_ms {
                next.written_ms = now_ms;
            }
            plan.wake(at_ms.min(next.written_ms.saturating_add(CLOCK_CHECKPOINT_MS)));
        }
        if next != *volume {
            changed.push(next);
        }
    }
    let unattached = reported.into_iter().filter(|volume| !is_attached(volume.id));
    changed.extend(unattached.take(RETAINED_VOLUMES.saturating_sub(all.volumes.len())));
    plan.volumes.extend(changed.into_iter().take(CHANGES_PER_STEP));
}

/// The retained directories that have no record.
fn reported_volumes(all: &ServiceRecords, hosts: &HostView, now_ms: u64) -> Vec<Volume> {
    let mut found = Vec::new();
    for host in hosts.retaining() {
        let Some(observed) = hosts.get(&host).filter(|host| host.is_reachable()) else {
            continue;
        };
        for (directory, reported) in observed
            .report
            .directories
            .iter()
            .filter(|(_, reported)| reported.retained)
        {
            let id = VolumeId {
                host,
                directory: *directory,
            };
            if all.volumes.binary_search_by_key(&id, |volume| volume.id).is_ok() {
                continue;
            }
            let part = all.spec().and_then(|spec| spec.part(&reported.component));
            found.push(Volume {
                id,
                component: reported.component.clone(),
                shard: reported.shard,
                ordinal: reported.ordinal,
                since_ms: now_ms,
                written_ms: now_ms,
                // Data of unknown origin never expires.
                stateful: part.is_none_or(|part| part.volume.is_some() || !part.components.is_empty()),
                restore_epoch: all.service.restore_epoch,
                ..Volume::default()
            });
        }
    }
    found
}
