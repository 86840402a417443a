//! The agent's side of a sandbox: a place with its own address and file system in which one start runs.
//!
//! The agent still renders files and keeps logs in its own data directory. A [`Sandbox`] copies them in or out (`files`,
//! `logs`), streams backups (`backups`), and runs probes and hooks inside.
//!
//! While the driver cannot reach its backend, a command waits instead of failing. An outage of the Kubernetes API
//! server would otherwise fail every probe, and controllers would fail over from healthy primaries.

mod backups;
mod files;
mod logs;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use env::Blocking;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use proto::driver::driver_server::Driver;
use proto::driver::sandboxes_server::Sandboxes;
use proto::driver::{Call, ExecOutput, ExecRequest, KillRequest, LogChunk, Start};
use tokio::time::sleep;
use tonic::{Code, Request, Status};

use crate::command::{CommandSpec, MAX_STDOUT_BYTES, TAIL_BYTES, with_tail};
use crate::command_runner::{CommandRunner, OutputSink};
use crate::expand::expand_command;
use crate::store::InstancePaths;

pub use backups::Streaming;

/// Delay before a call to the driver is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The responses of a streaming call to a driver.
pub type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// A driver that serves both services of `holdfast.driver.v1`.
pub trait SandboxDriver:
    Driver + Sandboxes<ExecStream = ResponseStream<ExecOutput>, LogsStream = ResponseStream<LogChunk>>
{
}

impl<T> SandboxDriver for T where
    T: Driver + Sandboxes<ExecStream = ResponseStream<ExecOutput>, LogsStream = ResponseStream<LogChunk>>
{
}

/// The sandbox of one start.
pub struct Sandbox {
    pub driver: Arc<dyn SandboxDriver>,
    pub call: Option<Call>,
    pub start: Option<Start>,
    /// See `Sandbox.root` in the driver protocol.
    pub root: PathBuf,
    pub blocking: Blocking,
    /// Digests of the files that have been copied, by their path in the sandbox.
    pub copied: Mutex<BTreeMap<PathBuf, u64>>,
}

impl Sandbox {
    /// Returns the instance's directories. Its secrets and rendered files are in memory.
    pub fn paths(&self) -> InstancePaths {
        InstancePaths {
            home: self.root.clone(),
            shared: self.root.join("shared"),
            cache: self.root.join("shared"),
            secrets: Some(self.root.join("run")),
        }
    }

    async fn kill(&self, tag: u64) -> Result<(), Status> {
        let request = KillRequest {
            call: self.call.clone(),
            start: self.start,
            tag,
        };
        self.driver.kill(Request::new(request)).await.map(drop)
    }

    async fn exec(&self, spec: CommandSpec<'_>) -> Result<ResponseStream<ExecOutput>, Status> {
        let request = ExecRequest {
            call: self.call.clone(),
            start: self.start,
            command: expand_command(spec.command, spec.environment),
            environment: spec.environment.clone(),
            directory: spec.directory.to_owned(),
            tag: spec.tag,
            timeout_ms: spec.limit.as_millis() as u64,
        };
        Ok(self.driver.exec(Request::new(request)).await?.into_inner())
    }
}

#[async_trait]
impl CommandRunner for Sandbox {
    async fn run(&self, spec: CommandSpec<'_>, on_output: OutputSink<'_>) -> Result<Vec<u8>, String> {
        loop {
            let mut stdout = Vec::new();
            let mut tail = Vec::new();
            let attempt = async {
                let mut outputs = self.exec(spec).await?;
                while let Some(ExecOutput { data, is_stderr }) = outputs.next().await.transpose()? {
                    on_output(&data);
                    if !is_stderr {
                        stdout.extend(data.iter().take(MAX_STDOUT_BYTES - stdout.len()));
                    }
                    tail.extend(data);
                    tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
                }
                Ok::<(), Status>(())
            };
            match attempt.await {
                Ok(()) => return Ok(stdout),
                Err(status) if status.code() == Code::Unavailable => {
                    tracing::debug!(error = status.message(), "cannot reach a sandbox; retrying");
                    sleep(RETRY_DELAY).await;
                    // If the sandbox is out of reach for another reason by now, the next attempt says so.
                    while self
                        .kill(spec.tag)
                        .await
                        .is_err_and(|status| status.code() == Code::Unavailable)
                    {
                        sleep(RETRY_DELAY).await;
                    }
                }
                Err(status) => return Err(with_tail(status.message().to_owned(), &tail)),
            }
        }
    }

    async fn kill_tagged(&self, tag: u64) {
        while let Err(status) = self.kill(tag).await {
            tracing::debug!(
                error = status.message(),
                "cannot kill a sandbox's commands; retrying"
            );
            sleep(RETRY_DELAY).await;
        }
    }
}
