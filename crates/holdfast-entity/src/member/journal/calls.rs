//! A handler's calls of other entities.

use super::{Begun, Journal};
use crate::error::{Outcome, from_response, to_response};
use crate::router::Attempts;
use crate::steps::step_of;
use crate::v1::{self, EntityCallKind};
use crate::{Error, ErrorKind, Router};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The delay before a call is sent again whose callee waits in an invocation.
const RESEND_DELAY: Duration = Duration::from_millis(500);

impl Journal {
    /// Makes a valid call for the handler.
    pub(crate) async fn call(&self, router: &Router, mut call: v1::EntityCall, deadline: Instant) -> Outcome {
        let is_step = call.step.take().is_some() && self.is_recorded;
        match call.kind() {
            EntityCallKind::CallDurable if is_step => self.perform(self.write(router, call, deadline)).await,
            EntityCallKind::CallRead | EntityCallKind::CallStale if is_step => {
                self.perform(self.read(router, call, deadline)).await
            }
            // A program may keep the router beyond its handler.
            _ if self.state.lock().is_released => {
                self.announce_step();
                router.send(call, deadline, &mut Attempts::default()).await
            }
            _ => {
                self.perform(router.send(call, deadline, &mut Attempts::default()))
                    .await
            }
        }
    }

    /// Moves a deadline that the handler has chosen by as much as its own has moved.
    fn extend(&self, deadline: Instant) -> Instant {
        deadline + (self.deadline() - (self.started + self.runtime.handler_timeout))
    }

    async fn read(&self, router: &Router, call: v1::EntityCall, deadline: Instant) -> Outcome {
        let mut step = step_of(&call);
        if let Some(v1::JournalStep {
            number,
            result: Some(result),
            ..
        }) = self.claim(&step)
        {
            self.await_turn(number).await;
            return from_response(result);
        }
        let _working = self.activity(None);
        let outcome = router
            .send(call, self.extend(deadline), &mut Attempts::default())
            .await;
        let outcome = outcome.map_err(Error::truncated);
        step.result = Some(to_response(outcome.clone()));
        self.state.lock().add_read(step);
        outcome
    }

    async fn write(&self, router: &Router, call: v1::EntityCall, deadline: Instant) -> Outcome {
        let mut asked = step_of(&call);
        if self.is_durable {
            asked.request_id = self.keys().for_call(&asked);
        }
        if self.is_keyed {
            asked.request_id = self.keys().derive(&asked.request_id);
        }
        let mut tries = 0;
        loop {
            let mut begun = self.begin(self.next_try(&asked, tries, None)).await?;
            let outcome = match begun.step.result.take() {
                Some(result) => from_response(result),
                None => self.deliver(router, &call, &begun, deadline).await?,
            };
            if let Some(outcome) = self.settle(begun, outcome, tries).await {
                return outcome;
            }
            tries += 1;
        }
    }

    /// Sends a recorded call until the journal has its result. Fails only at a deadline before the handler's own.
    async fn deliver(
        &self,
        router: &Router,
        call: &v1::EntityCall,
        begun: &Begun<'_>,
        deadline: Instant,
    ) -> Result<Outcome, Error> {
        let number = begun.step.number;
        let call = v1::EntityCall {
            request_id: begun.step.request_id.clone(),
            step: Some(self.state.lock().link(number, self.is_retried)),
            ..call.clone()
        };
        self.task.iter().for_each(|name| self.runtime.isolation.end(name));
        let mut is_new = begun.is_new;
        loop {
            let working = self.activity(None);
            let mut attempts = Attempts::default();
            attempts.is_new = std::mem::take(&mut is_new);
            attempts.detaches = self.is_durable;
            let until = if self.is_durable {
                Instant::now() + self.runtime.handler_timeout / 3
            } else {
                self.extend(deadline)
            };
            match router.send(call.clone(), until, &mut attempts).await {
                Ok(response) if attempts.is_journaled => return Ok(Ok(response)),
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    if !self.is_durable && until <= Instant::now() && until < self.deadline() {
                        return Err(error);
                    }
                }
                outcome => {
                    if let Some(recorded) = self.record(number, outcome).await {
                        return Ok(recorded);
                    }
                }
            }
            self.renew(&begun.step);
            drop(working);
            let _waiting = self.activity(self.is_durable.then_some(number));
            sleep(RESEND_DELAY).await;
        }
    }
}
