//! Typed entities: a state that is stored as JSON, and its handlers.

use crate::client::{decode, encode};
use crate::unknown_fields::UnknownFields;
use crate::{
    ACTIVATE, Context, Effects, Error, ErrorKind, FAILED, HandlerError, Invocation, TERMINATED, TypeInfo,
    limits, v1,
};
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The result of a handler. After an error, nothing that the handler did is committed.
///
/// [`reject`] declines the call, and `?` passes on another entity's rejection. Any other error is a failure, to
/// which the entity's [`Supervision`] applies.
pub type Result<T = ()> = std::result::Result<T, BoxError>;

/// Declines a call, as in `return reject("insufficient funds")`. The caller gets [`ErrorKind::Rejected`].
pub fn reject<T>(reason: impl Into<String>) -> Result<T> {
    Err(Error::new(ErrorKind::Rejected, reason).into())
}

/// What happens to an entity when one of its handlers fails. No policy changes the committed state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Supervision {
    /// It continues with its next call.
    #[default]
    Resume,
    /// It is suspended for a backoff, and then activated again. See [`Supervision::restart`].
    Restart {
        /// The number of restarts per window, at most 100. A further failure stops the entity.
        max_restarts: u32,
        /// The length of that window.
        window: Duration,
        /// The backoff before the first restart in a window. It doubles with each further one.
        min_backoff: Duration,
        /// The longest backoff.
        max_backoff: Duration,
    },
    /// It is stopped until its parent or an operator resumes it.
    Stop,
    /// Its parent fails too, and the parent's policy applies to both. At the root, the process exits.
    Escalate,
}

impl Supervision {
    /// Restarts up to `max_restarts` times per `window`, with a backoff from 100 ms to 10 s.
    pub const fn restart(max_restarts: u32, window: Duration) -> Supervision {
        Supervision::Restart {
            max_restarts,
            window,
            min_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(10),
        }
    }
}

impl From<Supervision> for v1::Supervision {
    fn from(policy: Supervision) -> v1::Supervision {
        use v1::SupervisionStrategy as Strategy;
        let only = |strategy: Strategy| v1::Supervision {
            strategy: strategy.into(),
            ..Default::default()
        };
        match policy {
            Supervision::Resume => only(Strategy::StrategyResume),
            Supervision::Stop => only(Strategy::StrategyStop),
            Supervision::Escalate => only(Strategy::StrategyEscalate),
            Supervision::Restart {
                max_restarts,
                window,
                min_backoff,
                max_backoff,
            } => v1::Supervision {
                strategy: Strategy::StrategyRestart.into(),
                max_restarts,
                window_ms: millis(window),
                min_backoff_ms: millis(min_backoff),
                max_backoff_ms: millis(max_backoff),
            },
        }
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

/// Reports that a child has failed, or that a watched entity was deleted or stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// Its `TYPE/ID`.
    pub entity: String,
    /// What happened.
    pub reason: String,
}

/// The state of an entity. A new entity has the default state, which is not stored until a handler changes it.
pub trait State: Default + Serialize + DeserializeOwned + Send + 'static {}

impl<S: Default + Serialize + DeserializeOwned + Send + 'static> State for S {}

/// An `async fn(&mut self, ctx: &mut Context, argument: A) -> Result<R>` of the state `S`.
#[diagnostic::on_unimplemented(
    note = "a handler is an `async fn(&mut self, ctx: &mut Context, argument: A) -> Result<R>`"
)]
pub trait Handler<'a, S, A, R>: Send + Sync + 'static {
    /// Calls the function.
    fn call(&self, state: &'a mut S, ctx: &'a mut Context, argument: A) -> BoxFuture<'a, Result<R>>;
}

impl<'a, S: 'a, A, R, F, Fut> Handler<'a, S, A, R> for F
where
    F: Fn(&'a mut S, &'a mut Context, A) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R>> + Send + 'a,
{
    fn call(&self, state: &'a mut S, ctx: &'a mut Context, argument: A) -> BoxFuture<'a, Result<R>> {
        Box::pin(self(state, ctx, argument))
    }
}

type Handled<T> = std::result::Result<T, HandlerError>;
type Method<S> =
    Box<dyn for<'a> Fn(&'a mut S, &'a mut Context, Vec<u8>) -> BoxFuture<'a, Handled<Vec<u8>>> + Send + Sync>;
type Migration = Box<dyn Fn(u32, Value) -> Result<Value> + Send + Sync>;

/// The definition of an entity type with the state `S`. Add it to an [`App`](crate::App).
#[must_use]
pub struct EntityType<S> {
    pub(crate) info: TypeInfo,
    methods: BTreeMap<String, Method<S>>,
    pub(crate) durable: BTreeSet<String>,
    pub(crate) blocks_when_parked: Option<bool>,
    migration: Option<Migration>,
}

impl<S: State> EntityType<S> {
    /// Defines the type `name`, with schema version 1.
    ///
    /// # Panics
    ///
    /// Unless `name` is 1 to 64 ASCII letters, digits, dashes or underscores.
    pub fn new(name: &str) -> Self {
        assert_identifier("an entity's type", name);
        EntityType {
            info: TypeInfo {
                name: name.to_owned(),
                schema: 1,
                ..TypeInfo::default()
            },
            methods: BTreeMap::new(),
            durable: BTreeSet::new(),
            blocks_when_parked: None,
            migration: None,
        }
    }

    /// Adds the handler for calls, messages and timers with the method `name`. Its argument and its response
    /// are JSON. If it changes nothing, it can also be called read-only.
    ///
    /// # Panics
    ///
    /// If `name` is already taken, or would not be valid for a type.
    pub fn method<A, R>(self, name: &str, handler: impl for<'a> Handler<'a, S, A, R>) -> Self
    where
        A: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
    {
        assert_identifier("a method", name);
        self.insert(name, handler)
    }

    /// Makes the method `name` durable. Each of its calls and [`Context::run`] steps is tried up to `max_attempts` times
    /// before the handler sees the failure, it can wait for another entity without holding memory, and it times out only if
    /// one step does. In return, each run must make the same steps with the same arguments.
    ///
    /// # Panics
    ///
    /// If the type has no such method yet.
    pub fn durable(mut self, name: &str) -> Self {
        assert!(
            self.methods.contains_key(name),
            "{} has no method {name}",
            self.info.name
        );
        self.durable.insert(name.to_owned());
        self
    }

    /// Runs `handler` when an entity has entered memory or was restarted: before its first durable call or
    /// message, or immediately if it stays active.
    pub fn on_activate(mut self, handler: impl for<'a> Handler<'a, S, (), ()>) -> Self {
        self.info.has_activate = true;
        self.insert(ACTIVATE, handler)
    }

    /// Runs `handler` after a child has failed and its policy was applied. See [`Context::spawn`].
    pub fn on_child_failed(self, handler: impl for<'a> Handler<'a, S, Notification, ()>) -> Self {
        self.insert(FAILED, handler)
    }

    /// Runs `handler` after a watched entity was deleted or stopped. See [`Context::watch`].
    pub fn on_terminated(self, handler: impl for<'a> Handler<'a, S, Notification, ()>) -> Self {
        self.insert(TERMINATED, handler)
    }

    /// Sets the schema version. Older state is passed to `migrate`, with its version, before a handler sees
    /// it. The result is stored by the next durable call or message. Code with a lower version never reads it.
    pub fn schema(
        mut self,
        version: u32,
        migrate: impl Fn(u32, Value) -> Result<Value> + Send + Sync + 'static,
    ) -> Self {
        self.info.schema = version;
        self.migration = Some(Box::new(migrate));
        self
    }

    /// Sets the policy for entities without a parent. Default: [`Supervision::Resume`].
    pub fn supervision(mut self, policy: Supervision) -> Self {
        self.info.supervision = policy.into();
        self
    }

    /// Sets whether an entity's other calls, messages and timers wait while one of its requests is parked. Default: true.
    pub fn block_when_parked(mut self, blocks: bool) -> Self {
        self.blocks_when_parked = Some(blocks);
        self
    }

    /// Gives the type exactly one entity, `TYPE/singleton`, which is activated without a call and stays active.
    pub fn singleton(mut self) -> Self {
        self.info.singleton = true;
        self
    }

    /// Keeps each entity active from the time that it first has state. See [`Context::keep_active`].
    pub fn keep_active(mut self) -> Self {
        self.info.keep_active = true;
        self
    }

    /// Deletes an entity that has had no successful durable call or message for `idle`.
    pub fn expire_after(mut self, idle: Duration) -> Self {
        self.info.expire_after = Some(idle);
        self
    }

    fn insert<A, R>(mut self, name: &str, handler: impl for<'a> Handler<'a, S, A, R>) -> Self
    where
        A: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
    {
        let handler = Arc::new(handler);
        let what: Arc<str> = format!("the argument of {}.{name}", self.info.name).into();
        let method: Method<S> = Box::new(move |state, ctx, payload| {
            let handler = handler.clone();
            let argument = decode::<A>(&what, &payload);
            Box::pin(async move {
                let argument = argument.map_err(|error| HandlerError::Invalid(error.message))?;
                let response = handler.call(state, ctx, argument).await.map_err(classify)?;
                encode("the response", &response).map_err(failed)
            })
        });
        let previous = self.methods.insert(name.to_owned(), method);
        assert!(previous.is_none(), "{}.{name} is defined twice", self.info.name);
        self
    }

    pub(crate) fn method_names(&self) -> impl Iterator<Item = &str> {
        self.methods
            .keys()
            .map(String::as_str)
            .filter(|name| !name.starts_with('$'))
    }

    /// A migration decides which fields stay.
    fn load(&self, stored: &v1::EntityState) -> Result<(S, UnknownFields)> {
        Ok(match &self.migration {
            Some(migrate) if stored.schema < self.info.schema => {
                let migrated = migrate(stored.schema, serde_json::from_slice(&stored.data)?)?;
                (serde_json::from_value(migrated)?, UnknownFields::default())
            }
            Some(_) | None => UnknownFields::decode(&stored.data)?,
        })
    }

    pub(crate) async fn handle(&self, mut invocation: Invocation) -> Handled<Effects> {
        let method = self.methods.get(&invocation.method).ok_or_else(|| {
            let known = self.method_names().collect::<Vec<_>>().join(", ");
            let kind = &self.info.name;
            let method = &invocation.method;
            HandlerError::Unimplemented(format!("{kind} has no method {method}; it has: {known}"))
        })?;
        let mut payload = std::mem::take(&mut invocation.payload);
        if matches!(invocation.method.as_str(), FAILED | TERMINATED) {
            let notification = Notification {
                entity: invocation.sender.clone(),
                reason: String::from_utf8_lossy(&payload).into_owned(),
            };
            payload = encode("the notification", &notification).map_err(failed)?;
        }
        let stored = invocation.state.take();
        let (mut state, unknown) = match &stored {
            Some(stored) => self.load(stored).map_err(|error| {
                failed(format!(
                    "cannot load the state of schema {}: {error}",
                    stored.schema
                ))
            })?,
            None => (S::default(), UnknownFields::default()),
        };
        let is_partly_known = !unknown.is_empty() && !invocation.is_read_only;
        let known = is_partly_known
            .then(|| encode("the state", &state))
            .transpose()
            .map_err(failed)?;
        // A read-only call must not count a migration, or another order of a map's keys, as a change.
        let before = match stored {
            Some(stored) if !invocation.is_read_only => {
                (stored.schema == self.info.schema).then_some(stored.data)
            }
            Some(_) | None => Some(encode("the state", &state).map_err(failed)?),
        };
        let mut ctx = Context::new(invocation);
        let response = match method(&mut state, &mut ctx, payload).await {
            Err(HandlerError::Rejected(_)) if ctx.continues() => Vec::new(),
            result => result?,
        };
        let mut after = encode("the state", &state).map_err(failed)?;
        let effects = ctx.into_effects();
        if let (Some(stored), Some(known)) = (&before, &known)
            && !effects.delete
        {
            after = unknown.restore(stored, known, &after).map_err(failed)?;
        }
        let after = Some(after);
        Ok(Effects {
            response,
            state: if after == before || effects.delete {
                None
            } else {
                after
            },
            ..effects
        })
    }
}

pub(crate) fn assert_identifier(what: &str, name: &str) {
    if let Err(rule) = limits::check_identifier(what, name) {
        panic!("{rule}, got {name:?}");
    }
}

fn failed(error: impl ToString) -> HandlerError {
    HandlerError::Failed(error.to_string())
}

pub(crate) fn classify(error: BoxError) -> HandlerError {
    match error.downcast_ref::<Error>() {
        Some(error) if error.kind == ErrorKind::Rejected => HandlerError::Rejected(error.message.clone()),
        Some(_) | None => failed(holdfast_client::chain(&*error)),
    }
}
