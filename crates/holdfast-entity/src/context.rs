//! What a handler can do besides changing its state.

use crate::client::{decode, encode, new_call};
use crate::entity::{assert_identifier, classify, millis};
use crate::replay::RULES;
use crate::steps::{RunOptions, Steps};
use crate::v1::{self, EntityActionKind as Action, EntityCallKind};
use crate::{Effects, Error, ErrorKind, Invocation, Supervision};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A handler's access to other entities, timers and supervision. Entities are named `TYPE/ID`.
///
/// [`Context::call`], [`Context::read`], [`Context::run`], [`Context::sleep`] and [`Context::wait_for`] are *steps*. They
/// happen immediately, and a repeated handler gets their recorded results. Everything else is committed atomically with the
/// state, and only if the handler succeeds.
pub struct Context {
    invocation: Invocation,
    steps: Steps,
    calls: AtomicU32,
    /// The names of the steps that have had no argument.
    bare_steps: Mutex<BTreeSet<String>>,
    has_rules: OnceLock<bool>,
    effects: Effects,
}

impl Context {
    pub(crate) fn new(invocation: Invocation) -> Context {
        Context {
            steps: Steps::of(&invocation),
            invocation,
            calls: AtomicU32::new(0),
            bare_steps: Mutex::default(),
            has_rules: OnceLock::new(),
            effects: Effects::default(),
        }
    }

    pub(crate) fn into_effects(self) -> Effects {
        self.effects
    }

    /// Precedes each step other than a read. Returns whether the journal has the patch [`RULES`].
    fn begin_step(&self) -> bool {
        *self.has_rules.get_or_init(|| self.steps.patched(RULES, true))
    }

    /// This entity's `TYPE/ID`.
    pub fn entity(&self) -> &str {
        &self.invocation.entity
    }

    /// This entity's `ID`.
    pub fn id(&self) -> &str {
        self.entity().split_once('/').map_or("", |(_, id)| id)
    }

    /// The entity that has sent the message or made the call, if an entity has.
    pub fn sender(&self) -> Option<&str> {
        Some(self.invocation.sender.as_str()).filter(|sender| !sender.is_empty())
    }

    /// Identifies the call or the message within this entity. It is the caller's request ID if there is one, and the same in
    /// every run. For effects outside Holdfast, use the key that [`Step::run`] provides.
    pub fn request_id(&self) -> &str {
        &self.invocation.request_id
    }

    /// The caller's W3C `traceparent`, to use as the parent of this handler's own spans. [`Context::call`] and
    /// [`Context::read`] pass it on. Messages and timers have none.
    pub fn traceparent(&self) -> Option<&str> {
        Some(self.invocation.traceparent.as_str()).filter(|text| !text.is_empty())
    }

    /// The W3C `tracestate` that goes with [`Context::traceparent`].
    pub fn tracestate(&self) -> Option<&str> {
        Some(self.invocation.tracestate.as_str()).filter(|text| !text.is_empty())
    }

    /// Calls another entity and waits for its response. That entity commits on its own: its change stays even
    /// if this handler then fails, but is not repeated if this handler is.
    pub async fn call<R: DeserializeOwned>(
        &self,
        entity: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<R, Error> {
        self.begin_step();
        self.request(new_call(EntityCallKind::CallDurable, entity, method, argument)?)
            .await
    }

    /// Makes a linearizable read-only call of another entity.
    pub async fn read<R: DeserializeOwned>(
        &self,
        entity: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<R, Error> {
        self.request(new_call(EntityCallKind::CallRead, entity, method, argument)?)
            .await
    }

    /// Performs an effect outside Holdfast, or reads something that changes, such as the time. Once its result is recorded,
    /// a repeated handler gets that instead. `action` runs again only after a failure, or if its member ends before that.
    ///
    /// To repeat a name, as in a loop, use [`Context::step`] with an argument.
    ///
    /// # Errors
    ///
    /// `Rejected` if `action` has [rejected](crate::reject) or the request [was cancelled](Error::is_cancelled), and `Failed`
    /// for any other error of `action`, or if that takes longer than a handler may. `Invalid` if an earlier step with this name has
    /// had no argument either.
    pub async fn run<R, F>(&self, name: &str, mut action: impl FnMut() -> F) -> Result<R, Error>
    where
        R: Serialize + DeserializeOwned,
        F: Future<Output = crate::Result<R>>,
    {
        let step = self.step(name);
        if self.begin_step() {
            step.check_is_distinct()?;
        }
        step.perform(|_| action()).await
    }

    /// Prepares a [`Context::run`] that gets an idempotency key, or has an argument, attempts or a timeout of its own.
    pub fn step<'a>(&'a self, name: &'a str) -> Step<'a> {
        Step {
            context: self,
            name,
            argument: Ok(Vec::new()),
            options: RunOptions::default(),
        }
    }

    /// Waits, also across restarts. For longer than a second, the handler leaves memory and is then repeated up to here.
    /// Until it has ended, the entity answers only read-only calls.
    ///
    /// # Errors
    ///
    /// `Rejected` if the request [was cancelled](Error::is_cancelled).
    pub async fn sleep(&self, time: Duration) -> Result<(), Error> {
        self.begin_step();
        self.steps.wait(&self.invocation, None, time).await.map(drop)
    }

    /// Waits like [`Context::sleep`] for the signal `name`, which a caller [sends](crate::Entities::signal) to this request. One that
    /// has arrived earlier is taken immediately. `Duration::MAX` waits for ever.
    ///
    /// # Errors
    ///
    /// `Rejected` if it [times out](Error::is_timed_out) or the request [was cancelled](Error::is_cancelled), and `Invalid` if the
    /// value has another type.
    pub async fn wait_for<T: DeserializeOwned>(&self, name: &str, timeout: Duration) -> Result<T, Error> {
        self.begin_step();
        decode(
            "the signal",
            &self.steps.wait(&self.invocation, Some(name), timeout).await?,
        )
    }

    /// Publishes up to 4 KiB that callers can [read](crate::Entities::progress) from the next step on, until the handler has ended.
    pub fn set_progress(&self, progress: impl Serialize) -> Result<(), Error> {
        self.steps.set_progress(encode("the progress", &progress)?)
    }

    /// Returns whether to take the new branch of a change to this handler's steps. It is false for an invocation that the old code
    /// has taken past this point.
    ///
    /// # Panics
    ///
    /// Unless `name` is 1 to 64 ASCII letters, digits, dashes or underscores.
    pub fn patched(&self, name: &str) -> bool {
        assert_identifier("a patch", name);
        self.steps.patched(name, false)
    }

    /// Replaces [`Context::patched`] and the old branch once no invocation takes that. It can itself be removed once those that
    /// began before it have ended.
    ///
    /// # Panics
    ///
    /// Like [`Context::patched`].
    pub fn deprecate_patch(&self, name: &str) {
        assert_identifier("a patch", name);
        self.steps.patched(name, true);
    }

    /// Says that the errors so far are dealt with. After an error a handler is presumed to compensate, and until this, a cancellation
    /// ends only its sleeps and waits.
    pub fn allow_cancel(&self) {
        self.steps.allow_cancel();
    }

    async fn request<R: DeserializeOwned>(&self, call: v1::EntityCall) -> Result<R, Error> {
        let sequence = self.calls.fetch_add(1, Ordering::Relaxed);
        let response = self.steps.call(&self.invocation, sequence, call).await;
        decode("the response", &response.map_err(Error::without_class)?)
    }

    /// Sends a one-way message. It takes effect once, after this entity's earlier messages to `entity`.
    pub fn send(&mut self, entity: &str, method: &str, argument: impl Serialize) -> Result<(), Error> {
        self.send_after(Duration::ZERO, entity, method, argument)
    }

    /// Sends a one-way message that is delivered no earlier than `delay` after the commit.
    pub fn send_after(
        &mut self,
        delay: Duration,
        entity: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<(), Error> {
        self.message(delay, entity, method, argument).map(drop)
    }

    /// Sets this entity's durable timer `name`, replacing one with that name. It runs `method` once.
    pub fn set_timer(
        &mut self,
        name: &str,
        delay: Duration,
        method: &str,
        argument: impl Serialize,
    ) -> Result<(), Error> {
        self.message(delay, "", method, argument)?.timer = name.to_owned();
        Ok(())
    }

    /// Cancels the timer `name`, if it is set.
    pub fn cancel_timer(&mut self, name: &str) {
        self.push(Action::ActionCancelTimer, "").timer = name.to_owned();
    }

    /// Makes `child` a child of this entity, or changes its policy. Its failures are reported to
    /// [`EntityType::on_child_failed`](crate::EntityType::on_child_failed).
    pub fn spawn(&mut self, child: &str, policy: Supervision) {
        self.push(Action::ActionSpawn, child).supervision = Some(policy.into());
    }

    /// Stops a child and its descendants. They keep their state and their messages, and calls of them fail.
    pub fn stop(&mut self, child: &str) {
        self.push(Action::ActionStop, child);
    }

    /// Resumes a stopped child.
    pub fn resume(&mut self, child: &str) {
        self.push(Action::ActionResume, child);
    }

    /// Requests one call of [`EntityType::on_terminated`](crate::EntityType::on_terminated) when `entity` is
    /// deleted or stopped.
    pub fn watch(&mut self, entity: &str) {
        self.push(Action::ActionWatch, entity);
    }

    /// Withdraws a [`Context::watch`].
    pub fn unwatch(&mut self, entity: &str) {
        self.push(Action::ActionUnwatch, entity);
    }

    /// Sets whether this entity stays in memory, and is activated by each new owner without a call.
    pub fn keep_active(&mut self, keep: bool) {
        self.effects.keep_active = Some(keep);
    }

    /// Deletes this entity's state and timers. A later call finds the default state.
    pub fn delete(&mut self) {
        self.effects.delete = true;
    }

    fn message(
        &mut self,
        delay: Duration,
        target: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<&mut v1::EntityAction, Error> {
        let payload = encode("the argument", &argument)?;
        let action = self.push(Action::ActionSend, target);
        action.method = method.to_owned();
        action.payload = payload;
        action.delay_ms = millis(delay);
        Ok(action)
    }

    fn push(&mut self, kind: Action, target: &str) -> &mut v1::EntityAction {
        self.effects.actions.push(v1::EntityAction {
            kind: kind.into(),
            target: target.to_owned(),
            ..Default::default()
        });
        self.effects.actions.last_mut().expect("an action was just added")
    }
}

/// An effect outside Holdfast, from [`Context::step`].
#[must_use]
pub struct Step<'a> {
    context: &'a Context,
    name: &'a str,
    argument: Result<Vec<u8>, Error>,
    options: RunOptions,
}

impl Step<'_> {
    /// Says what the effect is for, such as the payee. A recorded result is then returned only for the same
    /// argument, and the key depends on it. Each but one of the steps with a name needs it.
    pub fn argument(mut self, argument: impl Serialize) -> Self {
        self.argument = encode("the step's argument", &argument);
        self
    }

    /// Sets the number of tries. Default: `max_attempts` in a durable handler, and otherwise 1.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.options.attempts = Some(attempts);
        self
    }

    /// Sets the time that one try may take. Default: that of a handler.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Like [`Context::run`]. `action` gets an idempotency key for the other system, which is the same in every try, also after a
    /// restore, and differs for any other work.
    ///
    /// # Errors
    ///
    /// Also `Invalid` if neither it nor an earlier step with its name has an [argument](Step::argument). Only their order would
    /// tell them apart, and in another order each would get the other's result and key.
    pub async fn run<R, F>(self, action: impl FnMut(String) -> F) -> Result<R, Error>
    where
        R: Serialize + DeserializeOwned,
        F: Future<Output = crate::Result<R>>,
    {
        self.context.begin_step();
        self.check_is_distinct()?;
        self.perform(action).await
    }

    fn check_is_distinct(&self) -> Result<(), Error> {
        let name = self.name;
        if self.argument.as_ref().is_ok_and(Vec::is_empty)
            && !self.context.bare_steps.lock().insert(name.to_owned())
        {
            let text = format!(
                "the step {name:?} occurs again without an argument; give it one that tells them apart"
            );
            return Err(Error::new(ErrorKind::Invalid, text));
        }
        Ok(())
    }

    async fn perform<R, F>(self, mut action: impl FnMut(String) -> F) -> Result<R, Error>
    where
        R: Serialize + DeserializeOwned,
        F: Future<Output = crate::Result<R>>,
    {
        let perform = |key| {
            let result = action(key);
            async { encode("the result", &result.await.map_err(classify)?) }
        };
        let Context {
            steps, invocation, ..
        } = self.context;
        let result = steps
            .run(invocation, self.name, &self.argument?, self.options, perform)
            .await;
        decode("the result", &result.map_err(Error::without_class)?)
    }
}
