//! Sends each request on the client port to the gRPC services or to the HTTP routes.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, header};
use tower::{Service, service_fn};

use crate::middleware::Middleware;

/// Calls this node's gRPC services through the middleware, as a client on the port would. The features' HTTP
/// routes receive it as a request extension.
#[derive(Clone)]
pub struct LocalGrpc(Arc<Middleware>);

impl LocalGrpc {
    /// Serves a request that is in gRPC's wire format.
    pub fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        self.0.call(request).boxed()
    }
}

/// Combines the gRPC services with the HTTP routes. Also returns the [`LocalGrpc`] that the routes receive.
pub(crate) fn dispatch(
    grpc: Middleware,
    routes: axum::Router,
) -> (
    impl Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone + Send,
    LocalGrpc,
) {
    let grpc = Arc::new(grpc);
    let local = LocalGrpc(grpc.clone());
    let routes = routes.layer(Extension(local.clone()));
    let service = service_fn(move |request: Request<Body>| {
        let content_type = request.headers().get(header::CONTENT_TYPE);
        if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
            Either::Left(grpc.call(request).map(Ok))
        } else {
            Either::Right(call_routes(routes.clone(), request).boxed())
        }
    });
    (service, local)
}

/// Serves a request with an axum router.
pub(crate) async fn call_routes(
    mut routes: axum::Router,
    request: Request<Body>,
) -> Result<Response<Body>, Infallible> {
    Ok(routes.call(request).await?.map(Body::new))
}
