//! Periodic garbage collection of the snapshots that retention no longer keeps. Concurrent sweeps are safe,
//! but only the coordinator runs the periodic one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use machine::record::snapshot::{self as records, Schedule};
use machine::{View, ViewError};
use node::Core;
use repository::{Cause, Error, Repository, Retention, SnapshotId, SweepReport};
use types::PartitionId;

use super::role::is_coordinator;
use crate::snapshotter::Snapshotter;

/// Interval between sweeps. It matches the grace period, within which nothing is deleted anyway.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// Sweeps the repository periodically while this node is the coordinator. Never returns.
pub(crate) async fn sweep_periodically(core: Arc<Core>, snapshotter: Arc<Snapshotter>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        // A cluster that has never taken a snapshot has nothing to collect.
        let latest = core.read_meta(records::latest).ok().flatten();
        if latest.is_none_or(|latest| latest.is_empty()) || !is_coordinator(&core).await {
            continue;
        }
        match sweep_once(&core, &snapshotter).await {
            Ok(swept) => {
                let sets = swept.sets;
                let snapshots = swept.snapshots;
                let files = swept.files;
                tracing::info!(
                    sets,
                    snapshots,
                    files,
                    bytes = swept.bytes,
                    "deleted expired snapshots"
                );
                for error in swept.errors {
                    tracing::warn!(%error, "snapshot garbage collection skipped a partition");
                }
            }
            Err(error) => tracing::warn!(%error, "snapshot garbage collection failed"),
        }
    }
}

/// Runs one sweep with the current retention policy.
pub async fn sweep_once(core: &Core, snapshotter: &Arc<Snapshotter>) -> Result<SweepReport, Error> {
    // Read this before listing the repository. Any snapshot taken later is protected by the grace period.
    let Ok(Some(protected)) = core.read_meta(unpublished_snapshots) else {
        let text = "cannot read the running snapshot jobs from the meta partition".to_owned();
        return Err(Error::new(
            "sweep",
            &snapshotter.settings().url,
            Cause::Local(text),
        ));
    };
    let retention = retention(core, snapshotter);
    let retired: BTreeSet<PartitionId> = core.map().retired_partitions().collect();
    let owner = snapshotter.clone();
    let sweep = move |repository: Repository| async move {
        // Retention keeps the highest numbers, which in another history are not this cluster's latest sets.
        owner.check_lineage(&repository).await?;
        repository
            .with_retention(retention)
            .sweep_with_retired(&protected, &retired)
            .await
    };
    snapshotter.with_repository(sweep).await
}

/// Returns the snapshots that running jobs have taken for sets that are not published yet. Nothing in the
/// repository may reference them so far, so the sweep must be given them explicitly.
fn unpublished_snapshots(view: &dyn View) -> Result<BTreeSet<SnapshotId>, ViewError> {
    let mut snapshots = BTreeSet::new();
    for job in records::jobs(view)? {
        if !job.with_set || job.state().is_terminal() {
            continue;
        }
        let taken = records::parts(view, job.id)?
            .into_iter()
            .filter_map(|part| part.taken);
        snapshots.extend(taken.filter_map(|taken| {
            let name = std::str::from_utf8(&taken.manifest).ok()?;
            name.parse::<SnapshotId>().ok()
        }));
    }
    Ok(snapshots)
}

/// Returns the current retention policy.
pub fn retention(core: &Core, snapshotter: &Snapshotter) -> Retention {
    let schedules = core.read_meta(records::schedules).ok().flatten();
    effective_retention(&schedules.unwrap_or_default(), snapshotter.settings().retention)
}

/// Returns the retention of the cluster's schedule, or `defaults` if that sets none. A namespace's schedule
/// can only extend it, because every set covers the whole cluster.
fn effective_retention(schedules: &[Schedule], defaults: Retention) -> Retention {
    let configured = |schedule: &Schedule| {
        let settings = &schedule.settings;
        let is_set = settings.keep_last != 0 || settings.keep_ms != 0;
        is_set.then_some(Retention {
            last: settings.keep_last as usize,
            age_ms: settings.keep_ms,
        })
    };
    let mut cluster_wide = schedules.iter().filter(|schedule| schedule.namespace == 0);
    let base = cluster_wide.find_map(configured).unwrap_or(defaults);
    let longest = |a: Retention, b: Retention| Retention {
        last: a.last.max(b.last),
        age_ms: a.age_ms.max(b.age_ms),
    };
    schedules.iter().filter_map(configured).fold(base, longest)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use machine::MemView;
    use machine::record::Space;
    use machine::record::key::{self, Kind};
    use machine::record::snapshot::{Job, JobState, Part, ScheduleSettings, Taken};
    use prost::Message;

    use super::*;

    #[test]
    fn snapshots_of_unpublished_sets_are_protected() {
        let mut view = MemView::default();
        let jobs = [
            (1, JobState::Done, true),
            (2, JobState::Running, true),
            (3, JobState::Running, false),
            (4, JobState::Publishing, true),
        ];
        let taken = |job| SnapshotId {
            partition: PartitionId(7),
            index: 10 * job,
            attempt: 0xab,
        };
        for (id, state, with_set) in jobs {
            let job = Job {
                id,
                state: state as i32,
                with_set,
                ..Job::default()
            };
            let part = Part {
                partition: 7,
                taken: Some(Taken {
                    manifest: Bytes::from(taken(id).to_string()),
                    ..Taken::default()
                }),
                ..Part::default()
            };
            let space = Space::PARTITION;
            view.put(
                key::number(space, Kind::SnapshotJob, id),
                job.encode_to_vec().into(),
            );
            view.put(
                key::numbers(space, Kind::SnapshotPart, id, 7),
                part.encode_to_vec().into(),
            );
        }
        assert_eq!(
            unpublished_snapshots(&view).expect("readable"),
            BTreeSet::from([taken(2), taken(4)])
        );
    }

    #[test]
    fn namespace_schedule_can_only_extend_retention() {
        let schedule = |namespace, keep_last, keep_ms| Schedule {
            namespace,
            settings: ScheduleSettings {
                keep_last,
                keep_ms,
                ..ScheduleSettings::default()
            },
            ..Schedule::default()
        };
        for (schedules, last, age_ms) in [
            (vec![], 24, 0),
            (vec![schedule(0, 0, 0)], 24, 0),
            (vec![schedule(0, 4, 0)], 4, 0),
            (vec![schedule(0, 0, 50)], 0, 50),
            (vec![schedule(5, 1, 0)], 24, 0),
            (vec![schedule(0, 0, 0), schedule(5, 1, 0)], 24, 0),
            (vec![schedule(0, 4, 0), schedule(5, 0, 0)], 4, 0),
            (
                vec![schedule(0, 4, 0), schedule(5, 9, 0), schedule(6, 0, 50)],
                9,
                50,
            ),
        ] {
            let defaults = Retention { last: 24, age_ms: 0 };
            assert_eq!(
                effective_retention(&schedules, defaults),
                Retention { last, age_ms },
                "{schedules:?}"
            );
        }
    }
}
