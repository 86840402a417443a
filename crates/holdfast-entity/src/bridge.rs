//! Hosts and calls entities for a program in another language, which runs `holdfast entity bridge` as a child.
//!
//! Each side writes one JSON object per line, with an `op` and an `id`; `bridge/wire.rs` defines them. The
//! program sends requests and gets a `reply` to each. The bridge sends `invoke` and gets `done`, and for a `run` step
//! it may send `execute` and get `executed`. Any number of these are in flight, in any order. The bridge ends with its input, so it never outlives the program.

mod pulse;
mod wire;

use crate::client::{DEFAULT_TIMEOUT, Route, deadline, decode, outcome_of};
use crate::error::Outcome;
use crate::{
    Effects, Error, ErrorKind, HandlerError, Handlers, Invocation, Member, MemberOptions, Router, TestKit,
    TypeInfo,
};
use holdfast_client::{Client, ServiceName};
use parking_lot::Mutex;
use pulse::Pulse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use wire::{Envelope, Op, Output};

/// The lines that wait for the program to read them. Beyond that, handlers and replies wait.
const OUTPUT_LINES: usize = 1024;
/// The program's requests in flight.
const MAX_REQUESTS: usize = 65_536;
const INPUT_BUFFER_BYTES: usize = 256 * 1024;

/// Serves a program until `input` ends. If it is still a member then, it leaves as if it had crashed.
///
/// `cluster` is the application, or the error for each request that needs one. A test kit needs none.
///
/// # Errors
///
/// If reading or writing fails, or a line has no valid `op` and `id`.
pub async fn serve(
    cluster: Result<(Client, ServiceName), Error>,
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let (sender, mut lines) = mpsc::channel(OUTPUT_LINES);
    let router = cluster
        .clone()
        .map(|(client, service)| Router::for_service(&client, &service));
    let mut bridge = Bridge {
        cluster,
        route: router.map(Route::Cluster),
        kit: None,
        program: Arc::new(Program {
            output: sender,
            running: Mutex::default(),
            executing: Mutex::default(),
            last_id: AtomicU64::new(0),
        }),
        drain: CancellationToken::new(),
        requests: JoinSet::new(),
    };
    let read = async {
        let mut input = BufReader::with_capacity(INPUT_BUFFER_BYTES, input).split(b'\n');
        while let Some(line) = input.next_segment().await? {
            bridge.receive(&line).await?;
        }
        Ok(())
    };
    let write = async {
        let mut batch: Vec<Vec<u8>> = Vec::new();
        while lines.recv_many(&mut batch, OUTPUT_LINES).await > 0 {
            output.write_all(&std::mem::take(&mut batch).concat()).await?;
            output.flush().await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = read => ended,
        ended = write => ended,
    }
}

struct Bridge {
    cluster: Result<(Client, ServiceName), Error>,
    route: Result<Route, Error>,
    kit: Option<Arc<TestKit>>,
    program: Arc<Program>,
    drain: CancellationToken,
    requests: JoinSet<()>,
}

impl Bridge {
    async fn receive(&mut self, line: &[u8]) -> io::Result<()> {
        let Envelope { op, id } = serde_json::from_slice(line)?;
        while self.requests.try_join_next().is_some() {}
        let started = match op {
            Op::Drain => {
                self.drain.cancel();
                Ok(())
            }
            Op::Done => {
                self.program.finish(id, line);
                Ok(())
            }
            Op::Executed => {
                self.program.finish_step(id, line);
                Ok(())
            }
            _ if self.requests.len() >= MAX_REQUESTS => {
                let message = format!("the limit of {MAX_REQUESTS} calls in flight is reached");
                Err(Error::new(ErrorKind::Exhausted, message))
            }
            Op::Host => self.host(id, line),
            Op::Call => self.call(id, line),
            Op::Run | Op::Sleep => self.step(op, id, line),
            Op::Result | Op::CancelRequest => self.control_request(op, id, line),
            Op::Advance | Op::GetState | Op::SetState => self.control_kit(op, id, line),
        };
        if let Err(error) = started {
            // The channel closes only when `serve` returns.
            let _ = self.program.output.send(Output::reply(id, Err(error))).await;
        }
        Ok(())
    }

    fn spawn(&mut self, id: u64, work: impl Future<Output = Result<Vec<u8>, Error>> + Send + 'static) {
        let output = self.program.output.clone();
        self.requests.spawn(async move {
            let _ = output.send(Output::reply(id, work.await)).await;
        });
    }

    fn host(&mut self, id: u64, line: &[u8]) -> Result<(), Error> {
        let host: wire::Host = decode("the entity types", line)?;
        let pulse = host.pulse.and_then(|path| {
            let warn = |error: &io::Error| {
                tracing::warn!(%error, "cannot open the program's pulse; it keeps its shards if it is frozen");
            };
            Pulse::open(&path).inspect_err(warn).ok()
        });
        let handlers = ProgramHandlers {
            pulse,
            methods: host.methods,
            durable: host.durable,
            types: host.types.into_iter().map(Into::into).collect(),
            program: self.program.clone(),
        };
        if host.test {
            let kit = TestKit::new(handlers);
            self.route = Ok(Route::Test(kit.store.clone()));
            self.kit = Some(Arc::new(kit));
            self.spawn(id, async { Ok(Vec::new()) });
            return Ok(());
        }
        let (client, service) = self.cluster.clone()?;
        let drain = self.drain.clone();
        self.spawn(id, async move {
            let mut options = MemberOptions::from_env_with(client, service).await?;
            if let Some(timeout_ms) = host.handler_timeout_ms {
                options.handler_timeout = Duration::from_millis(timeout_ms);
            }
            Member::new(options)
                .run(Arc::new(handlers), drain.cancelled())
                .await?;
            Ok(Vec::new())
        });
        Ok(())
    }

    fn call(&mut self, id: u64, line: &[u8]) -> Result<(), Error> {
        let call: wire::Call = decode("the call", line)?;
        let Some((parent, sequence)) = call.parent else {
            let route = self.route.clone()?;
            let deadline = deadline(call.timeout_ms.map_or(DEFAULT_TIMEOUT, Duration::from_millis));
            self.spawn(id, async move { route.call(call.into(), deadline).await });
            return Ok(());
        };
        let origin = self.program.origin(parent)?;
        self.spawn(id, async move {
            Route::nested(origin.0.as_ref(), &origin.1, sequence, call.into()).await
        });
        Ok(())
    }

    fn step(&mut self, op: Op, id: u64, line: &[u8]) -> Result<(), Error> {
        let step: wire::Step = decode("the step", line)?;
        let origin = self.program.origin(step.parent)?;
        let program = self.program.clone();
        self.spawn(id, async move {
            let (route, invocation) = &*origin;
            let route = Route::for_step(route.as_ref(), invocation)?;
            if matches!(op, Op::Sleep) {
                return route
                    .sleep(Duration::from_millis(step.time_ms))
                    .await
                    .map(|()| Vec::new());
            }
            let outcome = route
                .run(invocation, &step.name, step.arguments.as_bytes(), || {
                    program.execute(id)
                })
                .await;
            program.executing.lock().remove(&id);
            outcome
        });
        Ok(())
    }

    fn control_request(&mut self, op: Op, id: u64, line: &[u8]) -> Result<(), Error> {
        let wire::Request {
            entity,
            request_id,
            timeout_ms,
        } = decode("the request", line)?;
        let route = self.route.clone()?;
        self.spawn(id, async move {
            match (op, timeout_ms) {
                (Op::CancelRequest, _) => route.cancel(&entity, &request_id).await.map(|()| Vec::new()),
                (_, None) => outcome_of(route.result(&entity, &request_id).await?),
                (_, Some(timeout_ms)) => {
                    route
                        .wait_for_result(&entity, &request_id, deadline(Duration::from_millis(timeout_ms)))
                        .await
                }
            }
        });
        Ok(())
    }

    fn control_kit(&mut self, op: Op, id: u64, line: &[u8]) -> Result<(), Error> {
        let request: wire::Kit = decode("the request", line)?;
        let kit = self.kit.clone();
        let kit = kit.ok_or_else(|| Error::new(ErrorKind::Invalid, "there is no test kit"))?;
        self.spawn(id, async move {
            match op {
                Op::GetState => return Ok(kit.store.state(&request.entity).unwrap_or_default()),
                Op::SetState => {
                    kit.store
                        .set_state(&request.entity, request.schema, request.state.into_bytes())
                }
                _ => kit.advance(Duration::from_millis(request.time_ms)).await?,
            }
            Ok(Vec::new())
        });
        Ok(())
    }
}

/// The process at the other end, with the handlers that it is running.
struct Program {
    output: mpsc::Sender<Vec<u8>>,
    running: Mutex<BTreeMap<u64, Running>>,
    /// The `run` steps whose functions it is executing, by the ID of their requests.
    executing: Mutex<BTreeMap<u64, oneshot::Sender<Outcome>>>,
    last_id: AtomicU64,
}

type Origin = Arc<(Option<Route>, Invocation)>;

struct Running {
    /// What the handler's own calls need.
    origin: Origin,
    done: oneshot::Sender<Result<Effects, HandlerError>>,
}

fn decode_done(line: &[u8]) -> Result<Effects, HandlerError> {
    decode::<wire::Done>("the handler's effects", line).map_or_else(
        |error| Err(HandlerError::Failed(error.message)),
        wire::Done::into_result,
    )
}

impl Program {
    fn origin(&self, id: u64) -> Result<Origin, Error> {
        let origin = self.running.lock().get(&id).map(|running| running.origin.clone());
        origin.ok_or_else(|| Error::new(ErrorKind::Invalid, "the calling handler has ended"))
    }

    /// Makes the program execute the function of its step `id` once.
    async fn execute(&self, id: u64) -> Outcome {
        let (executed, outcome) = oneshot::channel();
        self.executing.lock().insert(id, executed);
        if self.output.send(Output::Execute { id }.line()).await.is_ok()
            && let Ok(outcome) = outcome.await
        {
            return outcome;
        }
        // The bridge is ending, which must not be recorded as the step's failure.
        std::future::pending().await
    }

    fn finish_step(&self, id: u64, line: &[u8]) {
        if let Some(executed) = self.executing.lock().remove(&id) {
            let _ = executed.send(
                decode_done(line)
                    .map(|effects| effects.response)
                    .map_err(Error::from),
            );
        }
    }

    fn finish(&self, id: u64, line: &[u8]) {
        let result = decode_done(line);
        // A handler that has timed out is no longer registered.
        if let Some(running) = self.running.lock().remove(&id) {
            let _ = running.done.send(result);
        }
    }
}

/// Cancels an invocation if it is dropped before the program has finished it.
struct CancelOnDrop<'a>(&'a Program, u64);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let CancelOnDrop(program, id) = *self;
        if let Some(running) = program.running.lock().remove(&id) {
            let journal = running.origin.1.router.as_ref().and_then(Router::journal);
            let quiet = journal.is_some_and(|journal| journal.is_interrupted());
            // If the queue is full, the handler runs on and its result is ignored.
            let _ = program.output.try_send(Output::Cancel { id, quiet }.line());
        }
    }
}

struct ProgramHandlers {
    pulse: Option<Pulse>,
    types: Vec<TypeInfo>,
    methods: Vec<String>,
    durable: BTreeSet<String>,
    program: Arc<Program>,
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

    async fn wait_until_running(&self) {
        if let Some(pulse) = &self.pulse {
            pulse.wait().await;
        }
    }

    async fn invoke(&self, mut invocation: Invocation) -> Result<Effects, HandlerError> {
        let state = invocation.state.take();
        let payload = std::mem::take(&mut invocation.payload);
        let text = state
            .as_ref()
            .map(|state| str::from_utf8(&state.data))
            .transpose();
        let id = self.program.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let line = Output::Invoke {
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
        let origin = Arc::new((Route::of(&invocation), invocation));
        self.program.running.lock().insert(id, Running { origin, done });
        let _cancel = CancelOnDrop(&self.program, id);
        if self.program.output.send(line).await.is_ok()
            && let Ok(result) = result.await
        {
            return result;
        }
        // The bridge is ending. That is no failure of the handler, and must not be committed as one.
        std::future::pending().await
    }
}
