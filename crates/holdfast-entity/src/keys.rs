//! The identifiers that a handler's work gets: the idempotency keys of its effects, and the request IDs of its calls and messages.
//!
//! All derive from the entity, the request's ID and its content, and never from a counter of the controllers. A restore therefore
//! gives a repeated request the same ones, and another request different ones.

use crate::request::payload_digest;
use crate::v1::EntityActionKind as Action;
use crate::{ACTIVATE, Invocation, v1};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::OnceLock;

fn short_hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}

/// The identifiers of one run of a handler.
pub(crate) struct Keys {
    entity: String,
    request_id: String,
    method: String,
    content: Vec<u8>,
    /// The hash of the above, which most handlers never need.
    request: OnceLock<String>,
    /// How often the run has made each distinct step.
    repetitions: Mutex<BTreeMap<String, u32>>,
}

impl Keys {
    pub(crate) fn new(invocation: &Invocation) -> Keys {
        let content = match &invocation.state {
            Some(state) if invocation.method == ACTIVATE => &state.data,
            Some(_) | None => &invocation.payload,
        };
        Keys {
            entity: invocation.entity.clone(),
            request_id: invocation.request_id.clone(),
            method: invocation.method.clone(),
            content: content.clone(),
            request: OnceLock::new(),
            repetitions: Mutex::default(),
        }
    }

    pub(crate) fn request_id(&self) -> &str {
        &self.request_id
    }

    /// Returns an identifier for something that the request does.
    pub(crate) fn derive(&self, what: &str) -> String {
        let request = self.request.get_or_init(|| {
            let digest = payload_digest(&self.content);
            short_hash(&format!(
                "{}\n{}\n{digest}\n{}",
                self.entity, self.method, self.request_id
            ))
        });
        short_hash(&format!("{request}\n{what}"))
    }

    /// Numbers equal steps, so that concurrent ones that differ can be made in any order.
    fn numbered(&self, step: String) -> String {
        let mut repetitions = self.repetitions.lock();
        let count = repetitions.entry(step.clone()).or_default();
        *count += 1;
        format!("{step}\n{count}")
    }

    /// Returns the idempotency key of the next `run`. It depends on the arguments if each replay must repeat them.
    pub(crate) fn for_effect(&self, step: &v1::JournalStep, compares_arguments: bool) -> String {
        let digest = if compares_arguments { step.digest } else { 0 };
        self.derive(&self.numbered(format!("run\n{digest}\n{}", step.method)))
    }

    /// Returns a request ID for a durable handler's next call. It omits the content, as invocations of cluster version 14 do.
    pub(crate) fn for_call(&self, call: &v1::JournalStep) -> String {
        let origin = Some((&self.entity, &self.request_id));
        short_hash(&self.numbered(format!(
            "{origin:?}\n{}\n{}\n{}",
            call.target, call.method, call.digest
        )))
    }

    /// Returns the request ID of the next message or call that is described by `step`.
    pub(crate) fn for_post(&self, step: &v1::JournalStep) -> String {
        let v1::JournalStep {
            kind,
            target,
            method,
            digest,
            ..
        } = step;
        self.derive(&self.numbered(format!("post\n{kind}\n{target}\n{method}\n{digest}")))
    }

    /// Like [`Keys::for_post`], for a queued message. It is empty for an activation, as in [`Keys::name_messages`].
    pub(crate) fn for_message(&self, step: &v1::JournalStep) -> String {
        if self.method == ACTIVATE {
            String::new()
        } else {
            self.for_post(step)
        }
    }

    /// Gives the handler's messages and timers their request IDs. An activation's ID can recur, so the controllers name those.
    pub(crate) fn name_messages(&self, actions: &mut [v1::EntityAction]) {
        for (index, action) in actions.iter_mut().enumerate() {
            let runs_handler = matches!(action.kind(), Action::ActionSend | Action::ActionContinue);
            if runs_handler && action.handler_id.is_empty() && self.method != ACTIVATE {
                let payload = blake3::hash(&action.payload);
                action.handler_id = self.derive(&format!(
                    "send\n{index}\n{}\n{}\n{payload}",
                    action.target, action.method
                ));
            }
        }
    }
}
