//! The methods for `holdfast.v1.Snapshots`.

use crate::error::{Error, ErrorKind};
use crate::pinning::PinnedChannel;
use crate::stream::ResponseStream;
use crate::stream::snapshots::{PruneRequest, RestoreRequest, SnapshotJobWatch, VerifyRequest};
use crate::{Client, v1};
use holdfast_api::id::{PartitionId, SnapshotJobId, SnapshotSetId};
use holdfast_api::v1::snapshots_client::SnapshotsClient;
use std::collections::BTreeMap;

type Stub = SnapshotsClient<PinnedChannel>;

/// The state of a snapshot job after each change, until the job ends.
pub type SnapshotJobStream = ResponseStream<v1::SnapshotJob>;
/// The results of [`Client::verify_snapshot_set`], one per partition, in order of completion.
pub type VerifyStream = ResponseStream<v1::VerifiedSnapshot>;
/// The progress of [`Client::restore_namespace`].
pub type NamespaceRestoreStream = ResponseStream<v1::NamespaceRestore>;
/// The progress of [`Client::prune_snapshots`]. Each message reports what was deleted since the previous one.
pub type PruneStream = ResponseStream<v1::PrunedSnapshots>;

/// The options for [`Client::create_snapshot`]. The default takes a snapshot of all partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewSnapshot {
    /// The partitions to snapshot. Empty selects the partition of `namespace`, or all if that is empty too.
    pub partitions: Vec<PartitionId>,
    /// A namespace that the snapshot must cover. Optional.
    pub namespace: String,
    /// The minimum log index that each partition's snapshot must include. A snapshot always includes every
    /// write acknowledged before the call.
    pub min_log_index: u64,
    /// Like `min_log_index`, for individual partitions. The higher value applies.
    pub min_log_indexes: BTreeMap<PartitionId, u64>,
    /// Labels for the job and its set. At most 16.
    pub labels: BTreeMap<String, String>,
}

impl Client {
    /// Starts a snapshot job and streams its state. The first message has the job's ID. The last has a
    /// nonzero `ended_ms` and the final `state`: a failed job is reported there, not as an error. The job
    /// continues if the stream is dropped. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` for an unknown partition or namespace; `Invalid` for invalid labels or a namespace outside
    /// `partitions`; `Refused` if no node can use the repository; `Retry` if 16 jobs are running.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use holdfast_client::NewSnapshot;
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let mut updates = client.create_snapshot(NewSnapshot::default()).await?;
    /// while let Some(job) = updates.next().await? {
    ///     match job.state.as_str() {
    ///         "done" => println!("published set {}", job.set),
    ///         state => println!("{state}: {} of {} partitions", job.partitions_done, job.partitions),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn create_snapshot(&self, options: NewSnapshot) -> Result<SnapshotJobStream, Error> {
        let session = self.dedicated_session().await?;
        let minima = options.min_log_indexes.into_iter();
        let request = v1::CreateSnapshotRequest {
            partitions: options.partitions.iter().map(|partition| partition.0).collect(),
            namespace: options.namespace,
            min_log_index: options.min_log_index,
            labels: options.labels,
            session,
            min_log_indexes: minima.map(|(partition, index)| (partition.0, index)).collect(),
        };
        ResponseStream::start(self.clone(), SnapshotJobWatch::Create(request)).await
    }

    /// Streams the current state of a snapshot job, then each change until it ends. Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if the job does not exist or is no longer retained.
    pub async fn watch_snapshot_job(&self, job: SnapshotJobId) -> Result<SnapshotJobStream, Error> {
        let watch = SnapshotJobWatch::Watch {
            job: job.0,
            finished: false,
        };
        ResponseStream::start(self.clone(), watch).await
    }

    /// Lists the retained snapshot jobs (at most 64), oldest first and without their tasks. Read-only.
    pub async fn snapshot_jobs(&self, running_only: bool) -> Result<Vec<v1::SnapshotJob>, Error> {
        let message = v1::ListSnapshotJobsRequest { running_only };
        let response = read!(self, "Snapshots.ListJobs", list_jobs, message)?;
        Ok(response.jobs)
    }

    /// Cancels a snapshot job and returns it. Partition snapshots that it has already published are kept. A
    /// job that can no longer be cancelled is returned unchanged. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the job does not exist or is no longer retained.
    pub async fn cancel_snapshot_job(&self, job: SnapshotJobId) -> Result<v1::SnapshotJob, Error> {
        write!(self, "Snapshots.CancelJob", cancel_job, |session| {
            v1::SnapshotJobRequest { job: job.0, session }
        })
    }

    /// Lists all snapshot sets, oldest first, with the URL of the repository. Partition snapshots are only
    /// summarized; [`Client::snapshot_set`] returns their details. Read-only.
    pub async fn snapshot_sets(&self) -> Result<v1::ListSnapshotSetsResponse, Error> {
        let plan = self.plan_for_repository("Snapshots.ListSets");
        let send = |mut stub: Stub, request| async move { stub.list_sets(request).await };
        self.unary(plan, v1::ListSnapshotSetsRequest {}, send).await
    }

    /// Returns one snapshot set with the details of its partitions. `None` selects the latest readable set.
    /// Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if the set does not exist.
    pub async fn snapshot_set(&self, set: Option<SnapshotSetId>) -> Result<v1::SnapshotSet, Error> {
        let plan = self.plan_for_repository("Snapshots.GetSet");
        let send = |mut stub: Stub, request| async move { stub.get_set(request).await };
        let message = v1::SnapshotSetRequest {
            set: set.unwrap_or_default().0,
        };
        self.unary(plan, message, send).await
    }

    /// Pins or unpins a snapshot set and returns it. A pinned set is exempt from retention. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the set does not exist.
    pub async fn pin_snapshot_set(&self, set: SnapshotSetId, pinned: bool) -> Result<v1::SnapshotSet, Error> {
        let guard = self.begin_write().await?;
        let plan = self.plan_for_repository("Snapshots.PinSet");
        let send = |mut stub: Stub, request| async move { stub.pin_set(request).await };
        let message = v1::PinSnapshotSetRequest {
            set: set.0,
            pinned,
            session: guard.session(),
        };
        let outcome = self.unary(plan, message, send).await;
        guard.finish(outcome)
    }

    /// Deletes the sets that retention does not keep, then the files that nothing references. A dry run only
    /// reports the sets; use its last message, because a reconnect repeats the report.
    ///
    /// Idempotent. Deletions that were not reported before a connection broke are not reported later.
    pub async fn prune_snapshots(&self, dry_run: bool) -> Result<PruneStream, Error> {
        ResponseStream::start(self.clone(), PruneRequest(v1::PruneSnapshotsRequest { dry_run })).await
    }

    /// Verifies a snapshot set: downloads its files, checks their checksums, opens the data and compares the
    /// state hash. Streams one result per partition; corruption is a result, not an error. After a reconnect,
    /// the stream continues with the remaining partitions. Read-only.
    ///
    /// An empty `partitions` selects all partitions of the set. A `sample_percent` from 1 to 99 checks only
    /// that share of the files and does not open the data; 0 and 100 verify everything.
    ///
    /// # Errors
    ///
    /// `NotFound` if the set or one of `partitions` does not exist; `Invalid` if `sample_percent` exceeds 100;
    /// `Corrupt` if the set lists no partitions.
    pub async fn verify_snapshot_set(
        &self,
        set: SnapshotSetId,
        partitions: &[PartitionId],
        sample_percent: u32,
    ) -> Result<VerifyStream, Error> {
        let mut remaining: Vec<u32> = partitions.iter().map(|partition| partition.0).collect();
        if remaining.is_empty() {
            // List the partitions explicitly, so that a broken stream can resume with the remaining ones.
            let found = self.snapshot_set(Some(set)).await?;
            remaining.extend(found.partitions.iter().map(|snapshot| snapshot.partition));
            if remaining.is_empty() {
                let message = format!("snapshot set {set} lists no partitions: {}", found.damage);
                return Err(Error::new(ErrorKind::Corrupt, "Snapshots.Verify", message));
            }
        }
        let request = v1::VerifySnapshotRequest {
            set: set.0,
            partitions: remaining,
            sample_percent,
        };
        ResponseStream::start(self.clone(), VerifyRequest(request)).await
    }

    /// Restores a namespace or a service from a snapshot set under a new name, and streams progress. The last
    /// message has the state `done`; a dry run sends only one message. Dropping the stream aborts the
    /// restore.
    ///
    /// The client retries opening the stream, which is safe because a repeated request supersedes an
    /// unfinished restore. It does not reconnect a broken stream, because the restore may have completed.
    /// Calling this method again, or [`ResponseStream::next`] after an error, starts from scratch.
    ///
    /// # Errors
    ///
    /// `Invalid` for an invalid name or an ambiguous cluster; `NotFound` if the set or the source does not
    /// exist; `Refused` if the target is not empty or the node lacks disk space; `Unknown` if the stream
    /// breaks.
    pub async fn restore_namespace(
        &self,
        request: v1::RestoreNamespaceRequest,
    ) -> Result<NamespaceRestoreStream, Error> {
        let finished = false;
        ResponseStream::start(self.clone(), RestoreRequest { request, finished }).await
    }

    /// Lists the cluster's snapshot schedule, if any, followed by those of namespaces. Read-only.
    pub async fn snapshot_schedules(&self) -> Result<Vec<v1::SnapshotSchedule>, Error> {
        let message = v1::ListSnapshotSchedulesRequest {};
        let response = read!(self, "Snapshots.ListSchedules", list_schedules, message)?;
        Ok(response.schedules)
    }

    /// Creates or replaces the snapshot schedule of `schedule.namespace`, or of the cluster if that is empty.
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` for an unknown namespace; `Invalid` for an invalid interval or window.
    pub async fn set_snapshot_schedule(
        &self,
        schedule: v1::SnapshotSchedule,
    ) -> Result<v1::SnapshotSchedule, Error> {
        self.change_schedule(schedule, false).await
    }

    /// Removes the snapshot schedule of a namespace, or of the cluster if `namespace` is empty. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` for an unknown namespace.
    pub async fn remove_snapshot_schedule(&self, namespace: &str) -> Result<(), Error> {
        let schedule = v1::SnapshotSchedule {
            namespace: namespace.to_owned(),
            ..Default::default()
        };
        self.change_schedule(schedule, true).await.map(drop)
    }

    /// Lists the times to which the sets and the log archive can restore the cluster. Read-only.
    pub async fn restorable_times(&self) -> Result<v1::RestorableTimes, Error> {
        let plan = self.plan_for_repository("Snapshots.ListRestorableTimes");
        let send = |mut stub: Stub, request| async move { stub.list_restorable_times(request).await };
        self.unary(plan, v1::ListRestorableTimesRequest {}, send).await
    }

    /// Returns the cluster-wide limits on snapshot concurrency. Read-only.
    pub async fn snapshot_limits(&self) -> Result<v1::SnapshotLimits, Error> {
        let message = v1::GetSnapshotLimitsRequest {};
        read!(self, "Snapshots.GetLimits", get_limits, message)
    }

    /// Replaces the limits on snapshot concurrency and returns the effective values. Snapshots in progress
    /// are not interrupted. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Invalid` if a value is out of range.
    pub async fn set_snapshot_limits(&self, limits: v1::SnapshotLimits) -> Result<v1::SnapshotLimits, Error> {
        write!(self, "Snapshots.SetLimits", set_limits, |session| {
            v1::SetSnapshotLimitsRequest {
                limits: Some(limits),
                session,
            }
        })
    }

    async fn change_schedule(
        &self,
        schedule: v1::SnapshotSchedule,
        remove: bool,
    ) -> Result<v1::SnapshotSchedule, Error> {
        write!(self, "Snapshots.SetSchedule", set_schedule, |session| {
            v1::SetSnapshotScheduleRequest {
                schedule: Some(schedule.clone()),
                session,
                remove,
            }
        })
    }
}
