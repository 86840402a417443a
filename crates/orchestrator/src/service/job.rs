//! Handlers of the `Jobs` service.

use node::{KeySpace, ServerError};
use proto::v1;
use service_machine::command::{CancelJob, ClaimJob, ReportJob, SubmitJob};
use service_machine::{Change, Family};
use types::ClusterVersion;
use types::limits::{JOB_CHOSEN_RETENTION_MS, JOB_CLAIMS, JOB_GENERATED_RETENTION_MS};
use types::stored_text::reword;

use super::{Service, allocated, refused, view};
use crate::service_name;
use machine::outcome::RefusalKind;

/// The first version at which all controllers know the retention of a token, and a worker that is stopping.
const REMEMBERS_JOBS: ClusterVersion = ClusterVersion(16);

/// See `Jobs.Submit`.
pub(super) async fn submit(service: &Service, request: v1::SubmitJobRequest) -> Result<v1::Job, ServerError> {
    let space = service.space(&request.namespace, &request.name).await?;
    let retention_ms = if service.core.map().version() < REMEMBERS_JOBS {
        0
    } else if request.generated_token {
        JOB_GENERATED_RETENTION_MS
    } else {
        JOB_CHOSEN_RETENTION_MS
    };
    let submit = SubmitJob {
        retention_ms,
        token: request.token,
        data: request.data,
    };
    let submitted = service.write(&space, Change::SubmitJob(submit)).await?;
    find(service, &space, allocated(&submitted))
        .await
        .map_err(ServerError::after_write)
}

/// See `Jobs.Claim`.
pub(super) async fn claim(service: &Service, request: v1::ClaimJobRequest) -> Result<v1::Job, ServerError> {
    let space = service.space(&request.namespace, &request.name).await?;
    // Most polls find no open job, so check with a read before proposing a write.
    if view::read_service(&service.core, &space)
        .await?
        .jobs
        .is_none_or(|jobs| jobs.open == 0)
    {
        return Ok(v1::Job::default());
    }
    let claim = ClaimJob {
        worker: request.worker,
        instance: request.instance,
        ttl_ms: request.ttl_ms,
    };
    let claimed = service.write(&space, Change::ClaimJob(claim)).await?;
    match allocated(&claimed) {
        0 => Ok(v1::Job::default()),
        job => find(service, &space, job).await.map_err(ServerError::after_write),
    }
}

/// See `Jobs.Tell`.
pub(super) async fn tell(service: &Service, request: v1::TellJobRequest) -> Result<v1::Job, ServerError> {
    let space = service.space(&request.namespace, &request.name).await?;
    let report = ReportJob {
        job: request.job,
        worker: request.worker,
        state: request.state,
        ttl_ms: request.ttl_ms,
        result: request.result,
        text: request.text,
        is_stopping: request.stopping && service.core.map().version() >= REMEMBERS_JOBS,
    };
    service.write(&space, Change::ReportJob(report)).await?;
    find(service, &space, request.job)
        .await
        .map_err(ServerError::after_write)
}

/// See `Jobs.Cancel`.
pub(super) async fn cancel(service: &Service, request: v1::JobRequest) -> Result<v1::Job, ServerError> {
    let space = service.space(&request.namespace, &request.name).await?;
    let job = request.job;
    service
        .write(&space, Change::CancelJob(CancelJob { job }))
        .await?;
    find(service, &space, job).await.map_err(ServerError::after_write)
}

/// See `Jobs.Get`.
pub(super) async fn get(service: &Service, request: v1::JobRequest) -> Result<v1::Job, ServerError> {
    let space = service.space(&request.namespace, &request.name).await?;
    find(service, &space, request.job).await
}

async fn find(service: &Service, space: &KeySpace, job: u64) -> Result<v1::Job, ServerError> {
    let found = match view::read_record(&service.core, space, Family::Job.key(job)).await? {
        Some(found) => Some(found),
        None => view::read_record(&service.core, space, Family::RememberedJob.key(job)).await?,
    };
    found.map(reword_job).ok_or_else(|| {
        let (_, name) = service_name(space);
        let text = format!("service {name} has no job {job}; it may have been garbage-collected");
        refused(RefusalKind::NotFound, text)
    })
}

/// Rewords the text that the state machine gives a job that ran out of claims. Any other text comes from a
/// worker and is returned as it is.
fn reword_job(mut job: v1::Job) -> v1::Job {
    if job.claims >= JOB_CLAIMS && job.text.starts_with(&format!("{} workers ", job.claims)) {
        job.text = reword(&job.text).into_owned();
    }
    job
}

/// See `Jobs.List`.
pub(super) async fn list(
    service: &Service,
    request: v1::ServiceRequest,
) -> Result<v1::ListJobsResponse, ServerError> {
    let space = service.space(&request.namespace, &request.name).await?;
    let jobs = view::read_family(&service.core, &space, Family::Job).await?;
    let jobs = jobs.into_iter().map(reword_job).collect();
    Ok(v1::ListJobsResponse { jobs })
}
