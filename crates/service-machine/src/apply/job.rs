//! The job queue of a service. Jobs change often, so these commands do not invalidate the owner's plans.
//!
//! Do not reword the failure text in `claim_job`: job records store it (see [`mod@machine::apply`]).

use prost::Message;
use types::limits;

use super::{Edit, allocated, check_size, require_found, truncate_text};
use crate::command::{CancelJob, ClaimJob, ReportJob, SubmitJob};
use crate::record::{Token, job_expiry, remembered_token, token};
use crate::{Family, Job, JobState, read};
use machine::apply::{CommandError, refusal};
use machine::outcome::{CommandResult, RefusalKind};

/// What the keys and headers of a remembered job's three records count, in bytes.
const REMEMBERED_OVERHEAD_BYTES: usize = 256;
/// Number of remembered jobs that a submission deletes. Deleting more than it adds keeps up with any rate.
const FORGOTTEN_PER_SUBMISSION: usize = 4;

fn remembered_size(job: &Job) -> u64 {
    (job.encoded_len() + job.token.len() + REMEMBERED_OVERHEAD_BYTES) as u64
}

impl Edit<'_, '_> {
    pub(super) fn submit_job(&mut self, request: &SubmitJob) -> Result<CommandResult, CommandError> {
        check_size("job data", request.data.len(), limits::JOB_BYTES)?;
        check_size("token", request.token.len(), limits::SERVICE_TEXT_BYTES)?;
        let is_named = !request.token.is_empty();
        if is_named
            && let Some(current) = read::job_by_token(&self.context.overlay, self.space, &request.token)?
        {
            return Ok(allocated(current, 0));
        }
        if self.service.jobs.open >= limits::JOBS_OPEN {
            let text = format!(
                "job queue is full: the limit is {} unfinished jobs",
                limits::JOBS_OPEN
            );
            return Err(refusal(RefusalKind::LimitReached, text).into());
        }
        let has_forgotten = self.forget_expired_jobs()?;
        if is_named && !has_forgotten && self.service.jobs.remembered_bytes >= limits::JOBS_REMEMBERED_BYTES {
            let text = format!(
                "the finished jobs that are remembered for their tokens have reached the limit of {} bytes; retry later",
                limits::JOBS_REMEMBERED_BYTES
            );
            return Err(refusal(RefusalKind::LimitReached, text).into());
        }
        self.service.jobs.open += 1;
        self.service.last.job += 1;
        let id = self.service.last.job;
        if is_named {
            self.put(token(&request.token), &Token { job: id });
        }
        let job = Job {
            id,
            token: request.token.clone(),
            data: request.data.clone(),
            retention_ms: request.retention_ms,
            submitted_wall_ms: self.context.state.wall_ms,
            ..Job::default()
        };
        self.put(Family::Job.key(id), &job);
        Ok(allocated(id, 0))
    }

    pub(super) fn claim_job(&mut self, request: &ClaimJob) -> Result<CommandResult, CommandError> {
        if request.worker.is_empty() || request.ttl_ms == 0 {
            let text = "claiming a job requires a worker name and a TTL greater than 0";
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        check_size("worker", request.worker.len(), limits::SERVICE_TEXT_BYTES)?;
        let now_ms = self.context.clock_ms();
        let mut open = read::jobs(&self.context.overlay, self.space)?;
        open.retain(|job| !job.state().is_terminal());
        let is_held = |job: &&Job| job.state() == JobState::Claimed && job.until_ms > now_ms;
        if let Some(held) = open
            .iter()
            .filter(is_held)
            .find(|job| job.worker == request.worker)
        {
            return Ok(allocated(held.id, 0));
        }
        for job in open.into_iter().filter(|job| !is_held(&job)) {
            let claims = job.claims - u32::from(job.is_stopping);
            if claims >= limits::JOB_CLAIMS {
                let text = format!("{} workers were not heard of again", job.claims);
                self.end_job(job, JobState::Failed, &text)?;
                continue;
            }
            let id = job.id;
            self.set_instance_job(job.instance, id, 0)?;
            self.set_instance_job(request.instance, 0, id)?;
            let claimed = Job {
                state: JobState::Claimed as i32,
                worker: request.worker.clone(),
                instance: request.instance,
                until_ms: now_ms.saturating_add(request.ttl_ms),
                claims: claims + 1,
                is_stopping: false,
                ..job
            };
            self.put(Family::Job.key(id), &claimed);
            return Ok(allocated(id, 0));
        }
        Ok(allocated(0, 0))
    }

    pub(super) fn report_job(&mut self, request: &ReportJob) -> Result<CommandResult, CommandError> {
        check_size("job result", request.result.len(), limits::JOB_BYTES)?;
        let job = self.job(request.job)?;
        let current = job.state();
        let next = request.state();
        let is_claimant = job.worker == request.worker;
        if is_claimant && current.is_terminal() && current == next {
            // A retry of the report that ended the job.
            return Ok(allocated(job.id, 0));
        }
        if !is_claimant || current != JobState::Claimed {
            let text = format!(
                "job {} is not claimed by worker {} (job state: {current:?})",
                job.id, request.worker
            );
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        match next {
            JobState::Claimed => {
                let until_ms = self.context.clock_ms().saturating_add(request.ttl_ms);
                let is_stopping = request.is_stopping;
                self.put(
                    Family::Job.key(job.id),
                    &Job {
                        until_ms,
                        is_stopping,
                        ..job
                    },
                );
            }
            JobState::Done | JobState::Failed => {
                let result = request.result.clone();
                self.end_job(Job { result, ..job }, next, &request.text)?;
            }
            JobState::Waiting | JobState::Cancelled => {
                let text = format!("reported job state must be Claimed, Done or Failed, got {next:?}");
                return Err(refusal(RefusalKind::Invalid, text).into());
            }
        }
        Ok(allocated(request.job, 0))
    }

    pub(super) fn cancel_job(&mut self, request: &CancelJob) -> Result<CommandResult, CommandError> {
        let job = self.job(request.job)?;
        match job.state() {
            JobState::Waiting | JobState::Claimed => self.end_job(job, JobState::Cancelled, "")?,
            JobState::Cancelled => {}
            state @ (JobState::Done | JobState::Failed) => {
                let text = format!(
                    "cannot cancel job {}: it has already finished ({state:?})",
                    job.id
                );
                return Err(refusal(RefusalKind::Stale, text).into());
            }
        }
        Ok(allocated(request.job, 0))
    }

    fn job(&self, id: u64) -> Result<Job, CommandError> {
        require_found("job", id, read::job(&self.context.overlay, self.space, id))
    }

    /// Ends a job, and evicts the oldest finished job if too many are retained.
    fn end_job(&mut self, job: Job, state: JobState, text: &str) -> Result<(), CommandError> {
        let id = job.id;
        self.set_instance_job(job.instance, id, 0)?;
        let until_ms = match job.retention_ms {
            0 => job.until_ms,
            retention_ms => self.context.clock_ms().saturating_add(retention_ms),
        };
        let ended = Job {
            until_ms,
            state: state as i32,
            text: truncate_text(text),
            ended_wall_ms: self.context.state.wall_ms,
            ..job
        };
        self.put(Family::Job.key(id), &ended);
        self.service.jobs.open -= 1;
        self.service.jobs.finished.push(id);
        if self.service.jobs.finished.len() > limits::JOBS_FINISHED {
            let old = self.service.jobs.finished.remove(0);
            let evicted = self.job(old)?;
            self.remove(Family::Job.key(old));
            if !evicted.token.is_empty() {
                self.remove(token(&evicted.token));
                self.remember_job(&evicted);
            }
        }
        Ok(())
    }

    /// Keeps an evicted job and its token for the rest of its retention.
    fn remember_job(&mut self, job: &Job) {
        if job.retention_ms == 0 || job.until_ms <= self.context.clock_ms() {
            return;
        }
        let entry = Token { job: job.id };
        self.put(Family::RememberedJob.key(job.id), job);
        self.put(remembered_token(&job.token), &entry);
        self.put(job_expiry(job.until_ms, job.id), &entry);
        self.service.jobs.remembered_bytes += remembered_size(job);
    }

    /// Deletes some remembered jobs whose retention has ended. Returns whether there were any.
    fn forget_expired_jobs(&mut self) -> Result<bool, CommandError> {
        if self.service.jobs.remembered_bytes == 0 {
            return Ok(false);
        }
        let clock_ms = self.context.clock_ms();
        let expired = read::expired_jobs(
            &self.context.overlay,
            self.space,
            clock_ms,
            FORGOTTEN_PER_SUBMISSION,
        )?;
        for &id in &expired {
            let job = self.job(id)?;
            self.remove(Family::RememberedJob.key(id));
            self.remove(remembered_token(&job.token));
            self.remove(job_expiry(job.until_ms, id));
            self.service.jobs.remembered_bytes -= remembered_size(&job);
        }
        Ok(!expired.is_empty())
    }

    /// Sets an instance's current job to `after`. Clearing it (`after` is 0) happens only if it is still
    /// `before`.
    fn set_instance_job(&mut self, instance: u64, before: u64, after: u64) -> Result<(), CommandError> {
        let current = read::instance(&self.context.overlay, self.space, instance)?;
        if let Some(mut current) = current.filter(|current| current.job == before || after != 0) {
            current.job = after;
            self.put(Family::Instance.key(instance), &current);
        }
        Ok(())
    }
}
