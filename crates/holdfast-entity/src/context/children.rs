//! Workflows that start, signal and succeed each other.

use super::Context;
use crate::client::{decode, encode};
use crate::router::check_payload;
use crate::v1::{self, EntityActionKind as Action};
use crate::{Error, ErrorKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// A workflow that a handler has [started](Context::start). It runs on if this is dropped, or if the handler ends.
#[derive(Clone, Debug)]
pub struct Child {
    entity: String,
    request_id: String,
}

fn action(
    kind: Action,
    entity: &str,
    method: &str,
    argument: impl Serialize,
) -> Result<v1::EntityAction, Error> {
    Ok(v1::EntityAction {
        kind: kind.into(),
        target: entity.to_owned(),
        method: method.to_owned(),
        payload: encode("the argument", &argument)?,
        ..Default::default()
    })
}

impl Context {
    /// Starts a handler of another entity as a child, and returns once its message is stored. It is a step.
    pub async fn start(&self, entity: &str, method: &str, argument: impl Serialize) -> Result<Child, Error> {
        self.begin_step();
        let message = action(Action::ActionSend, entity, method, argument)?;
        Ok(Child {
            request_id: self.steps.start_child(&self.invocation, message).await?,
            entity: entity.to_owned(),
        })
    }

    /// Like [`Entities::signal`](crate::Entities::signal), as a step.
    ///
    /// # Errors
    ///
    /// `Invalid` if the request has ended or is unknown, and `Exhausted` if it holds too many signals.
    pub async fn signal(
        &self,
        entity: &str,
        request_id: &str,
        name: &str,
        value: impl Serialize,
    ) -> Result<(), Error> {
        self.begin_step();
        let mut signal = action(Action::ActionSignal, entity, name, value)?;
        request_id.clone_into(&mut signal.request_id);
        self.steps.post(&self.invocation, signal).await
    }

    /// Commits the handler's changes and runs it again with `argument` and an empty journal, as in
    /// `return ctx.continue_as_new(page + 1).await`. The request goes on: it keeps its signals and its caller, and nothing else runs in
    /// between. Each run has a [`Context::request_id`] of its own.
    ///
    /// # Errors
    ///
    /// Always, so that it fits any handler. That error is no failure, unless the argument is invalid or the request was cancelled.
    pub async fn continue_as_new<R>(&mut self, argument: impl Serialize) -> crate::Result<R> {
        let continuation = action(Action::ActionContinue, "", "", argument)?;
        check_payload("the argument", continuation.payload.len())?;
        if self.has_rules.get().is_none() {
            // Only an invocation can continue, and a step opens one.
            self.sleep(Duration::ZERO).await?;
        }
        let actions = &mut self.effects.get_mut().actions;
        actions.retain(|action| action.kind() != Action::ActionContinue);
        actions.push(continuation);
        Err(Error::new(ErrorKind::Rejected, "the handler continues as new").into())
    }
}

impl Child {
    /// Its `TYPE/ID`.
    pub fn entity(&self) -> &str {
        &self.entity
    }

    /// The ID with which callers can signal it, cancel it or ask for its result.
    pub fn request_id(&self) -> &str {
        &self.request_id
    }

    /// Waits like [`Context::sleep`] for its response or its error. If the handler is cancelled during that wait, so is the child.
    pub async fn result<R: DeserializeOwned>(&self, ctx: &Context) -> Result<R, Error> {
        ctx.begin_step();
        let response = ctx.steps.child_result(&self.request_id).await;
        decode("the response", &response.map_err(Error::without_class)?)
    }

    /// Like [`Context::signal`].
    pub async fn signal(&self, ctx: &Context, name: &str, value: impl Serialize) -> Result<(), Error> {
        ctx.signal(&self.entity, &self.request_id, name, value).await
    }

    /// Asks it to end, unless it has. Its [result](Child::result) shows how it did.
    pub async fn cancel(&self, ctx: &Context) -> Result<(), Error> {
        ctx.begin_step();
        let mut cancellation = action(Action::ActionCancel, &self.entity, "", ())?;
        cancellation.request_id.clone_from(&self.request_id);
        ctx.steps.post(&ctx.invocation, cancellation).await
    }
}
