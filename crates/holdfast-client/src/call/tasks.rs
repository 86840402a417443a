//! The methods for `holdfast.v1.Tasks`. They use no session: a token or a target state makes each request idempotent.

use super::jobs::random_token;
use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};
use holdfast_api::v1::tasks_client::TasksClient;

type Stub = TasksClient<PinnedChannel>;

impl Client {
    /// Commits a run of a task, or returns the retained one with the same `token`. An empty token is replaced by a random
    /// one, so that the client's retries start one run.
    ///
    /// # Errors
    ///
    /// `Refused` if the service is no task, or is paused; `Retry` if 64 runs are open.
    pub async fn start_run(&self, task: &ServiceName, token: &str) -> Result<v1::Run, Error> {
        let message = v1::StartRunRequest {
            namespace: task.namespace.clone(),
            name: task.name.clone(),
            token: if token.is_empty() {
                random_token()
            } else {
                token.to_owned()
            },
        };
        read!(self, "Tasks.Start", start, message)
    }

    /// Stops a run. `confirm_stopped` declares that an attempt on an unreachable host no longer runs. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` if the run has succeeded or failed.
    pub async fn cancel_run(
        &self,
        task: &ServiceName,
        run: u64,
        confirm_stopped: bool,
    ) -> Result<v1::Run, Error> {
        let message = v1::CancelRunRequest {
            namespace: task.namespace.clone(),
            name: task.name.clone(),
            run,
            confirm_stopped,
        };
        read!(self, "Tasks.Cancel", cancel, message)
    }

    /// Lists a task's open and recent runs. Read-only.
    pub async fn runs(&self, task: &ServiceName) -> Result<v1::ListRunsResponse, Error> {
        let message = v1::ServiceRequest {
            namespace: task.namespace.clone(),
            name: task.name.clone(),
        };
        read!(self, "Tasks.List", list, message)
    }
}
