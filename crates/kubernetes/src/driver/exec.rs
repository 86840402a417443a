//! Runs scripts in a Pod through the API server.
//!
//! Closing the connection does not end a process, so each command has a marker by which it is killed. A command
//! has failed only if it was seen to exit or to exceed its time limit. A failed connection says nothing about the program, since
//! the API server, a tunnel or the kubelet may be down, so its result is UNAVAILABLE.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent::ResponseStream;
use futures::StreamExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status as ExitStatus;
use kube::api::{AttachParams, AttachedProcess};
use proto::driver::{ExecOutput, ExecRequest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use super::api::{ApiError, REQUEST_TIMEOUT, THROTTLED, request};
use super::manifest::CONTAINER;
use super::script::{self, EPOCH_MARKER, MARKER, ROOT};
use super::store::Store;

/// Time limit for the driver's own scripts.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum time for a node to start a command. It does not count towards the command's own time limit.
const MIN_START_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the buffers of the standard streams.
const BUFFER_BYTES: usize = 64 * 1024;
/// Number of chunks of output that wait for the caller.
const QUEUED_CHUNKS: usize = 4;
/// Maximum size of the output of the driver's own scripts.
const MAX_OUTPUT_BYTES: usize = 16 * 1024 * 1024;
/// Number of bytes of that output that an error quotes.
const QUOTED_BYTES: usize = 300;

type Outputs = mpsc::Sender<Result<ExecOutput, Status>>;

/// Why a script has not succeeded.
enum Failure {
    /// It has run to its end.
    Exited(String),
    /// It is still running at its time limit.
    TimedOut(String),
    /// The connection has failed. It may still be running.
    Interrupted(String),
    Throttled(String),
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        match error.code {
            THROTTLED => Failure::Throttled(error.message),
            _ => Failure::Interrupted(error.message),
        }
    }
}

/// One run of a script.
struct Invocation<'a> {
    store: &'a Store,
    pod: &'a str,
    marker: &'a str,
    line: &'a str,
    data: &'a [u8],
    limit: Duration,
}

/// Runs one of the driver's own scripts, and returns its output.
pub async fn run(store: &Store, pod: &str, line: &str, data: &[u8]) -> Result<String, Status> {
    let invocation = Invocation {
        store,
        pod,
        marker: "driver",
        line,
        data,
        limit: SCRIPT_TIMEOUT,
    };
    let (outputs, mut received) = mpsc::channel(QUEUED_CHUNKS);
    let mut output = Vec::new();
    let collect = async {
        while let Some(Ok(ExecOutput { data, .. })) = received.recv().await {
            output.extend(data.iter().take(MAX_OUTPUT_BYTES - output.len()));
        }
    };
    let (result, ()) = tokio::join!(invocation.run(outputs), collect);
    let Err(failure) = result else {
        return match output.len() {
            MAX_OUTPUT_BYTES => Err(Status::aborted(format!(
                "the output exceeds {MAX_OUTPUT_BYTES} bytes"
            ))),
            _ => Ok(String::from_utf8_lossy(&output).into_owned()),
        };
    };
    let status = invocation.classify(failure).await;
    let quoted = String::from_utf8_lossy(&output[..output.len().min(QUOTED_BYTES)]);
    Err(Status::new(
        status.code(),
        format!("{} {}", status.message(), quoted.trim()).trim_end(),
    ))
}

/// Runs a command in the background. It is killed at its time limit, or when the stream is dropped.
pub fn stream(store: Arc<Store>, pod: String, request: ExecRequest) -> ResponseStream<ExecOutput> {
    static COMMANDS: AtomicU64 = AtomicU64::new(0);
    let (outputs, mut received) = mpsc::channel(QUEUED_CHUNKS);
    tokio::spawn(async move {
        // A late kill must not hit the next command with this tag.
        let epoch = request.call.map_or(0, |call| call.epoch);
        let marker = format!(
            "{}.{epoch}.{}.",
            request.tag,
            COMMANDS.fetch_add(1, Ordering::Relaxed)
        );
        let invocation = Invocation {
            store: &store,
            pod: &pod,
            marker: &marker,
            line: &script::command(&request.command, &request.environment, &request.directory),
            data: &[],
            limit: Duration::from_millis(request.timeout_ms),
        };
        let result = tokio::select! {
            result = invocation.run(outputs.clone()) => result,
            () = outputs.closed() => Err(Failure::Interrupted("cancelled".to_owned())),
        };
        let Err(failure) = result else { return };
        let may_run = matches!(failure, Failure::Interrupted(_) | Failure::TimedOut(_));
        if !outputs.is_closed() {
            // Fails only if the caller has cancelled the command since.
            let _ = outputs.send(Err(invocation.classify(failure).await)).await;
        }
        drop(outputs);
        if may_run && let Err(status) = run(&store, &pod, &script::kill(&marker), &[]).await {
            tracing::debug!(pod, error = status.message(), "failed to kill a command");
        }
    });
    futures::stream::poll_fn(move |context| received.poll_recv(context)).boxed()
}

impl Invocation<'_> {
    async fn run(&self, outputs: Outputs) -> Result<(), Failure> {
        let (mut process, stdout) = self.open().await?;
        let (Some(mut stdin), Some(stderr), Some(status)) =
            (process.stdin(), process.stderr(), process.take_status())
        else {
            return Err(Failure::Interrupted("the connection lacks a stream".to_owned()));
        };
        let send = async {
            // If this fails, the status says why.
            let _ = stdin
                .write_all(&[self.line.as_bytes(), b"\n", self.data].concat())
                .await;
            std::future::pending().await
        };
        let receive = async {
            tokio::join!(
                forward(stdout, false, &outputs),
                forward(stderr, true, &outputs),
                status
            )
            .2
        };
        let exchange = async {
            tokio::select! {
                status = receive => status,
                never = send => never,
            }
        };
        let status = timeout(self.limit, exchange).await;
        outcome(status.map_err(|_| Failure::TimedOut(format!("timed out after {:?}", self.limit)))?)
    }

    /// Starts [`script::reader`], and waits until it runs.
    async fn open(&self) -> Result<(AttachedProcess, impl AsyncRead + Unpin + use<>), Failure> {
        let marker = format!("{MARKER}={}", self.marker);
        let epoch = *self.store.own_epoch.borrow();
        let epoch_marker = format!("{EPOCH_MARKER}={epoch}.");
        let reader = script::reader(&format!("{ROOT}/run"), epoch);
        let command = ["env", &marker, &epoch_marker, "/bin/sh", "-c", &reader];
        let options = AttachParams::default()
            .container(CONTAINER)
            .stdin(true)
            .max_stdin_buf_size(BUFFER_BYTES)
            .max_stdout_buf_size(BUFFER_BYTES)
            .max_stderr_buf_size(BUFFER_BYTES);
        let operation = format!("run a command in Pod {}", self.pod);
        let connect = || request(&operation, || self.store.pods.exec(self.pod, command, &options));
        let mut process = match connect().await {
            // The attempt may have met a stale connection, or an API server that was still starting.
            Err(error) if error.code != THROTTLED => connect().await?,
            connected => connected?,
        };
        let failed = |cause: &str| Failure::Interrupted(format!("cannot {operation}: {cause}"));
        let mut stdout = process
            .stdout()
            .ok_or_else(|| failed("the connection lacks a stream"))?;
        match timeout(
            self.limit.clamp(MIN_START_TIMEOUT, REQUEST_TIMEOUT),
            stdout.read_u8(),
        )
        .await
        {
            Ok(Ok(_)) => Ok((process, stdout)),
            Ok(Err(_)) => {
                let status = futures::future::OptionFuture::from(process.take_status())
                    .await
                    .flatten();
                Err(failed(
                    status
                        .and_then(|status| status.message)
                        .as_deref()
                        .unwrap_or("the connection was closed"),
                ))
            }
            Err(_) => Err(failed("its node does not respond")),
        }
    }

    async fn classify(&self, failure: Failure) -> Status {
        match failure {
            Failure::Exited(text) => Status::aborted(text),
            Failure::Interrupted(text) | Failure::Throttled(text) => Status::unavailable(text),
            // A connection that has gone silent looks the same, unless a new one works.
            Failure::TimedOut(text) if self.open().await.is_ok() => Status::aborted(text),
            Failure::TimedOut(text) => Status::unavailable(text),
        }
    }
}

async fn forward(mut stream: impl AsyncRead + Unpin, is_stderr: bool, outputs: &Outputs) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(length @ 1..) = stream.read(&mut buffer).await {
        let data = buffer[..length].to_vec();
        // Fails only if the caller has cancelled the command.
        let _ = outputs.send(Ok(ExecOutput { data, is_stderr })).await;
    }
}

fn outcome(status: Option<ExitStatus>) -> Result<(), Failure> {
    match exit_status(status).map_err(Failure::Interrupted)? {
        0 => Ok(()),
        status => Err(Failure::Exited(format!("exit status: {status}"))),
    }
}

/// Returns a command's exit status, or why that is unknown.
pub fn exit_status(status: Option<ExitStatus>) -> Result<i32, String> {
    let status = status.ok_or("the connection to the Pod was lost")?;
    if status.status.as_deref() == Some("Success") {
        return Ok(0);
    }
    let mut causes = status
        .details
        .and_then(|details| details.causes)
        .into_iter()
        .flatten();
    let exited = causes.find(|cause| cause.reason.as_deref() == Some("ExitCode"));
    let code = exited.and_then(|cause| cause.message?.parse().ok());
    code.ok_or(status.message.unwrap_or_default())
}
