//! Typed calls of entities, with JSON arguments and responses.

use crate::entity::millis;
use crate::error::{Outcome, with_class};
use crate::testing::Store;
use crate::v1::{self, EntityCallKind};
use crate::{Error, ErrorKind, Router};
use holdfast_api::Backoff;
use holdfast_client::{Client, ServiceName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Exceeds the default timeout of a handler, so that a slow one is answered.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(35);
/// The delays between two requests for a result.
const RESULT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// Longer timeouts are shortened to this, so that a deadline cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Calls the entities of one application, directly at their owners. Clones share the connections.
///
/// Entities are named `TYPE/ID`. A call is retried until its timeout, and takes effect at most once. After
/// [`ErrorKind::Unavailable`] its outcome is unknown; see [`Entities::with_request_id`].
#[derive(Clone)]
pub struct Entities {
    route: Route,
    timeout: Duration,
    request_id: String,
    traceparent: String,
    tracestate: String,
}

impl Entities {
    /// Creates a caller for the application `service`. It connects on first use.
    pub fn new(client: &Client, service: &ServiceName) -> Entities {
        Router::for_service(client, service).into()
    }

    /// Like [`Entities::new`], with the controllers in `HOLDFAST_ENDPOINTS`, the namespace in
    /// `HOLDFAST_NAMESPACE` and the credentials of [`Credentials::from_env`](holdfast_client::Credentials::from_env).
    pub fn from_env(service: &str) -> Result<Entities, Error> {
        let namespace = std::env::var("HOLDFAST_NAMESPACE")
            .ok()
            .filter(|name| !name.is_empty());
        let service = ServiceName::new(namespace.as_deref().unwrap_or("default"), service);
        Ok(Entities::new(&crate::member::client_from_env()?, &service))
    }

    pub(crate) fn over(route: Route) -> Entities {
        Entities {
            route,
            timeout: DEFAULT_TIMEOUT,
            request_id: String::new(),
            traceparent: String::new(),
            tracestate: String::new(),
        }
    }

    /// Returns a clone whose calls may take `timeout`, including retries. Default: 35 s.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Entities {
        Entities {
            timeout,
            ..self.clone()
        }
    }

    /// Returns a clone for one call that you may have to repeat. For the application's `request_retention`, by default a day, an entity
    /// answers a repeated request with its first response and changes nothing. Another request with that ID is `Invalid`.
    #[must_use]
    pub fn with_request_id(&self, request_id: impl Into<String>) -> Entities {
        Entities {
            request_id: request_id.into(),
            ..self.clone()
        }
    }

    /// Returns a clone whose calls carry this W3C trace context. `tracestate` may be empty.
    #[must_use]
    pub fn with_trace_context(
        &self,
        traceparent: impl Into<String>,
        tracestate: impl Into<String>,
    ) -> Entities {
        Entities {
            traceparent: traceparent.into(),
            tracestate: tracestate.into(),
            ..self.clone()
        }
    }

    /// Runs a handler, and returns its response once its effects are committed.
    pub async fn call<R: DeserializeOwned>(
        &self,
        entity: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<R, Error> {
        self.request(new_call(EntityCallKind::CallDurable, entity, method, argument)?)
            .await
    }

    /// Runs a handler that changes nothing, on the latest committed state. It is linearizable, and writes nothing.
    pub async fn read<R: DeserializeOwned>(
        &self,
        entity: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<R, Error> {
        self.request(new_call(EntityCallKind::CallRead, entity, method, argument)?)
            .await
    }

    /// Like [`Entities::read`], but on the state in the owner's memory, which may be stale.
    pub async fn read_stale<R: DeserializeOwned>(
        &self,
        entity: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<R, Error> {
        self.request(new_call(EntityCallKind::CallStale, entity, method, argument)?)
            .await
    }

    /// Sends a one-way message, and returns once it is stored. The handler runs later.
    pub async fn send(&self, entity: &str, method: &str, argument: impl Serialize) -> Result<(), Error> {
        self.send_after(Duration::ZERO, entity, method, argument).await
    }

    /// Sends a one-way message that is delivered no earlier than after `delay`.
    pub async fn send_after(
        &self,
        delay: Duration,
        entity: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<(), Error> {
        let mut call = new_call(EntityCallKind::CallSend, entity, method, argument)?;
        call.delay_ms = millis(delay);
        self.request(call).await
    }

    /// Gives a request a value for its [`Context::wait_for`](crate::Context::wait_for), and returns once that is stored. An empty
    /// `request_id` selects the entity's current or next request.
    ///
    /// # Errors
    ///
    /// `Invalid` if the request has ended or is unknown.
    pub async fn signal(
        &self,
        entity: &str,
        request_id: &str,
        name: &str,
        value: impl Serialize,
    ) -> Result<(), Error> {
        let mut call = new_call(EntityCallKind::CallSignal, entity, name, value)?;
        request_id.clone_into(&mut call.signaled_request_id);
        self.request(call).await
    }

    /// Returns what a request's handler has [published](crate::Context::set_progress) last, or `None` if it has ended or has
    /// published nothing.
    pub async fn progress<P: DeserializeOwned>(
        &self,
        entity: &str,
        request_id: &str,
    ) -> Result<Option<P>, Error> {
        decode(
            "the progress",
            &self.route.result(entity, request_id).await?.progress,
        )
    }

    /// Waits for the result of a call or a one-way message that was made [with a request ID](Entities::with_request_id).
    ///
    /// # Errors
    ///
    /// Those of the request, and `Unavailable` if it is parked, or has not ended within the timeout, or is unknown.
    pub async fn result<R: DeserializeOwned>(&self, entity: &str, request_id: &str) -> Result<R, Error> {
        let response = self
            .route
            .wait_for_result(entity, request_id, deadline(self.timeout))
            .await
            .map_err(Error::without_class)?;
        decode("the response", &response)
    }

    /// Like [`Entities::result`], but returns `None` if the request has not ended, and `Invalid` if it is unknown.
    pub async fn try_result<R: DeserializeOwned>(
        &self,
        entity: &str,
        request_id: &str,
    ) -> Result<Option<R>, Error> {
        let result = self.route.result(entity, request_id).await?;
        if result.state() != v1::RequestState::RequestDone {
            return Ok(None);
        }
        decode("the response", &outcome_of(result).map_err(Error::without_class)?).map(Some)
    }

    /// Removes a pending one-way message, or asks a running handler to end: its current sleep or its next step then
    /// [fails](Error::is_cancelled). It may still succeed, which its [result](Entities::result) shows.
    ///
    /// # Errors
    ///
    /// `Invalid` if the request is unknown or has ended otherwise than as cancelled, or if its handler [may be compensating](crate::Context::allow_cancel).
    pub async fn cancel(&self, entity: &str, request_id: &str) -> Result<(), Error> {
        self.route.cancel(entity, request_id).await
    }

    async fn request<R: DeserializeOwned>(&self, mut call: v1::EntityCall) -> Result<R, Error> {
        call.request_id.clone_from(&self.request_id);
        call.traceparent.clone_from(&self.traceparent);
        call.tracestate.clone_from(&self.tracestate);
        decode(
            "the response",
            &self
                .route
                .call(call, deadline(self.timeout))
                .await
                .map_err(Error::without_class)?,
        )
    }
}

impl From<Router> for Entities {
    fn from(router: Router) -> Entities {
        Entities::over(Route::Cluster(router))
    }
}

/// Where calls go.
#[derive(Clone)]
pub(crate) enum Route {
    Cluster(Router),
    Test(Arc<Store>),
}

impl Route {
    pub async fn call(&self, call: v1::EntityCall, deadline: Instant) -> Result<Vec<u8>, Error> {
        match self {
            Route::Cluster(router) => router.call_with_class(call, deadline).await,
            Route::Test(store) => store.call(call, deadline).await,
        }
    }

    pub async fn result(&self, entity: &str, request_id: &str) -> Result<v1::EntityResult, Error> {
        match self {
            Route::Cluster(router) => router.source().result(entity, request_id).await,
            Route::Test(store) => store.result(entity, request_id),
        }
    }

    /// Polls for a result. A call that is still in its owner's memory is unknown, so that does not end the wait.
    pub async fn wait_for_result(&self, entity: &str, request_id: &str, deadline: Instant) -> Outcome {
        crate::limits::split(entity).map_err(|rule| Error::new(ErrorKind::Invalid, rule))?;
        let mut cause = "no response".to_owned();
        let mut backoff = RESULT_BACKOFF;
        let poll = async {
            loop {
                match self.result(entity, request_id).await {
                    Ok(result)
                        if matches!(
                            result.state(),
                            v1::RequestState::RequestDone | v1::RequestState::RequestParked
                        ) =>
                    {
                        return outcome_of(result);
                    }
                    Ok(result) => cause = result.error.unwrap_or_default().message,
                    Err(error) if matches!(error.kind, ErrorKind::Invalid | ErrorKind::Unavailable) => {
                        cause = error.message
                    }
                    Err(error) => return Err(error),
                }
                sleep(backoff.next_delay_with(0)).await;
            }
        };
        timeout_at(deadline, poll).await.unwrap_or_else(|_| {
            let message = format!("timed out waiting for the result from {entity}: {cause}");
            Err(Error::new(ErrorKind::Unavailable, message))
        })
    }

    pub async fn cancel(&self, entity: &str, request_id: &str) -> Result<(), Error> {
        match self {
            Route::Cluster(router) => router.source().cancel(entity, request_id).await,
            Route::Test(store) => store.cancel(entity, request_id).await,
        }
    }
}

/// Returns the outcome of a request, which is `Unavailable` if it has not ended.
pub(crate) fn outcome_of(result: v1::EntityResult) -> Outcome {
    result
        .error
        .map_or(Ok(result.payload), |error| Err(with_class(error)))
}

pub(crate) fn deadline(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(MAX_TIMEOUT)
}

pub(crate) fn new_call(
    kind: EntityCallKind,
    entity: &str,
    method: &str,
    argument: impl Serialize,
) -> Result<v1::EntityCall, Error> {
    Ok(v1::EntityCall {
        entity: entity.to_owned(),
        method: method.to_owned(),
        payload: encode("the argument", &argument)?,
        kind: kind.into(),
        ..Default::default()
    })
}

pub(crate) fn encode(what: &str, value: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value)
        .map_err(|error| Error::new(ErrorKind::Invalid, format!("cannot encode {what}: {error}")))
}

pub(crate) fn decode<T: DeserializeOwned>(what: &str, json: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(if json.is_empty() { b"null" } else { json })
        .map_err(|error| Error::new(ErrorKind::Invalid, format!("cannot decode {what}: {error}")))
}
