//! Publishes a job's set once all of its partitions that have a quorum have been snapshotted.
//!
//! Publishing takes five sequential repository requests, which can dominate a small job. For a manually
//! requested job, the first two (the *early intent*) are therefore made while the snapshots are still being
//! taken:
//!
//! ```text
//! job running:     write early intent, wait for the partitions    at most EARLY_INTENT_TIMEOUT
//! job publishing:  build the manifest, publish it                 retried after transient errors
//! afterwards:      the coordinator proposes `Finish`
//! ```
//!
//! Invariants:
//!
//! - The early intent is only an optimization. If it is missing or does not cover the set, the repository
//!   writes an exact intent instead.
//! - Publishing is idempotent, so a new leader can repeat it. The set's number and members come from the
//!   job's records, and the first set published under a number wins.
//! - The task sets no deadline of its own. The coordinator aborts it when the plan no longer lists the job.
//!
//! See "Garbage collection" in `docs/design/snapshots.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::record::snapshot::{self as records, Finish, Job, JobState, Part, PartState, Snapshots};
use machine::{View, ViewError};
use node::Core;
use repository::{Cause, SetIntent, SetManifest, SetMember, SnapshotId};
use tokio::time::timeout;
use types::PartitionId;

use crate::snapshotter::{Snapshotter, encode_map};

/// Delay before publishing is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long an early intent is held. For a job that takes longer, saving two requests is insignificant.
const EARLY_INTENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the running jobs that get an early intent: those requested manually, since a user is waiting.
pub(super) fn early_intent_jobs(jobs: &[Job]) -> impl Iterator<Item = u64> {
    let is_eligible = |job: &&Job| {
        job.with_set && job.state() == JobState::Running && job.cause() == records::Cause::Manual
    };
    jobs.iter().filter(is_eligible).map(|job| job.id)
}

/// Returns the changes that fail the jobs whose sets are due, for a coordinator without a repository.
pub(super) fn unpublishable(jobs: &[Job]) -> impl Iterator<Item = Finish> {
    let due = jobs.iter().filter(|job| job.state() == JobState::Publishing);
    due.map(|job| Finish {
        job: job.id,
        text: "no reachable controller has a repository; set snapshots.repository on all of them".to_owned(),
        ..Finish::default()
    })
}

/// Publishes the set of `job`. Returns the change to propose after success or a permanent failure.
pub(super) async fn publish(core: Arc<Core>, snapshotter: Arc<Snapshotter>, job: u64) -> Finish {
    let failed = |text: String| Finish {
        job,
        text,
        ..Finish::default()
    };
    let early = async {
        let intent = write_early_intent(&core, &snapshotter, job).await;
        wait_until_publishing(&core, &snapshotter, job).await;
        intent
    };
    let mut intent = timeout(EARLY_INTENT_TIMEOUT, early).await.ok().flatten();
    wait_until_publishing(&core, &snapshotter, job).await;
    let mut span = crate::spans::child(&core, "snapshot.publish_set", job);
    loop {
        let set = match core.read_meta(|view| read_job(view, job)) {
            Ok(Some(Some((job, parts)))) => build_manifest(&core, &job, &parts),
            Ok(_) => return failed("the snapshot job no longer exists".to_owned()),
            Err(error) => return failed(error.to_string()),
        };
        let set = match set {
            Ok(set) => set,
            Err(text) => return failed(text),
        };
        let intent = intent.take();
        let published = snapshotter
            .with_repository(|repository| async move { repository.publish_set(&set, intent).await });
        match published.await {
            Ok(id) => {
                tracing::info!(set = id.number, "published snapshot set");
                return Finish {
                    job,
                    manifest: Bytes::from(id.to_string()),
                    ..Finish::default()
                };
            }
            Err(error) if error.cause.is_transient() || error.cause == Cause::Revoked => {
                tracing::warn!(%error, "failed to publish snapshot set; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => {
                tracing::warn!(%error, "failed to publish snapshot set");
                span.fail("failed");
                return failed(error.summary(types::limits::SNAPSHOT_TEXT_BYTES));
            }
        }
    }
}

/// Writes the early intent. Returns `None` if all partitions are already done, or after a repository error,
/// which publishing will report if it persists.
async fn write_early_intent(core: &Core, snapshotter: &Arc<Snapshotter>, job: u64) -> Option<SetIntent> {
    let snapshots = core.read_meta(records::read).ok()??;
    let from = min_indexes(&snapshots, job);
    if from.is_empty() {
        return None;
    }
    // This is a guess: another job may finish first and take the number.
    let number = snapshots.counters.last_set + 1;
    let intent = snapshotter.with_repository(move |repository| async move {
        repository.write_early_set_intent(number, from).await
    });
    intent.await.ok()
}

/// Returns the partitions that a job is waiting for, each with the minimum log index that it accepts.
fn min_indexes(snapshots: &Snapshots, job: u64) -> BTreeMap<PartitionId, u64> {
    let indexes = snapshots.tasks.iter().filter_map(|task| {
        let waiter = task.waiters.iter().find(|waiter| waiter.job == job)?;
        Some((PartitionId(task.partition), waiter.min_index))
    });
    indexes.collect()
}

/// Waits until the job is ready to publish. Never returns if the job fails or is cancelled; the coordinator
/// aborts the task then.
async fn wait_until_publishing(core: &Core, snapshotter: &Snapshotter, job: u64) {
    let mut changed = snapshotter.shared.records_changed.subscribe();
    loop {
        let found = core.read_meta(|view| records::job(view, job));
        if matches!(found, Ok(Some(Some(job))) if job.state() == JobState::Publishing) {
            return;
        }
        changed
            .changed()
            .await
            .expect("the borrowed snapshotter owns the sender");
    }
}

fn read_job(view: &dyn View, job: u64) -> Result<Option<(Job, Vec<Part>)>, ViewError> {
    let Some(found) = records::job(view, job)? else {
        return Ok(None);
    };
    Ok(Some((found, records::parts(view, job)?)))
}

fn build_manifest(core: &Core, job: &Job, parts: &[Part]) -> Result<SetManifest, String> {
    // The map must be at least as new as the job, or it could lack a move that the snapshots show.
    core.refresh_map().map_err(|error| error.to_string())?;
    let map = core.map();
    let labels = job.labels.iter();
    let (missing, taken): (Vec<Part>, Vec<Part>) = parts
        .iter()
        .cloned()
        .partition(|part| part.state() == PartState::Failed);
    Ok(SetManifest {
        cluster: core.cluster_id().0,
        number: job.set,
        snapshots: members(&taken)?,
        restore_epoch: map.cluster.as_ref().map_or(0, |cluster| cluster.restore_epoch),
        map: encode_map(&map),
        labels: labels
            .map(|label| (label.key.clone(), label.value.clone()))
            .collect(),
        created_wall_ms: core.raft().time_ms(),
        key_ids: Vec::new(),
        missing_partitions: missing.iter().map(|part| part.partition).collect(),
    })
}

fn members(parts: &[Part]) -> Result<Vec<SetMember>, String> {
    let member = |part: &Part| {
        let nothing = || format!("partition {} has no snapshot", part.partition);
        let taken = part.taken.as_ref().ok_or_else(nothing)?;
        let name = std::str::from_utf8(&taken.manifest).unwrap_or_default();
        let id: SnapshotId = name.parse().map_err(|()| nothing())?;
        Ok(SetMember::new(&id, taken.size_bytes))
    };
    parts.iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use machine::record::snapshot::Taken;

    use super::*;

    #[test]
    fn early_intents_need_manual_job() {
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
        assert_eq!(early_intent_jobs(&jobs).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn set_members_are_the_reported_snapshots() {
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
        let found = members(&[part(id.to_string())]).expect("valid manifest name");
        assert_eq!(found, [SetMember::new(&id, 9)]);
        assert_eq!(found[0].id(), id);
        assert!(members(&[part("?".into())]).is_err());
        assert!(members(&[Part::default()]).is_err());
    }
}
