//! Runs an application's handlers without a cluster.

mod clock;
mod posts;
mod records;
mod requests;
mod run;

pub(crate) use run::Run;

use crate::client::{Route, decode, encode};
use crate::entity::millis;
use crate::error::Outcome;
use crate::permits::Permits;
use crate::steps::{CURRENT, Steps, wall_ms};
use crate::v1::{self, EntityActionKind as Action};
use crate::{
    ACTIVATE, EXPIRE, Entities, Error, ErrorKind, FAILED, HandlerError, Handlers, Invocation, SINGLETON_ID,
    TERMINATED, TypeInfo, limits, schedule,
};
use clock::Task;
use futures::FutureExt;
use parking_lot::Mutex;
use records::{Event, Message, Records};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{Instant, timeout_at};

/// Ends a [`TestKit::advance`] in which entities keep sending each other messages.
const MAX_DELIVERIES: usize = 100_000;
/// The time that the handler of a message may take.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// An application in memory, with a virtual clock. It dereferences to [`Entities`] for calls.
///
/// Messages and timers wait for [`TestKit::deliver`] or [`TestKit::advance`]. When all handlers wait and one only sleeps, the clock
/// moves on by itself. A wait for a signal times out only as the clock is moved. Before each step of a durable handler, and before
/// each sleep or wait of another, the kit replays the handler, and fails it if a cluster would park it.
///
/// Unlike a cluster, the kit tries a message once, restarts and retries steps without a backoff, and does not limit the size of state
/// and mailboxes.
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
            changed: Notify::new(),
            permits: Permits::default(),
            started_ms: wall_ms(),
        });
        let entities = Entities::over(Route::Test(store.clone()));
        TestKit { store, entities }.with_replay(true)
    }

    /// Sets whether handlers are replayed, which repeats their code outside steps. Default: true.
    #[must_use]
    pub fn with_replay(self, replays: bool) -> TestKit {
        self.store.records.lock().replays = replays;
        self
    }

    /// Activates singletons, and delivers the messages that are due, including those that they cause. It returns when
    /// their handlers have ended or wait for signals.
    ///
    /// # Errors
    ///
    /// The first failure of a handler, after all messages were delivered. A rejection is no failure.
    pub async fn deliver(&self) -> Result<(), Error> {
        self.advance(Duration::ZERO).await
    }

    /// Like [`TestKit::deliver`], while the clock moves on by `time`: timers fire in order, waits time out and state expires.
    pub async fn advance(&self, time: Duration) -> Result<(), Error> {
        let store = &self.store;
        let end = store.records.lock().clock.now_ms.saturating_add(millis(time));
        let _driver = Driver::new(store);
        for info in store.types.iter().filter(|info| info.singleton) {
            let entity = format!("{}/{SINGLETON_ID}", info.name);
            let turn = store.records.lock().entry(&entity).turn.clone().try_lock_owned();
            if let Ok(turn) = turn {
                store.deliver(Message::system(&entity, ACTIVATE, "", ""), turn);
            }
        }
        for _ in 0..MAX_DELIVERIES {
            match store
                .when_quiet(true, |records| Some(records.next_event(end)))
                .await
            {
                Some(Event::Message(message, turn)) => store.deliver(message, turn),
                Some(Event::Timer) => {}
                None => return store.records.lock().failure.take().map_or(Ok(()), Err),
            }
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
    /// Notified when a handler begins or ends, or one of its steps does.
    changed: Notify,
    permits: Permits,
    /// The time at which its clock was 0, in milliseconds since the Unix epoch.
    started_ms: u64,
}

/// How a handler has succeeded.
enum Ended {
    Responded(Vec<u8>),
    /// With its next argument.
    Continued(Vec<u8>),
}

/// Keeps the sleeps from moving the clock until it is dropped.
struct Driver<'a>(&'a Store);

impl Driver<'_> {
    fn new(store: &Store) -> Driver<'_> {
        store.records.lock().clock.drivers += 1;
        Driver(store)
    }
}

impl Drop for Driver<'_> {
    fn drop(&mut self) {
        self.0.change(|records| records.clock.drivers -= 1);
    }
}

/// Counts a request as running until it is dropped.
struct Running(Arc<Store>, u64);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.change(|records| {
            records.end_task(self.1);
            records.clock.active_at = Some(Instant::now());
        });
    }
}

impl Store {
    pub fn state(&self, entity: &str) -> Option<Vec<u8>> {
        Some(self.records.lock().entry(entity).state.clone()?.data)
    }

    pub fn set_state(&self, entity: &str, schema: u32, data: Vec<u8>) {
        self.records.lock().entry(entity).state = Some(v1::EntityState { schema, data });
    }

    fn change<T>(&self, change: impl FnOnce(&mut Records) -> T) -> T {
        let result = change(&mut self.records.lock());
        self.changed.notify_waiters();
        result
    }

    /// Calls `act` whenever all handlers have come to wait, until it returns something.
    async fn when_quiet<T>(
        &self,
        awaits_messages: bool,
        mut act: impl FnMut(&mut Records) -> Option<T>,
    ) -> T {
        loop {
            let changed = self.changed.notified();
            let wake_at = {
                let mut records = self.records.lock();
                let quiet_at = records.clock.quiet_at(awaits_messages);
                let wake_at = quiet_at.filter(|quiet_at| *quiet_at > Instant::now());
                if quiet_at.is_some()
                    && wake_at.is_none()
                    && let Some(result) = act(records.send_outboxes())
                {
                    drop(records);
                    self.changed.notify_waiters();
                    return result;
                }
                wake_at
            };
            match wake_at {
                Some(wake_at) => drop(timeout_at(wake_at, changed).await),
                None => changed.await,
            }
        }
    }

    /// Moves the clock on for as long as a handler only sleeps.
    async fn skip_sleeps(&self) -> Infallible {
        let skip = |Records { clock, .. }: &mut Records| {
            (clock.drivers == 0 && clock.has_sleeper()).then(|| clock.fire_first())
        };
        loop {
            self.when_quiet(false, skip).await;
        }
    }

    /// Waits until the handlers have done all that they can without the test.
    async fn settle(&self) {
        self.when_quiet(true, |records| (!records.clock.has_sleeper()).then_some(()))
            .await;
    }

    fn start(self: &Arc<Self>, invocation: &mut Invocation, is_message: bool) -> Running {
        self.change(|records| {
            let id = records.next_id();
            if invocation.request_id.is_empty() {
                invocation.request_id = format!("test-{id}");
            }
            let task = Task {
                entity: invocation.entity.clone(),
                request_id: invocation.request_id.clone(),
                caller: invocation.chain.last().cloned(),
                is_message,
                is_read_only: invocation.is_read_only,
                progress: Vec::new(),
                outbox: Vec::new(),
                is_cancelling: false,
                was_cancelled: false,
                working: 0,
                waiting: 0,
                is_concurrent: false,
                active_at: Instant::now(),
            };
            records.clock.tasks.insert(id, task);
            Running(self.clone(), id)
        })
    }

    /// Starts the handler of a message. It may outlast `advance`, by waiting for a signal.
    fn deliver(self: &Arc<Self>, message: Message, turn: OwnedMutexGuard<()>) {
        if message.method == EXPIRE {
            return self.records.lock().delete(&message.entity);
        }
        if message.method == schedule::TICK {
            let mut records = self.records.lock();
            match schedule::tick(
                &message.payload,
                self.started_ms.saturating_add(records.clock.now_ms),
            ) {
                Ok(effects) => effects
                    .actions
                    .into_iter()
                    .for_each(|action| records.apply(&message.entity, action)),
                Err(error) => drop(records.failure.get_or_insert(error.into())),
            }
            return;
        }
        let what = format!("{} {}", message.entity, message.method);
        let key = (message.entity.clone(), message.request_id.clone());
        let is_optional = matches!(message.method.as_str(), FAILED | TERMINATED);
        let mut invocation = Invocation {
            entity: message.entity,
            state: None,
            method: message.method,
            payload: message.payload,
            sender: message.sender,
            timer: message.timer,
            request_id: message.request_id,
            chain: Vec::new(),
            traceparent: String::new(),
            tracestate: String::new(),
            deadline: Instant::now() + MESSAGE_TIMEOUT,
            is_read_only: false,
            router: None,
        };
        let running = self.start(&mut invocation, true);
        tokio::spawn(async move {
            let Running(store, task) = &running;
            let outcome = store.run(invocation, *task).await;
            drop(turn);
            let mut records = store.records.lock();
            if let Some(request) = records.requests.get_mut(&key) {
                request.result = Some(outcome.clone());
            }
            match outcome {
                Err(error) if matches!(error.kind, ErrorKind::Rejected | ErrorKind::Stopped) => {}
                Err(error) if is_optional && error.kind == ErrorKind::Unimplemented => {}
                Err(error) => drop(
                    records
                        .failure
                        .get_or_insert(Error::new(error.kind, format!("{what}: {error}"))),
                ),
                Ok(_) => {}
            }
        });
    }

    /// Activates the entity if necessary, and runs the handler.
    async fn run(self: &Arc<Self>, invocation: Invocation, task: u64) -> Outcome {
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
            self.invoke(info, activation, task).await?;
        }
        if invocation.method == ACTIVATE {
            return Ok(Vec::new());
        }
        self.invoke(info, invocation, task).await
    }

    /// Runs a handler, and again each time that it continues as new.
    async fn invoke(self: &Arc<Self>, info: &TypeInfo, mut invocation: Invocation, task: u64) -> Outcome {
        loop {
            match self.invoke_once(info, invocation.clone(), task).await? {
                Ended::Responded(response) => return Ok(response),
                Ended::Continued(payload) => {
                    invocation.payload = payload;
                    invocation.request_id.clear();
                }
            }
        }
    }

    async fn invoke_once(
        self: &Arc<Self>,
        info: &TypeInfo,
        mut invocation: Invocation,
        task: u64,
    ) -> Result<Ended, Error> {
        let entity = invocation.entity.clone();
        let is_read_only = invocation.is_read_only;
        invocation.state = self.records.lock().entry(&entity).state.clone();
        if invocation.request_id.is_empty() {
            invocation.request_id = format!("test-{}", self.records.lock().next_id());
        }
        let deadline = invocation.deadline;
        let run = Run::new(self, task, &invocation);
        let _close = run.closed.clone().drop_guard();
        let handler = async {
            tokio::select! {
                biased;
                mismatch = run.mismatch() => Err(HandlerError::Failed(format!("a cluster would park the request when it repeats the handler: {mismatch}"))),
                result = CURRENT.scope(Steps::Kit(run.clone()), self.handlers.invoke(invocation)) => result,
            }
        };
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
        let ended = match effects
            .actions
            .iter()
            .find(|action| action.kind() == Action::ActionContinue)
        {
            Some(action) => Ended::Continued(action.payload.clone()),
            None => Ended::Responded(std::mem::take(&mut effects.response)),
        };
        if !is_read_only {
            records.commit(&entity, info, effects)?;
        } else if effects != crate::Effects::default() {
            let message = "the handler of a read-only call has made changes";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(ended)
    }
}

#[cfg(test)]
mod tests;
