//! The records of an invocation: a handler's run that has begun steps, and that is repeated until it ends.

use bytes::Bytes;

use crate::Outcome;
use crate::record::MESSAGE_OVERHEAD_BYTES;

/// The part of a [`crate::Message`] that makes it an invocation. Its steps are records of their own.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Invocation {
    /// The request id that the handler sees.
    #[prost(string, tag = "1")]
    pub handler_id: String,
    #[prost(bool, tag = "2")]
    pub is_call: bool,
    #[prost(fixed64, tag = "3")]
    pub request_digest: u64,
    /// The step of another invocation that gets the response.
    #[prost(message, optional, tag = "4")]
    pub caller: Option<StepRef>,
    #[prost(string, repeated, tag = "5")]
    pub chain: Vec<String>,
    /// Whether the failures of its steps outlast its own.
    #[prost(bool, tag = "6")]
    pub is_durable: bool,
    /// The hash of the entity's state when it began. Each run must start from that state.
    #[prost(fixed64, tag = "7")]
    pub state_hash: u64,
    #[prost(uint32, tag = "8")]
    pub next_step: u32,
    /// Size of the steps that it has had, for their limit.
    #[prost(uint64, tag = "9")]
    pub journal_bytes: u64,
    /// The number of its first forgotten step.
    #[prost(uint32, optional, tag = "10")]
    pub optional_from: Option<u32>,
    /// Its calls without a result, which are the edges of the graph in which cycles are sought.
    #[prost(message, repeated, tag = "11")]
    pub waits: Vec<Wait>,
    /// While it is suspended, the steps whose end continues it.
    #[prost(uint32, repeated, tag = "12")]
    pub awaited: Vec<u32>,
    /// Whether only a callee's result can continue it, so that it has no due time.
    #[prost(bool, tag = "13")]
    pub is_waiting: bool,
    #[prost(enumeration = "Cancellation", tag = "14")]
    pub cancellation: i32,
    #[prost(enumeration = "Retry", tag = "15")]
    pub retry: i32,
    #[prost(uint64, tag = "16")]
    pub opened_ms: u64,
    /// When its journal last grew, or when its sleep ends.
    #[prost(uint64, tag = "17")]
    pub progress_ms: u64,
    /// Its `next_step` when it was cancelled. A sleep before that is cancelled even if another step was first.
    #[prost(uint32, tag = "18")]
    pub cancelled_before: u32,
    /// See `InvocationStart.keyed` in `entity_store.proto`.
    #[prost(bool, tag = "19")]
    pub is_keyed: bool,
    /// Whether it has waited for a signal or has a patch, which older members cannot replay.
    #[prost(bool, tag = "20")]
    pub has_signals: bool,
    /// The names of the signals among `awaited`.
    #[prost(string, repeated, tag = "21")]
    pub awaited_signals: Vec<String>,
    /// What its handler has published.
    #[prost(bytes = "bytes", tag = "22")]
    pub progress: Bytes,
    /// The step that has failed for the journal's limit. The following ones use its reserve.
    #[prost(uint32, optional, tag = "23")]
    pub full_at: Option<u32>,
    /// Whether its last step could not be cancelled.
    #[prost(bool, tag = "24")]
    pub is_shielded: bool,
    /// Whether an earlier run for its request has continued as new, and so has had effects.
    #[prost(bool, tag = "25")]
    pub is_continued: bool,
    /// Whether that is so, or its journal has a step with an action. Only some members can run it then.
    #[prost(bool, tag = "26")]
    pub has_posts: bool,
}

impl Invocation {
    /// Ends its suspension.
    pub(crate) fn stop_waiting(&mut self) {
        self.is_waiting = false;
        self.awaited.clear();
        self.awaited_signals.clear();
        // The handler may have stopped waiting for a child. If it has not, its next suspension says so.
        let awaited_child = self.waits.extract_if(.., |wait| wait.is_child).count() > 0;
        if awaited_child && self.waits.is_empty() && self.cancellation() == Cancellation::Forwarded {
            self.set_cancellation(Cancellation::Requested);
        }
    }
}

/// A value for a request, which one of its waits takes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Signal {
    /// The id of the message or the invocation.
    #[prost(uint64, tag = "1")]
    pub message: u64,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub payload: Bytes,
    #[prost(uint64, tag = "4")]
    pub arrived_ms: u64,
    /// Whether it outlasts its request if the entity continues with a message to itself. Its sender has named no request.
    #[prost(bool, tag = "5")]
    pub is_passed_on: bool,
}

impl Signal {
    /// What it counts in the backlog.
    pub(crate) fn size(&self) -> u64 {
        (MESSAGE_OVERHEAD_BYTES + self.name.len() + self.payload.len()) as u64
    }
}

/// How far the cancellation of an invocation is. It ends the steps that it waits in, or else its next, so that later ones can compensate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Cancellation {
    None = 0,
    Requested = 1,
    /// It was passed on to its callees, and is delivered if one ends with an error.
    Forwarded = 2,
    Delivered = 3,
}

/// Whether a parked invocation continues as soon as its entity runs no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Retry {
    No = 0,
    /// If the entity's state is still the one that it began with.
    IfUnchanged = 1,
    Forced = 2,
}

/// A call that has no result yet.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Wait {
    #[prost(uint32, tag = "1")]
    pub step: u32,
    #[prost(string, tag = "2")]
    pub target: String,
    /// Whether it is a child, which counts only while the invocation is suspended for it.
    #[prost(bool, tag = "3")]
    pub is_child: bool,
}

/// Names a step.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StepRef {
    #[prost(string, tag = "1")]
    pub entity: String,
    #[prost(uint64, tag = "2")]
    pub invocation: u64,
    #[prost(uint32, tag = "3")]
    pub number: u32,
    #[prost(bool, tag = "4")]
    pub is_retried: bool,
}

/// One step; see `JournalStep` in `entities.proto`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Step {
    #[prost(uint32, tag = "1")]
    pub number: u32,
    #[prost(enumeration = "StepKind", tag = "2")]
    pub kind: i32,
    #[prost(string, tag = "3")]
    pub target: String,
    #[prost(string, tag = "4")]
    pub method: String,
    #[prost(fixed64, tag = "5")]
    pub digest: u64,
    #[prost(string, tag = "6")]
    pub request_id: String,
    /// The end of a sleep or a wait. In a command, its length.
    #[prost(uint64, tag = "7")]
    pub due_ms: u64,
    #[prost(bool, tag = "8")]
    pub is_cancellable: bool,
    /// An encoded [`Outcome`].
    #[prost(bytes = "bytes", optional, tag = "9")]
    pub result: Option<Bytes>,
    /// The id of the invocation that the callee has opened for this call, or of a child's message, or 0. Only that can then store the result.
    #[prost(uint64, tag = "10")]
    pub callee: u64,
    #[prost(bool, tag = "11")]
    pub is_last_try: bool,
    #[prost(uint32, repeated, tag = "12")]
    pub follows: Vec<u32>,
    /// Whether its effect has happened, although its result is an error because the real one could not be stored.
    #[prost(bool, tag = "13")]
    pub is_unstorable: bool,
    /// Only in a command: the number of permits for its name. `due_ms` is then its timeout.
    #[prost(uint32, tag = "14")]
    pub concurrency: u32,
}

/// A step's place in the queue of those with its name. The first of them may run.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Permit {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint64, tag = "2")]
    pub invocation: u64,
    #[prost(uint32, tag = "3")]
    pub step: u32,
    /// When it lapses, because the step's member may have died.
    #[prost(uint64, tag = "4")]
    pub until_ms: u64,
}

/// The kinds of [`Step`], numbered as in the public API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum StepKind {
    Call = 0,
    Read = 1,
    Run = 2,
    Sleep = 3,
    Backoff = 4,
    Wait = 5,
    Patch = 6,
    DeprecatedPatch = 7,
    Send = 8,
    Child = 9,
}

impl StepKind {
    /// Whether such a step only notes what the handler has seen, and begins with its result.
    pub(crate) fn is_observation(self) -> bool {
        matches!(self, StepKind::Read | StepKind::Patch | StepKind::DeprecatedPatch)
    }

    /// Whether such a step comes with an action, which the commit that begins it performs.
    pub(crate) fn has_action(self) -> bool {
        matches!(self, StepKind::Send | StepKind::Child)
    }

    /// Whether it belongs to signals, which the journals of format 14 lack.
    pub(crate) fn needs_signals(self) -> bool {
        matches!(self, StepKind::Wait | StepKind::Patch | StepKind::DeprecatedPatch)
    }
}

impl Step {
    /// Whether it ends at [`Step::due_ms`].
    pub fn is_timed(&self) -> bool {
        matches!(self.kind(), StepKind::Sleep | StepKind::Backoff | StepKind::Wait)
    }

    /// Whether it has ended with an error other than a rejection, or only delays the next try of such a step.
    pub(crate) fn is_failure(&self) -> bool {
        match &self.result {
            Some(_) if self.kind().has_action() => false,
            Some(result) => !self.is_unstorable && Outcome::read(result).is_failure(),
            None => self.kind() == StepKind::Backoff,
        }
    }

    /// Whether it has changed something that a later run must not change again, or may have.
    pub(crate) fn has_effect(&self) -> bool {
        !self.kind().is_observation() && !self.is_failure()
    }
}
