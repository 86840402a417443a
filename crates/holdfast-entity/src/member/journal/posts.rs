//! A handler's outbox, its signals to other entities, and its children.

use super::Journal;
use crate::error::Outcome;
use crate::steps::{Post, ended};
use crate::{Error, ErrorKind, v1};

impl Journal {
    /// Whether the controllers can record these steps.
    pub(super) fn has_children(&self) -> bool {
        self.runtime
            .shared
            .membership
            .view()
            .is_some_and(|view| view.has_children)
    }

    pub(crate) fn queue_message(&self, mut post: Post) {
        if let Some(keys) = self.keys.get() {
            post.identify(keys.for_message(&post.step));
        }
        let mut state = self.state.lock();
        state.note_activity();
        if !state.replay.claim_message(&post.step) {
            state.outbox.push(post);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Takes the messages that have not left, once the handler has returned.
    pub(crate) fn take_outbox(&self) -> Vec<Post> {
        let mut state = self.state.lock();
        state.abandon_queue(Vec::new(), &ended());
        std::mem::take(&mut state.outbox)
    }

    pub(crate) async fn post(&self, post: Post) -> Outcome {
        self.perform(async { self.await_result(self.begin_post(post).await?).await })
            .await
    }

    pub(crate) async fn start_child(&self, post: Post) -> Result<String, Error> {
        let step = self.perform(self.begin_post(post)).await?;
        let request_id = step.request_id.clone();
        self.state.lock().children.insert(request_id.clone(), step);
        Ok(request_id)
    }

    pub(crate) async fn child_result(&self, request_id: &str) -> Option<Outcome> {
        let step = self.state.lock().children.get(request_id).cloned()?;
        Some(self.perform(self.await_result(step)).await)
    }

    /// Returns the recorded step, or commits it with its action.
    async fn begin_post(&self, mut post: Post) -> Result<v1::JournalStep, Error> {
        post.identify(self.keys().for_post(&post.step));
        if let Some(step) = self.claim(&post.step) {
            return Ok(step);
        }
        if !self.has_children() {
            let text = "children and signals between entities need cluster version 16; finish the controllers' upgrade";
            return Err(Error::new(ErrorKind::Invalid, text));
        }
        self.await_replay(&post.step).await;
        self.submit(post.step, true, Some(post.action)).await
    }
}
