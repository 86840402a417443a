//! The retry loop for unary calls. It tries endpoints until it gets a response or a permanent error, or
//! reaches the deadline.
//!
//! An attempt that times out or loses its connection may have been applied. The loop retries it regardless,
//! so each public method documents the effect of a repeated request. If the deadline expires after such an
//! attempt, the call fails with `Unknown` even if later attempts were rejected outright.

use crate::error::{Error, ErrorKind, is_broken_connection};
use crate::pinning::PinnedChannel;
use crate::pool::Connection;
use crate::throttle::HELD_BACK;
use crate::{Client, metadata, v1};
use holdfast_api::Backoff;
use holdfast_api::v1::access_client::AccessClient;
use holdfast_api::v1::agents_client::AgentsClient;
use holdfast_api::v1::audit_client::AuditClient;
use holdfast_api::v1::backups_client::BackupsClient;
use holdfast_api::v1::certificates_client::CertificatesClient;
use holdfast_api::v1::changes_client::ChangesClient;
use holdfast_api::v1::cluster_client::ClusterClient;
use holdfast_api::v1::diagnostics_client::DiagnosticsClient;
use holdfast_api::v1::endpoints_client::EndpointsClient;
use holdfast_api::v1::entities_client::EntitiesClient;
use holdfast_api::v1::entity_store_client::EntityStoreClient;
use holdfast_api::v1::groups_client::GroupsClient;
use holdfast_api::v1::guard_client::GuardClient;
use holdfast_api::v1::instance_access_client::InstanceAccessClient;
use holdfast_api::v1::instances_client::InstancesClient;
use holdfast_api::v1::jobs_client::JobsClient;
use holdfast_api::v1::operations_client::OperationsClient;
use holdfast_api::v1::rollouts_client::RolloutsClient;
use holdfast_api::v1::routing_client::RoutingClient;
use holdfast_api::v1::scheduling_client::SchedulingClient;
use holdfast_api::v1::secrets_client::SecretsClient;
use holdfast_api::v1::services_client::ServicesClient;
use holdfast_api::v1::sites_client::SitesClient;
use holdfast_api::v1::snapshots_client::SnapshotsClient;
use holdfast_api::v1::tasks_client::TasksClient;
use holdfast_api::v1::volumes_client::VolumesClient;
use std::future::Future;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

/// The initial backoff between attempts. It doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_millis(25);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(400);
/// No retry starts with less time left than this, or an eighth of the timeout if that is shorter. It would
/// probably time out and turn a known outcome into an unknown one.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(500);
/// The largest response that the client accepts.
pub(crate) const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// The name and time limits of one call.
#[derive(Clone, Copy)]
pub(crate) struct CallPlan {
    pub(crate) operation: &'static str,
    pub(crate) deadline: Instant,
    /// The timeout of one attempt.
    pub(crate) attempt_timeout: Duration,
    /// The session to send as metadata.
    pub(crate) session: Option<v1::Session>,
    /// Whether the call is a write in a session, whose error must account for all attempts.
    pub(crate) is_deduplicated: bool,
    /// Whether a listing may name unavailable services instead of failing.
    pub(crate) allows_partial: bool,
}

/// A generated gRPC client. There is one for each service of `holdfast.v1`.
pub(crate) trait GrpcStub {
    /// Creates the client on top of a channel.
    fn over(channel: PinnedChannel) -> Self;
}

macro_rules! services {
    ($($client:ident)*) => {
        $(impl GrpcStub for $client<PinnedChannel> {
            fn over(channel: PinnedChannel) -> Self {
                $client::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
            }
        })*
    };
}

services! {
    ClusterClient SnapshotsClient ServicesClient InstancesClient OperationsClient EndpointsClient AgentsClient
    JobsClient VolumesClient RolloutsClient GroupsClient BackupsClient AccessClient SecretsClient AuditClient
    SitesClient SchedulingClient ChangesClient GuardClient EntitiesClient EntityStoreClient DiagnosticsClient
    CertificatesClient TasksClient InstanceAccessClient RoutingClient
}

/// Returns a generated client that uses `connection`.
pub(crate) fn stub<C: GrpcStub>(connection: &Connection) -> C {
    C::over(connection.channel.clone())
}

impl Client {
    pub(crate) fn plan(&self, operation: &'static str) -> CallPlan {
        let options = self.inner.pool.options();
        CallPlan {
            operation,
            deadline: Instant::now() + options.timeout,
            attempt_timeout: options.attempt_timeout,
            session: None,
            is_deduplicated: false,
            allows_partial: false,
        }
    }

    /// Plans a call that waits for the snapshot repository. Another controller would be no faster, so one
    /// attempt gets at least half of the timeout.
    pub(crate) fn plan_for_repository(&self, operation: &'static str) -> CallPlan {
        let plan = self.plan(operation);
        CallPlan {
            attempt_timeout: plan.attempt_timeout.max(self.inner.pool.options().timeout / 2),
            ..plan
        }
    }

    /// Sends `message` with `send` until it succeeds, fails permanently or runs out of time.
    pub(crate) async fn unary<C, Q, A, F, S>(&self, plan: CallPlan, message: Q, send: S) -> Result<A, Error>
    where
        C: GrpcStub,
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
        S: Fn(C, Request<Q>) -> F,
    {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let min_attempt_time = MIN_ATTEMPT_TIME.min(self.inner.pool.options().timeout / 8);
        // The last attempt with an unknown outcome. It takes precedence over later transient errors.
        let mut ambiguous: Option<Error> = None;
        loop {
            let mut error = match self.attempt(plan, message.clone(), &send).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let wake = Instant::now() + error.retry_after.unwrap_or(backoff.next_delay());
            if error.kind == ErrorKind::Unknown {
                ambiguous = Some(error.clone());
            }
            if !error.may_retry() {
                // A different cluster or a denial stopped the retry before its session was consulted, so an
                // earlier attempt may have been applied.
                let is_denied_write = plan.is_deduplicated && error.kind == ErrorKind::Denied;
                if (error.not_sent || is_denied_write) && ambiguous.is_some() {
                    error.kind = ErrorKind::Unknown;
                }
                return Err(error);
            }
            if wake + min_attempt_time >= plan.deadline {
                return Err(ambiguous.unwrap_or(error));
            }
            sleep_until(wake).await;
        }
    }

    /// Sends `message` once.
    pub(crate) async fn attempt<C, Q, A, F, S>(
        &self,
        plan: CallPlan,
        message: Q,
        send: &S,
    ) -> Result<A, Error>
    where
        C: GrpcStub,
        F: Future<Output = Result<Response<A>, Status>>,
        S: Fn(C, Request<Q>) -> F,
    {
        let pool = &self.inner.pool;
        let Some(permit) = pool.throttle.try_acquire(plan.operation) else {
            return Err(Error::new(ErrorKind::Retry, plan.operation, HELD_BACK));
        };
        let connection = pool.pick(plan.operation, plan.deadline).await?;
        let now = Instant::now();
        let limit = plan.deadline.min(now + plan.attempt_timeout);
        let mut request = Request::new(message);
        request.set_timeout(limit.saturating_duration_since(now));
        let session = plan
            .session
            .map(|session| format!("{}/{}", session.client_id, session.seq));
        if let Some(Ok(session)) = session.map(MetadataValue::try_from) {
            request.metadata_mut().insert(metadata::SESSION, session);
        }
        if plan.allows_partial {
            let value = MetadataValue::from_static("true");
            request.metadata_mut().insert(metadata::ALLOW_PARTIAL, value);
        }
        if let Some(Ok(value)) = self.force.as_deref().map(MetadataValue::try_from) {
            request.metadata_mut().insert(metadata::FORCE, value);
        }
        match timeout_at(limit, send(stub(&connection), request)).await {
            Ok(result) => {
                let result =
                    result.map_err(|status| self.handle_status(plan.operation, &connection, &status));
                permit.responded(result.as_ref().is_err_and(|error| error.retry_after.is_some()));
                result.map(Response::into_inner)
            }
            Err(_) => {
                // The endpoint may be hung. Drop its connection and send the next attempt elsewhere.
                pool.mark_failed(&connection, true);
                let mut error = Error::new(
                    ErrorKind::Unknown,
                    plan.operation,
                    "timed out waiting for a response",
                );
                error.endpoint = Some(connection.endpoint);
                Err(error)
            }
        }
    }

    /// Converts a status into an error, and marks the endpoint as failed if it cannot serve requests.
    pub(crate) fn handle_status(
        &self,
        operation: &'static str,
        connection: &Connection,
        status: &Status,
    ) -> Error {
        let pool = &self.inner.pool;
        let mut error = Error::from_status(operation, &connection.endpoint, status);
        // A port that requires TLS rejects a plaintext client only after it has connected.
        let cause = std::error::Error::source(status).filter(|_| pool.credentials().tls.is_none());
        if let Some(reason) = cause.and_then(holdfast_tls::rejection) {
            error.message = reason;
            error.kind = if pool.mark_rejected(connection) {
                ErrorKind::Denied
            } else {
                ErrorKind::Unavailable
            };
            return error;
        }
        match error.kind {
            ErrorKind::Unknown | ErrorKind::Unavailable => {
                pool.mark_failed(connection, is_broken_connection(status));
            }
            ErrorKind::Denied if status.code() == Code::Unauthenticated => {
                // A stream can outlive the credential that opened it, and continue with the replacement.
                if pool.has_newer_identity(connection) {
                    error.kind = ErrorKind::Unknown;
                }
            }
            ErrorKind::Invalid
            | ErrorKind::NotFound
            | ErrorKind::Refused
            | ErrorKind::Retry
            | ErrorKind::SessionExpired
            | ErrorKind::Denied
            | ErrorKind::Unsupported
            | ErrorKind::Corrupt
            | ErrorKind::Internal => {}
        }
        error
    }
}
