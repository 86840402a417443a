//! Gives etcd's error to a request that tonic has refused unread, because it exceeds [`MESSAGE_BYTES`].

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::TryFutureExt;
use node::status;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use types::limits::{MESSAGE_BYTES, REQUEST_BYTES};

/// How tonic's errors begin, for a plain and for a compressed message. Their codes have other causes too.
const REFUSALS: [&str; 2] = [
    "Error, decoded message length too large",
    "Error decompressing: size limit",
];

/// Replaces tonic's refusal, and returns any other response as it is.
pub(crate) fn reword(response: Response<Body>) -> Response<Body> {
    let is_refusal = |status: &Status| REFUSALS.iter().any(|text| status.message().starts_with(text));
    if !response.extensions().get::<Status>().is_some_and(is_refusal) {
        return response;
    }
    let detail =
        format!("the request is more than {MESSAGE_BYTES} bytes; the limit is {REQUEST_BYTES} bytes");
    status::TOO_LARGE.status(&detail).into_http()
}

/// Applies [`reword`] to the responses of a service.
#[derive(Clone)]
pub(crate) struct Reworded<S>(pub(crate) S);

impl<S: NamedService> NamedService for Reworded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Reworded<S>
where
    S: Service<Request<Body>, Future = BoxFuture<Response<Body>, Infallible>>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = S::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.0.call(request).map_ok(reword))
    }
}
