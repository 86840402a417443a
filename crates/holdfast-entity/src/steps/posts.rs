//! Steps that post something to another entity: a message, a signal, a cancellation, or the start of a child.
//!
//! A handler's messages normally leave with its commit. One that waits may be waiting for their answer, so its SDK moves them to
//! the journal's *outbox* as soon as it makes steps. Those that are there at a sleep, a wait or another post leave then, each as a
//! step, and the rest return to the handler's effects at its end.

use super::{Steps, check_writable, invalid, no_route};
use crate::error::Outcome;
use crate::limits::{self, ENTITY_REQUEST_ID_BYTES};
use crate::request::payload_digest;
use crate::router::{check_payload, check_size};
use crate::v1::{self, EntityActionKind as Action, JournalStepKind as Kind};
use crate::{Effects, Error, Invocation};

/// A step with its action.
#[derive(Clone)]
pub(crate) struct Post {
    pub step: v1::JournalStep,
    pub action: v1::EntityAction,
}

impl Post {
    /// `kind` is a send or a child. The delay of a message may differ in a replay, like the length of a sleep.
    pub(crate) fn new(kind: Kind, action: v1::EntityAction) -> Post {
        let content = format!(
            "{} {} {}",
            action.kind,
            payload_digest(&action.payload),
            action.request_id
        );
        let step = v1::JournalStep {
            kind: kind.into(),
            target: action.target.clone(),
            method: action.method.clone(),
            digest: payload_digest(content.as_bytes()),
            cancelable: kind == Kind::JournalChild,
            ..Default::default()
        };
        Post { step, action }
    }

    /// Gives the message its request ID. A child's result is kept under it.
    pub(crate) fn identify(&mut self, request_id: String) {
        if self.step.kind() == Kind::JournalChild {
            self.step.request_id.clone_from(&request_id);
            self.action.request_id.clone_from(&request_id);
        }
        self.action.handler_id = request_id;
    }

    /// Whether the outbox leaves with a new step of this kind.
    pub(crate) fn sends_outbox(kind: Kind) -> bool {
        matches!(
            kind,
            Kind::JournalSleep | Kind::JournalWait | Kind::JournalSend | Kind::JournalChild
        )
    }
}

/// Validates an action for another entity.
pub(crate) fn check_message(action: &v1::EntityAction) -> Result<(), Error> {
    limits::split(&action.target).map_err(invalid)?;
    check_size("the request ID", action.request_id.len(), ENTITY_REQUEST_ID_BYTES).map_err(invalid)?;
    match action.kind() {
        Action::ActionCancel => Ok(()),
        Action::ActionSignal => limits::check_identifier("a signal's name", &action.method),
        _ => limits::check_identifier("a method", &action.method),
    }
    .map_err(invalid)?;
    check_payload("the argument", action.payload.len())
}

impl Steps {
    /// Moves a message to the outbox, unless it has already left. Returns it if there is no outbox.
    pub(crate) fn queue_message(&self, action: v1::EntityAction) -> Option<v1::EntityAction> {
        let post = Post::new(Kind::JournalSend, action);
        match self {
            Steps::Cluster(_, journal) => journal.queue_message(post),
            Steps::Kit(run) => run.queue_message(post),
            Steps::Rehearsal(rehearsal) => rehearsal.claim_message(&post.step),
            Steps::Unrecorded(_) => return Some(post.action),
        }
        None
    }

    /// Returns the outbox to the effects of a handler that has succeeded. Its messages are older than those in there.
    pub(crate) fn return_outbox(&self, effects: &mut Effects) {
        let unsent = match self {
            Steps::Cluster(_, journal) => journal.take_outbox(),
            Steps::Kit(run) => run.take_outbox(),
            Steps::Rehearsal(_) | Steps::Unrecorded(_) => return,
        };
        effects
            .actions
            .splice(..0, unsent.into_iter().map(|post| post.action));
    }

    /// Sends a signal or a cancellation.
    pub(crate) async fn post(&self, invocation: &Invocation, action: v1::EntityAction) -> Result<(), Error> {
        check_writable(invocation)?;
        check_message(&action)?;
        let post = Post::new(Kind::JournalSend, action);
        match self {
            Steps::Cluster(_, journal) => journal.post(post).await,
            Steps::Kit(run) => run.post(post).await,
            Steps::Rehearsal(rehearsal) => rehearsal.step(post.step).await,
            Steps::Unrecorded(_) => Err(no_route()),
        }
        .map(drop)
    }

    /// Sends the message of a child, and returns its request ID.
    pub(crate) async fn start_child(
        &self,
        invocation: &Invocation,
        action: v1::EntityAction,
    ) -> Result<String, Error> {
        check_writable(invocation)?;
        check_message(&action)?;
        let post = Post::new(Kind::JournalChild, action);
        match self {
            Steps::Cluster(_, journal) => journal.start_child(post).await,
            Steps::Kit(run) => run.start_child(post).await,
            Steps::Rehearsal(rehearsal) => rehearsal.start_child(post.step).await,
            Steps::Unrecorded(_) => Err(no_route()),
        }
    }

    /// Waits for the outcome of a child that this run has started.
    pub(crate) async fn child_result(&self, request_id: &str) -> Outcome {
        let outcome = match self {
            Steps::Cluster(_, journal) => journal.child_result(request_id).await,
            Steps::Kit(run) => run.child_result(request_id).await,
            Steps::Rehearsal(rehearsal) => rehearsal.child_result(request_id).await,
            Steps::Unrecorded(_) => None,
        };
        outcome.unwrap_or_else(|| {
            Err(invalid(
                "only the handler that has started a child can wait for it",
            ))
        })
    }
}
