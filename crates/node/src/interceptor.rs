//! The point at which a feature admits or rejects every gRPC request of the client port.

use std::convert::Infallible;
use std::sync::Arc;

use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{Request, Response};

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
pub struct Next(pub(crate) Arc<RequireLeader>);

impl Next {
    /// Passes the request to its handler.
    pub async fn run(self, request: Request<Body>) -> Response<Body> {
        let Ok(response) = self.0.call(request).await;
        response
    }
}
