//! etcd's `Auth` service, as an etcd that has no users and has authentication disabled. A client that is
//! configured with a password recognises the error of `Authenticate`, and continues without a token.

use std::convert::Infallible;
use std::task::{Context, Poll};

use etcd_client::proto::PbResponseHeader;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::Etcd;

/// The `authRevision` of an etcd whose users and roles have never changed.
const INITIAL_AUTH_REVISION: u64 = 1;

/// etcd's `AuthStatusResponse`, without `enabled`. With only the header, it is also the encoding of every
/// other response that has nothing to report.
#[derive(Clone, PartialEq, prost::Message)]
struct AuthResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<PbResponseHeader>,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

/// The gRPC server for `etcdserverpb.Auth`. The generated service trait cannot be implemented, because
/// `etcd-client` keeps some of its messages private.
#[derive(Clone)]
pub(crate) struct AuthServer(pub(crate) Etcd);

impl NamedService for AuthServer {
    const NAME: &'static str = "etcdserverpb.Auth";
}

impl Service<http::Request<Body>> for AuthServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let call = AuthCall {
            etcd: self.0.clone(),
            method: request
                .uri()
                .path()
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .to_owned(),
        };
        Box::pin(async move {
            let mut grpc = Grpc::new(ProstCodec::default()).accept_compressed(CompressionEncoding::Gzip);
            Ok(grpc.unary(call, request).await)
        })
    }
}

/// One call. No response depends on the request's fields, so they are skipped.
struct AuthCall {
    etcd: Etcd,
    method: String,
}

impl UnaryService<()> for AuthCall {
    type Response = AuthResponse;
    type Future = BoxFuture<Response<AuthResponse>, Status>;

    fn call(&mut self, _: Request<()>) -> Self::Future {
        let refuse = |text| Err(Status::failed_precondition(text));
        let auth_revision = match self.method.as_str() {
            "AuthStatus" => Ok(INITIAL_AUTH_REVISION),
            "AuthDisable" | "UserList" | "RoleList" => Ok(0),
            "Authenticate" => refuse("etcdserver: authentication is not enabled"),
            "UserGet" | "UserDelete" => refuse("etcdserver: user name not found"),
            "RoleGet" | "RoleDelete" => refuse("etcdserver: role name not found"),
            _ => Err(Status::unimplemented(
                "Holdfast does not support authentication; every client has root access",
            )),
        };
        let etcd = self.etcd.clone();
        Box::pin(async move {
            Ok(Response::new(AuthResponse {
                auth_revision: auth_revision?,
                header: Some(etcd.header_of(&etcd.query_namespace().await?.1)),
            }))
        })
    }
}
