//! An effect outside Holdfast with its options.

use super::Context;
use crate::client::{decode, encode};
use crate::entity::classify;
use crate::steps::RunOptions;
use crate::{Error, ErrorKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// An effect outside Holdfast, from [`Context::step`].
#[must_use]
pub struct Step<'a> {
    context: &'a Context,
    name: &'a str,
    argument: Result<Vec<u8>, Error>,
    options: RunOptions,
}

impl<'a> Step<'a> {
    pub(super) fn new(context: &'a Context, name: &'a str) -> Step<'a> {
        Step {
            context,
            name,
            argument: Ok(Vec::new()),
            options: RunOptions::default(),
        }
    }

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

    /// Sets how many steps with this name and a limit may run at once in the whole application, up to 256. The others wait in
    /// their order, and that time does not count towards any timeout.
    pub fn concurrency(mut self, limit: u32) -> Self {
        self.options.concurrency = Some(limit);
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

    pub(super) fn check_is_distinct(&self) -> Result<(), Error> {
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

    pub(super) async fn perform<R, F>(self, mut action: impl FnMut(String) -> F) -> Result<R, Error>
    where
        R: Serialize + DeserializeOwned,
        F: Future<Output = crate::Result<R>>,
    {
        let perform = |key, _| {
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
