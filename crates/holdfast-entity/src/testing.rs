//! Runs an application's handlers without a cluster.

mod records;

use crate::client::{Route, decode, encode};
use crate::entity::millis;
use crate::error::{Outcome, to_response};
use crate::v1::{self, EntityCallKind};
use crate::{
    ACTIVATE, EXPIRE, Entities, Error, ErrorKind, FAILED, HandlerError, Handlers, Invocation, SINGLETON_ID,
    TERMINATED, TypeInfo, check_call, limits,
};
use futures::FutureExt;
use parking_lot::Mutex;
use records::{Message, Records, Request};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Ends a [`TestKit::advance`] in which entities keep sending each other messages.
const MAX_DELIVERIES: usize = 100_000;
/// The time that the handler of a message may take.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The tries of a durable handler's step: the default of `max_attempts`.
const STEP_TRIES: u32 = 5;

tokio::task_local! {
    static CURRENT: Arc<Store>;
}

/// Returns the kit that runs the current task's handler.
pub(crate) fn current() -> Option<Arc<Store>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// An application in memory, with a manual clock. It dereferences to [`Entities`] for calls.
///
/// Messages and timers wait for [`TestKit::deliver`] or [`TestKit::advance`]. Unlike a cluster, the kit tries a
/// message once, restarts and retries steps without a backoff, and does not limit the size of state and mailboxes. A
/// handler's sleep moves the clock on and returns immediately.
pub struct TestKit {
    pub(crate) store: Arc<Store>,
    entities: Entities,
}

impl TestKit {
    /// Creates a kit for an [`App`](crate::App) or a single [`EntityType`](crate::EntityType).
    pub fn new(app: impl Handlers) -> TestKit {
        let store = Arc::new(Store {
            types: app.types(),
            handlers: Box::new(app),
            records: Mutex::default(),
        });
        let entities = Entities::over(Route::Test(store.clone()));
        TestKit { store, entities }
    }

    /// Activates singletons, and delivers the messages that are due, including those that they cause.
    ///
    /// # Errors
    ///
    /// The first failure of a handler, after all messages were delivered. A rejection is no failure.
    pub async fn deliver(&self) -> Result<(), Error> {
        self.advance(Duration::ZERO).await
    }

    /// Like [`TestKit::deliver`], while the clock moves on by `time`: timers fire in order and state expires.
    pub async fn advance(&self, time: Duration) -> Result<(), Error> {
        let store = &self.store;
        let end = store.records.lock().now_ms.saturating_add(millis(time));
        let mut outcome = Ok(());
        for info in store.types.iter().filter(|info| info.singleton) {
            let entity = format!("{}/{SINGLETON_ID}", info.name);
            outcome = outcome.and(store.deliver(Message::system(&entity, ACTIVATE, "", "")).await);
        }
        for _ in 0..MAX_DELIVERIES {
            let Some(message) = store.records.lock().next_message(end) else {
                return outcome;
            };
            outcome = outcome.and(store.deliver(message).await);
        }
        let message = format!("messages are still due after {MAX_DELIVERIES} deliveries");
        Err(Error::new(ErrorKind::Exhausted, message))
    }

    /// Returns an entity's stored state, if it has one.
    pub fn state<S: DeserializeOwned>(&self, entity: &str) -> Result<Option<S>, Error> {
        let data = self.store.state(entity);
        data.map(|data| decode("the state", &data)).transpose()
    }

    /// Replaces an entity's stored state. With an older `schema`, this tests a migration.
    pub fn set_state(&self, entity: &str, schema: u32, state: impl Serialize) -> Result<(), Error> {
        self.store.set_state(entity, schema, encode("the state", &state)?);
        Ok(())
    }
}

impl std::ops::Deref for TestKit {
    type Target = Entities;

    fn deref(&self) -> &Entities {
        &self.entities
    }
}

/// Plays the parts of the member and of the controllers.
pub(crate) struct Store {
    handlers: Box<dyn Handlers>,
    types: Vec<TypeInfo>,
    records: Mutex<Records>,
}

impl Store {
    pub fn state(&self, entity: &str) -> Option<Vec<u8>> {
        Some(self.records.lock().entry(entity).state.clone()?.data)
    }

    pub fn set_state(&self, entity: &str, schema: u32, data: Vec<u8>) {
        self.records.lock().entry(entity).state = Some(v1::EntityState { schema, data });
    }

    /// Performs a handler's step, and retries it if the handler is durable.
    pub async fn step<F: Future<Output = Outcome>>(
        &self,
        invocation: &Invocation,
        mut action: impl FnMut() -> F,
    ) -> Outcome {
        let kind = invocation.entity.split('/').next().unwrap_or_default();
        let retries = if self.handlers.is_durable(kind, &invocation.method) {
            STEP_TRIES - 1
        } else {
            0
        };
        for _ in 0..retries {
            let outcome = action().await;
            if !outcome.as_ref().is_err_and(Error::is_transient) {
                return outcome;
            }
        }
        action().await
    }

    pub fn skip(&self, time: Duration) {
        let now_ms = &mut self.records.lock().now_ms;
        *now_ms = now_ms.saturating_add(millis(time));
    }

    pub fn result(&self, entity: &str, request_id: &str) -> Result<v1::EntityResult, Error> {
        let records = self.records.lock();
        let request = records.requests.get(&(entity.to_owned(), request_id.to_owned()));
        let unknown = || {
            Error::new(
                ErrorKind::Invalid,
                format!("{entity} has not stored request {request_id:?}"),
            )
        };
        let (state, outcome) = match request.ok_or_else(unknown)?.result.clone() {
            Some(outcome) => (v1::RequestState::RequestDone, outcome),
            None => (
                v1::RequestState::RequestPending,
                Err(Error::new(
                    ErrorKind::Unavailable,
                    "the request waits in the mailbox",
                )),
            ),
        };
        let v1::OwnerResponse { payload, error, .. } = to_response(outcome);
        Ok(v1::EntityResult {
            state: state.into(),
            payload,
            error,
        })
    }

    pub fn cancel(&self, entity: &str, request_id: &str) -> Result<(), Error> {
        let not_pending = || {
            Error::new(
                ErrorKind::Invalid,
                format!("{entity} has no request {request_id:?} that is pending"),
            )
        };
        self.records
            .lock()
            .cancel(entity, request_id)
            .then_some(())
            .ok_or_else(not_pending)
    }

    pub async fn call(self: &Arc<Self>, call: v1::EntityCall, deadline: Instant) -> Result<Vec<u8>, Error> {
        check_call(&call)?;
        let turn = self.records.lock().entry(&call.entity).turn.clone();
        let timed_out = |_| Error::new(ErrorKind::Unavailable, format!("{} is busy", call.entity));
        let _turn = timeout_at(deadline, turn.lock()).await.map_err(timed_out)?;
        let is_read_only = matches!(call.kind(), EntityCallKind::CallRead | EntityCallKind::CallStale);
        let is_remembered = !is_read_only && !call.request_id.is_empty() && call.step.is_none();
        let is_send = call.kind() == EntityCallKind::CallSend;
        let key = (call.entity.clone(), call.request_id.clone());
        let digest = crate::request::digest(&call);
        if is_remembered && let Some(first) = self.records.lock().requests.get(&key) {
            return crate::error::from_response(crate::request::repeat(&first.response, digest));
        }
        let outcome = if is_send {
            let message = Message {
                entity: call.entity,
                method: call.method,
                payload: call.payload,
                request_id: call.request_id,
                ..Message::default()
            };
            self.records.lock().send(message, call.delay_ms);
            Ok(Vec::new())
        } else {
            let invocation = Invocation {
                entity: call.entity,
                state: None,
                method: call.method,
                payload: call.payload,
                sender: call.chain.last().cloned().unwrap_or_default(),
                timer: String::new(),
                request_id: call.request_id,
                chain: call.chain,
                traceparent: call.traceparent,
                tracestate: call.tracestate,
                deadline,
                is_read_only,
                router: None,
            };
            self.run(invocation).await
        };
        let is_stopped = matches!(&outcome, Err(error) if error.kind == ErrorKind::Stopped);
        if is_remembered && !is_stopped {
            let response = v1::OwnerResponse {
                request_digest: digest,
                ..to_response(outcome.clone())
            };
            let request = Request {
                response: prost::Message::encode_to_vec(&response),
                result: (!is_send).then(|| outcome.clone()),
            };
            self.records.lock().requests.insert(key, request);
        }
        outcome
    }

    async fn deliver(self: &Arc<Self>, message: Message) -> Result<(), Error> {
        let turn = self.records.lock().entry(&message.entity).turn.clone();
        let _turn = turn.lock().await;
        if message.method == EXPIRE {
            self.records.lock().delete(&message.entity);
            return Ok(());
        }
        let what = format!("{} {}", message.entity, message.method);
        let key = (message.entity.clone(), message.request_id);
        let is_optional = matches!(message.method.as_str(), FAILED | TERMINATED);
        let invocation = Invocation {
            entity: message.entity,
            state: None,
            method: message.method,
            payload: message.payload,
            sender: message.sender,
            timer: message.timer,
            request_id: String::new(),
            chain: Vec::new(),
            traceparent: String::new(),
            tracestate: String::new(),
            deadline: Instant::now() + MESSAGE_TIMEOUT,
            is_read_only: false,
            router: None,
        };
        let outcome = self.run(invocation).await;
        if let Some(request) = self.records.lock().requests.get_mut(&key) {
            request.result = Some(outcome.clone());
        }
        match outcome {
            Err(error) if matches!(error.kind, ErrorKind::Rejected | ErrorKind::Stopped) => Ok(()),
            Err(error) if is_optional && error.kind == ErrorKind::Unimplemented => Ok(()),
            Err(error) => Err(Error::new(error.kind, format!("{what}: {error}"))),
            Ok(_) => Ok(()),
        }
    }

    /// Activates the entity if necessary, and runs the handler.
    async fn run(self: &Arc<Self>, invocation: Invocation) -> Result<Vec<u8>, Error> {
        let entity = &invocation.entity;
        let (kind, id) = limits::split(entity).map_err(|rule| Error::new(ErrorKind::Invalid, rule))?;
        let unknown = || {
            Error::new(
                ErrorKind::Unimplemented,
                format!("there is no entity type {kind}"),
            )
        };
        let info = self
            .types
            .iter()
            .find(|info| info.name == kind)
            .ok_or_else(unknown)?;
        if info.singleton && id != SINGLETON_ID {
            let message = format!("{kind} is a singleton; call {kind}/{SINGLETON_ID}");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let is_active = self.records.lock().entry(entity).check(entity, info)?;
        if info.has_activate && !is_active && !invocation.is_read_only {
            let activation = Invocation {
                method: ACTIVATE.to_owned(),
                payload: Vec::new(),
                sender: String::new(),
                request_id: String::new(),
                ..invocation.clone()
            };
            self.invoke(info, activation).await?;
        }
        if invocation.method == ACTIVATE {
            return Ok(Vec::new());
        }
        self.invoke(info, invocation).await
    }

    async fn invoke(self: &Arc<Self>, info: &TypeInfo, mut invocation: Invocation) -> Result<Vec<u8>, Error> {
        let entity = invocation.entity.clone();
        let is_read_only = invocation.is_read_only;
        invocation.state = self.records.lock().entry(&entity).state.clone();
        if invocation.request_id.is_empty() {
            invocation.request_id = format!("test-{}", self.records.lock().next_id());
        }
        let deadline = invocation.deadline;
        let handler = CURRENT.scope(self.clone(), self.handlers.invoke(invocation));
        let result = match timeout_at(deadline, AssertUnwindSafe(handler).catch_unwind()).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(HandlerError::Failed("the handler panicked".to_owned())),
            Err(_) => Err(HandlerError::Failed("the handler timed out".to_owned())),
        };
        let mut records = self.records.lock();
        if !is_read_only && let Err(HandlerError::Failed(reason)) = &result {
            records.fail(&entity, reason, &self.types);
        }
        let mut effects = result?;
        let response = std::mem::take(&mut effects.response);
        if !is_read_only {
            records.commit(&entity, info, effects)?;
        } else if effects != crate::Effects::default() {
            let message = "the handler of a read-only call has made changes";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests;
