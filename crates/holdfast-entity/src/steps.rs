//! Where a handler's steps go: to its journal in a cluster, to a test kit, or to a rehearsal that performs nothing.

mod applications;
mod clock;
mod posts;

pub(crate) use clock::{time_of, wall_ms};
pub(crate) use posts::{Post, check_message};

use crate::entity::millis;
use crate::error::Outcome;
use crate::limits::{
    ENTITY_PROGRESS_BYTES, ENTITY_REQUEST_ID_BYTES, ENTITY_STEP_CONCURRENCY, check_identifier,
};
use crate::member::Journal;
use crate::rehearsal::Rehearsal;
use crate::request::payload_digest;
use crate::router::{check_payload, check_size};
use crate::v1::{self, EntityCallKind, JournalStepKind as Kind};
use crate::{Error, ErrorKind, Invocation, Router, check_call, testing};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

tokio::task_local! {
    /// The steps of the current task's handler, unless it runs in a member.
    pub(crate) static CURRENT: Steps;
}

/// What a handler has chosen for one `run`.
#[derive(Clone, Copy, Default)]
pub(crate) struct RunOptions {
    pub attempts: Option<u32>,
    pub timeout: Option<Duration>,
    /// The number of steps with its name that may run at once.
    pub concurrency: Option<u32>,
    /// Whether the effect applies the timeout. A program does, because only that knows when a thread has begun and ended.
    pub times_itself: bool,
}

#[derive(Clone)]
pub(crate) enum Steps {
    Cluster(Router, Arc<Journal>),
    Kit(Arc<testing::Run>),
    Rehearsal(Arc<Rehearsal>),
    /// The program has called the handler itself, perhaps with a router of its own.
    Unrecorded(Option<Router>),
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

fn no_route() -> Error {
    invalid("the handler runs in neither a member nor a test kit")
}

fn check_writable(invocation: &Invocation) -> Result<(), Error> {
    if invocation.is_read_only {
        return Err(invalid("a read-only call can neither run a step, sleep nor wait"));
    }
    Ok(())
}

/// The error of a step that outlives its handler.
pub(crate) fn ended() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the calling handler has ended, or will be repeated",
    )
}

/// Returns the step for a call or a read.
pub(crate) fn step_of(call: &v1::EntityCall) -> v1::JournalStep {
    let kind = if call.kind() == EntityCallKind::CallDurable {
        Kind::JournalCall
    } else {
        Kind::JournalRead
    };
    v1::JournalStep {
        kind: kind.into(),
        target: call.entity.clone(),
        method: call.method.clone(),
        digest: payload_digest(&call.payload),
        request_id: call.request_id.clone(),
        ..Default::default()
    }
}

/// Makes one try of an effect.
pub(crate) async fn execute(
    effect: impl Future<Output = Outcome>,
    limit: Duration,
    options: RunOptions,
) -> Outcome {
    let timed_out = |_| Error::new(ErrorKind::Failed, format!("the step timed out after {limit:?}"));
    let limit = if options.times_itself {
        Duration::MAX
    } else {
        limit
    };
    let result = timeout(limit, effect).await.map_err(timed_out)??;
    check_payload("the step's result", result.len())?;
    Ok(result)
}

impl Steps {
    /// Must be called from the handler's task.
    pub(crate) fn of(invocation: &Invocation) -> Steps {
        match &invocation.router {
            Some(router) => match router.journal() {
                Some(journal) => Steps::Cluster(router.clone(), journal.clone()),
                None => Steps::Unrecorded(Some(router.clone())),
            },
            None => CURRENT.try_with(Steps::clone).unwrap_or(Steps::Unrecorded(None)),
        }
    }

    /// Makes the handler's call number `sequence`.
    pub(crate) async fn call(&self, invocation: &Invocation, sequence: u32, call: v1::EntityCall) -> Outcome {
        if invocation.is_read_only && call.kind() != EntityCallKind::CallRead {
            return Err(invalid("a read-only call can make only read-only calls"));
        }
        let call = invocation.nested(sequence, call);
        match self {
            Steps::Cluster(router, _) | Steps::Unrecorded(Some(router)) => {
                router.call_with_class(call, invocation.deadline).await
            }
            Steps::Kit(run) => Box::pin(run.call(call)).await,
            Steps::Rehearsal(rehearsal) => {
                check_call(&call)?;
                rehearsal.step(step_of(&call)).await
            }
            Steps::Unrecorded(None) => Err(no_route()),
        }
    }

    /// Performs an effect. `action` gets its idempotency key and its timeout.
    pub(crate) async fn run<F: Future<Output = Outcome>>(
        &self,
        invocation: &Invocation,
        name: &str,
        arguments: &[u8],
        options: RunOptions,
        action: impl FnMut(String, Duration) -> F,
    ) -> Outcome {
        check_writable(invocation)?;
        check_size("a step's name", name.len(), ENTITY_REQUEST_ID_BYTES).map_err(invalid)?;
        if options.attempts == Some(0) || options.timeout == Some(Duration::ZERO) {
            return Err(invalid(format!(
                "the attempts and the timeout of the step {name:?} must be positive"
            )));
        }
        if options
            .concurrency
            .is_some_and(|limit| !(1..=ENTITY_STEP_CONCURRENCY).contains(&limit))
        {
            return Err(invalid(format!(
                "the concurrency of the step {name:?} must be 1 to {ENTITY_STEP_CONCURRENCY}"
            )));
        }
        let asked = v1::JournalStep {
            kind: Kind::JournalRun.into(),
            method: name.to_owned(),
            digest: payload_digest(arguments),
            ..Default::default()
        };
        match self {
            Steps::Cluster(_, journal) => journal.run(asked, options, action).await,
            Steps::Kit(run) => run.effect(asked, options, action).await,
            Steps::Rehearsal(rehearsal) => rehearsal.step(asked).await,
            Steps::Unrecorded(_) => Err(no_route()),
        }
    }

    /// Waits for a signal, or without a name, only for the time.
    pub(crate) async fn wait(
        &self,
        invocation: &Invocation,
        signal: Option<&str>,
        time: Duration,
    ) -> Outcome {
        check_writable(invocation)?;
        signal
            .map_or(Ok(()), |name| check_identifier("a signal's name", name))
            .map_err(invalid)?;
        let kind = if signal.is_some() {
            Kind::JournalWait
        } else {
            Kind::JournalSleep
        };
        let asked = v1::JournalStep {
            kind: kind.into(),
            method: signal.unwrap_or_default().to_owned(),
            digest: if signal.is_some() { 0 } else { millis(time) },
            delay_ms: millis(time),
            cancelable: true,
            ..Default::default()
        };
        match self {
            Steps::Cluster(_, journal) if signal.is_some() => journal.wait_for(asked).await,
            Steps::Cluster(_, journal) => journal.sleep(asked).await.map(|()| Vec::new()),
            Steps::Kit(run) => run.wait(asked).await,
            Steps::Rehearsal(rehearsal) => rehearsal.step(asked).await,
            Steps::Unrecorded(_) => Err(no_route()),
        }
    }

    /// Returns whether the handler takes the new branch of a patch.
    pub(crate) fn patched(&self, name: &str, is_deprecated: bool) -> bool {
        match self {
            Steps::Cluster(_, journal) => journal.patched(name, is_deprecated),
            Steps::Kit(run) => {
                run.mark(name, is_deprecated);
                true
            }
            Steps::Rehearsal(rehearsal) => rehearsal.patched(name),
            Steps::Unrecorded(_) => true,
        }
    }

    /// While a patch without a marker would take its old branch, returns those that have one.
    pub(crate) fn marked_patches(&self) -> Option<Vec<String>> {
        match self {
            Steps::Cluster(_, journal) => journal.marked_patches(),
            Steps::Rehearsal(rehearsal) => rehearsal.marked_patches(),
            Steps::Kit(_) | Steps::Unrecorded(_) => None,
        }
    }

    pub(crate) fn set_progress(&self, progress: Vec<u8>) -> Result<(), Error> {
        check_size("the progress", progress.len(), ENTITY_PROGRESS_BYTES).map_err(invalid)?;
        match self {
            Steps::Cluster(_, journal) => journal.set_progress(progress),
            Steps::Kit(run) => run.set_progress(progress),
            Steps::Rehearsal(_) | Steps::Unrecorded(_) => {}
        }
        Ok(())
    }

    pub(crate) fn allow_cancel(&self) {
        match self {
            Steps::Cluster(_, journal) => journal.allow_cancel(),
            Steps::Kit(run) => run.allow_cancel(),
            Steps::Rehearsal(_) | Steps::Unrecorded(_) => {}
        }
    }

    /// Whether the handler is dropped through no fault of its own.
    pub(crate) fn is_interrupted(&self) -> bool {
        match self {
            Steps::Cluster(_, journal) => journal.is_interrupted(),
            Steps::Rehearsal(_) => true,
            Steps::Kit(_) | Steps::Unrecorded(_) => false,
        }
    }
}
