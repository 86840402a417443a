//! Dispatches gRPC requests by service name. A request costs one lookup and no allocation, which matters
//! because the key-value calls take this path.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;
use tower::Service;

type ResponseFuture = BoxFuture<Response<Body>, Infallible>;
type Handler = Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

/// A gRPC server such as tonic generates. It must always be ready: `poll_ready` is not called.
pub trait GrpcService:
    Service<Request<Body>, Future = ResponseFuture> + NamedService + Clone + Send + Sync + 'static
{
}

impl<S> GrpcService for S where
    S: Service<Request<Body>, Future = ResponseFuture> + NamedService + Clone + Send + Sync + 'static
{
}

/// The services of the client port. Cloning is cheap.
#[derive(Clone, Default)]
pub(crate) struct Router(Arc<BTreeMap<&'static str, Handler>>);

impl Router {
    pub(crate) fn add<S: GrpcService>(&mut self, service: S) {
        let handler = Arc::new(move |request| service.clone().call(request));
        let previous = Arc::make_mut(&mut self.0).insert(S::NAME, handler);
        assert!(previous.is_none(), "gRPC service {} is registered twice", S::NAME);
    }

    pub(crate) fn call(&self, request: Request<Body>) -> ResponseFuture {
        match service_name(request.uri().path()).and_then(|name| self.0.get(name)) {
            Some(handler) => handler(request),
            None => Box::pin(std::future::ready(Ok(Status::unimplemented("").into_http()))),
        }
    }

    pub(crate) fn service_names(&self) -> Vec<&'static str> {
        self.0.keys().copied().collect()
    }
}

/// Returns the service of a path of the form `/service/Method`.
fn service_name(path: &str) -> Option<&str> {
    Some(path.strip_prefix('/')?.split_once('/')?.0)
}

#[cfg(test)]
mod tests {
    use super::service_name;

    #[test]
    fn the_service_is_the_first_path_segment() {
        for (path, expected) in [
            ("/etcdserverpb.KV/Put", Some("etcdserverpb.KV")),
            ("/etcdserverpb.KV/", Some("etcdserverpb.KV")),
            ("/etcdserverpb.KVs/Put", Some("etcdserverpb.KVs")),
            ("/etcdserverpb.KV", None),
            ("etcdserverpb.KV/Put", None),
            ("/", None),
            ("", None),
        ] {
            assert_eq!(service_name(path), expected, "{path}");
        }
    }
}
