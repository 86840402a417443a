//! Copies files between the agent's data directory and a sandbox.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use proto::driver::{ExecOutput, WriteFileRequest};
use tonic::Request;
use xxhash_rust::xxh3::xxh3_64;

use super::Sandbox;
use crate::command::{CommandSpec, with_output};
use crate::digests::{DIGESTS, write_digest};
use crate::secrets::VALUES;
use crate::store::{FILES, InstancePaths, TOPOLOGY};
use crate::variables::Environment;

/// Maximum size of the list of an instance's digests.
const DIGESTS_BYTES: usize = 1024;
/// Time limit for the agent's own commands, some of which copy a backup.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

impl Sandbox {
    /// Copies in the secrets, the topology, the rendered files and their digests that have changed since the last call.
    pub async fn copy_files(&self, local: &InstancePaths) -> Result<(), String> {
        self.copy_files_to(local, self.paths()).await
    }

    /// Like [`Sandbox::copy_files`], to other directories than the instance's own.
    pub async fn copy_files_to(&self, local: &InstancePaths, inner: InstancePaths) -> Result<(), String> {
        let local = local.clone();
        for (path, content) in self.on_host(move || read_files(&local, &inner)).await? {
            let digest = xxh3_64(&content);
            if self.copied.lock().get(&path) != Some(&digest) {
                // A write that fails may have taken effect.
                self.copied.lock().remove(&path);
                self.write(&path, content, false).await?;
                self.copied.lock().insert(path, digest);
            }
        }
        Ok(())
    }

    /// Copies out the digests that an earlier agent has left.
    pub async fn recover_digests(&self, local: &InstancePaths, tag: u64) -> Result<(), String> {
        let inner = self.paths().group();
        let script = format!(
            "cd \"$0\" 2>/dev/null && grep -s . {} /dev/null; true",
            DIGESTS.join(" ")
        );
        let command = ["/bin/sh", "-c", &script, &inner.to_string_lossy()];
        let found = self.output(&command, tag, DIGESTS_BYTES).await?;
        let dir = local.group();
        self.on_host(move || {
            fs::create_dir_all(&dir)?;
            for line in String::from_utf8_lossy(&found).lines() {
                let (name, digest) = line.split_once(':').unwrap_or_default();
                if let Some(digest) = digest.parse().ok().filter(|_| DIGESTS.contains(&name)) {
                    write_digest(&dir, name, digest)?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Runs one of the agent's own commands, and returns at most `limit` bytes of its output.
    pub async fn output(&self, command: &[&str], tag: u64, limit: usize) -> Result<Vec<u8>, String> {
        let command: Vec<String> = command.iter().map(|part| (*part).to_owned()).collect();
        let environment = Environment::new();
        let failed = |status: tonic::Status| format!("cannot run {}: {}", command[0], status.message());
        let mut outputs = self
            .exec(own_command(&command, &environment, tag))
            .await
            .map_err(failed)?;
        let mut stdout = Vec::new();
        let mut complaint = Vec::new();
        while let Some(output) = outputs.next().await {
            let ExecOutput { data, is_stderr } =
                output.map_err(|status| with_output(failed(status), &complaint))?;
            if is_stderr {
                complaint = data;
            } else {
                stdout.extend(data.iter().take(limit - stdout.len()));
            }
        }
        Ok(stdout)
    }

    /// Creates a file and its directory, or appends to it.
    pub async fn write(&self, path: &Path, content: Vec<u8>, append: bool) -> Result<(), String> {
        let request = WriteFileRequest {
            call: self.call.clone(),
            start: self.start,
            path: path.to_string_lossy().into_owned(),
            content,
            append,
        };
        let written = self.driver.write_file(Request::new(request)).await;
        written
            .map(drop)
            .map_err(|status| format!("cannot write {}: {}", path.display(), status.message()))
    }

    /// Runs blocking work on the agent's own files.
    pub(super) async fn on_host<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let done = self.blocking.run(work).await.flatten();
        done.map_err(|error| format!("cannot access the agent's data directory: {error}"))
    }
}

pub(super) fn own_command<'a>(
    command: &'a [String],
    environment: &'a Environment,
    tag: u64,
) -> CommandSpec<'a> {
    CommandSpec {
        command,
        environment,
        directory: "/",
        user: "",
        tag,
        limit: COPY_TIMEOUT,
    }
}

/// Returns the content of an instance's files, each with its path in the sandbox.
fn read_files(local: &InstancePaths, inner: &InstancePaths) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let names = DIGESTS.into_iter().chain([TOPOLOGY]);
    let mut paths: Vec<_> = names
        .map(|name| (local.group().join(name), inner.group().join(name)))
        .collect();
    let mut directories = vec![(local.group().join(FILES), inner.group().join(FILES))];
    let secrets = local.secrets.iter().zip(&inner.secrets);
    directories.extend(secrets.map(|(from, to)| (from.join(VALUES), to.join(VALUES))));
    for (from, to) in directories.into_iter().filter(|(from, _)| from.exists()) {
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            paths.push((entry.path(), to.join(entry.file_name())));
        }
    }
    let existing = paths.into_iter().filter(|(from, _)| from.exists());
    existing.map(|(from, to)| Ok((to, fs::read(from)?))).collect()
}
