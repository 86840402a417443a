//! Checks that the repository holds this cluster's own history, before anything is added to it or deleted from it.
//!
//! The cluster's id does not show that. A cluster that returns from a disk image keeps its id, but uses set numbers
//! and log indexes again. An unmounted directory or a mistyped bucket looks like a new repository. The job records
//! in the meta partition are therefore compared with the sets in the repository:
//!
//! | The repository | Verdict |
//! |---|---|
//! | Lacks the last set that the cluster has published | It is not the cluster's repository |
//! | Ends with a set whose number the cluster has not allocated, or has given to other snapshots | It holds another history |
//!
//! Invariants:
//!
//! - The check writes nothing, so a copy of a cluster that fails it cannot disturb the original.
//! - The first verdict rests on records from before the listing, and the second on records from after it. A set
//!   that is published meanwhile therefore causes neither.
//! - A refused job allocates no set number, so retrying does not make the verdict go away.
//!
//! `archiver::continuity` does the same for each partition's log. See "Lineage" in `docs/design/snapshots.md`.

use std::sync::Arc;
use std::time::Duration;

use machine::record::snapshot::{self as records, Job, Label};
use machine::{View, ViewError};
use node::{Core, ServerError};
use parking_lot::Mutex;
use repository::{Cause, Error, Repository, SetId};
use tokio::time::Instant;
use types::PartitionId;
use types::injected_bug::{self, InjectedBug};

use super::Snapshotter;

/// The key and the value of the label with which a job may publish its set to a repository that lacks the earlier ones.
pub const NEW_REPOSITORY_LABEL: (&str, &str) = ("repository", "new");

/// What to do about a repository that holds another history.
pub(crate) const FORK_ADVICE: &str =
    "set snapshots.repository to an empty location, and run `holdfast snapshot create --new-repository`";

/// How long a verdict serves the other partitions of its job.
const VERDICT_LIFETIME: Duration = Duration::from_secs(1);

/// What the cluster's records say that its repository holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    Nothing,
    /// Snapshots of partitions. No job with a set is retained.
    Snapshots,
    /// The set with this number, or a later one.
    Set(u64),
    /// A running job has [`NEW_REPOSITORY_LABEL`].
    NewRepository,
}

/// The outcome of a check.
#[derive(Clone)]
struct Verdict {
    /// The newest job at that time. Each job gets a check of its own.
    job: u64,
    at: Instant,
    refusal: Option<String>,
}

/// This node's latest verdict.
#[derive(Default)]
pub(super) struct Lineage {
    verdict: Mutex<Option<Verdict>>,
    /// Held during a check, so that those who need one at the same time can share it.
    checking: tokio::sync::Mutex<()>,
}

/// Whether a job with these labels starts a new repository.
pub(crate) fn has_new_repository_label(labels: &[Label]) -> bool {
    labels
        .iter()
        .any(|label| (label.key.as_str(), label.value.as_str()) == NEW_REPOSITORY_LABEL)
}

fn expected(jobs: &[Job], has_snapshots: bool) -> Expected {
    for job in jobs.iter().rev().filter(|job| job.with_set) {
        if !job.manifest.is_empty() {
            return Expected::Set(job.set);
        }
        if !job.state().is_terminal() && has_new_repository_label(&job.labels) {
            return Expected::NewRepository;
        }
    }
    if has_snapshots {
        Expected::Snapshots
    } else {
        Expected::Nothing
    }
}

fn read_expected(view: &dyn View) -> Result<Expected, ViewError> {
    Ok(expected(
        &records::jobs(view)?,
        !records::latest(view)?.is_empty(),
    ))
}

fn missing_text(expected: Expected) -> String {
    let what = match expected {
        Expected::Set(number) => format!("it lacks this cluster's set {number}"),
        Expected::Snapshots => "it lacks this cluster's snapshots".to_owned(),
        Expected::Nothing | Expected::NewRepository => "not found".to_owned(),
    };
    format!(
        "{what}; mount it or correct snapshots.repository, or start over with `holdfast snapshot create --new-repository`"
    )
}

fn refused(text: String) -> Error {
    Error::new("use", "the repository", Cause::Invalid(text))
}

fn meta_error(error: ServerError) -> Error {
    Error {
        source: Some(format!("cannot read the snapshot jobs: {error}").into()),
        ..Error::new("check", "the repository", Cause::Unavailable)
    }
}

/// What the local meta replica knows of a set in the repository.
enum Origin {
    /// A job has published it, or the job's record has expired.
    Own,
    /// Its number has not been allocated.
    Unallocated,
    /// A job has its number and these snapshots, but has not recorded it as published.
    Unconfirmed(Vec<bytes::Bytes>),
}

fn read_origin(view: &dyn View, id: SetId) -> Result<Origin, ViewError> {
    if id.number > records::counters(view)?.last_set {
        return Ok(Origin::Unallocated);
    }
    let job = records::jobs(view)?.into_iter().find(|job| job.set == id.number);
    let Some(job) = job.filter(|job| job.manifest != id.to_string()) else {
        return Ok(Origin::Own);
    };
    let parts = records::parts(view, job.id)?.into_iter();
    let names = parts.filter_map(|part| Some(part.taken?.manifest));
    Ok(Origin::Unconfirmed(names.collect()))
}

/// Whether a set that has been listed is from another history.
async fn is_foreign(core: &Core, repository: &Repository, id: SetId) -> Result<bool, Error> {
    let read = || core.read_meta(|view| read_origin(view, id)).map_err(meta_error);
    let mut origin = read()?;
    if matches!(origin, None | Some(Origin::Unallocated)) {
        // The local replica may be behind the node that has published the set.
        core.read_map().await.map_err(meta_error)?;
        origin = read()?;
    }
    match origin {
        None | Some(Origin::Own) => Ok(false),
        Some(Origin::Unallocated) => Ok(true),
        Some(Origin::Unconfirmed(names)) => match repository.set(id).await {
            Ok(set) => Ok(!set.ids().map(|id| id.to_string()).eq(names)),
            Err(error) if error.cause.is_transient() => Err(error),
            Err(_) => Ok(false),
        },
    }
}

/// Returns why the repository must not be used, if there is a reason.
async fn find_refusal(
    core: &Core,
    repository: &Repository,
    expected: Expected,
) -> Result<Option<String>, Error> {
    let newest = repository.newest_set().await?;
    let is_missing = match expected {
        Expected::Set(number) => newest.highest_number < number,
        Expected::Snapshots => newest.id.is_none() && repository.partitions().await?.is_empty(),
        Expected::Nothing | Expected::NewRepository => false,
    };
    if is_missing {
        return Ok(Some(missing_text(expected)));
    }
    if injected_bug::is_enabled(InjectedBug::LineageUnchecked) {
        return Ok(None);
    }
    if let Some(id) = newest.id
        && is_foreign(core, repository, id).await?
    {
        let number = id.number;
        return Ok(Some(format!(
            "its set {number} is from another history of this cluster, as after a return to a disk image; {FORK_ADVICE}"
        )));
    }
    Ok(None)
}

impl Snapshotter {
    /// Returns `None` while the node is stopping.
    pub(super) fn core(&self) -> Option<Arc<Core>> {
        Some(self.auth.upgrade()?.core().clone())
    }

    fn expected(&self) -> Result<Expected, Error> {
        let read = self.core().map(|core| core.read_meta(read_expected)).transpose();
        Ok(read.map_err(meta_error)?.flatten().unwrap_or(Expected::Nothing))
    }

    /// Whether the repository is known to hold a snapshot of this cluster.
    pub(crate) fn has_snapshots(&self) -> bool {
        matches!(self.expected(), Ok(Expected::Snapshots | Expected::Set(_)))
    }

    fn newest_job(&self) -> u64 {
        let counters = self
            .core()
            .and_then(|core| core.read_meta(records::counters).ok()?);
        counters.map_or(0, |counters| counters.last_job)
    }

    /// Whether a repository that does not exist may be created. One that has existed may only be unmounted.
    pub(super) fn may_create_repository(&self) -> Result<bool, Error> {
        Ok(match self.expected()? {
            Expected::NewRepository => true,
            Expected::Nothing => !self.repository.initialized(),
            Expected::Snapshots | Expected::Set(_) => false,
        })
    }

    /// Adds advice to the error of opening the repository, and reports it in the status, if the repository is gone.
    pub(super) fn explain_missing(&self, error: Error) -> Error {
        if error.cause != Cause::Missing {
            return error;
        }
        let error = refused(missing_text(self.expected().unwrap_or(Expected::Nothing)));
        self.record_unusable(&error);
        error
    }

    /// Fails unless the repository holds this cluster's history. Must be called on the snapshot runtime.
    pub(crate) async fn check_lineage(&self, repository: &Repository) -> Result<(), Error> {
        let Some(core) = self.core() else {
            return Ok(());
        };
        let job = self.newest_job();
        let expected = self.expected()?;
        if expected == Expected::NewRepository {
            self.prepare(&self.settings).await?;
        }
        let refusal = find_refusal(&core, repository, expected).await?;
        *self.lineage.verdict.lock() = Some(Verdict {
            job,
            at: Instant::now(),
            refusal: refusal.clone(),
        });
        let Some(error) = refusal.map(refused) else {
            return Ok(());
        };
        self.record_unusable(&error);
        Err(error)
    }

    /// Fails if the newest data in the repository is from an abandoned history, which a restore must not take for the
    /// latest. Must be called on the snapshot runtime.
    pub(crate) async fn check_latest_is_own(
        &self,
        repository: &Repository,
        with_archive: bool,
    ) -> Result<(), Error> {
        let Some(core) = self.core() else {
            return Ok(());
        };
        let mut is_abandoned = match repository.newest_set().await?.id {
            Some(id) => is_foreign(&core, repository, id).await?,
            None => false,
        };
        if with_archive {
            let reports = core.collect_reports(&[PartitionId::META.0], false).await;
            is_abandoned |= reports.values().any(|report| report.archive_forked);
        }
        if is_abandoned {
            let text = "it holds another history of this cluster, as after a return to a disk image; to restore from that \
                        history, name a set or a time from `holdfast snapshot list`";
            return Err(Error::new(
                "restore the latest state from",
                "the repository",
                Cause::Invalid(text.to_owned()),
            ));
        }
        Ok(())
    }

    /// Like [`Snapshotter::check_lineage`], but shares the check among the partitions of a job.
    pub(super) async fn check_lineage_for_job(&self, repository: &Repository) -> Result<(), Error> {
        let turn = self.lineage.checking.try_lock().ok();
        if turn.is_none() {
            // If that check fails, each waiter makes its own. In a queue, their retry budgets would add up.
            drop(self.lineage.checking.lock().await);
        }
        let job = self.newest_job();
        let verdict = self.lineage.verdict.lock().clone();
        match verdict.filter(|verdict| verdict.job == job && verdict.at.elapsed() < VERDICT_LIFETIME) {
            Some(verdict) => verdict.refusal.map(refused).map_or(Ok(()), Err),
            None => self.check_lineage(repository).await,
        }
    }

    /// Like [`Snapshotter::check_lineage`], but makes no request if the latest check has passed, however long ago.
    pub(crate) async fn check_lineage_once(&self, repository: &Repository) -> Result<(), Error> {
        let verdict = self.lineage.verdict.lock().clone();
        if verdict.is_some_and(|verdict| verdict.refusal.is_none()) {
            return Ok(());
        }
        self.check_lineage_for_job(repository).await
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use machine::record::snapshot::JobState;

    use super::*;

    fn published(set: u64) -> Job {
        Job {
            state: JobState::Done as i32,
            with_set: true,
            set,
            manifest: Bytes::from_static(b"name"),
            ..Job::default()
        }
    }

    fn starting_anew(state: JobState) -> Job {
        let (key, value) = NEW_REPOSITORY_LABEL;
        Job {
            state: state as i32,
            with_set: true,
            labels: vec![Label {
                key: key.to_owned(),
                value: value.to_owned(),
            }],
            ..Job::default()
        }
    }

    #[test]
    fn last_set_is_expected_unless_a_running_job_starts_a_new_repository() {
        assert_eq!(expected(&[], false), Expected::Nothing);
        assert_eq!(expected(&[], true), Expected::Snapshots);
        assert_eq!(expected(&[published(1), published(2)], true), Expected::Set(2));
        let after = |state| expected(&[published(2), starting_anew(state)], true);
        assert_eq!(after(JobState::Running), Expected::NewRepository);
        assert_eq!(after(JobState::Failed), Expected::Set(2));
        assert_eq!(after(JobState::Cancelled), Expected::Set(2));
    }
}
