//! RPCs that create, watch, list and cancel snapshot jobs. A job continues if its stream ends or the serving
//! node fails.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use machine::outcome::RefusalKind;
use machine::record::snapshot::{self as records, Begin, Change, JobRef, RequestedPartition};
use node::meta::allocated;
use node::rpc::RpcStream;
use node::{Core, ServerError};
use proto::peer::NodeReport;
use proto::v1;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::PartitionId;

use super::describe;
use super::describe::{JobDetails, Progress};
use super::{Service, convert, refusal};
use crate::quorum::without_quorum;
use crate::snapshotter::{RepositoryFailure, has_new_repository_label, job_span};

/// Changes within this window are sent as one update. The final update is sent immediately.
const COALESCE_WINDOW: Duration = Duration::from_millis(100);
/// Interval between polls of the nodes' progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Concurrent ReadIndex requests when a job is created.
const READ_INDEX_CONCURRENCY: usize = 64;
/// Time without a ReadIndex after which the nodes are asked whether the partition can have a quorum.
const READ_INDEX_WAIT: Duration = Duration::from_secs(1);

/// See `Snapshots.Create`.
pub(super) async fn create(
    service: &Service,
    request: v1::CreateSnapshotRequest,
) -> Result<RpcStream<v1::SnapshotJob>, ServerError> {
    let session = request.session;
    let begin = if service.meta.is_new(session).await? {
        begin(service, request).await?
    } else {
        // This is a retry. The session returns the first response, even if the request is no longer valid.
        Begin::default()
    };
    let job = allocated(service.change(Change::Begin(begin), session).await?)?.id;
    tracing::info!(parent: &job_span(job), "started requested snapshot job");
    crate::spans::link_request(service.core(), job);
    Ok(job_stream(service, job))
}

async fn begin(service: &Service, request: v1::CreateSnapshotRequest) -> Result<Begin, ServerError> {
    let core = service.core();
    let snapshotter = service.require_snapshotter()?;
    // Slots may have moved, also to a new partition.
    core.read_map().await?;
    let space = match request.namespace.as_str() {
        "" => None,
        name => Some(core.find_key_space(name).await?),
    };
    let mut begin = convert::begin(request, space.as_ref(), &core.map())?;
    let is_permanent = |failure: Option<RepositoryFailure>| failure.is_some_and(|failure| failure.permanent);
    // Probe again before rejecting, in case an operator has just fixed the repository.
    if !has_new_repository_label(&begin.labels)
        && is_permanent(snapshotter.last_failure())
        && is_permanent(snapshotter.probe_repository().await)
    {
        check_repository_usable(core).await?;
    }
    add_read_indexes(core, &mut begin).await?;
    Ok(begin)
}

/// Gives each partition of a job its ReadIndex, or lists it as having no quorum. An election is awaited.
async fn add_read_indexes(core: &Core, begin: &mut Begin) -> Result<(), ServerError> {
    let deadline = Instant::now() + READ_INDEX_WAIT;
    let try_briefly = |requested| async move {
        let confirmed = timeout_at(deadline, with_read_index(core, requested)).await;
        confirmed.ok().and_then(Result::ok).ok_or(requested)
    };
    let tries = stream::iter(std::mem::take(&mut begin.partitions)).map(try_briefly);
    let tries: Vec<_> = tries.buffer_unordered(READ_INDEX_CONCURRENCY).collect().await;
    let mut slow = Vec::new();
    for tried in tries {
        match tried {
            Ok(confirmed) => begin.partitions.push(confirmed),
            Err(requested) => slow.push(requested),
        }
    }
    let suspects: Vec<u32> = slow.iter().map(|requested| requested.partition).collect();
    let lost = without_quorum(core, &suspects).await;
    // A job that could take nothing is rejected instead.
    if !begin.partitions.is_empty() || lost.len() < slow.len() {
        let skipped = slow.extract_if(.., |requested| lost.contains(&PartitionId(requested.partition)));
        begin.partitions.extend(skipped);
        begin.without_quorum = lost.iter().map(|id| id.0).collect();
    }
    let confirmed: Vec<_> = stream::iter(slow)
        .map(|requested| with_read_index(core, requested))
        .buffer_unordered(READ_INDEX_CONCURRENCY)
        .try_collect()
        .await?;
    begin.partitions.extend(confirmed);
    Ok(())
}

/// Raises the minimum index to the partition's ReadIndex, so that the snapshot contains every write
/// acknowledged before the request. Otherwise a lagging follower, or a copy that another job has already
/// frozen, could satisfy it. For the same reason, this fails if no leader provides the index in time.
async fn with_read_index(
    core: &Core,
    requested: RequestedPartition,
) -> Result<RequestedPartition, ServerError> {
    let read_index = core.read_index(PartitionId(requested.partition)).await?;
    Ok(RequestedPartition {
        min_index: requested.min_index.max(read_index.index),
        ..requested
    })
}

/// Rejects the job if every node either has no repository or reports a permanent repository failure.
async fn check_repository_usable(core: &Core) -> Result<(), ServerError> {
    let reports = core.collect_reports(&[PartitionId::META.0], false).await;
    let is_usable = |report: &NodeReport| report.takes_snapshots && !report.repository_trouble_lasts;
    let errors = reports.values().map(|report| report.repository_trouble.as_str());
    match errors.max() {
        Some(failure) if !reports.values().any(is_usable) => {
            Err(refusal(RefusalKind::Stale, failure.to_owned()))
        }
        _ => Ok(()),
    }
}

/// See `Snapshots.WatchJob`.
pub(super) async fn watch(
    service: &Service,
    request: v1::SnapshotJobRequest,
) -> Result<RpcStream<v1::SnapshotJob>, ServerError> {
    let core = service.core();
    // Catch up first: the job may just have been created through another node.
    core.read_map().await?;
    read_job(core, request.job)?;
    Ok(job_stream(service, request.job))
}

fn job_not_found(job: u64) -> ServerError {
    refusal(RefusalKind::NotFound, format!("snapshot job {job} not found"))
}

fn read_job(core: &Core, job: u64) -> Result<JobDetails, ServerError> {
    let found = core.read_meta(|view| JobDetails::read(view, job))?;
    found.flatten().ok_or_else(|| job_not_found(job))
}

fn job_stream(service: &Service, job: u64) -> RpcStream<v1::SnapshotJob> {
    let (out, updates) = mpsc::channel(4);
    let core = service.core().clone();
    let changed = service.shared.records_changed.subscribe();
    tokio::spawn(async move {
        if let Err(error) = send_updates(&core, changed, job, &out).await {
            let _ = out.send(Err(Status::from(error.after_write()))).await;
        }
    });
    Box::pin(ReceiverStream::new(updates))
}

/// Sends updates until the job ends or the client disconnects.
async fn send_updates(
    core: &Core,
    mut changed: watch::Receiver<()>,
    job: u64,
    out: &mpsc::Sender<Result<v1::SnapshotJob, Status>>,
) -> Result<(), ServerError> {
    let mut progress = Progress::new();
    let mut repository_errors = BTreeMap::<u64, String>::new();
    let mut last = None;
    loop {
        changed.mark_unchanged();
        let details = read_job(core, job)?;
        let mut update = details.describe(&core.map(), &progress);
        // An attempt retries for minutes before it fails. Show what is delaying it.
        for task in update
            .tasks
            .iter_mut()
            .filter(|task| task.state == "running" && task.error.is_empty())
        {
            task.error = repository_errors.get(&task.node).cloned().unwrap_or_default();
        }
        if last.as_ref() != Some(&update) {
            if out.send(Ok(update.clone())).await.is_err() {
                return Ok(());
            }
            last = Some(update);
        }
        if details.is_terminal() {
            return Ok(());
        }
        tokio::select! {
            _ = changed.changed() => {
                let ended = tokio::time::timeout(COALESCE_WINDOW, wait_until_terminal(core, changed.clone(), job)).await;
                ended.unwrap_or(Ok(()))?;
            }
            () = out.closed() => return Ok(()),
            () = tokio::time::sleep(PROGRESS_INTERVAL), if details.is_running() => {
                (progress, repository_errors) = gather_progress(core).await;
            }
        }
    }
}

/// Waits until the job ends. Reads one record per change, whereas [`read_job`] reads one per partition.
async fn wait_until_terminal(
    core: &Core,
    mut changed: watch::Receiver<()>,
    job: u64,
) -> Result<(), ServerError> {
    loop {
        let found = core.read_meta(|view| records::job(view, job))?;
        if found.flatten().is_none_or(|job| job.state().is_terminal()) || changed.changed().await.is_err() {
            return Ok(());
        }
    }
}

/// Collects the progress of all attempts, and each node's repository error.
async fn gather_progress(core: &Core) -> (Progress, BTreeMap<u64, String>) {
    let mut progress = Progress::new();
    let mut errors = BTreeMap::new();
    for (node, report) in core.collect_reports(&[PartitionId::META.0], false).await {
        progress.extend(
            report
                .snapshots
                .into_iter()
                .map(|attempt| (attempt.attempt, attempt)),
        );
        errors.insert(node.0, report.repository_trouble);
    }
    (progress, errors)
}

/// See `Snapshots.ListJobs`.
pub(super) async fn list(
    service: &Service,
    running_only: bool,
) -> Result<v1::ListSnapshotJobsResponse, ServerError> {
    let core = service.core();
    core.read_map().await?;
    let map = core.map();
    let jobs = core.read_meta(records::jobs)?.unwrap_or_default();
    let shown = jobs
        .iter()
        .filter(|job| !running_only || !job.state().is_terminal());
    Ok(v1::ListSnapshotJobsResponse {
        jobs: shown.map(|job| describe::job(job, &map)).collect(),
    })
}

/// See `Snapshots.CancelJob`. A job that has already ended is returned unchanged.
pub(super) async fn cancel(
    service: &Service,
    request: v1::SnapshotJobRequest,
) -> Result<v1::SnapshotJob, ServerError> {
    let core = service.core();
    let job = request.job;
    let cancel = Change::Cancel(JobRef { job });
    match service.change(cancel, request.session).await {
        Ok(_) => {}
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => core.read_map().await?,
        Err(error) => return Err(error),
    }
    let details = read_job(core, job).map_err(ServerError::after_write)?;
    Ok(details.describe(&core.map(), &Progress::new()))
}
