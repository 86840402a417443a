//! The service `EntityOwner`: accepts callers' connections, and admits their calls. The same port serves the metrics.

use super::metrics;
use super::security::{Accepted, Security};
use super::table::Call;
use super::{Incoming, Runtime, not_owner, stopping};
use crate::error::{Outcome, to_response};
use crate::request::{commit_error, digest, first_response, message_update, remember};
use crate::router::is_write;
use crate::v1::entity_owner_server::{EntityOwner, EntityOwnerServer};
use crate::v1::{self, EntityCallKind, UpdateStatus};
use crate::{Error, ErrorKind, check_call, trace};
use futures::future::{BoxFuture, Either, ok, poll_fn};
use futures::{FutureExt, StreamExt};
use holdfast_client::Transport;
use hyper::http;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Request, Response, Status};

/// Maximum memory of all calls in flight, in bytes.
const IN_FLIGHT_BYTES: usize = 256 << 20;
/// The memory of a call besides its payload, in bytes.
const CALL_OVERHEAD_BYTES: usize = 4096;
/// Maximum number of calls in flight on one connection. A caller sends all of its calls over one.
const CONNECTION_CALLS: u32 = 16 * 1024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval of HTTP/2 pings, which detect a caller that has vanished.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Serves connections until `closing` is cancelled, and then until their calls have ended.
pub(super) async fn serve(
    runtime: Arc<Runtime>,
    mut incoming: Incoming,
    security: Arc<Security>,
    closing: CancellationToken,
) {
    let service = EntityOwnerServer::new(Server {
        runtime: runtime.clone(),
        memory: Semaphore::new(IN_FLIGHT_BYTES),
    });
    let mut connections = JoinSet::new();
    while let Some(Some(stream)) = closing.run_until_cancelled(incoming.next()).await {
        while connections.try_join_next().is_some() {}
        connections.spawn(serve_connection(
            runtime.clone(),
            service.clone(),
            stream,
            security.clone(),
            closing.clone(),
        ));
    }
    drop(incoming);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(
    runtime: Arc<Runtime>,
    service: EntityOwnerServer<Server>,
    stream: Box<dyn Transport>,
    security: Arc<Security>,
    closing: CancellationToken,
) {
    let accepting = timeout(HANDSHAKE_TIMEOUT, security.accept(stream));
    match closing.run_until_cancelled(accepting).await {
        Some(Ok(Ok(accepted))) => serve_http(runtime, service, accepted, closing).await,
        Some(Ok(Err(error))) => tracing::debug!(%error, "TLS handshake with a caller failed"),
        Some(Err(_)) | None => {}
    }
}

/// Serves calls over HTTP/2, and the metrics over either version. It is no `async fn`, because the compiler cannot prove
/// that one with this connection is `Send`.
fn serve_http(
    runtime: Arc<Runtime>,
    service: EntityOwnerServer<Server>,
    accepted: Accepted,
    closing: CancellationToken,
) -> BoxFuture<'static, ()> {
    let Accepted {
        stream,
        may_read_metrics,
    } = accepted;
    let route = hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
        if request.uri().path() != "/metrics" {
            return Either::Left(service.clone().call(request));
        }
        if !may_read_metrics {
            let text = "the metrics need TLS and a client certificate from the cluster's CA\n";
            let mut response = http::Response::new(Body::new(text.to_owned()));
            *response.status_mut() = http::StatusCode::UNAUTHORIZED;
            return Either::Right(ok(response));
        }
        let mut response = http::Response::new(Body::new(runtime.metrics.render(runtime.shared.stats())));
        response.headers_mut().insert(
            http::header::CONTENT_TYPE,
            http::HeaderValue::from_static(metrics::CONTENT_TYPE),
        );
        Either::Right(ok(response))
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .max_concurrent_streams(CONNECTION_CALLS)
        // A member that was paused finds many calls that their callers have already cancelled.
        .max_pending_accept_reset_streams(CONNECTION_CALLS as usize);
    let mut connection = Box::pin(builder.serve_connection(TokioIo::new(stream), route).into_owned());
    let mut closing = Box::pin(closing.cancelled_owned().fuse());
    Box::pin(poll_fn(move |context| {
        if closing.poll_unpin(context).is_ready() {
            connection.as_mut().graceful_shutdown();
        }
        connection.poll_unpin(context).map(drop)
    }))
}

struct Server {
    runtime: Arc<Runtime>,
    memory: Semaphore,
}

#[tonic::async_trait]
impl EntityOwner for Server {
    async fn call(&self, request: Request<v1::OwnerRequest>) -> Result<Response<v1::OwnerResponse>, Status> {
        let request = request.into_inner();
        let limit = match request.timeout_ms {
            0 => self.runtime.handler_timeout,
            limit => Duration::from_millis(limit.into()),
        };
        let timed_out = |_| {
            Err(Error::new(
                ErrorKind::Unavailable,
                "the entity did not respond in time",
            ))
        };
        let outcome = timeout(limit, self.admit(request))
            .await
            .unwrap_or_else(timed_out);
        Ok(Response::new(
            outcome.unwrap_or_else(|error| to_response(Err(error))),
        ))
    }
}

impl Server {
    async fn admit(&self, request: v1::OwnerRequest) -> Result<v1::OwnerResponse, Error> {
        let runtime = &self.runtime;
        let shared = &self.runtime.shared;
        shared.calls.fetch_add(1, Ordering::Relaxed);
        if request.member != shared.id {
            return Err(not_owner());
        }
        let refresh = shared
            .membership
            .refresh_unless(|view| view.application.generation >= request.generation);
        let view = refresh.await.ok_or_else(not_owner)?;
        if !view.admits(&request.ticket) {
            return Err(Error::new(
                ErrorKind::Denied,
                "the ticket is missing, wrong or expired",
            ));
        }
        let mut call = request.call.unwrap_or_default();
        check_call(&call)?;
        trace::sanitize(&mut call);
        let mut is_new = request.is_new || !is_write(&call);
        if call.request_id.is_empty() && is_write(&call) {
            call.request_id = shared.router.new_request_id();
            is_new = true;
        }
        call.generated_id |= is_new;
        drop(view);
        if call.kind != i32::from(EntityCallKind::CallDurable) {
            call.step = None;
        }
        let memory = self
            .memory
            .try_acquire_many((call.payload.len() + CALL_OVERHEAD_BYTES) as u32);
        let _memory = memory.map_err(|_| {
            let message = format!(
                "the owner has reached its limit of {} MiB of calls in flight",
                IN_FLIGHT_BYTES >> 20
            );
            Error::new(ErrorKind::Exhausted, message)
        })?;
        match call.kind() {
            EntityCallKind::CallSignal => Box::pin(self.store_message(call, true)).await,
            EntityCallKind::CallSend => Box::pin(self.store_message(call, !is_new)).await,
            EntityCallKind::CallWake => {
                shared
                    .table
                    .lock()
                    .cache
                    .epoch(&call.entity)
                    .ok_or_else(not_owner)?;
                runtime.wake_soon(&call.entity, call.delay_ms);
                Ok(v1::OwnerResponse::default())
            }
            EntityCallKind::CallDurable | EntityCallKind::CallRead | EntityCallKind::CallStale => {
                let (reply, outcome) = oneshot::channel();
                let is_step = call.step.is_some();
                let name = call.entity.as_str().into();
                let digest = if is_new { 0 } else { digest(&call) };
                runtime.dispatch(
                    name,
                    Some(Call {
                        request: call,
                        is_new,
                        is_suspect: request.interrupted,
                        digest,
                        reply,
                    }),
                )?;
                let mut response = outcome.await.map_err(|_| stopping())?;
                response.journaled = is_step && response.error.is_none();
                Ok(response)
            }
        }
    }

    /// Commits a caller's one-way message or signal, which waits neither for the entity's state nor for its handlers. Its result is
    /// kept only if the caller knows the request ID with which to ask for it.
    async fn store_message(
        &self,
        call: v1::EntityCall,
        keeps_result: bool,
    ) -> Result<v1::OwnerResponse, Error> {
        let runtime = &self.runtime;
        let epoch = runtime
            .shared
            .table
            .lock()
            .cache
            .epoch(&call.entity)
            .ok_or_else(not_owner)?;
        let mut update = message_update(&call);
        let mut outcome = Ok(Vec::new());
        for send in &mut update.actions {
            send.handler_id.clone_from(&call.request_id);
        }
        if !keeps_result {
            update.actions.iter_mut().for_each(|send| send.request_id.clear());
        }
        if let Err(error) = runtime.type_of(&call.entity)
            && !runtime.defers_to_other_code(&call.entity, &call.method)
        {
            outcome = Err(error.into());
            update.actions.clear();
        }
        runtime
            .commit_response(&call, epoch, outcome, update.actions)
            .await
    }
}

impl Runtime {
    /// Commits an outcome that does not depend on the entity's state. Returns the first response to the request.
    pub(super) async fn commit_response(
        self: &Arc<Self>,
        call: &v1::EntityCall,
        epoch: u64,
        outcome: Outcome,
        actions: Vec<v1::EntityAction>,
    ) -> Result<v1::OwnerResponse, Error> {
        let digest = digest(call);
        let update = v1::EntityUpdate {
            entity: call.entity.clone(),
            epoch,
            responses: vec![remember(call, digest, &outcome)],
            actions,
            traceparents: trace::sampled(call).into_iter().collect(),
            ..Default::default()
        };
        let result = self.shared.store.commit(update).await?;
        if result.status() == UpdateStatus::UpdateCommitted {
            self.wake_all(&result);
            return Ok(to_response(outcome));
        }
        if result.status() == UpdateStatus::UpdateNotOwner {
            self.shared.membership.request_heartbeat();
        }
        first_response(&result, &call.request_id, digest).ok_or_else(|| commit_error(&result))
    }
}
