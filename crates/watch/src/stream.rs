//! One watch stream: the state machine behind a client's `Watch` RPC.
//!
//! A watch can start at any revision and its client can read at any speed, but memory must stay bounded. As
//! in etcd, each watch is therefore either *unsynced* and reads pages of history, or has *joined* the feed
//! and receives live events through the stream's inbox.
//!
//! ```text
//!  create ─► unsynced ──read history──► joined ──inbox overflows──► unsynced ─► …
//!                └───(next revision is in memory)───┘
//! ```
//!
//! The stream has no task of its own. It runs while its [`Responses`] are polled, so a client that stops
//! reading applies backpressure. At most one history read is in flight per stream, and unsynced watches take
//! turns.
//!
//! Invariants:
//!
//! - Requests are handled in the order in which they arrive.
//! - Each watch records the next revision to send and skips older events, so a switch between history and the
//!   feed causes neither a gap nor a duplicate.
//! - A watch without a start revision begins after every write that was acknowledged before it was requested.
//! - A progress notification is sent only after all events up to its revision.

mod requests;
mod sending;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use node::status;
use node::{KeySpace, ServerError};
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::Status;

use crate::feed::{Feed, StreamId};
use crate::frame::WatchFrame;
use crate::hub::{FeedHandle, Hub};
use crate::inbox::{Inbox, InboxItem};
use crate::source::{HistoryPage, WatchSource};
use crate::table::{UnsyncedGroup, WatchTable};

/// A request to create a watch. The fields correspond to etcd's `WatchCreateRequest`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CreateWatch {
    /// The first key of the range. An empty key is treated as `"\0"`.
    pub key: Bytes,
    /// The exclusive end of the range: empty for a single key, `"\0"` for no upper bound.
    pub range_end: Bytes,
    /// The first revision to send, or 0 to start after the current revision.
    pub start_revision: i64,
    /// Include previous key-values.
    pub prev_kv: bool,
    /// Filter out put events.
    pub no_put: bool,
    /// Filter out delete events.
    pub no_delete: bool,
    /// Send periodic progress notifications while there are no events.
    pub progress_notify: bool,
    /// Allow large revisions to be split over several responses.
    pub fragment: bool,
    /// The id for the watch, or 0 to assign an unused one.
    pub watch_id: i64,
}

/// A request from the client of a watch stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamRequest {
    /// Creates a watch.
    CreateWatch(CreateWatch),
    /// Cancels the watch with this id.
    CancelWatch(i64),
    /// Requests a progress notification that covers all watches of the stream.
    Progress,
    /// Stands for the creation of a watch that the client may not have, and is answered in its turn with this
    /// reason. The response does not reveal the revision.
    Deny(String),
}

/// Options that apply to an entire watch stream.
#[derive(Debug, Clone, Copy)]
pub struct StreamOptions {
    /// End the stream when the partition has had no leader for [`NO_LEADER_TIMEOUT`].
    pub require_leader: bool,
    /// Interval between periodic progress notifications.
    pub progress_interval: Duration,
}

impl Default for StreamOptions {
    fn default() -> StreamOptions {
        StreamOptions {
            require_leader: false,
            progress_interval: Duration::from_millis(types::limits::WATCH_PROGRESS_MS),
        }
    }
}

/// Streams that require a leader end after this long without one. etcd uses three election timeouts.
pub const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks of [`NO_LEADER_TIMEOUT`].
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before retrying a read that failed with a transient error, or a history read that made no progress.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The stream stops receiving requests while this many are pending.
const MAX_PENDING_REQUESTS: usize = 1024;
/// Maximum number of deliveries sent in one pass, so that events cannot starve requests.
const MAX_DELIVERIES_PER_PASS: usize = 64;
/// Maximum number of response chunks buffered for the client.
const CHUNK_QUEUE_CAPACITY: usize = 2;

/// The requests of a client, in order.
pub type Requests = Pin<Box<dyn Stream<Item = Result<StreamRequest, Status>> + Send>>;

/// The responses of a watch stream, in chunks. Polling this value drives the stream in the caller's task, so
/// a stream that is not read costs only its inbox. Dropping it ends the stream.
pub struct Responses {
    run: Option<BoxFuture<'static, ()>>,
    chunks: mpsc::Receiver<Result<Vec<WatchFrame>, Status>>,
}

impl Stream for Responses {
    type Item = Result<Vec<WatchFrame>, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Poll::Ready(chunk) = self.chunks.poll_recv(context) {
            return Poll::Ready(chunk);
        }
        let ended = self
            .run
            .as_mut()
            .is_some_and(|run| run.as_mut().poll(context).is_ready());
        if ended {
            self.run = None;
        }
        self.chunks.poll_recv(context)
    }
}

impl Responses {
    /// Returns the next chunk, or `None` after the stream has ended.
    pub async fn recv(&mut self) -> Option<Result<Vec<WatchFrame>, Status>> {
        self.next().await
    }
}

/// Opens a watch stream. It runs until it fails or the returned value is dropped. As in etcd, the watches
/// continue after `requests` ends. Requires a Tokio runtime.
pub fn open(
    hub: &Arc<Hub>,
    source: Arc<dyn WatchSource>,
    space: KeySpace,
    options: StreamOptions,
    requests: Requests,
) -> Responses {
    let (out, chunks) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let handle = hub.feed(&space, &source);
    let inbox = Arc::new(Inbox::default());
    let stream = handle.feed.attach(inbox.clone());
    hub.streams.fetch_add(1, Ordering::Relaxed);
    if options.require_leader {
        handle.feed.leader_probe.subscribe();
    }
    let connection = WatchStream {
        feed: handle.feed.clone(),
        hub: hub.clone(),
        _feed_handle: handle,
        stream,
        inbox,
        source,
        space,
        options,
        out,
        chunk: Vec::new(),
        chunk_bytes: 0,
        table: WatchTable::default(),
        pending: VecDeque::new(),
        covered_requests: 0,
        current_revision: None,
        revision_read: None,
        unsynced: VecDeque::new(),
        history_read: None,
        progress_due: Vec::new(),
        progress_requested: false,
        leader_seen_at: Instant::now(),
    };
    let run: BoxFuture<'static, ()> = Box::pin(connection.run(requests));
    Responses {
        run: Some(run),
        chunks,
    }
}

struct WatchStream {
    feed: Arc<Feed>,
    hub: Arc<Hub>,
    _feed_handle: FeedHandle,
    stream: StreamId,
    inbox: Arc<Inbox>,
    source: Arc<dyn WatchSource>,
    space: KeySpace,
    options: StreamOptions,
    out: mpsc::Sender<Result<Vec<WatchFrame>, Status>>,
    chunk: Vec<WatchFrame>,
    chunk_bytes: usize,
    table: WatchTable,
    /// Requests that have not been handled yet.
    pending: VecDeque<StreamRequest>,
    /// The number of pending requests, counted from the front, that arrived before the current revision was
    /// requested. Only these may use it.
    covered_requests: usize,
    /// The result of `revision_read`. Watches without a start revision begin after it.
    current_revision: Option<i64>,
    /// The in-flight linearizable read of the current revision.
    revision_read: Option<BoxFuture<'static, Result<i64, Status>>>,
    unsynced: VecDeque<UnsyncedGroup>,
    /// The in-flight history read and the watches that it is for.
    history_read: Option<(
        UnsyncedGroup,
        BoxFuture<'static, Result<HistoryPage, ServerError>>,
    )>,
    progress_due: Vec<u64>,
    progress_requested: bool,
    /// The last time at which the partition is known to have had a leader, or when the stream was opened.
    leader_seen_at: Instant,
}

/// Why a stream ends.
enum StreamEnd {
    /// The client has dropped the responses.
    Disconnected,
    /// The stream failed, and the status is sent to the client.
    Failed(Status),
}

impl From<Status> for StreamEnd {
    fn from(status: Status) -> StreamEnd {
        StreamEnd::Failed(status)
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.feed.detach(self.stream);
        if self.options.require_leader {
            self.feed.leader_probe.unsubscribe();
        }
        self.hub.streams.fetch_sub(1, Ordering::Relaxed);
        self.hub.watches.fetch_sub(self.table.len(), Ordering::Relaxed);
    }
}

fn ticker(period: Duration) -> Interval {
    let mut interval = interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// Awaits the future if there is one, and otherwise never completes.
async fn await_optional<T>(future: Option<&mut BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

/// The events that wake the stream's main loop.
enum LoopEvent {
    Requests(Option<Vec<Result<StreamRequest, Status>>>),
    Inbox,
    CurrentRevision(Result<i64, Status>),
    History(Result<HistoryPage, ServerError>),
    Progress,
    LeaderCheck,
}

impl WatchStream {
    async fn run(mut self, requests: Requests) {
        if let Err(StreamEnd::Failed(status)) = self.serve(requests).await {
            let _ = self.out.send(Err(status)).await;
        }
    }

    async fn serve(&mut self, requests: Requests) -> Result<(), StreamEnd> {
        let mut requests = requests.ready_chunks(MAX_PENDING_REQUESTS);
        let mut requests_open = true;
        let mut progress = ticker(self.options.progress_interval);
        let mut leader = ticker(LEADER_CHECK_INTERVAL);
        let inbox = self.inbox.clone();
        loop {
            self.process_ready().await?;
            let take_requests = requests_open && self.pending.len() < MAX_PENDING_REQUESTS;
            let any_progress = self.table.any_progress();
            let event = tokio::select! {
                received = requests.next(), if take_requests => LoopEvent::Requests(received),
                () = inbox.notified() => LoopEvent::Inbox,
                started = await_optional(self.revision_read.as_mut()) => LoopEvent::CurrentRevision(started),
                page = await_optional(self.history_read.as_mut().map(|(_, future)| future)) => LoopEvent::History(page),
                _ = progress.tick(), if any_progress => LoopEvent::Progress,
                _ = leader.tick(), if self.options.require_leader => LoopEvent::LeaderCheck,
            };
            match event {
                LoopEvent::Requests(Some(received)) => {
                    for request in received {
                        self.pending.push_back(request?);
                    }
                }
                LoopEvent::Requests(None) => requests_open = false,
                LoopEvent::Inbox => {}
                LoopEvent::CurrentRevision(started) => {
                    self.revision_read = None;
                    self.current_revision = Some(started?);
                }
                LoopEvent::History(page) => self.handle_history_page(page).await?,
                LoopEvent::Progress => self.progress_due = self.table.due_for_progress(),
                LoopEvent::LeaderCheck => self.check_leader()?,
            }
        }
    }

    /// Does all work that is ready. It waits only for the client to accept responses.
    async fn process_ready(&mut self) -> Result<(), StreamEnd> {
        if self.feed.is_closed() {
            let text = format!("namespace '{}' was deleted", self.space.name);
            return Err(StreamEnd::Failed(Status::not_found(text)));
        }
        self.handle_requests().await?;
        for remaining in (0..MAX_DELIVERIES_PER_PASS).rev() {
            match self.inbox.take() {
                InboxItem::Delivery(delivery) => {
                    self.send_batch(&delivery.tokens, &delivery.batch, None).await?;
                }
                InboxItem::Missed(from) => {
                    self.feed.leave_all(self.stream);
                    self.inbox.clear_missed();
                    self.unsynced.extend(self.table.mark_unsynced(from));
                }
                InboxItem::Empty => break,
            }
            if remaining == 0 {
                self.inbox.notify();
            }
        }
        self.catch_up().await?;
        self.send_progress();
        self.flush().await
    }

    fn check_leader(&mut self) -> Result<(), StreamEnd> {
        if let Some(responded_at) = self.feed.leader_probe.last_response_at() {
            self.leader_seen_at = self.leader_seen_at.max(responded_at);
        }
        if self.leader_seen_at.elapsed() >= NO_LEADER_TIMEOUT {
            return Err(StreamEnd::Failed(status::NO_LEADER.into()));
        }
        Ok(())
    }
}
