//! Moves the parts of backups to and from the snapshot repository, through a controller. Hosts need neither access to the
//! repository nor its keys.
//!
//! - `upload` cuts a stream into chunks, and sends those that the repository lacks. It runs only while a controller grants it a permit.
//! - `download` joins them again, and continues with another controller where one has failed.
//! - `archive` moves the files of continuous archives.
//! - `volume` turns a plain volume into a stream, and back.

pub mod archive;
mod download;
pub mod hook_file;
mod upload;
pub mod volume;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use env::Env;
use holdfast_client::{Backoff, Client, ErrorKind, v1};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

pub use download::Download;
pub use upload::Dump;

/// Size of the data in one message of an upload, and of the buffers between an instance and a transfer.
pub const MESSAGE_BYTES: usize = 512 * 1024;
/// Number of chunks of one part that are compressed or decompressed at a time.
const CONCURRENT_CHUNKS: usize = 4;
/// Bounds of the backoff between rounds over all controllers.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// How long a transfer is retried after every controller has failed it once.
const RETRY_BUDGET: Duration = Duration::from_secs(300);

/// Transfers the parts of backups.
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

    /// Runs blocking work on files.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.env.blocking.run(work).await.flatten()
    }
}

/// The part that an instance's `dump` or `load` task is about.
pub fn part_of(assignment: &v1::GroupAssignment) -> v1::BackupPartRequest {
    let task = assignment.task.as_ref();
    v1::BackupPartRequest {
        backup: task.map(|task| task.backup.clone()).unwrap_or_default(),
        component: assignment.component.clone(),
        shard: assignment.shard,
        shards: task.map_or(0, |task| task.initial_shards),
        ..v1::BackupPartRequest::default()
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
    async fn conclude<T>(&mut self, attempt: Result<T, Failure>) -> Option<Result<T, String>> {
        let error = match attempt {
            Ok(done) => return Some(Ok(done)),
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
