//! An etcd client that uses this crate's endpoint pool and adds the namespace to each request's metadata.

use crate::error::{Error, ErrorKind};
use crate::pool::{EndpointPool, Options, Spread};
use crate::replay::{ReplayHandle, RequestBody};
use etcd_client::{BalancedChannelBuilder, Channel};
use holdfast_api::metadata;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::Instant;
use tonic::codegen::http::{HeaderValue, Request, Response, Uri};
use tonic::transport::Endpoint;
use tonic::transport::channel::Change;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceExt};

/// Returns an etcd client for one namespace. Requests are sent round-robin, skipping endpoints that are down.
///
/// A request moves to another endpoint only if it was certainly not processed, so a write is never applied
/// twice. Other failures are returned to the caller. [`Options::timeout`] limits only connecting and
/// failover, not the wait for a response.
///
/// # Errors
///
/// `Invalid` if there are no endpoints, one is malformed, or `namespace` is not a valid metadata value.
pub async fn connect_kv<E: AsRef<str>>(
    endpoints: impl IntoIterator<Item = E>,
    namespace: &str,
    options: Options,
) -> Result<etcd_client::Client, Error> {
    connect(
        EndpointPool::new(endpoints, with_round_robin(options))?,
        namespace,
    )
    .await
}

/// Returns `options` with round-robin endpoint selection.
pub(crate) fn with_round_robin(options: Options) -> Options {
    Options {
        spread: Spread::RoundRobin,
        ..options
    }
}

pub(crate) async fn connect(pool: EndpointPool, namespace: &str) -> Result<etcd_client::Client, Error> {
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
    etcd_client::Client::connect_with_balanced_channel(names, None, builder)
        .await
        .map_err(|error| invalid(error.to_string()))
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
            let deadline = Instant::now() + pool.options().timeout;
            // Try each endpoint once, and the first one again in case only its connection was stale.
            let mut attempts = pool.count() + 1;
            loop {
                attempts -= 1;
                let connection = match pool.pick("Connect", deadline).await {
                    Ok(connection) => connection,
                    Err(error) => return Err(BoxError::from(tonic::Status::unavailable(error.message))),
                };
                let replay = ReplayHandle::new(message);
                let request = Request::from_parts(head.clone(), replay.proxy_body());
                let error = match connection.channel.clone().oneshot(request).await {
                    Ok(response) => {
                        replay.release_buffer();
                        return Ok(response);
                    }
                    Err(error) => error,
                };
                pool.mark_failed(&connection, true);
                // Fail over only if the server certainly did not process the request.
                match replay.reclaim(&error) {
                    Some(reclaimed) if attempts > 0 && Instant::now() < deadline => message = reclaimed,
                    _ => return Err(error.into()),
                }
            }
        })
    }
}

#[cfg(test)]
mod tests;
