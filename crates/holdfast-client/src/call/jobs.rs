//! The methods for `holdfast.v1.Jobs`. They use no session: the token, worker or target state in a request
//! makes it idempotent.

use std::hash::{BuildHasher, RandomState};

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};
use holdfast_api::v1::jobs_client::JobsClient;

type Stub = JobsClient<PinnedChannel>;

impl Client {
    /// Enqueues a job for the service's workers, or returns the job with the same `token` from the last 24 hours.
    ///
    /// Idempotent. An empty token is replaced by a random one, so that the client's retries enqueue one job.
    ///
    /// # Errors
    ///
    /// `Invalid` if `token` exceeds 512 bytes or `data` exceeds 4,096; `Retry` if 1,000 jobs are unfinished.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use holdfast_client::ServiceName;
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let resize = ServiceName::new("pictures", "resize");
    /// let job = client.submit_job(&resize, "upload-4711", "cat.png").await?;
    /// println!("submitted job {}", job.id);
    /// # Ok(()) }
    /// ```
    pub async fn submit_job(&self, service: &ServiceName, token: &str, data: &str) -> Result<v1::Job, Error> {
        let message = v1::SubmitJobRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            token: if token.is_empty() {
                random_token()
            } else {
                token.to_owned()
            },
            data: data.to_owned(),
            generated_token: token.is_empty(),
        };
        read!(self, "Jobs.Submit", submit, message)
    }

    /// Returns the job that `worker` already holds, or else claims the oldest available one for `ttl_ms`
    /// milliseconds. Returns `None` if there is none. `instance` is the ID of the instance that runs the
    /// worker, or 0. Renew the claim with [`Client::report_job`]. Idempotent.
    ///
    /// # Errors
    ///
    /// `Invalid` for an invalid `worker` or a `ttl_ms` of 0, unless the queue is empty.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use holdfast_client::{ServiceName, v1};
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let resize = ServiceName::new("pictures", "resize");
    /// while let Some(job) = client.claim_job(&resize, "worker-1", 0, 30_000).await? {
    ///     println!("processing {}", job.data);
    ///     let report = v1::TellJobRequest {
    ///         namespace: resize.namespace.clone(),
    ///         name: resize.name.clone(),
    ///         job: job.id,
    ///         worker: "worker-1".to_owned(),
    ///         state: v1::JobState::JobDone.into(),
    ///         ..Default::default()
    ///     };
    ///     client.report_job(report).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn claim_job(
        &self,
        service: &ServiceName,
        worker: &str,
        instance: u64,
        ttl_ms: u64,
    ) -> Result<Option<v1::Job>, Error> {
        let message = v1::ClaimJobRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            worker: worker.to_owned(),
            instance,
            ttl_ms,
        };
        let job = read!(self, "Jobs.Claim", claim, message)?;
        Ok((job.id != 0).then_some(job))
    }

    /// Renews the worker's claim (state `JobClaimed`) or records the job's result (`JobDone` or `JobFailed`).
    /// Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` if another worker holds the claim, or the job was cancelled or has ended in another state;
    /// `Invalid` for any other `state` or a `result` above 4,096 bytes.
    #[doc(alias("renew_job", "complete_job", "fail_job"))]
    pub async fn report_job(&self, message: v1::TellJobRequest) -> Result<v1::Job, Error> {
        read!(self, "Jobs.Tell", tell, message)
    }

    /// Cancels a waiting or claimed job. The worker finds out at its next report. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` if the job is done or has failed.
    pub async fn cancel_job(&self, service: &ServiceName, job: u64) -> Result<v1::Job, Error> {
        read!(self, "Jobs.Cancel", cancel, request(service, job))
    }

    /// Returns one job. Read-only.
    pub async fn job(&self, service: &ServiceName, job: u64) -> Result<v1::Job, Error> {
        read!(self, "Jobs.Get", get, request(service, job))
    }

    /// Lists a service's unfinished jobs and its last 100 finished ones, in order of submission. Read-only.
    pub async fn jobs(&self, service: &ServiceName) -> Result<Vec<v1::Job>, Error> {
        let response = read!(self, "Jobs.List", list, service.to_request())?;
        Ok(response.jobs)
    }
}

pub(super) fn random_token() -> String {
    let random = RandomState::new();
    format!("{:016x}{:016x}", random.hash_one(0), random.hash_one(1))
}

fn request(service: &ServiceName, job: u64) -> v1::JobRequest {
    v1::JobRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        job,
    }
}
