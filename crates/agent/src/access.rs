//! What a driver lets users do with a running instance: run a command in it, and measure what it uses.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use proto::driver::Start;
use proto::v1::{ExecOutput, InstanceUsage, TerminalSize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::variables::Environment;

/// Maximum size of one message with a command's output.
const CHUNK_BYTES: usize = 32 * 1024;
/// Time between the two samples from which CPU usage is computed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Implemented by the built-in drivers.
#[async_trait]
pub trait InstanceAccess: Send + Sync {
    /// Runs a command and returns its exit status. Dropping the future kills it.
    async fn run_command(&self, command: UserCommand, streams: CommandStreams) -> Result<i32, String>;

    /// Returns what a start has used, unless that is unknown.
    async fn sample(&self, start: Start) -> Option<Sample>;
}

/// A command of `holdfast instance exec`.
#[derive(Clone)]
pub struct UserCommand {
    /// The start in which it runs.
    pub start: Start,
    /// Program and arguments. Never empty when it is run.
    pub arguments: Vec<String>,
    /// The instance's environment.
    pub environment: Environment,
    /// The instance's working directory.
    pub directory: String,
    /// The instance's user, if it runs on the agent's host. Empty for the agent's own.
    pub user: String,
    /// Unique among all commands.
    pub id: u64,
}

/// Connects a command to its user.
pub struct CommandStreams {
    /// What the user sends.
    pub stdin: CommandInput,
    /// Takes what the command writes.
    pub outputs: CommandOutputs,
    /// The size of the command's terminal, if it has one.
    pub terminal: Option<watch::Receiver<TerminalSize>>,
}

/// A command's standard input.
pub struct CommandInput(pub(crate) DuplexStream);

impl CommandInput {
    /// Copies it to the command, and closes `writer` at its end.
    pub async fn copy_to(mut self, mut writer: impl AsyncWrite + Unpin) {
        // A command need not read its input.
        let _ = tokio::io::copy(&mut self.0, &mut writer).await;
        let _ = writer.shutdown().await;
    }
}

/// A command's standard output and standard error.
#[derive(Clone)]
pub struct CommandOutputs(pub(crate) mpsc::Sender<ExecOutput>);

impl CommandOutputs {
    /// Waits while the user is not reading.
    pub async fn send(&self, data: Vec<u8>, is_stderr: bool) {
        let mut output = ExecOutput::default();
        if is_stderr {
            output.stderr = data;
        } else {
            output.stdout = data;
        }
        // If the user has left, the command is about to be killed.
        let _ = self.0.send(output).await;
    }

    /// Sends everything from `reader`.
    pub async fn copy_from(&self, mut reader: impl AsyncRead + Unpin, is_stderr: bool) {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            self.send(buffer[..length].to_vec(), is_stderr).await;
        }
    }
}

/// Runs `work` to its end, and `beside` for at most as long.
pub async fn while_running<T>(work: impl Future<Output = T>, beside: impl Future) -> T {
    let beside = async {
        beside.await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = work => result,
        never = beside => never,
    }
}

/// What a start has used at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// CPU time so far.
    pub cpu: Duration,
    /// Memory in use, without the page cache that the kernel would reclaim first.
    pub memory_bytes: u64,
}

/// Takes two samples of a start.
pub(crate) async fn measure(access: Arc<dyn InstanceAccess>, start: Start) -> Option<InstanceUsage> {
    let first = access.sample(start).await?;
    let began = Instant::now();
    sleep(SAMPLE_INTERVAL).await;
    let second = access.sample(start).await?;
    let cores = second
        .cpu
        .saturating_sub(first.cpu)
        .div_duration_f64(began.elapsed());
    Some(InstanceUsage {
        cpu_milli: (cores * 1000.0).round() as u64,
        memory_bytes: second.memory_bytes,
    })
}
