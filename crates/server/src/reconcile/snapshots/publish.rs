//! Publishes the set of a job, once its partitions are all taken. Done twice, it comes to the same set: the first one of a
//! number is the one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::record::snapshot::{self as records, Finish, Job, JobState, Part, Snapshots};
use machine::{View, ViewError};
use snapshot::{Announced, Cause, Member, SetManifest, SnapshotId};
use tokio::time::timeout;
use types::PartitionId;
use types::epoch::SETS_ANNOUNCED_SINCE;

use crate::core::Core;
use crate::snapshots::{Snapshotter, map_bytes};

/// Before it is tried again, as long as the plan wants it.
const AGAIN: Duration = Duration::from_secs(2);
/// For so long a set stays announced. A job that takes longer gains nothing by two requests less.
const ANNOUNCED: Duration = Duration::from_secs(10);

/// The jobs that are still being taken and whose sets are worth announcing: somebody waits for them.
pub(super) fn awaited(jobs: &[Job], cluster_version: u32) -> impl Iterator<Item = u64> {
    let understood = cluster_version >= SETS_ANNOUNCED_SINCE.0;
    let awaited = move |job: &&Job| {
        understood
            && job.with_set
            && job.state() == JobState::Running
            && job.cause() == records::Cause::Manual
    };
    jobs.iter().filter(awaited).map(|job| job.id)
}

/// Returns what is to be told of it, once it is there or cannot be.
pub(super) async fn publish(core: Arc<Core>, here: Arc<Snapshotter>, job: u64) -> Finish {
    let given_up = |text: String| Finish {
        job,
        text,
        ..Finish::default()
    };
    let early = async {
        let announced = announce(&core, &here, job).await;
        wait_taken(&core, job).await;
        announced
    };
    let mut announced = timeout(ANNOUNCED, early).await.ok().flatten();
    wait_taken(&core, job).await;
    loop {
        let set = match core.read_snapshots(|view| taken(view, job)) {
            Ok(Some(Some((job, parts)))) => set(&core, &job, &parts),
            Ok(_) => return given_up("its job is gone".to_owned()),
            Err(error) => return given_up(error.to_string()),
        };
        let set = match set {
            Ok(set) => set,
            Err(text) => return given_up(text),
        };
        let announced = announced.take();
        let published =
            here.with_repository(|repository| async move { repository.publish_set(&set, announced).await });
        match published.await {
            Ok(id) => {
                tracing::info!(set = id.number, "snapshots published as a set");
                return Finish {
                    job,
                    manifest: Bytes::from(id.to_string()),
                    ..Finish::default()
                };
            }
            Err(error) if error.cause.passes() || error.cause == Cause::Revoked => {
                tracing::warn!(%error, "a set of snapshots is not published yet");
                tokio::time::sleep(AGAIN).await;
            }
            Err(error) => return given_up(error.to_string()),
        }
    }
}

/// `None`: the job is taken already, or the repository has a trouble, which publishing will tell.
async fn announce(core: &Core, here: &Arc<Snapshotter>, job: u64) -> Option<Announced> {
    let snapshots = core.read_snapshots(records::read).ok()??;
    let from = wanted(&snapshots, job);
    if from.is_empty() {
        return None;
    }
    // Unless another job is taken first.
    let number = snapshots.numbers.last_set + 1;
    let announced =
        here.with_repository(move |repository| async move { repository.announce_set(number, from).await });
    announced.await.ok()
}

/// The partitions that a job waits for, with the least log index that will do.
fn wanted(snapshots: &Snapshots, job: u64) -> BTreeMap<PartitionId, u64> {
    let wanted = snapshots.tasks.iter().filter_map(|task| {
        let want = task.wants.iter().find(|want| want.job == job)?;
        Some((PartitionId(task.partition), want.min_index))
    });
    wanted.collect()
}

/// Never ends for a job that fails or is called off: whoever plans drops it.
async fn wait_taken(core: &Core, job: u64) {
    let mut changed = core.snapshots_changed();
    loop {
        let found = core.read_snapshots(|view| records::job(view, job));
        if matches!(found, Ok(Some(Some(job))) if job.state() == JobState::Publishing) {
            return;
        }
        changed.changed().await.expect("the core outlives who borrows it");
    }
}

fn taken(view: &dyn View, job: u64) -> Result<Option<(Job, Vec<Part>)>, ViewError> {
    let Some(found) = records::job(view, job)? else {
        return Ok(None);
    };
    Ok(Some((found, records::parts(view, job)?)))
}

fn set(core: &Core, job: &Job, parts: &[Part]) -> Result<SetManifest, String> {
    let map = core.map();
    let labels = job.labels.iter();
    Ok(SetManifest {
        cluster: core.cluster_id().0,
        number: job.set,
        snapshots: members(parts)?,
        restore_epoch: map.cluster.as_ref().map_or(0, |cluster| cluster.restore_epoch),
        map: map_bytes(&map),
        labels: labels
            .map(|label| (label.key.clone(), label.value.clone()))
            .collect(),
        created_wall_ms: core.env().clock.wall_ms(),
    })
}

fn members(parts: &[Part]) -> Result<Vec<Member>, String> {
    let member = |part: &Part| {
        let nothing = || format!("partition {} has no snapshot", part.partition);
        let taken = part.taken.as_ref().ok_or_else(nothing)?;
        let name = std::str::from_utf8(&taken.manifest).unwrap_or_default();
        let id: SnapshotId = name.parse().map_err(|()| nothing())?;
        Ok(Member::new(&id, taken.size_bytes))
    };
    parts.iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use machine::record::snapshot::Taken;

    use super::*;

    /// A sweep of an older build would remove what is announced.
    #[test]
    fn sets_that_somebody_waits_for_are_announced_once_all_nodes_understand_that() {
        let jobs = [
            (1, JobState::Running, records::Cause::Manual, true),
            (2, JobState::Running, records::Cause::Manual, false),
            (3, JobState::Running, records::Cause::Interval, true),
            (4, JobState::Cancelled, records::Cause::Manual, true),
        ];
        let jobs = jobs.map(|(id, state, cause, with_set)| Job {
            id,
            state: state as i32,
            cause: cause as i32,
            with_set,
            ..Job::default()
        });
        assert_eq!(awaited(&jobs, 7).collect::<Vec<_>>(), [1]);
        assert_eq!(awaited(&jobs, 6).count(), 0);
    }

    #[test]
    fn a_set_names_what_was_reported() {
        let id = SnapshotId {
            partition: PartitionId(3),
            index: 70,
            attempt: 0xab,
        };
        let part = |manifest: String| Part {
            partition: 3,
            taken: Some(Taken {
                manifest: Bytes::from(manifest),
                size_bytes: 9,
                ..Taken::default()
            }),
            ..Part::default()
        };
        let found = members(&[part(id.to_string())]).expect("named");
        assert_eq!(found, [Member::new(&id, 9)]);
        assert_eq!(found[0].id(), id);
        assert!(members(&[part("?".into())]).is_err());
        assert!(members(&[Part::default()]).is_err());
    }
}
