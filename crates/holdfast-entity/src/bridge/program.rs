//! The program at the other end of the bridge, as the handlers of an application.

use super::pulse::Pulse;
use super::wire::{self, Output};
use crate::client::decode;
use crate::entity::millis;
use crate::error::Outcome;
use crate::steps::Steps;
use crate::{Effects, Error, ErrorKind, HandlerError, Handlers, Invocation, TypeInfo};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// The process at the other end, with the handlers that it is running.
pub(super) struct Program {
    pub output: mpsc::Sender<Vec<u8>>,
    running: Mutex<BTreeMap<u64, Running>>,
    /// The `run` steps whose functions it is executing, by the ID of their requests.
    pub executing: Mutex<BTreeMap<u64, oneshot::Sender<Outcome>>>,
    /// The highest ID of a ping that it has answered.
    pub last_pong: watch::Sender<u64>,
    last_id: AtomicU64,
}

/// What a handler's steps need.
pub(super) struct Origin {
    pub steps: Steps,
    pub invocation: Invocation,
    /// Whether the program has yet to learn that the handler has asked for all recorded steps.
    is_replaying: AtomicBool,
    /// The line that cancels the handler, if the queue had no room for it.
    unsent_cancel: OnceLock<Vec<u8>>,
}

struct Running {
    origin: Arc<Origin>,
    done: oneshot::Sender<Result<Effects, HandlerError>>,
}

fn decode_done(line: &[u8]) -> Result<Effects, HandlerError> {
    decode::<wire::Done>("the handler's effects", line).map_or_else(
        |error| Err(HandlerError::Failed(error.message)),
        wire::Done::into_result,
    )
}

impl Program {
    pub(super) fn new(output: mpsc::Sender<Vec<u8>>) -> Program {
        Program {
            output,
            running: Mutex::default(),
            executing: Mutex::default(),
            last_pong: watch::Sender::new(0),
            last_id: AtomicU64::new(0),
        }
    }

    /// Tells the program, before the result of a step, if the invocation `id` is cancelled or has reached the end of its journal.
    pub(super) async fn announce(&self, id: u64, origin: &Origin) {
        // Otherwise a suspended handler would take the end of its wait for a failure.
        if let Some(line) = origin.unsent_cancel.get() {
            let _ = self.output.send(line.clone()).await;
        }
        if let Some(now_ms) = origin.steps.virtual_ms() {
            let _ = self.output.send(Output::Clock { id, now_ms }.line()).await;
        }
        if origin.is_replaying.load(Ordering::Relaxed) && origin.steps.marked_patches().is_none() {
            let _ = self.output.send(Output::Live { id }.line()).await;
            origin.is_replaying.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn origin(&self, id: u64) -> Result<Arc<Origin>, Error> {
        let origin = self.running.lock().get(&id).map(|running| running.origin.clone());
        origin.ok_or_else(|| Error::new(ErrorKind::Invalid, "the calling handler has ended"))
    }

    /// Makes the program execute the function of its step `id` once.
    pub(super) async fn execute(&self, id: u64, key: String, timeout: Duration) -> Outcome {
        let timeout_ms = millis(timeout);
        let (executed, outcome) = oneshot::channel();
        self.executing.lock().insert(id, executed);
        if self
            .output
            .send(Output::Execute { id, key, timeout_ms }.line())
            .await
            .is_ok()
            && let Ok(outcome) = outcome.await
        {
            return outcome;
        }
        // The bridge is ending, which must not be recorded as the step's failure.
        std::future::pending().await
    }

    pub(super) fn finish_step(&self, id: u64, line: &[u8]) {
        if let Some(executed) = self.executing.lock().remove(&id) {
            let _ = executed.send(
                decode_done(line)
                    .map(|effects| effects.response)
                    .map_err(Error::from),
            );
        }
    }

    pub(super) fn finish(&self, id: u64, line: &[u8]) {
        let result = decode_done(line);
        // A handler that has timed out is no longer registered.
        if let Some(running) = self.running.lock().remove(&id) {
            let _ = running.done.send(result);
        }
    }

    /// Fails a handler whatever it returns.
    pub(super) fn fail(&self, id: u64, message: String) {
        if let Some(running) = self.running.lock().remove(&id) {
            let _ = self.output.try_send(Output::Cancel { id, quiet: true }.line());
            let _ = running.done.send(Err(HandlerError::Failed(message)));
        }
    }
}

/// Cancels an invocation if it is dropped before the program has finished it.
struct CancelOnDrop<'a>(&'a Program, u64);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let CancelOnDrop(program, id) = *self;
        if let Some(running) = program.running.lock().remove(&id) {
            let quiet = running.origin.steps.is_interrupted();
            // If the queue is full, the handler runs on until a step returns, and its result is ignored.
            if let Err(unsent) = program.output.try_send(Output::Cancel { id, quiet }.line()) {
                let _ = running.origin.unsent_cancel.set(unsent.into_inner());
            }
        }
    }
}

pub(super) struct ProgramHandlers {
    pub pulse: Option<Pulse>,
    pub answers_pings: bool,
    pub types: Vec<TypeInfo>,
    pub methods: Vec<String>,
    pub durable: BTreeSet<String>,
    pub blocks_when_parked: BTreeMap<String, bool>,
    pub program: Arc<Program>,
}

#[tonic::async_trait]
impl Handlers for ProgramHandlers {
    fn types(&self) -> Vec<TypeInfo> {
        self.types.clone()
    }

    fn methods(&self) -> Vec<String> {
        self.methods.clone()
    }

    fn is_durable(&self, kind: &str, method: &str) -> bool {
        !self.durable.is_empty() && self.durable.contains(&format!("{kind}.{method}"))
    }

    fn blocks_when_parked(&self, kind: &str) -> Option<bool> {
        self.blocks_when_parked.get(kind).copied()
    }

    async fn wait_until_running(&self) {
        if let Some(pulse) = &self.pulse {
            pulse.wait().await;
        }
    }

    async fn wait_until_idle(&self) {
        if !self.answers_pings {
            return;
        }
        let id = self.program.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        // Either fails only when the bridge is ending.
        let _ = self.program.output.send(Output::Ping { id }.line()).await;
        let _ = self
            .program
            .last_pong
            .subscribe()
            .wait_for(|last| *last >= id)
            .await;
    }

    async fn invoke(&self, mut invocation: Invocation) -> Result<Effects, HandlerError> {
        let state = invocation.state.take();
        let payload = std::mem::take(&mut invocation.payload);
        let text = state
            .as_ref()
            .map(|state| str::from_utf8(&state.data))
            .transpose();
        let id = self.program.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let steps = Steps::of(&invocation);
        let patches = steps.marked_patches();
        let line = Output::Invoke {
            patches: patches.as_deref(),
            times: steps.times(),
            now_ms: steps.virtual_ms(),
            id,
            entity: &invocation.entity,
            schema: state.as_ref().map_or(0, |state| state.schema),
            state: text.map_err(|_| HandlerError::Failed("the state is not UTF-8".to_owned()))?,
            method: &invocation.method,
            payload: str::from_utf8(&payload)
                .map_err(|_| HandlerError::Invalid("the argument is not UTF-8".to_owned()))?,
            sender: &invocation.sender,
            request_id: &invocation.request_id,
            traceparent: &invocation.traceparent,
            tracestate: &invocation.tracestate,
            read_only: invocation.is_read_only,
        }
        .line();
        let (done, result) = oneshot::channel();
        let origin = Arc::new(Origin {
            steps: steps.clone(),
            invocation,
            is_replaying: AtomicBool::new(patches.is_some()),
            unsent_cancel: OnceLock::new(),
        });
        self.program.running.lock().insert(id, Running { origin, done });
        let _cancel = CancelOnDrop(&self.program, id);
        if self.program.output.send(line).await.is_ok()
            && let Ok(mut result) = result.await
        {
            if let Ok(effects) = &mut result {
                steps.return_outbox(effects);
            }
            return result;
        }
        // The bridge is ending. That is no failure of the handler, and must not be committed as one.
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn cancellation_that_finds_the_queue_full_precedes_the_next_result() {
        let (output, mut lines) = mpsc::channel(1);
        let program = Arc::new(Program::new(output));
        let handlers = ProgramHandlers {
            pulse: None,
            answers_pings: false,
            types: Vec::new(),
            methods: Vec::new(),
            durable: BTreeSet::new(),
            blocks_when_parked: BTreeMap::new(),
            program: program.clone(),
        };
        let mut invoked = handlers.invoke(Invocation {
            entity: "order/1".to_owned(),
            state: None,
            method: "review".to_owned(),
            payload: Vec::new(),
            sender: String::new(),
            timer: String::new(),
            request_id: String::new(),
            chain: Vec::new(),
            traceparent: String::new(),
            tracestate: String::new(),
            deadline: tokio::time::Instant::now(),
            is_read_only: false,
            router: None,
        });
        assert!((&mut invoked).now_or_never().is_none());
        let origin = program.origin(1).unwrap();
        drop(invoked);
        lines.try_recv().expect("the invocation fills the queue");

        program.announce(1, &origin).await;
        assert_eq!(
            lines.try_recv().unwrap(),
            Output::Cancel { id: 1, quiet: false }.line()
        );
    }
}
