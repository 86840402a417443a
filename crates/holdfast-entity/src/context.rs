//! What a handler can do besides changing its state.

mod children;
mod step;
mod values;

pub use children::Child;
pub use step::Step;

use crate::client::{decode, encode, new_call};
use crate::entity::{assert_identifier, millis};
use crate::replay::RULES;
use crate::router::check_payload;
use crate::steps::Steps;
use crate::v1::{self, EntityActionKind as Action, EntityCallKind};
use crate::{Effects, Error, Invocation, Schedule, Supervision, schedule};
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
/// state, and only if the handler succeeds, except that messages to other entities leave when the handler begins to sleep or wait.
pub struct Context {
    invocation: Invocation,
    steps: Steps,
    calls: AtomicU32,
    /// The names of the steps that have had no argument.
    bare_steps: Mutex<BTreeSet<String>>,
    has_rules: OnceLock<bool>,
    /// The numbers of its readings of the clock, and of its random values.
    readings: AtomicU32,
    draws: AtomicU32,
    effects: Mutex<Effects>,
}

impl Context {
    pub(crate) fn new(invocation: Invocation) -> Context {
        Context {
            steps: Steps::of(&invocation),
            invocation,
            calls: AtomicU32::new(0),
            bare_steps: Mutex::default(),
            has_rules: OnceLock::new(),
            readings: AtomicU32::new(0),
            draws: AtomicU32::new(0),
            effects: Mutex::default(),
        }
    }

    pub(crate) fn into_effects(self) -> Effects {
        if self.has_rules.get().is_some() {
            // An earlier attempt may have sent the last messages.
            self.begin_step();
        }
        let mut effects = self.effects.into_inner();
        self.steps.return_outbox(&mut effects);
        effects
    }

    /// Whether the handler has asked to [continue as new](Context::continue_as_new).
    pub(crate) fn continues(&self) -> bool {
        let actions = &self.effects.lock().actions;
        actions
            .iter()
            .any(|action| action.kind() == Action::ActionContinue)
    }

    /// Precedes each step other than a read, and moves the messages to the outbox. Returns whether the journal has the patch [`RULES`].
    fn begin_step(&self) -> bool {
        let has_rules = *self.has_rules.get_or_init(|| self.steps.patched(RULES, true));
        if has_rules {
            let actions = &mut self.effects.lock().actions;
            for action in std::mem::take(actions) {
                let is_own = action.target.is_empty() || action.target == self.entity();
                match action.kind() {
                    Action::ActionSend if !is_own => actions.extend(self.steps.queue_message(action)),
                    _ => actions.push(action),
                }
            }
        }
        has_rules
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

    /// Like [`Context::call`], for an entity of another application: `NAME` in this one's namespace, or `NAMESPACE/NAME`. The call is
    /// repeated with one request ID until it has an outcome.
    pub async fn call_application<R: DeserializeOwned>(
        &self,
        application: &str,
        entity: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<R, Error> {
        self.begin_step();
        let call = new_call(EntityCallKind::CallDurable, entity, method, argument)?;
        let response = self
            .steps
            .call_application(&self.invocation, application, call)
            .await;
        decode("the response", &response.map_err(Error::without_class)?)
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
        Step::new(self, name)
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

    /// Sends a one-way message. It takes effect once, after this entity's earlier messages to `entity`. It leaves with the
    /// commit, or when the handler begins to sleep or wait. A replay must then give it the same argument.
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

    /// Runs `method` periodically, in place of this entity's schedule with that name. A run is a message. One that uses up its
    /// attempts ends as failed, and the schedule goes on. Runs never overlap, and those that were missed become one.
    pub fn set_schedule(
        &mut self,
        name: &str,
        schedule: Schedule,
        method: &str,
        argument: impl Serialize,
    ) -> Result<(), Error> {
        let action = schedule.set(name, method, &encode("the argument", &argument)?)?;
        self.effects.get_mut().actions.push(action);
        Ok(())
    }

    /// Cancels the schedule `name`, if it is set.
    pub fn cancel_schedule(&mut self, name: &str) {
        self.effects.get_mut().actions.extend(schedule::cancel(name));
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
        self.effects.get_mut().keep_active = Some(keep);
    }

    /// Deletes this entity's state and timers. A later call finds the default state.
    pub fn delete(&mut self) {
        self.effects.get_mut().delete = true;
    }

    fn message(
        &mut self,
        delay: Duration,
        target: &str,
        method: &str,
        argument: impl Serialize,
    ) -> Result<&mut v1::EntityAction, Error> {
        let payload = encode("the argument", &argument)?;
        check_payload("the argument", payload.len())?;
        let action = self.push(Action::ActionSend, target);
        action.method = method.to_owned();
        action.payload = payload;
        action.delay_ms = millis(delay);
        Ok(action)
    }

    fn push(&mut self, kind: Action, target: &str) -> &mut v1::EntityAction {
        let actions = &mut self.effects.get_mut().actions;
        actions.push(v1::EntityAction {
            kind: kind.into(),
            target: target.to_owned(),
            ..Default::default()
        });
        actions.last_mut().expect("an action was just added")
    }
}
