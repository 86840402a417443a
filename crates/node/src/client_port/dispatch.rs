//! Sends each request on the client port to the gRPC services or to the HTTP routes.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, header};
use tower::{Service, service_fn};

use crate::exporter::GrpcMetrics;

/// Calls this node's gRPC services through the middleware, as a client on the port would. The features' HTTP
/// routes receive it as a request extension.
#[derive(Clone)]
pub struct LocalGrpc(Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>);

impl LocalGrpc {
    /// Serves a request that is in gRPC's wire format.
    pub fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        (self.0)(request)
    }
}

/// Combines the gRPC services, which already include their middleware, with the HTTP routes. Also returns the
/// [`LocalGrpc`] that the routes receive.
pub(crate) fn dispatch<S>(
    grpc: S,
    metrics: Arc<GrpcMetrics>,
    routes: axum::Router,
) -> (
    impl Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone + Send,
    LocalGrpc,
)
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
{
    let call = Arc::new(move |request: Request<Body>| {
        let recorder = metrics.start(request.uri().path(), request.headers());
        let serving = grpc.clone().call(request);
        let serving = match &recorder {
            Some(recorder) => recorder.span.scope(serving),
            None => Either::Left(serving),
        };
        serving.map(|Ok(response)| match recorder {
            Some(recorder) => recorder.respond(response),
            None => response,
        })
    });
    let local = call.clone();
    let local = LocalGrpc(Arc::new(move |request| local(request).boxed()));
    let routes = routes.layer(Extension(local.clone()));
    let service = service_fn(move |request: Request<Body>| {
        let content_type = request.headers().get(header::CONTENT_TYPE);
        if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
            Either::Left(call(request).map(Ok))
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
