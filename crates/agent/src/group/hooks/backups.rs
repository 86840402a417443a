//! Runs the hooks `dump` and `load` together with the transfer of their part.
//!
//! `HOLDFAST_BACKUP_FILE` is a regular file, or for a hook with `stream` a named pipe. The end of a pipe looks the same whether the
//! data is complete or the agent has died. So a dump counts only if its hook succeeds, and a `load` finds a regular file in place
//! of its pipe once it has read everything.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use proto::v1::BackupPartRequest;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::net::unix::pipe;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::sleep;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{HookRunner, Invocation, create_owned_directory};
use crate::backup::archive::{self, InstanceDirectory};
use crate::backup::hook_file::{HookFile, path_of};
use crate::backup::{Download, Dump, MESSAGE_BYTES, part_of};
use crate::group::GroupInput;
use crate::sandbox::Streaming;
use crate::volume;

/// The value of `HookTask.restore_to_wall_ms` that stands for the end of the archive.
const END_OF_ARCHIVE: u64 = (1 << 53) - 1;
/// Number of archived files that are fetched at a time.
const CONCURRENT_FETCHES: usize = 4;
/// Longer lines of a hook's output are no requests.
const REQUEST_BYTES: usize = 512;
/// Interval between checks whether a hook has read the end of its stream.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);

fn streams(input: &GroupInput, hook: &str) -> bool {
    input.assignment.hooks.get(hook).is_some_and(|hook| hook.stream)
}

fn failed(error: io::Error) -> String {
    format!("cannot use HOLDFAST_BACKUP_FILE: {error}")
}

impl HookRunner {
    pub(super) async fn dump(
        &self,
        input: &GroupInput,
        mut invocation: Invocation<'_>,
    ) -> Result<(), String> {
        let file = &self.prepare_backup_file(&mut invocation).await?;
        let is_streamed = streams(input, "dump");
        // A finished file goes to another controller without running the hook again.
        let finished = &OnceCell::new();
        let start = || {
            let mut invocation = invocation.clone();
            if is_streamed && self.sandbox.is_none() {
                return self.dump_to_pipe(input, invocation, file).map_err(failed);
            }
            let (writer, output) = tokio::io::duplex(MESSAGE_BYTES);
            let run = async move {
                if is_streamed && let Some(sandbox) = self.sandbox.clone() {
                    invocation.runner = Some(Arc::new(Streaming::dump(sandbox, writer)));
                    return self.run_dump(input, invocation).await;
                }
                let archive_from = finished
                    .get_or_try_init(|| self.run_dump(input, invocation))
                    .await?;
                match &self.sandbox {
                    Some(sandbox) => sandbox.read_backup(self.hooks.tag, writer).await?,
                    None => self.read_backup(file.clone(), writer).await.map_err(failed)?,
                }
                Ok(archive_from.clone())
            };
            Ok(Dump {
                output: Box::pin(output),
                run: run.boxed(),
            })
        };
        let dumped = self
            .transfer
            .dump(part_of(&input.assignment), is_streamed, start)
            .await;
        dumped.and(self.remove_backup(file).await)
    }

    fn dump_to_pipe<'a>(
        &'a self,
        input: &'a GroupInput,
        invocation: Invocation<'a>,
        file: &'a HookFile,
    ) -> io::Result<Dump<'a>> {
        let pipe = file.create_pipe()?;
        let output = pipe::OpenOptions::new().open_receiver(path_of(&pipe))?;
        let run = async move {
            let archive_from = self.run_dump(input, invocation).await?;
            // A process that is left could keep the pipe open.
            self.hooks.kill_leftovers().await;
            drop(pipe);
            let is_replaced = || "hook dump has `stream`, but has replaced HOLDFAST_BACKUP_FILE".to_owned();
            file.is_pipe().then_some(archive_from).ok_or_else(is_replaced)
        };
        Ok(Dump {
            output: Box::pin(output),
            run: run.boxed(),
        })
    }

    /// Returns the part's `archive_from`.
    async fn run_dump(&self, input: &GroupInput, invocation: Invocation<'_>) -> Result<String, String> {
        // The attempt with another controller may have been interrupted.
        self.hooks.kill_leftovers().await;
        let output = self.run(input, invocation).await?;
        let output = String::from_utf8_lossy(&output);
        match output
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix("archive_from="))
        {
            _ if !input.assignment.archives => Ok(String::new()),
            Some(name) => Ok(name.trim().to_owned()),
            None => Err(
                "hook dump must print `archive_from=NAME`, because the component has `archive`".to_owned(),
            ),
        }
    }

    async fn read_backup(&self, file: Arc<HookFile>, mut output: DuplexStream) -> io::Result<()> {
        let opened = Arc::new(self.transfer.blocking(move || file.open()).await?);
        loop {
            let opened = opened.clone();
            let mut data = Vec::with_capacity(MESSAGE_BYTES);
            let read = move || {
                (&*opened)
                    .take(MESSAGE_BYTES as u64)
                    .read_to_end(&mut data)
                    .map(|_| data)
            };
            match self.transfer.blocking(read).await? {
                data if data.is_empty() => return Ok(()),
                data => output.write_all(&data).await?,
            }
        }
    }

    pub(super) async fn load(
        &self,
        input: &GroupInput,
        mut invocation: Invocation<'_>,
        to_wall_ms: u64,
    ) -> Result<(), String> {
        let file = self.prepare_backup_file(&mut invocation).await?;
        let archive = self.directory(match &self.sandbox {
            Some(sandbox) => sandbox.root.join("archive"),
            None => file.display_path.with_file_name("archive"),
        });
        let part = part_of(&input.assignment);
        let (listener, output) = mpsc::unbounded_channel();
        if to_wall_ms != 0 {
            let time = if to_wall_ms >= END_OF_ARCHIVE {
                "latest".to_owned()
            } else {
                to_wall_ms.to_string()
            };
            invocation.set("HOLDFAST_RESTORE_TO", time);
            invocation.set("HOLDFAST_ARCHIVE", archive.path.display());
            if streams(input, "load") {
                invocation.listener = Some(listener);
                archive::download_index(&archive, part.clone()).await?;
            } else {
                archive::download(&archive, part.clone()).await?;
            }
        }
        let download = self.transfer.download(part.clone()).await?;
        let loaded = tokio::select! {
            loaded = self.run_load(input, invocation, &file, download) => loaded,
            Err(error) = serve_requests(&archive, &part, output) => Err(error),
        };
        let loaded = loaded.and(self.remove_backup(&file).await);
        if to_wall_ms == 0 {
            loaded
        } else {
            loaded.and(archive.erase().await)
        }
    }

    async fn run_load(
        &self,
        input: &GroupInput,
        mut invocation: Invocation<'_>,
        file: &Arc<HookFile>,
        download: Download<'_>,
    ) -> Result<(), String> {
        let is_streamed = download.is_streamed && streams(input, "load");
        match &self.sandbox {
            Some(sandbox) if is_streamed => {
                invocation.runner = Some(Arc::new(Streaming::load(sandbox.clone())));
                let hook = async { self.run(input, invocation).await.map(drop) };
                return sandbox
                    .feed(self.hooks.tag.wrapping_add(1), download.pieces, hook)
                    .await;
            }
            None if is_streamed => {
                let pipe = file.create_pipe().map_err(failed)?;
                // After a failure the pipe stays open until the hook has gone, which may not check that its stream is complete.
                let mut holder = Some(pipe.try_clone().map_err(failed)?);
                let loaded = tokio::select! {
                    loaded = self.run(input, invocation) => loaded.map(drop),
                    Err(error) = feed_pipe(file, pipe, &mut holder, download) => Err(error),
                };
                self.hooks.kill_leftovers().await;
                return loaded;
            }
            Some(sandbox) => {
                sandbox
                    .write_stream(&sandbox.backup_file(), download.pieces)
                    .await?
            }
            None => self.write_backup(file.clone(), download).await?,
        }
        self.run(input, invocation).await.map(drop)
    }

    async fn write_backup(&self, file: Arc<HookFile>, mut download: Download<'_>) -> Result<(), String> {
        let created = Arc::new(
            self.transfer
                .blocking(move || file.create())
                .await
                .map_err(failed)?,
        );
        while let Some(piece) = download.pieces.try_next().await? {
            let created = created.clone();
            self.transfer
                .blocking(move || (&*created).write_all(&piece))
                .await
                .map_err(failed)?;
        }
        Ok(())
    }

    /// Sets the hook's variable, and removes what an interrupted attempt has left. On the host, the file is in a new directory of
    /// the instance's user, beside the directory for an archive. It is removed when it is dropped.
    async fn prepare_backup_file(&self, invocation: &mut Invocation<'_>) -> Result<Arc<HookFile>, String> {
        let dir: PathBuf = if self.is_in_container {
            self.paths.exchange().join("backup")
        } else {
            self.paths.backup()
        };
        let path = dir.join("dump");
        match &self.sandbox {
            Some(sandbox) => {
                sandbox.remove_backup(self.hooks.tag).await?;
                invocation.set("HOLDFAST_BACKUP_FILE", sandbox.backup_file().display());
            }
            None => invocation.set("HOLDFAST_BACKUP_FILE", path.display()),
        }
        let user = self.file_owner();
        let prepare = move || {
            volume::erase(&dir)?;
            // Before the user can put a link in its place.
            create_owned_directory(&dir.join("archive"), &user).map_err(io::Error::other)?;
            create_owned_directory(&dir, &user).map_err(io::Error::other)?;
            crate::privacy::set_mode(&dir, 0o700)?;
            HookFile::new(&path).map(Arc::new)
        };
        self.transfer.blocking(prepare).await.map_err(failed)
    }

    async fn remove_backup(&self, file: &Arc<HookFile>) -> Result<(), String> {
        if let Some(sandbox) = &self.sandbox {
            return sandbox.remove_backup(self.hooks.tag).await;
        }
        let file = file.clone();
        self.transfer
            .blocking(move || file.remove())
            .await
            .map_err(failed)
    }
}

/// Writes a part to a hook's pipe. Once the hook has read all of it, replaces the pipe by a regular file and closes it.
async fn feed_pipe(
    file: &HookFile,
    pipe: File,
    holder: &mut Option<File>,
    download: Download<'_>,
) -> Result<(), String> {
    let mut sender = pipe::Sender::from_file(pipe).map_err(failed)?;
    download.copy_to(&mut sender).await?;
    while rustix::io::ioctl_fionread(&sender).map_err(|error| failed(error.into()))? > 0 {
        sleep(DRAIN_INTERVAL).await;
    }
    file.create().map_err(failed)?;
    *holder = None;
    Ok(())
}

/// Downloads the archived file of each line `fetch=NAME` in a hook's output.
async fn serve_requests(
    archive: &InstanceDirectory,
    part: &BackupPartRequest,
    output: mpsc::UnboundedReceiver<Vec<u8>>,
) -> Result<(), String> {
    let mut line = Vec::new();
    let requests = UnboundedReceiverStream::new(output).flat_map(move |output| {
        let mut names = Vec::new();
        for byte in output {
            if byte == b'\n' {
                names.extend(
                    line.strip_prefix(b"fetch=")
                        .map(|name| String::from_utf8_lossy(name).into_owned()),
                );
                line.clear();
            } else if line.len() < REQUEST_BYTES {
                line.push(byte);
            }
        }
        stream::iter(names.into_iter().filter(|name| !name.is_empty()).map(Ok))
    });
    let fetch = |file| archive::download(archive, BackupPartRequest { file, ..part.clone() });
    requests.try_for_each_concurrent(CONCURRENT_FETCHES, fetch).await
}
