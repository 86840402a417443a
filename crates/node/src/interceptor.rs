//! The point at which a feature admits or rejects every gRPC request of the client port.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{Request, Response};
use tower::Service;

use crate::require_leader::RequireLeader;

/// Runs around the handler of every gRPC request, including those of the JSON gateway.
pub trait Interceptor: Send + Sync + 'static {
    /// Serves a request, normally by passing it to `next`. Only the returned future runs in the request's
    /// context.
    fn intercept(
        self: Arc<Self>,
        request: Request<Body>,
        next: Next,
    ) -> BoxFuture<Response<Body>, Infallible>;
}

/// The services behind an [`Interceptor`].
#[derive(Clone)]
pub struct Next(pub(crate) RequireLeader);

impl Next {
    /// Passes the request to its handler.
    pub async fn run(mut self, request: Request<Body>) -> Response<Body> {
        let Ok(response) = self.0.call(request).await;
        response
    }
}

/// The services of the client port, behind the registered interceptor.
#[derive(Clone)]
pub(crate) struct Intercepted {
    pub(crate) interceptor: Option<Arc<dyn Interceptor>>,
    pub(crate) next: Next,
}

impl Service<Request<Body>> for Intercepted {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.interceptor.clone() {
            Some(interceptor) => interceptor.intercept(request, self.next.clone()),
            None => self.next.0.call(request),
        }
    }
}
