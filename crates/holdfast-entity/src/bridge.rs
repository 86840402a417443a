//! Hosts and calls entities for a program in another language, which runs `holdfast entity bridge` as a child.
//!
//! Each side writes one JSON object per line, with an `op` and an `id`; `bridge/wire.rs` defines them. The
//! program sends requests and gets a `reply` to each. The bridge sends `invoke` and gets `done`, and for a `run` step
//! it may send `execute` and get `executed`. Any number of these are in flight, in any order. The bridge ends with its input, so it never outlives the program.

mod program;
mod pulse;
mod wire;

use crate::client::{DEFAULT_TIMEOUT, Route, deadline, decode, encode, outcome_of};
use crate::error::Outcome;
use crate::{Error, ErrorKind, Member, MemberOptions, Router, TestKit, check_replay, v1};
use holdfast_client::{Client, ServiceName};
use parking_lot::Mutex;
use program::{Origin, Program, ProgramHandlers};
use pulse::Pulse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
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
        program: Arc::new(Program::new(sender)),
        waits: Arc::default(),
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
    /// Abandons the waits for signals, by the ID of their requests.
    waits: Arc<Mutex<BTreeMap<u64, CancellationToken>>>,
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
            Op::Pong => {
                self.program.last_pong.send_modify(|last| *last = id.max(*last));
                Ok(())
            }
            Op::Abandon => {
                self.waits.lock().get(&id).inspect(|wait| wait.cancel());
                Ok(())
            }
            Op::Note => {
                match decode("a message or a note of the handler", line) {
                    Ok(note) => self.note(id, note).unwrap_or_else(|error| {
                        tracing::debug!(%error, "ignoring a handler's note");
                    }),
                    // Its messages would be lost.
                    Err(error) => self.program.fail(id, error.message),
                }
                Ok(())
            }
            _ if self.requests.len() >= MAX_REQUESTS => {
                let message = format!("the limit of {MAX_REQUESTS} calls in flight is reached");
                Err(Error::new(ErrorKind::Exhausted, message))
            }
            Op::Host => self.host(id, line),
            Op::Call => self.call(id, line),
            Op::Post => self.post(id, line),
            Op::Run | Op::Sleep | Op::Wait => self.step(op, id, line),
            Op::Result | Op::Progress | Op::CancelRequest => self.control_request(op, id, line),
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
            answers_pings: host.answers_pings,
            methods: host.methods,
            durable: host.durable,
            blocks_when_parked: host.blocks_when_parked,
            types: host.types.into_iter().map(Into::into).collect(),
            program: self.program.clone(),
        };
        if host.test {
            let kit = TestKit::new(handlers).with_replay(!host.no_replay);
            self.route = Ok(Route::Test(kit.store.clone()));
            self.kit = Some(Arc::new(kit));
            self.spawn(id, async { Ok(Vec::new()) });
            return Ok(());
        }
        let (client, service) = self.cluster.clone()?;
        let drain = self.drain.clone();
        self.spawn(id, async move {
            match drain
                .run_until_cancelled(check_replay(&client, &service, &handlers))
                .await
            {
                Some(checked) => checked?,
                None => return Ok(Vec::new()),
            }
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
        let mut call: wire::Call = decode("the call", line)?;
        let Some((parent, sequence)) = call.parent else {
            let route = self.route.clone()?;
            let deadline = deadline(call.timeout_ms.map_or(DEFAULT_TIMEOUT, Duration::from_millis));
            self.spawn(id, async move { route.call(call.into(), deadline).await });
            return Ok(());
        };
        self.spawn_step(id, parent, |origin| async move {
            let Origin {
                steps, invocation, ..
            } = &*origin;
            match call.application.take() {
                Some(application) => {
                    steps
                        .call_application(invocation, &application, call.into())
                        .await
                }
                None => steps.call(invocation, sequence, call.into()).await,
            }
        })
    }

    fn post(&mut self, id: u64, line: &[u8]) -> Result<(), Error> {
        let wire::Post { parent, action } = decode("the step", line)?;
        let action = v1::EntityAction::from(action);
        self.spawn_step(id, parent, |origin| async move {
            let Origin {
                steps, invocation, ..
            } = &*origin;
            match action.kind() {
                v1::EntityActionKind::ActionSend => {
                    encode("the request ID", &steps.start_child(invocation, action).await?)
                }
                _ => steps.post(invocation, action).await.map(|()| Vec::new()),
            }
        })
    }

    /// Starts a step of the invocation `parent`.
    fn spawn_step<F>(
        &mut self,
        id: u64,
        parent: u64,
        step: impl FnOnce(Arc<Origin>) -> F,
    ) -> Result<(), Error>
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        let origin = self.program.origin(parent)?;
        let program = self.program.clone();
        let step = step(origin.clone());
        self.spawn(id, async move {
            let outcome = step.await;
            program.announce(parent, &origin).await;
            outcome
        });
        Ok(())
    }

    fn step(&mut self, op: Op, id: u64, line: &[u8]) -> Result<(), Error> {
        let step: wire::Step = decode("the step", line)?;
        let time = Duration::from_millis(step.time_ms);
        let program = self.program.clone();
        let waits = self.waits.clone();
        match op {
            Op::Sleep => self.spawn_step(id, step.parent, |origin| async move {
                origin.steps.wait(&origin.invocation, None, time).await
            }),
            Op::Wait => self.spawn_step(id, step.parent, |origin| {
                let abandoned = waits.lock().entry(id).or_default().clone();
                async move {
                    let wait = async {
                        if step.child {
                            return origin.steps.child_result(&step.name).await;
                        }
                        origin
                            .steps
                            .wait(&origin.invocation, Some(&step.name), time)
                            .await
                    };
                    let outcome = abandoned.run_until_cancelled(wait).await;
                    waits.lock().remove(&id);
                    outcome.unwrap_or_else(|| Err(crate::steps::ended()))
                }
            }),
            _ => self.spawn_step(id, step.parent, |origin| async move {
                let arguments = step.arguments.as_bytes();
                let execute = |key, timeout| program.execute(id, key, timeout);
                let outcome = origin
                    .steps
                    .run(&origin.invocation, &step.name, arguments, step.options(), execute)
                    .await;
                program.executing.lock().remove(&id);
                outcome
            }),
        }
    }

    fn note(&self, parent: u64, note: wire::Note) -> Result<(), Error> {
        let Origin {
            steps, invocation, ..
        } = &*self.program.origin(parent)?;
        if let Some(patch) = &note.patch {
            steps.patched(patch, note.deprecated);
        }
        for message in note.messages {
            steps.queue_message(message.into());
        }
        if let Some((key, time_ms)) = &note.now {
            steps.now(&invocation.entity, key, *time_ms);
        }
        if note.allow_cancel {
            steps.allow_cancel();
        }
        note.progress
            .map_or(Ok(()), |progress| steps.set_progress(progress.into_bytes()))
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
                (Op::Progress, _) => Ok(route.result(&entity, &request_id).await?.progress),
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
