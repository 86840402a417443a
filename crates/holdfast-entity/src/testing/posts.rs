//! A handler's outbox, signals and children in the test kit.

use super::Run;
use super::records::Request;
use crate::error::{Outcome, to_response};
use crate::steps::{Post, check_message, ended};
use crate::v1::{self, EntityActionKind as Action, JournalStepKind as Kind};
use crate::{Error, ErrorKind};

impl Run {
    pub(crate) fn queue_message(&self, post: Post) {
        self.touch(|task| task.outbox.push(post));
    }

    pub(crate) fn take_outbox(&self) -> Vec<Post> {
        let mut outbox = Vec::new();
        self.touch(|task| outbox = std::mem::take(&mut task.outbox));
        outbox
    }

    /// Makes each message in the outbox a step, unless one is invalid.
    pub(super) fn send_outbox(&self) -> Result<(), Error> {
        let outbox = self.take_outbox();
        if let Err(error) = outbox.iter().try_for_each(|post| check_message(&post.action)) {
            self.touch(|task| task.outbox = outbox);
            return Err(error);
        }
        for Post { mut step, action } in outbox {
            step.result = Some(to_response(Ok(Vec::new())));
            self.journal.lock().push(step);
            self.store
                .change(|records| records.apply(&self.invocation.entity, action));
        }
        Ok(())
    }

    pub(crate) async fn post(&self, Post { step, action }: Post) -> Outcome {
        let perform = async {
            self.store.change(|records| {
                let v1::EntityAction {
                    target, request_id, ..
                } = &action;
                if action.kind() == Action::ActionSignal {
                    records.signal(v1::EntityCall {
                        entity: target.clone(),
                        method: action.method.clone(),
                        payload: action.payload.clone(),
                        signaled_request_id: request_id.clone(),
                        ..Default::default()
                    })?;
                } else if !records.clock.cancel_request(target, request_id) {
                    records.cancel(target, request_id);
                }
                Ok(Vec::new())
            })
        };
        self.step(step, perform).await
    }

    pub(crate) async fn start_child(&self, mut post: Post) -> Result<String, Error> {
        post.identify(self.keys.for_post(&post.step));
        let Post { step, action } = post;
        let request_id = step.request_id.clone();
        let _working = self.open(|task| &mut task.working);
        self.send_outbox()?;
        self.journal.lock().push(step);
        self.closed
            .run_until_cancelled(self.rehearse())
            .await
            .ok_or_else(ended)?;
        self.store.change(|records| {
            let request = Request {
                response: Vec::new(),
                result: None,
            };
            records
                .requests
                .insert((action.target.clone(), request_id.clone()), request);
            records.apply(&self.invocation.entity, action);
        });
        Ok(request_id)
    }

    pub(crate) async fn child_result(&self, request_id: &str) -> Option<Outcome> {
        let is_child =
            |step: &&v1::JournalStep| step.kind() == Kind::JournalChild && step.request_id == request_id;
        let step = self.journal.lock().steps.iter().find(is_child).cloned()?;
        let wait = async {
            self.send_outbox()?;
            let _waiting = self.open(|task| &mut task.waiting);
            let outcome = self.deliver_until_ended(&(step.target, step.request_id)).await;
            if let Err(error) = &outcome
                && matches!(error.kind, ErrorKind::Failed | ErrorKind::Unimplemented)
            {
                let text = format!(
                    "its child has failed and would be parked first, which a parent cannot catch: {error}"
                );
                self.park(text).await;
            }
            self.journal.lock().end(step.number, &outcome);
            outcome
        };
        Some(
            self.closed
                .run_until_cancelled(wait)
                .await
                .unwrap_or_else(|| Err(ended())),
        )
    }

    /// Delivers the messages that are due until a child has ended, because the test may only be waiting for the parent's call.
    async fn deliver_until_ended(&self, child: &(String, String)) -> Outcome {
        let store = &self.store;
        loop {
            let changed = store.changed.notified();
            let due = {
                let mut records = store.records.lock();
                if let Some(outcome) = records
                    .requests
                    .get(child)
                    .and_then(|request| request.result.clone())
                {
                    return outcome;
                }
                // The parent's cancellation then reaches it.
                let mut tasks = records.clock.tasks.values_mut();
                if let Some(task) =
                    tasks.find(|task| (&task.entity, &task.request_id) == (&child.0, &child.1))
                {
                    task.caller = Some(self.invocation.entity.clone());
                }
                records.take_due_message()
            };
            match due {
                Some((message, turn)) => store.deliver(message, turn),
                None => changed.await,
            }
        }
    }
}
