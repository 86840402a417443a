//! An etcd client that uses this crate's endpoint pool and adds the namespace to each request's metadata.

use crate::credentials::{Credentials, LoadedCredentials};
use crate::error::{Error, ErrorKind};
use crate::pool::{EndpointPool, Options, Spread};
use crate::replay::{ReplayHandle, RequestBody};
use crate::throttle::HELD_BACK;
use etcd_client::{BalancedChannelBuilder, Channel, ConnectOptions};
use holdfast_api::metadata;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::{Instant, timeout};
use tonic::codegen::http::{HeaderValue, Request, Response, Uri};
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use tonic::transport::channel::Change;
use tonic::{Code, Status};
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceExt};

/// Returns an etcd client for one namespace. Requests are sent round-robin, skipping endpoints that are down.
///
/// A request moves to another endpoint only if it was certainly not processed, so a write is never applied
/// twice. Other failures are returned to the caller. [`Options::timeout`] limits only connecting and
/// failover, not the wait for a response. While the cluster rejects a kind of request for overload, the client limits
/// how many of those are in flight, and fails the others with the same error.
///
/// # Errors
///
/// `Invalid` if there are no endpoints, one is malformed, or `namespace` is not a valid metadata value.
pub async fn connect_kv<E: AsRef<str>>(
    endpoints: impl IntoIterator<Item = E>,
    namespace: &str,
    options: Options,
) -> Result<etcd_client::Client, Error> {
    connect_kv_with_credentials(endpoints, namespace, options, Credentials::default()).await
}

/// Like [`connect_kv`], with TLS or a token. If all endpoints reject the TLS handshake, requests fail with
/// UNAUTHENTICATED and the reason.
///
/// # Errors
///
/// Those of [`connect_kv`] and of [`Client::with_credentials`](crate::Client::with_credentials).
pub async fn connect_kv_with_credentials<E: AsRef<str>>(
    endpoints: impl IntoIterator<Item = E>,
    namespace: &str,
    options: Options,
    credentials: Credentials,
) -> Result<etcd_client::Client, Error> {
    let credentials = LoadedCredentials::load(credentials)?;
    let pool = EndpointPool::new(endpoints, with_round_robin(options), credentials)?;
    connect(pool, namespace, None).await
}

/// Connects as an etcd user, and logs in again whenever the user's token is rejected.
pub(crate) async fn log_in(
    pool: EndpointPool,
    namespace: &str,
    user: &str,
    password: &str,
) -> Result<etcd_client::Client, Error> {
    pool.check_private()?;
    let options = ConnectOptions::new()
        .with_user(user, password)
        .with_auto_token_refresh(true);
    let connected = timeout(pool.options().timeout, connect(pool, namespace, Some(options))).await;
    connected.map_err(|_| {
        Error::new(
            ErrorKind::Unavailable,
            "Authenticate",
            "timed out waiting for a response",
        )
    })?
}

fn login_error(status: &Status) -> Error {
    let error = Error::from_status("Authenticate", "", status);
    let kind = match error.kind {
        // etcd's code for a wrong user or password.
        _ if status.code() == Code::InvalidArgument => ErrorKind::Denied,
        // Logging in changes nothing.
        ErrorKind::Unknown => ErrorKind::Unavailable,
        kind => kind,
    };
    Error {
        kind,
        endpoint: None,
        ..error
    }
}

/// Returns `options` with round-robin endpoint selection.
pub(crate) fn with_round_robin(options: Options) -> Options {
    Options {
        spread: Spread::RoundRobin,
        ..options
    }
}

pub(crate) async fn connect(
    pool: EndpointPool,
    namespace: &str,
    options: Option<ConnectOptions>,
) -> Result<etcd_client::Client, Error> {
    let invalid = |text: String| Error::new(ErrorKind::Invalid, "Connect", text);
    let value = HeaderValue::from_str(namespace).map_err(|_| {
        invalid(format!(
            "namespace {namespace:?} contains characters that are not allowed in gRPC metadata"
        ))
    })?;
    let names = pool.names();
    let builder = ChannelBuilder {
        service: NamespaceService {
            pool: Arc::new(pool),
            namespace: value,
        },
    };
    etcd_client::Client::connect_with_balanced_channel(names, options, builder)
        .await
        .map_err(|error| match error {
            etcd_client::Error::GRpcStatus(status) => login_error(&status),
            error => invalid(error.to_string()),
        })
}

/// Replaces the etcd client's load balancer with [`NamespaceService`].
struct ChannelBuilder {
    service: NamespaceService,
}

impl BalancedChannelBuilder for ChannelBuilder {
    type Error = tonic::transport::Error;

    fn balanced_channel(
        self,
        buffer_size: usize,
    ) -> Result<(Channel, tokio::sync::mpsc::Sender<Change<Uri, Endpoint>>), Self::Error> {
        // The pool owns the endpoint list, so discard the etcd client's updates to it.
        let (sender, mut receiver) = tokio::sync::mpsc::channel(buffer_size);
        tokio::spawn(async move { while receiver.recv().await.is_some() {} });
        Ok((Channel::Custom(BoxCloneSyncService::new(self.service)), sender))
    }
}

/// Adds the namespace to each request and sends it to a connected endpoint, with failover.
#[derive(Clone)]
struct NamespaceService {
    pool: Arc<EndpointPool>,
    namespace: HeaderValue,
}

type Body = tonic::body::Body;

impl Service<Request<Body>> for NamespaceService {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = futures::future::BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request
            .headers_mut()
            .insert(metadata::NAMESPACE, self.namespace.clone());
        let pool = self.pool.clone();
        let (head, body) = request.into_parts();
        let mut message = RequestBody::from(body);
        Box::pin(async move {
            let Some(permit) = pool.throttle.try_acquire(head.uri.path()) else {
                return Ok(held_back().into_http());
            };
            let deadline = Instant::now() + pool.options().timeout;
            // Try each endpoint once, and the first one again in case only its connection was stale.
            let mut attempts = pool.count() + 1;
            loop {
                attempts -= 1;
                let connection = match pool.pick("Connect", deadline).await {
                    Ok(connection) => connection,
                    Err(error) if error.kind == ErrorKind::Denied => {
                        return Err(BoxError::from(Status::unauthenticated(error.message)));
                    }
                    Err(error) => return Err(BoxError::from(Status::unavailable(error.message))),
                };
                let replay = ReplayHandle::new(message);
                let request = Request::from_parts(head.clone(), replay.proxy_body());
                let error = match connection.channel.clone().oneshot(request).await {
                    Ok(response) => {
                        replay.release_buffer();
                        permit.responded(response.headers().contains_key(metadata::RETRY_AFTER_MS));
                        return Ok(response);
                    }
                    Err(error) => error,
                };
                pool.mark_failed(&connection, true);
                // Fail over only if the server certainly did not process the request.
                match replay.reclaim(&error) {
                    Some(reclaimed) if attempts > 0 && Instant::now() < deadline => message = reclaimed,
                    _ => match holdfast_tls::rejection(&error) {
                        Some(reason) => return Err(Status::unauthenticated(reason).into()),
                        None => return Err(error.into()),
                    },
                }
            }
        })
    }
}

/// The error with which the cluster would have rejected a request.
fn held_back() -> Status {
    let mut status = Status::resource_exhausted("etcdserver: too many requests");
    let detail = MetadataValue::from_static(HELD_BACK);
    status.metadata_mut().insert(metadata::DETAIL, detail);
    status
}

#[cfg(test)]
mod tests;
