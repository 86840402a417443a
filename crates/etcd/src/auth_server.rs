//! etcd's `Auth` service. Each namespace has its own users and roles. This module only translates messages:
//! [`auth::etcd`] validates the changes, and the gate has checked the caller's role.

use std::convert::Infallible;
use std::task::{Context, Poll};

use auth::etcd::{Change, Password, ROLE_NOT_FOUND, USER_NOT_FOUND};
use auth::records::EtcdPermission;
use auth::{Call, Grants, Requirement};
use bytes::{Buf, BufMut, Bytes};
use etcd_client::proto as pb;
use machine::record::meta::service_of;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};

use crate::access::CallerSpace;
use crate::{Etcd, check};

/// The `authRevision` of an etcd whose users and roles have never changed.
const INITIAL_AUTH_REVISION: u64 = 1;

/// The header, which is the first field of every response. Concatenating it with the other fields encodes one.
#[derive(Message)]
struct Header {
    #[prost(message, required, tag = "1")]
    header: pb::PbResponseHeader,
}

/// The other fields of `AuthStatusResponse`.
#[derive(Message)]
struct AuthStatus {
    #[prost(bool, tag = "2")]
    enabled: bool,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

/// The other field of `AuthRoleGetResponse`.
#[derive(Message)]
struct Permissions {
    #[prost(message, repeated, tag = "2")]
    perm: Vec<EtcdPermission>,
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
            let mut grpc = Grpc::new(RawCodec)
                .accept_compressed(CompressionEncoding::Gzip)
                .max_decoding_message_size(types::limits::MESSAGE_BYTES);
            Ok(grpc.unary(call, request).await)
        })
    }
}

/// Passes messages on in their encoding, so that one handler serves all methods.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

#[derive(Clone)]
struct AuthCall {
    etcd: Etcd,
    method: String,
}

impl UnaryService<Bytes> for AuthCall {
    type Response = Vec<u8>;
    type Future = BoxFuture<Response<Vec<u8>>, Status>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let AuthCall { etcd, method } = self.clone();
        Box::pin(async move {
            // Read first, so that its failure cannot hide a change that was made.
            let (space, queried) = etcd.query_namespace().await?;
            let header = etcd.header_of(&queried);
            let fields = serve(&space, &method, request.into_inner()).await?;
            Ok(Response::new(
                [Header { header }.encode_to_vec(), fields].concat(),
            ))
        })
    }
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    let request = M::decode(message).map_err(|error| Status::internal(error.to_string()))?;
    check::size(&request).map(|()| request)
}

/// Executes a request, and returns the encoding of its response without the header.
async fn serve(space: &CallerSpace, method: &str, message: Bytes) -> Result<Vec<u8>, Status> {
    let call = &space.call;
    match method {
        // In a service's key space this reports that authentication is not enabled, so the client continues.
        "Authenticate" => {
            let pb::PbAuthenticateRequest { name, password } = decode(message)?;
            let token = call
                .authorizer()
                .logins()
                .login(call, space, &name, password.into())
                .await?;
            Ok(pb::PbAuthenticateResponse { header: None, token }.encode_to_vec())
        }
        _ if service_of(&space.name).is_some() => Err(Status::failed_precondition(format!(
            "{} is the key space of a service and has no etcd users; grant access to it with `holdfast auth`",
            space.name
        ))),
        "AuthStatus" | "UserList" | "RoleList" | "UserGet" | "RoleGet" => read(space, method, message).await,
        _ => {
            let change = change(call, method, message).await?;
            call.update(|grants| Ok((change.decide(&grants.policy, space.id.0)?, ())))
                .await?;
            Ok(Vec::new())
        }
    }
}

async fn read(space: &CallerSpace, method: &str, message: Bytes) -> Result<Vec<u8>, Status> {
    // `AuthUserGetRequest` and `AuthRoleGetRequest` have the same encoding, and the other requests are empty.
    let pb::PbAuthUserGetRequest { name } = decode(message)?;
    let is_own = |grants: &Grants| {
        let user = grants.etcd_user();
        let record = user.and_then(|user| grants.policy.etcd(space.id.0).users.get(user));
        match method {
            "UserGet" => user == Some(name.as_str()),
            "RoleGet" => record.is_some_and(|record| record.roles.contains(&name)),
            _ => false,
        }
    };
    space.call.authorizer().store().sync().await?;
    let allowed = space.call.check(|grants| {
        if !is_own(grants) {
            grants.check(&Requirement::EtcdRoot)?;
        }
        Ok(grants.policy.clone())
    });
    let policy = allowed.await?;
    let etcd = policy.etcd(space.id.0);
    // The three responses that list names have the same encoding.
    let names = |users| pb::PbAuthUserListResponse { header: None, users }.encode_to_vec();
    Ok(match method {
        "UserList" => names(etcd.users.keys().cloned().collect()),
        "RoleList" => names(etcd.roles.keys().cloned().collect()),
        "UserGet" => names(etcd.users.get(&name).ok_or(USER_NOT_FOUND)?.roles.clone()),
        "RoleGet" => {
            let perm = etcd.roles.get(&name).ok_or(ROLE_NOT_FOUND)?.permissions.clone();
            Permissions { perm }.encode_to_vec()
        }
        _ => {
            let enabled = etcd.settings.enabled;
            let auth_revision = INITIAL_AUTH_REVISION + etcd.settings.changes;
            AuthStatus {
                enabled,
                auth_revision,
            }
            .encode_to_vec()
        }
    })
}

async fn hash(call: &Call, password: String, hashed: &str) -> Result<String, Status> {
    let authorizer = call.authorizer();
    authorizer
        .logins()
        .hash(authorizer.store(), Password::from(password), hashed)
        .await
}

/// Converts a request that changes something, and hashes its password.
async fn change(call: &Call, method: &str, message: Bytes) -> Result<Change, Status> {
    Ok(match method {
        "AuthEnable" => Change::Enable,
        "AuthDisable" => Change::Disable,
        "UserAdd" => {
            let request: pb::PbAuthUserAddRequest = decode(message)?;
            let hash = if request.options.is_some_and(|options| options.no_password) {
                None
            } else {
                Some(hash(call, request.password, &request.hashed_password).await?)
            };
            let user = request.name;
            Change::AddUser { user, hash }
        }
        "UserChangePassword" => {
            let request: pb::PbAuthUserChangePasswordRequest = decode(message)?;
            let hash = if request.password.is_empty() && request.hashed_password.is_empty() {
                String::new()
            } else {
                hash(call, request.password, &request.hashed_password).await?
            };
            let user = request.name;
            Change::SetPassword { user, hash }
        }
        "UserDelete" => {
            let pb::PbAuthUserDeleteRequest { name: user } = decode(message)?;
            Change::DeleteUser { user }
        }
        "UserGrantRole" => {
            let pb::PbAuthUserGrantRoleRequest { user, role } = decode(message)?;
            Change::GrantRole { user, role }
        }
        "UserRevokeRole" => {
            let pb::PbAuthUserRevokeRoleRequest { name: user, role } = decode(message)?;
            Change::RevokeRole { user, role }
        }
        "RoleAdd" => {
            let pb::PbAuthRoleAddRequest { name: role } = decode(message)?;
            Change::AddRole { role }
        }
        "RoleDelete" => {
            let pb::PbAuthRoleDeleteRequest { role } = decode(message)?;
            Change::DeleteRole { role }
        }
        "RoleGrantPermission" => {
            let pb::PbAuthRoleGrantPermissionRequest { name: role, perm } = decode(message)?;
            let permission = perm.map(|perm| EtcdPermission {
                kind: perm.perm_type,
                key: perm.key.into(),
                range_end: perm.range_end.into(),
            });
            Change::GrantPermission { role, permission }
        }
        "RoleRevokePermission" => {
            let pb::PbAuthRoleRevokePermissionRequest { role, key, range_end } = decode(message)?;
            let key = key.into();
            let range_end = range_end.into();
            Change::RevokePermission { role, key, range_end }
        }
        _ => return Err(Status::unimplemented("")),
    })
}
