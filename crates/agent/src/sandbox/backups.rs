//! Streams backups into and out of a sandbox, through `backups.sh`.
//!
//! A driver passes on a command's output, but takes input only as files. A stream into a sandbox is therefore a sequence of small
//! files, which the script feeds to a pipe and removes. Unlike other commands, these are never repeated after a lost connection,
//! because the stream cannot begin again.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use async_trait::async_trait;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use proto::driver::ExecOutput;
use tokio::io::{AsyncWriteExt, DuplexStream};

use super::Sandbox;
use super::files::own_command;
use crate::command::{CommandSpec, MAX_STDOUT_BYTES, TAIL_BYTES, with_tail};
use crate::command_runner::{CommandRunner, OutputSink};
use crate::variables::Environment;

const SCRIPT: &str = include_str!("backups.sh");
/// Size of the pieces in which data is copied in. It is below gRPC's default limit on messages.
const PIECE_BYTES: usize = 3 * 1024 * 1024;
/// The agent waits for the sandbox after this many pieces, so twice as many are there at most.
const PIECE_WINDOW: u64 = 8;

/// Runs one hook in a sandbox, with a pipe as its backup file.
pub struct Streaming {
    sandbox: Arc<Sandbox>,
    /// For `dump`, receives the data.
    output: Mutex<Option<DuplexStream>>,
}

impl Streaming {
    pub fn dump(sandbox: Arc<Sandbox>, output: DuplexStream) -> Streaming {
        let output = Mutex::new(Some(output));
        Streaming { sandbox, output }
    }

    /// The hook must run within [`Sandbox::feed`].
    pub fn load(sandbox: Arc<Sandbox>) -> Streaming {
        let output = Mutex::default();
        Streaming { sandbox, output }
    }
}

#[async_trait]
impl CommandRunner for Streaming {
    async fn run(&self, spec: CommandSpec<'_>, on_output: OutputSink<'_>) -> Result<Vec<u8>, String> {
        let output = self.output.lock().take();
        let mut command = self
            .sandbox
            .script(if output.is_some() { "dump" } else { "load" })
            .await?;
        command.extend_from_slice(spec.command);
        let spec = CommandSpec {
            command: &command,
            ..spec
        };
        self.sandbox.run_once(spec, output, on_output).await
    }

    async fn kill_tagged(&self, tag: u64) {
        self.sandbox.kill_tagged(tag).await;
    }
}

impl Sandbox {
    /// Returns the path of the file that `dump` writes and `load` reads.
    pub fn backup_file(&self) -> PathBuf {
        self.root.join("backup")
    }

    fn pieces(&self) -> PathBuf {
        self.root.join("backup.d")
    }

    /// Writes the script, and returns the command that runs one of its functions.
    async fn script(&self, function: &str) -> Result<Vec<String>, String> {
        let script = self.root.join("run/backups.sh");
        self.write(&script, SCRIPT.into(), false).await?;
        Ok(vec![
            "/bin/sh".to_owned(),
            text(&script),
            function.to_owned(),
            text(&self.backup_file()),
        ])
    }

    /// Runs a command, whose standard output goes to `data` if that is set. Returns the start of its other output.
    async fn run_once(
        &self,
        spec: CommandSpec<'_>,
        mut data: Option<DuplexStream>,
        on_output: OutputSink<'_>,
    ) -> Result<Vec<u8>, String> {
        let mut outputs = self
            .exec(spec)
            .await
            .map_err(|status| status.message().to_owned())?;
        let mut start = Vec::new();
        let mut tail = Vec::new();
        while let Some(output) = outputs.next().await {
            let ExecOutput {
                data: bytes,
                is_stderr,
            } = output.map_err(|status| with_tail(status.message().to_owned(), &tail))?;
            if !is_stderr && let Some(writer) = &mut data {
                writer
                    .write_all(&bytes)
                    .await
                    .map_err(|error| error.to_string())?;
                continue;
            }
            on_output(&bytes);
            start.extend(bytes.iter().take(MAX_STDOUT_BYTES - start.len()));
            tail.extend(bytes);
            tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
        }
        Ok(start)
    }

    async fn run_own(&self, command: &[String], tag: u64, data: Option<DuplexStream>) -> Result<(), String> {
        let environment = Environment::new();
        self.run_once(own_command(command, &environment, tag), data, &mut |_| {})
            .await
            .map(drop)
    }

    /// Copies out the file that a `dump` hook has written.
    pub async fn read_backup(&self, tag: u64, output: DuplexStream) -> Result<(), String> {
        let copied = self
            .run_own(&["cat".to_owned(), text(&self.backup_file())], tag, Some(output))
            .await;
        copied.map_err(|error| format!("cannot copy the dump: {error}"))
    }

    pub async fn remove_backup(&self, tag: u64) -> Result<(), String> {
        self.output(
            &["rm", "-rf", &text(&self.backup_file()), &text(&self.pieces())],
            tag,
            0,
        )
        .await
        .map(drop)
    }

    /// Creates a file of any size.
    pub async fn write_stream(
        &self,
        path: &Path,
        content: impl Stream<Item = Result<Vec<u8>, String>>,
    ) -> Result<(), String> {
        self.write(path, Vec::new(), false).await?;
        let mut pieces = pin!(regroup(content));
        while let Some(piece) = pieces.try_next().await? {
            self.write(path, piece, true).await?;
        }
        Ok(())
    }

    /// Supplies a backup to `reader`, which runs the script's `load`. Ends when that does, or when the download fails.
    pub async fn feed(
        &self,
        tag: u64,
        content: impl Stream<Item = Result<Vec<u8>, String>>,
        reader: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        self.remove_backup(tag).await?;
        let supply = async {
            let mut wait = self.script("await_piece").await?;
            let mut pieces = pin!(regroup(content));
            let mut number = 0;
            while let Some(piece) = pieces.try_next().await? {
                self.write(&self.pieces().join(number.to_string()), piece, false)
                    .await?;
                number += 1;
                if number % PIECE_WINDOW == 0 {
                    wait.push((number - PIECE_WINDOW).to_string());
                    self.run_own(&wait, tag, None).await?;
                    wait.pop();
                }
            }
            self.write(&self.pieces().join("end"), Vec::new(), false).await?;
            std::future::pending().await
        };
        let result = tokio::select! {
            result = reader => result,
            result = supply => result,
        };
        result.and(self.remove_backup(tag).await)
    }

    /// Writes the data directory as a tar stream.
    pub async fn dump_volume(&self, tag: u64, output: DuplexStream) -> Result<(), String> {
        let mut command = self.script("dump_volume").await?;
        command.push(text(&self.root));
        self.run_own(&command, tag, Some(output)).await
    }

    /// Fills the data directory from a tar stream, unless the restore with this id has done so.
    pub async fn load_volume(
        &self,
        tag: u64,
        id: u64,
        content: impl Stream<Item = Result<Vec<u8>, String>>,
    ) -> Result<(), String> {
        self.kill_tagged(tag).await;
        let mut command = self.script("load_volume").await?;
        command.extend([text(&self.root), id.to_string()]);
        self.feed(tag, content, self.run_own(&command, tag, None)).await
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Cuts data into pieces of [`PIECE_BYTES`].
fn regroup(
    content: impl Stream<Item = Result<Vec<u8>, String>>,
) -> impl Stream<Item = Result<Vec<u8>, String>> {
    stream::try_unfold(
        (Box::pin(content.fuse()), Vec::new()),
        |(mut content, mut buffer)| async move {
            while buffer.len() < PIECE_BYTES
                && let Some(mut more) = content.try_next().await?
            {
                buffer.append(&mut more);
            }
            let rest = buffer.split_off(buffer.len().min(PIECE_BYTES));
            Ok((!buffer.is_empty()).then_some((buffer, (content, rest))))
        },
    )
}
