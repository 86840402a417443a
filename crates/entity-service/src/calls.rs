//! Forwards calls to the owners, with the router that the SDKs use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use entity_machine::{CommitResult, EntityChange};
use env::Net;
use holdfast_client::{Dialer, Transport};
use holdfast_entity::{
    Error, ErrorKind, RouteSource, Router, RouterOptions, message_outcome, message_update,
};
use node::ServerError;
use parking_lot::Mutex;
use proto::v1;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use types::entity::ENTITY_ERROR_BYTES;

use crate::application::{Application, result_of};
use crate::convert;

/// Timeout of a call whose request has none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The routers of the applications that were called through this node.
pub(crate) struct Routers {
    dialer: Arc<MemberDialer>,
    /// By key space id.
    routers: Mutex<BTreeMap<u32, Router>>,
}

impl Routers {
    /// `net` must be the host's own network: a member is no controller, so it would fail the handshake of a peer.
    pub(crate) fn new(net: Arc<dyn Net>) -> Routers {
        Routers {
            dialer: Arc::new(MemberDialer(net)),
            routers: Mutex::default(),
        }
    }

    /// Runs a call until the deadline of the current request.
    pub(crate) async fn call(
        &self,
        application: Application,
        call: v1::EntityCall,
    ) -> Result<Vec<u8>, Error> {
        if v1::EntityCallKind::try_from(call.kind).is_ok_and(|kind| kind != v1::EntityCallKind::CallWake) {
            let deadline = node::request::deadline().unwrap_or_else(|| Instant::now() + DEFAULT_TIMEOUT);
            return self.router(application).call(call, deadline).await;
        }
        let text = "kind must be CALL_DURABLE, CALL_READ, CALL_STALE, CALL_SEND or CALL_SIGNAL";
        Err(Error::new(ErrorKind::Invalid, text))
    }

    fn router(&self, application: Application) -> Router {
        let mut routers = self.routers.lock();
        let core = &application.core;
        let id = application.space.id.0;
        if let Some(router) = routers.get(&id) {
            return router.clone();
        }
        routers.retain(|id, _| core.key_space_by_id(*id).is_some());
        let options = RouterOptions {
            dialer: Some(self.dialer.clone()),
            tls: core.tls().files().cloned(),
            seed: Some(core.random_id()),
        };
        routers
            .entry(id)
            .or_insert(Router::new(application, options))
            .clone()
    }
}

#[tonic::async_trait]
impl RouteSource for Application {
    async fn routes(&self) -> Result<v1::EntityRoutes, Error> {
        Application::routes(self).await.map_err(to_error)
    }

    async fn store_message(&self, call: &v1::EntityCall) -> Result<(), Error> {
        let mut update = convert::update(message_update(call), self.core.map().version());
        if call.kind() != v1::EntityCallKind::CallSignal {
            update
                .actions
                .iter_mut()
                .for_each(|send| send.handler_id.clone_from(&call.request_id));
        }
        let proposed = self.propose(EntityChange::Send(Box::new(update))).await;
        let mut committed: CommitResult = proposed.and_then(result_of).map_err(to_error)?;
        message_outcome(
            call,
            convert::update_result(committed.results.pop().unwrap_or_default()),
        )
    }
}

fn to_error(error: ServerError) -> Error {
    match error {
        ServerError::Refused(refusal) => Error::new(ErrorKind::Invalid, refusal.text),
        other => Error::new(ErrorKind::Unavailable, other.to_string()),
    }
}

/// The status of a call that did not succeed. A handler chooses the message, which must fit into a header.
pub(crate) fn status(error: &Error) -> Status {
    let code = match error.kind {
        ErrorKind::Unavailable | ErrorKind::NotOwner => Code::Unavailable,
        ErrorKind::Rejected | ErrorKind::Stopped | ErrorKind::Cycle | ErrorKind::Schema => {
            Code::FailedPrecondition
        }
        ErrorKind::Failed => Code::Aborted,
        ErrorKind::Invalid => Code::InvalidArgument,
        ErrorKind::Unimplemented => Code::Unimplemented,
        ErrorKind::Exhausted => Code::ResourceExhausted,
        ErrorKind::Denied => Code::PermissionDenied,
    };
    let mut status = Status::new(
        code,
        &error.message[..error.message.floor_char_boundary(ENTITY_ERROR_BYTES)],
    );
    let kind = MetadataValue::from_static(v1::EntityErrorKind::from(error.kind).as_str_name());
    status.metadata_mut().insert(proto::metadata::ENTITY_ERROR, kind);
    status
}

struct MemberDialer(Arc<dyn Net>);

impl fmt::Debug for MemberDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemberDialer")
    }
}

#[tonic::async_trait]
impl Dialer for MemberDialer {
    async fn dial(&self, endpoint: &Endpoint, timeout: Duration) -> Result<Channel, tonic::transport::Error> {
        let connector = env::Connector::new(self.0.clone(), timeout);
        endpoint.connect_with_connector(connector).await
    }

    async fn open(&self, address: &str, timeout: Duration) -> io::Result<Box<dyn Transport>> {
        Ok(Box::new(self.0.connect(address, timeout).await?))
    }
}
