//! Moves the files of `dump` and `load` hooks to and from the snapshot repository, through a controller. Hosts
//! need no access to the repository.
//!
//! A `dump` hook runs only while a controller grants it a permit. If that controller fails, the finished file
//! goes to another one without running the hook again.

pub mod archive;
mod hook_file;

use std::collections::VecDeque;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use env::Env;
use holdfast_client::{Backoff, BackupStream, Client, ErrorKind, v1};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use xxhash_rust::xxh3::xxh3_64;

use hook_file::HookFile;

/// Size of the data in one message of an upload.
const MESSAGE_BYTES: u64 = 512 * 1024;
/// Bounds of the backoff between rounds over all controllers.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// How long a transfer is retried after every controller has failed it once.
const RETRY_BUDGET: Duration = Duration::from_secs(300);

/// Runs `dump` and `load` hooks together with the transfer of their file.
#[derive(Clone)]
pub struct Transfer {
    /// Supplies the configured addresses and the credentials. It sends no request, so it is never pinned.
    client: Client,
    env: Env,
}

/// Why an attempt with one controller failed.
enum Failure {
    /// Another attempt may succeed.
    Transient(String),
    Permanent(String),
}

impl From<holdfast_client::Error> for Failure {
    fn from(error: holdfast_client::Error) -> Failure {
        use ErrorKind::{Denied, Invalid, Retry, Unavailable, Unknown, Unsupported};
        match error.kind {
            Retry | Unavailable | Unknown | Unsupported => Failure::Transient(error.to_string()),
            // No request was sent. The certificate may be valid for another of the controllers' addresses.
            Denied | Invalid if error.endpoint.is_none() => Failure::Transient(error.to_string()),
            _ => Failure::Permanent(error.to_string()),
        }
    }
}

impl Transfer {
    /// Creates a handle that finds the cluster through the endpoints of `client`.
    pub fn new(client: Client, env: Env) -> Transfer {
        Transfer { client, env }
    }

    /// The time in milliseconds since the Unix epoch.
    pub fn wall_ms(&self) -> u64 {
        self.env.clock.wall_ms()
    }

    /// Waits for a permit, runs `hook`, and uploads the `file` that it wrote. The hook does not run if the
    /// repository already has this part. It returns the part's `archive_from`. Removes the file, also if cancelled.
    pub async fn dump(
        &self,
        assignment: &v1::GroupAssignment,
        file: &Path,
        hook: impl Future<Output = Result<String, String>>,
    ) -> Result<(), String> {
        let part = part_of(assignment);
        let file = self.prepare(file).await?;
        let mut rotation = Rotation::new(self, &part);
        let mut hook = Some(hook);
        let mut archive_from = String::new();
        let first = v1::UploadBackupRequest {
            part: Some(part.clone()),
            ..v1::UploadBackupRequest::default()
        };
        let result = loop {
            let attempt = async {
                let Some(upload) = Upload::open(&rotation.next().await?, first.clone()).await? else {
                    return Ok(());
                };
                if let Some(hook) = hook.take() {
                    archive_from = hook.await.map_err(Failure::Permanent)?;
                }
                self.send(upload, &file, &archive_from).await
            };
            let attempt = attempt.await;
            if let Some(result) = rotation.conclude(attempt).await {
                break result;
            }
        };
        result.and(self.remove(&file).await)
    }

    /// Downloads and verifies `file`, and then runs `hook`. Removes the file, also if cancelled.
    pub async fn load(
        &self,
        assignment: &v1::GroupAssignment,
        file: &Path,
        hook: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        let part = part_of(assignment);
        let file = self.prepare(file).await?;
        let mut rotation = Rotation::new(self, &part);
        let result = loop {
            let attempt = async { self.receive(&rotation.next().await?, &part, &file).await };
            let attempt = attempt.await;
            if let Some(result) = rotation.conclude(attempt).await {
                break result;
            }
        };
        let result = match result {
            Ok(()) => hook.await,
            failed => failed,
        };
        result.and(self.remove(&file).await)
    }

    async fn send(
        &self,
        mut upload: Upload,
        file: &Arc<HookFile>,
        archive_from: &str,
    ) -> Result<(), Failure> {
        let opened = self.on_file("read", file, HookFile::open).await;
        let opened = Arc::new(opened.map_err(Failure::Permanent)?);
        loop {
            let opened = opened.clone();
            let read = self.on_file("read", file, move |_| {
                let mut data = Vec::with_capacity(MESSAGE_BYTES as usize);
                (&*opened).take(MESSAGE_BYTES).read_to_end(&mut data)?;
                let total_bytes = data.is_empty().then_some((&*opened).stream_position()?);
                Ok((data, total_bytes))
            });
            let (data, total_bytes) = read.await.map_err(Failure::Permanent)?;
            let message = v1::UploadBackupRequest {
                data,
                total_bytes,
                archive_from: archive_from.to_owned(),
                ..v1::UploadBackupRequest::default()
            };
            if upload.send(message).await? {
                return Ok(());
            }
        }
    }

    async fn receive(
        &self,
        client: &Client,
        part: &v1::BackupPartRequest,
        file: &Arc<HookFile>,
    ) -> Result<(), Failure> {
        let mut chunks = client.download_backup_part(part.clone()).await?;
        let created = self.on_file("create", file, HookFile::create).await;
        let created = Arc::new(created.map_err(Failure::Permanent)?);
        loop {
            let v1::BackupChunk { data, verified, .. } = chunks.next().await?;
            let created = created.clone();
            let written = self.on_file("write", file, move |_| (&*created).write_all(&data));
            written.await.map_err(Failure::Permanent)?;
            if verified {
                return Ok(());
            }
        }
    }

    /// Removes what an interrupted attempt left at `path`.
    async fn prepare(&self, path: &Path) -> Result<Arc<HookFile>, String> {
        let file = HookFile::new(path).map_err(|error| file_error("open the directory of", path, &error))?;
        let file = Arc::new(file);
        self.remove(&file).await?;
        Ok(file)
    }

    async fn remove(&self, file: &Arc<HookFile>) -> Result<(), String> {
        self.on_file("remove", file, HookFile::remove).await
    }

    async fn on_file<T: Send + 'static>(
        &self,
        operation: &'static str,
        file: &Arc<HookFile>,
        work: impl FnOnce(&HookFile) -> io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let shared = file.clone();
        let done = self.env.blocking.run(move || work(&shared)).await.flatten();
        done.map_err(|error| file_error(operation, &file.display_path, &error))
    }
}

fn part_of(assignment: &v1::GroupAssignment) -> v1::BackupPartRequest {
    let task = assignment.task.as_ref();
    v1::BackupPartRequest {
        backup: task.map(|task| task.backup.clone()).unwrap_or_default(),
        component: assignment.component.clone(),
        shard: assignment.shard,
        archive: false,
    }
}

fn file_error(operation: &str, path: &Path, error: &io::Error) -> String {
    format!(
        "cannot {operation} HOLDFAST_BACKUP_FILE ({}): {error}",
        path.display()
    )
}

/// An upload that has its permit.
struct Upload {
    requests: mpsc::Sender<v1::UploadBackupRequest>,
    responses: BackupStream<v1::UploadBackupResponse>,
}

impl Upload {
    /// Waits for a permit. Returns `None` if the part is already stored.
    async fn open(client: &Client, first: v1::UploadBackupRequest) -> Result<Option<Upload>, Failure> {
        let (requests, receiver) = mpsc::channel(1);
        // Cannot fail: the channel is empty.
        let _ = requests.try_send(first);
        let mut responses = client.upload_backup_part(ReceiverStream::new(receiver)).await?;
        let is_stored = responses.next().await?.stored;
        Ok((!is_stored).then_some(Upload { requests, responses }))
    }

    /// Sends a message. Returns true once the last one has been sent and the data is stored.
    async fn send(&mut self, message: v1::UploadBackupRequest) -> Result<bool, Failure> {
        let is_last = message.total_bytes.is_some();
        // A response before the last message can only be an error.
        let response = tokio::select! {
            Ok(()) = self.requests.send(message) => if is_last {
                self.responses.next().await
            } else {
                return Ok(false)
            },
            response = self.responses.next() => response,
        };
        if response?.stored {
            Ok(true)
        } else {
            Err(Failure::Transient("the controller did not store the data".into()))
        }
    }
}

/// Tries the controllers in turn. Consecutive shards start with consecutive controllers.
struct Rotation<'a> {
    transfer: &'a Transfer,
    offset: usize,
    /// The controllers that have not been tried in this round.
    remaining: VecDeque<String>,
    backoff: Backoff,
    /// When the first round ended without success.
    failing_since: Option<Instant>,
}

impl<'a> Rotation<'a> {
    fn new(transfer: &'a Transfer, part: &v1::BackupPartRequest) -> Rotation<'a> {
        let hash = xxh3_64(format!("{}/{}", part.backup, part.component).as_bytes());
        Rotation {
            transfer,
            offset: usize::from(hash as u16) + part.shard as usize,
            remaining: VecDeque::new(),
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            failing_since: None,
        }
    }

    /// Returns a client for the next controller. The configured addresses follow the advertised ones, which may
    /// be unreachable from this host.
    async fn next(&mut self) -> Result<Client, Failure> {
        let client = &self.transfer.client;
        let configured = client.endpoints();
        if self.remaining.is_empty() {
            let nodes = client.with_endpoints(&configured)?.map().await?.nodes.into_iter();
            let nodes = nodes.filter(|node| node.state != "removed" && !node.client_address.is_empty());
            self.remaining = nodes.map(|node| node.client_address).collect();
            let first = self.offset.checked_rem(self.remaining.len());
            self.remaining.rotate_left(first.unwrap_or(0));
            for address in configured {
                if !self.remaining.contains(&address) {
                    self.remaining.push_back(address);
                }
            }
        }
        Ok(client.with_endpoints(self.remaining.pop_front())?)
    }

    /// Returns the result of the transfer, or `None` once it is time for another attempt.
    async fn conclude(&mut self, attempt: Result<(), Failure>) -> Option<Result<(), String>> {
        let error = match attempt {
            Ok(()) => return Some(Ok(())),
            Err(Failure::Permanent(error)) => return Some(Err(error)),
            Err(Failure::Transient(error)) => error,
        };
        tracing::info!(error, "backup transfer failed; trying another controller");
        if self.remaining.is_empty() {
            if self.failing_since.get_or_insert_with(Instant::now).elapsed() > RETRY_BUDGET {
                return Some(Err(error));
            }
            let random = self.transfer.env.rng.next_u64();
            sleep(self.backoff.next_delay_with(random)).await;
        }
        None
    }
}
