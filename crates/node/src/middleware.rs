//! The one layer around every gRPC call of the client port.
//!
//! ```text
//! count and trace the call -> request context -> interceptor -> `hasleader` -> router -> handler
//! ```
//!
//! Every request passes through here, so the layer is a plain function whose future is not boxed.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::Either;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};

use crate::exporter::GrpcMetrics;
use crate::interceptor::{Interceptor, Next};
use crate::request::Requests;

/// The gRPC services of the client port, with everything that runs around them.
pub(crate) struct Middleware {
    pub(crate) metrics: Arc<GrpcMetrics>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) interceptor: Option<Arc<dyn Interceptor>>,
    pub(crate) services: Next,
}

impl Middleware {
    /// Serves a request that is in gRPC's wire format.
    pub(crate) fn call(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + Send + use<> {
        let recorder = self.metrics.start(request.uri().path(), request.headers());
        let arrival = self.requests.receive(&request);
        let services = self.services.clone();
        let handler = match self.interceptor.clone() {
            Some(interceptor) => interceptor.intercept(request, services),
            None => services.run(request).map(Ok).boxed(),
        };
        let serving = arrival.serve(handler.map(|Ok(response)| response));
        let serving = match &recorder {
            Some(recorder) => recorder.span.scope(serving),
            None => Either::Left(serving),
        };
        serving.map(|response| match recorder {
            Some(recorder) => recorder.respond(response),
            None => response,
        })
    }
}
