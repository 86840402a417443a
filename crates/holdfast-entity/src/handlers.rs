//! The untyped interface between the runtime, which holds state as bytes, and an application's code.

use crate::{Error, Router, v1};
use std::time::Duration;
use tokio::time::Instant;

/// The method that runs when an entity with [`TypeInfo::has_activate`] has entered memory or was restarted: before its
/// first durable call or message, or immediately if it stays active. Its effects are committed like a call's.
pub const ACTIVATE: &str = "$activate";
/// The message that reports a child's failure. The sender is the child, and the payload is the reason as text.
pub const FAILED: &str = "$failed";
/// The message that reports that a watched entity was deleted or stopped. Sender and payload are as for [`FAILED`].
pub const TERMINATED: &str = "$terminated";
/// The name and the method of the timer for [`TypeInfo::expire_after`]. It never reaches the handlers.
pub const EXPIRE: &str = "$expire";
/// The ID of the only entity of a [`TypeInfo::singleton`].
pub const SINGLETON_ID: &str = "singleton";

/// The code of an application.
#[tonic::async_trait]
pub trait Handlers: Send + Sync + 'static {
    /// Returns the entity types. It is called once.
    fn types(&self) -> Vec<TypeInfo>;

    /// Runs one handler. An entity has one that writes at a time. A panic counts as [`HandlerError::Failed`], and so does
    /// a timeout. The future is dropped then, and when the handler is suspended in a step. An invocation can be repeated, and then only one's effects count.
    async fn invoke(&self, invocation: Invocation) -> Result<Effects, HandlerError>;

    /// Returns the handlers as `TYPE.METHOD`, so that a rolling update sends a call to a member that has its handler. It is
    /// called once.
    fn methods(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns whether a handler of the type `kind` is durable; see [`EntityType::durable`](crate::EntityType::durable).
    fn is_durable(&self, kind: &str, method: &str) -> bool {
        let _ = (kind, method);
        false
    }

    /// Returns the choice of the type `kind`; see [`EntityType::block_when_parked`](crate::EntityType::block_when_parked).
    fn blocks_when_parked(&self, kind: &str) -> Option<bool> {
        let _ = kind;
        None
    }

    /// Completes once the code can run. Until then the member sends no heartbeat, and so loses its shards. Only
    /// handlers that run in another process need this.
    async fn wait_until_running(&self) {}

    /// Completes once handlers in another process have been able to react to the results that they were sent.
    async fn wait_until_idle(&self) {}
}

/// The declaration of an entity type.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TypeInfo {
    /// The `TYPE` in `TYPE/ID`.
    pub name: String,
    /// The schema version that this code writes. It never receives state with a higher one.
    pub schema: u32,
    /// The policy for entities without a parent.
    pub supervision: v1::Supervision,
    /// Whether the type has only the entity `TYPE/singleton`, which is activated without a call and stays active.
    pub singleton: bool,
    /// Whether an entity stays active from the time that it first has state. See [`Effects::keep_active`].
    pub keep_active: bool,
    /// The time after its last successful durable call or message at which an entity is deleted.
    pub expire_after: Option<Duration>,
    /// Whether the type handles [`ACTIVATE`].
    pub has_activate: bool,
}

/// The input of one handler.
#[derive(Clone, Debug)]
pub struct Invocation {
    /// `TYPE/ID`.
    pub entity: String,
    /// The state, possibly with an older schema. `None` if the entity has none.
    pub state: Option<v1::EntityState>,
    /// The handler's name, or [`ACTIVATE`], [`FAILED`] or [`TERMINATED`].
    pub method: String,
    /// The handler's argument.
    pub payload: Vec<u8>,
    /// The entity that has sent the message or made the call. Empty for other callers.
    pub sender: String,
    /// The name of the timer that is due. Empty for anything else.
    pub timer: String,
    /// Identifies the call or the message within this entity, and is the same when the handler is repeated.
    pub request_id: String,
    /// The entities that wait for this handler, outermost first, without this one.
    pub chain: Vec<String>,
    /// The caller's W3C `traceparent`. Empty if it has none, and for anything but a call.
    pub traceparent: String,
    /// The W3C `tracestate` that goes with it.
    pub tracestate: String,
    /// When the handler times out.
    pub deadline: Instant,
    /// Whether the call is read-only. It fails if the effects have anything but a response.
    pub is_read_only: bool,
    /// The member's router, for calls of other entities. `None` in tests without a cluster.
    pub router: Option<Router>,
}

impl Invocation {
    /// Prepares this handler's call number `sequence`, counted from 0, of another entity. It sets the chain. Unless the
    /// call has a request ID, it becomes a step of the handler's journal, and takes effect once even if the handler is repeated.
    /// A call without a trace context gets this handler's.
    pub fn nested(&self, sequence: u32, mut call: v1::EntityCall) -> v1::EntityCall {
        call.chain = self.chain.iter().chain([&self.entity]).cloned().collect();
        if call.traceparent.is_empty() {
            call.traceparent = self.traceparent.clone();
            call.tracestate = self.tracestate.clone();
        }
        if call.request_id.is_empty() {
            let origin = format!(
                "{}\n{}\n{sequence}\n{}",
                self.entity, call.method, self.request_id
            );
            call.request_id = blake3::hash(origin.as_bytes()).to_hex()[..32].to_owned();
            call.generated_id = true;
            // The handler's router completes it.
            call.step = Some(v1::StepRef::default());
        }
        call
    }
}

/// The result of a successful handler, which is committed atomically.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effects {
    /// The response to the call. Ignored for a message.
    pub response: Vec<u8>,
    /// The new state, in the schema [`TypeInfo::schema`]. `None` if it has not changed.
    pub state: Option<Vec<u8>>,
    /// Whether to delete the entity's state and timers, after the actions.
    pub delete: bool,
    /// Whether the entity stays in memory, and is activated by each new owner. `None` if that has not changed.
    pub keep_active: Option<bool>,
    /// Messages, timers and supervision requests, in order.
    pub actions: Vec<v1::EntityAction>,
}

/// Why a handler has no effects.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandlerError {
    /// The application declines the call. A message is consumed and logged.
    #[error("{0}")]
    Rejected(String),
    /// The handler failed, and the supervision policy applies. A message is retried, and finally parked.
    #[error("{0}")]
    Failed(String),
    /// There is no such method. For a message, this is a failure, except for [`FAILED`] and [`TERMINATED`].
    #[error("{0}")]
    Unimplemented(String),
    /// The argument is malformed. For a message, this is a failure.
    #[error("{0}")]
    Invalid(String),
}

impl From<HandlerError> for Error {
    fn from(error: HandlerError) -> Error {
        use crate::ErrorKind as Kind;
        match error {
            HandlerError::Rejected(message) => Error::new(Kind::Rejected, message),
            HandlerError::Failed(message) => Error::new(Kind::Failed, message),
            HandlerError::Unimplemented(message) => Error::new(Kind::Unimplemented, message),
            HandlerError::Invalid(message) => Error::new(Kind::Invalid, message),
        }
    }
}
