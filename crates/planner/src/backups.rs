//! Schedules a service's backups, and follows those of plain volumes. `components::summary` follows those of groups.

use service_machine::{Desired, Health, InstanceState, Operation, OperationState, Spec, instance_name};

use crate::driver::Snapshot;
use crate::services::{ServiceInput, ServicePlan};

/// Delay before a failed backup is repeated.
const RETRY_MS: u64 = 10 * 60 * 1000;
/// The shortest interval of the default schedule. See [`interval_ms`].
const FIRST_INTERVAL_MS: u64 = 10 * 60 * 1000;
/// Failures of one part after which a backup has failed.
pub(crate) const DUMP_ATTEMPTS: u32 = 3;
/// How long a backup waits for an instance that does not begin its part.
const START_TIMEOUT_MS: u64 = 2 * 60 * 1000;

/// Starts the next scheduled backup, or wakes the planner when it is due.
pub(crate) fn schedule(snapshot: Snapshot<'_>, plan: &mut ServicePlan) {
    let Some(every_ms) = snapshot
        .spec
        .backup_interval_ms(snapshot.limits.backs_up_by_default)
    else {
        return;
    };
    match next_backup_ms(snapshot, every_ms).saturating_sub(snapshot.wall_ms) {
        0 => plan.starts_backup = true,
        left_ms => plan.wake(snapshot.now_ms.saturating_add(left_ms)),
    }
}

/// When the next backup is due. Data that no backup covers gets one as soon as it is served, and a failed one is repeated early.
fn next_backup_ms(snapshot: Snapshot<'_>, every_ms: u64) -> u64 {
    let all = snapshot.all;
    let last = all.last_backup();
    let last_ms = last.map_or(all.service.created_wall_ms, |last| last.started_wall_ms);
    let status = &all.service.status;
    // A base backup waits for the restart that enables the archive.
    let is_enabling_archive = snapshot.spec.archive_retention_ms().is_some()
        && (status.last_good != all.service.version || status.rollout.is_some());
    if status.last_good == 0
        || is_enabling_archive
        || !matches!(status.health(), Health::Ready | Health::Degraded)
    {
        return last_ms.saturating_add(every_ms);
    }
    match last {
        Some(last) if last.started_wall_ms < uncovered_since_ms(snapshot) => 0,
        Some(last) if last.state() == OperationState::Failed => {
            last_ms.saturating_add(every_ms.min(RETRY_MS))
        }
        Some(_) => {
            let age_ms = last_ms.saturating_sub(all.service.created_wall_ms);
            last_ms.saturating_add(interval_ms(snapshot.spec, every_ms, age_ms))
        }
        None => 0,
    }
}

/// The time until the next backup, after one that was taken at this age of the service. The first one has no data yet, so without
/// an archive the default schedule starts with short intervals, and doubles them.
fn interval_ms(spec: &Spec, every_ms: u64, age_ms: u64) -> u64 {
    let is_configured = spec.backup.as_ref().is_some_and(|policy| policy.every_ms != 0);
    if is_configured || spec.archive_retention_ms().is_some() {
        return every_ms;
    }
    age_ms.max(FIRST_INTERVAL_MS).min(every_ms)
}

/// The last time at which earlier backups stopped being a base for the present: a restore, a new archive, other shards or volumes.
fn uncovered_since_ms(snapshot: Snapshot<'_>) -> u64 {
    let Snapshot { all, spec, .. } = snapshot;
    let layout = |spec: &Spec| {
        let volumes = spec.has_plain_volumes().then_some(spec.scaling.min);
        (spec.archive_retention_ms().is_some(), spec.shard_count(), volumes)
    };
    let versions = all
        .versions
        .iter()
        .filter(|version| version.number <= all.service.version);
    let alike = versions
        .clone()
        .rev()
        .take_while(|version| layout(&version.spec) == layout(spec));
    // The oldest retained version need not be the first with this layout.
    let changed = alike
        .last()
        .filter(|first| versions.clone().any(|older| older.number < first.number));
    let times = [
        changed.map_or(0, |version| version.created_wall_ms),
        all.service
            .restore
            .as_ref()
            .map_or(0, |restore| restore.started_wall_ms),
        // An epoch is the Unix time of a cluster's restore.
        all.service.restore_epoch.saturating_mul(1000),
    ];
    times
        .into_iter()
        .filter(|time| *time <= snapshot.wall_ms)
        .max()
        .unwrap_or(0)
}

/// For a service without components, starts a scheduled backup, or returns the new state of the one in progress.
pub(crate) fn advance_volumes(
    snapshot: Snapshot<'_>,
    input: ServiceInput<'_>,
    plan: &mut ServicePlan,
) -> Option<Operation> {
    let all = snapshot.all;
    let Some(backup) = all.open_backup() else {
        let has_volumes = all.volumes_to_back_up().next().is_some() && !all.is_loading_volumes();
        if snapshot.desired() == Desired::Running && has_volumes {
            schedule(snapshot, plan);
        }
        return None;
    };
    let (state, text) = match volume_progress(snapshot, input, backup, plan) {
        _ if backup.state() == OperationState::Cancelling => {
            (OperationState::Cancelled, "cancelled".to_owned())
        }
        Err(failure) => (OperationState::Failed, failure),
        Ok((done, total)) => {
            plan.finished_backup = (done == total).then_some(backup.id);
            (
                OperationState::Running,
                format!("{done} of {total} volumes uploaded"),
            )
        }
    };
    let next = Operation {
        state: state.into(),
        text,
        ..backup.clone()
    };
    (next != *backup).then_some(next)
}

/// The numbers of uploaded volumes and of all, or why the backup has failed.
fn volume_progress(
    snapshot: Snapshot<'_>,
    input: ServiceInput<'_>,
    backup: &Operation,
    plan: &mut ServicePlan,
) -> Result<(usize, usize), String> {
    let total = snapshot.all.volumes_to_back_up().count();
    if snapshot.desired() != Desired::Running || total == 0 {
        return Err("the service has no running instance with a volume".to_owned());
    }
    if snapshot.all.is_loading_volumes() {
        return Err("a volume is still being restored".to_owned());
    }
    let mut done = 0;
    for instance in snapshot.all.volumes_to_back_up() {
        let name = instance_name(instance);
        let task = input
            .reports
            .get(&instance.id)
            .and_then(|report| report.task.as_ref());
        match task.filter(|task| task.id == backup.id) {
            _ if matches!(
                instance.state(),
                InstanceState::Lost | InstanceState::Failed | InstanceState::Offline
            ) =>
            {
                return Err(format!("{name} is not running"));
            }
            Some(task) if task.done => done += 1,
            Some(task) if task.failures >= DUMP_ATTEMPTS => return Err(format!("{name}: {}", task.output)),
            Some(_) => {}
            None => match (backup.started_wall_ms + START_TIMEOUT_MS).saturating_sub(snapshot.wall_ms) {
                // A new leader has no reports at first.
                0 if input.reports.contains_key(&instance.id) => {
                    return Err(format!("{name} is not running, or its agent has to be upgraded"));
                }
                0 => {}
                left_ms => plan.wake(snapshot.now_ms.saturating_add(left_ms)),
            },
        }
    }
    Ok((done, total))
}

#[cfg(test)]
mod tests {
    use service_machine::backup::DEFAULT_INTERVAL_MS;

    use super::*;

    #[test]
    fn the_default_schedule_doubles_its_interval_up_to_a_day() {
        let next = |age_ms: &u64| Some(age_ms + interval_ms(&Spec::default(), DEFAULT_INTERVAL_MS, *age_ms));
        let minutes: Vec<u64> = std::iter::successors(Some(0), next)
            .map(|ms| ms / 60_000)
            .take(11)
            .collect();
        assert_eq!(minutes, [0, 10, 20, 40, 80, 160, 320, 640, 1280, 2560, 4000]);
    }
}
