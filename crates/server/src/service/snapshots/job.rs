//! Jobs: begun, watched, listed, called off. A stream that ends early, or the node that serves it, stops only the telling.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use machine::outcome::RefusalKind;
use machine::record::snapshot::{self as records, Begin, Change, JobRef, Wanted};
use proto::peer::NodeReport;
use proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::PartitionId;

use super::describe::{self, Progress, Whole};
use super::{Service, convert, refusal};
use crate::core::{Core, ServerError};
use crate::service::cluster::{Answers, allocated};
use crate::snapshots::{Trouble, of_job};

/// Changes within so long are told together, but for the last.
const TOGETHER: Duration = Duration::from_millis(100);
/// Between looks at how far nodes are.
const LOOK: Duration = Duration::from_millis(250);
/// Partitions asked at a time for where their logs are.
const POINTS: usize = 64;

/// See `Snapshots.Create`.
pub(super) async fn create(
    service: &Service,
    request: v1::CreateSnapshotRequest,
) -> Result<Answers<v1::SnapshotJob>, ServerError> {
    let session = request.session;
    let begin = match service.native.is_new(session).await? {
        true => begin(service, request).await?,
        // It gets its first answer, whatever has become since of what it is about.
        false => Begin::default(),
    };
    let job = allocated(service.change(Change::Begin(begin), session).await?)?.id;
    tracing::info!(parent: &of_job(job), "a snapshot job was asked for");
    Ok(tell(service.core(), job))
}

async fn begin(service: &Service, request: v1::CreateSnapshotRequest) -> Result<Begin, ServerError> {
    let (core, here) = (service.core(), service.here()?);
    let lasts = |trouble: Option<Trouble>| trouble.is_some_and(|trouble| trouble.lasts);
    // Somebody may just have mended it.
    if lasts(here.trouble()) && lasts(here.look().await) {
        check_hope(core).await?;
    }
    let space = match request.namespace.as_str() {
        "" => None,
        name => Some(core.find_key_space(name).await?),
    };
    let mut begin = convert::begin(request, space.as_ref(), &core.map())?;
    begin.wanted = stream::iter(begin.wanted)
        .map(|wanted| as_of_now(core, wanted))
        .buffer_unordered(POINTS)
        .try_collect()
        .await?;
    Ok(begin)
}

/// Wants what was acknowledged before this was asked for: a follower may lag, and another job may have frozen the partition
/// already. Fails where no leader says in time what that is: what the other job froze would pass for it.
async fn as_of_now(core: &Core, wanted: Wanted) -> Result<Wanted, ServerError> {
    let point = core.read_index(PartitionId(wanted.partition)).await?;
    Ok(Wanted {
        min_index: wanted.min_index.max(point.index),
        ..wanted
    })
}

/// Refuses what no node could do until somebody changes something.
async fn check_hope(core: &Core) -> Result<(), ServerError> {
    let reports = core.gather(&[PartitionId::META.0], false).await;
    let able = |report: &NodeReport| report.takes_snapshots && !report.repository_trouble_lasts;
    let troubles = reports.values().map(|report| report.repository_trouble.as_str());
    match troubles.max() {
        Some(trouble) if !reports.values().any(able) => Err(refusal(RefusalKind::Stale, trouble.to_owned())),
        _ => Ok(()),
    }
}

/// See `Snapshots.WatchJob`.
pub(super) async fn watch(
    service: &Service,
    request: v1::SnapshotJobRequest,
) -> Result<Answers<v1::SnapshotJob>, ServerError> {
    let core = service.core();
    // It may have been begun elsewhere, a moment ago.
    core.read_map().await?;
    look(core, request.job)?;
    Ok(tell(core, request.job))
}

fn unknown(job: u64) -> ServerError {
    refusal(RefusalKind::NotFound, format!("snapshot job {job} is not known"))
}

fn look(core: &Core, job: u64) -> Result<Whole, ServerError> {
    let found = core.read_snapshots(|view| Whole::read(view, job))?;
    found.flatten().ok_or_else(|| unknown(job))
}

fn tell(core: &Arc<Core>, job: u64) -> Answers<v1::SnapshotJob> {
    let (out, answers) = mpsc::channel(4);
    let core = core.clone();
    tokio::spawn(async move {
        if let Err(error) = follow(&core, job, &out).await {
            let _ = out.send(Err(Status::from(error.after_write()))).await;
        }
    });
    Box::pin(ReceiverStream::new(answers))
}

/// Tells of a job until it is over, or nobody listens.
async fn follow(
    core: &Core,
    job: u64,
    out: &mpsc::Sender<Result<v1::SnapshotJob, Status>>,
) -> Result<(), ServerError> {
    let mut changed = core.snapshots_changed();
    let mut progress = Progress::new();
    let mut last = None;
    loop {
        changed.mark_unchanged();
        let whole = look(core, job)?;
        let told = whole.describe(&core.map(), &progress);
        if last.as_ref() != Some(&told) {
            if out.send(Ok(told.clone())).await.is_err() {
                return Ok(());
            }
            last = Some(told);
        }
        if whole.is_over() {
            return Ok(());
        }
        tokio::select! {
            _ = changed.changed() => {
                let over = tokio::time::timeout(TOGETHER, wait_over(core, job)).await;
                over.unwrap_or(Ok(()))?;
            }
            () = out.closed() => return Ok(()),
            () = tokio::time::sleep(LOOK), if whole.is_running() => progress = ask(core).await,
        }
    }
}

/// Reads one record at each change, where [`look`] reads one for each partition.
async fn wait_over(core: &Core, job: u64) -> Result<(), ServerError> {
    let mut changed = core.snapshots_changed();
    loop {
        let found = core.read_snapshots(|view| records::job(view, job))?;
        if found.flatten().is_none_or(|job| job.state().is_over()) || changed.changed().await.is_err() {
            return Ok(());
        }
    }
}

/// How far all attempts are.
async fn ask(core: &Core) -> Progress {
    let reports = core.gather(&[PartitionId::META.0], false).await;
    let attempts = reports.into_values().flat_map(|report| report.snapshots);
    attempts.map(|attempt| (attempt.attempt, attempt)).collect()
}

/// See `Snapshots.ListJobs`.
pub(super) async fn list(
    service: &Service,
    running_only: bool,
) -> Result<v1::ListSnapshotJobsResponse, ServerError> {
    let core = service.core();
    core.read_map().await?;
    let map = core.map();
    let jobs = core.read_snapshots(records::jobs)?.unwrap_or_default();
    let shown = jobs.iter().filter(|job| !running_only || !job.state().is_over());
    Ok(v1::ListSnapshotJobsResponse {
        jobs: shown.map(|job| describe::job(job, &map)).collect(),
    })
}

/// See `Snapshots.CancelJob`. One that is over already is told as it is.
pub(super) async fn cancel(
    service: &Service,
    request: v1::SnapshotJobRequest,
) -> Result<v1::SnapshotJob, ServerError> {
    let (core, job) = (service.core(), request.job);
    let cancel = Change::Cancel(JobRef { job });
    match service.change(cancel, request.session).await {
        Ok(_) => {}
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => core.read_map().await?,
        Err(error) => return Err(error),
    }
    let whole = look(core, job).map_err(ServerError::after_write)?;
    Ok(whole.describe(&core.map(), &Progress::new()))
}
