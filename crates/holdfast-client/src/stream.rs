//! Server streams that reconnect when their connection breaks.
//!
//! [`ResponseStream`] implements the reconnect loop. Each streaming RPC provides a [`StreamRequest`], which
//! records the messages received so far, builds the request that resumes after them and filters out repeats.
//! The stream fails once an outage has lasted for `Options::timeout`; a healthy stream has no deadline.
//! [`MapStream`] is separate because it connects lazily and never ends.

pub(crate) mod services;
pub(crate) mod snapshots;

use crate::error::{Error, ErrorKind};
use crate::pinning::PinnedChannel;
use crate::pool::Connection;
use crate::retry::stub;
use crate::{Client, metadata, v1};
use futures::future::BoxFuture;
use holdfast_api::v1::cluster_client::ClusterClient;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

/// The delay between attempts to reopen a stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// A future that resolves once the stream is open.
pub(crate) type OpenFuture<T> = BoxFuture<'static, Result<Response<Streaming<T>>, Status>>;

/// Whether a stream has more messages to deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remaining {
    /// The last message was received, so any later error is irrelevant.
    Nothing,
    /// More messages must follow, so a stream that ends now was interrupted.
    More,
    /// The messages do not tell. The stream is complete when the server closes it without an error.
    Unknown,
}

/// A streaming request and the state needed to resume it. Sending it again must not start duplicate work.
pub(crate) trait StreamRequest<T>: Send + Sync {
    /// Returns the name of the RPC.
    fn operation(&self) -> &'static str;
    /// Opens or resumes the stream on a connection.
    fn open(&self, way: &Connection) -> OpenFuture<T>;
    /// Returns whether `response` is newer than those already delivered.
    fn is_new(&self, _response: &T) -> bool {
        true
    }
    /// Returns whether `response` shows that the resume point is invalid, after discarding that point.
    fn must_restart(&mut self, _response: &T) -> bool {
        false
    }
    /// Records a delivered response, so that the stream can resume after it.
    fn record(&mut self, _response: &T) {}
    /// Returns whether more messages must follow.
    fn remaining(&self) -> Remaining {
        Remaining::Unknown
    }
    /// Returns whether to reconnect after an interruption. If not, the caller gets the error and decides.
    fn reconnects(&self) -> bool {
        true
    }
}

/// A stream of responses that reconnects and resumes automatically, unless the method that returned it says
/// otherwise. Call [`ResponseStream::next`] until it returns `None`.
pub struct ResponseStream<T> {
    client: Client,
    request: Box<dyn StreamRequest<T>>,
    open: Option<OpenStream<T>>,
    /// When the current outage becomes an error. Reset by each new response.
    deadline: Instant,
    /// The last attempt with an unknown outcome since the previous response. It takes precedence over later
    /// transient errors.
    ambiguous: Option<Error>,
}

struct OpenStream<T> {
    connection: Connection,
    stream: Streaming<T>,
    opened_at: Instant,
    /// Whether any message arrived on this stream. If so, its failure starts a new outage.
    received: bool,
}

/// The progress of [`Client::move_replica`] or [`Client::drain_node`].
pub type ProgressStream = ResponseStream<v1::Progress>;

impl<T> ResponseStream<T> {
    pub(crate) async fn start(
        client: Client,
        request: impl StreamRequest<T> + 'static,
    ) -> Result<ResponseStream<T>, Error> {
        let mut stream = ResponseStream {
            deadline: Instant::now(),
            client,
            request: Box::new(request),
            open: None,
            ambiguous: None,
        };
        stream.reset_deadline();
        stream.reopen().await?;
        Ok(stream)
    }

    /// Returns the next response, or `None` once the stream is complete.
    ///
    /// # Errors
    ///
    /// Fails with one of the errors of the method that returned the stream, or if an outage lasts longer than
    /// [`crate::Options::timeout`]. Calling it again after an error reopens the stream, which is as safe as
    /// the retries of that method.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        loop {
            if self.request.remaining() == Remaining::Nothing {
                return Ok(None);
            }
            let Some(open) = &mut self.open else {
                self.reopen().await?;
                continue;
            };
            let operation = self.request.operation();
            let error = match open.stream.message().await {
                Ok(Some(response)) => {
                    open.received = true;
                    if self.request.must_restart(&response) {
                        self.open = None;
                        self.reset_deadline();
                        continue;
                    }
                    if !self.request.is_new(&response) {
                        continue;
                    }
                    self.request.record(&response);
                    self.ambiguous = None;
                    self.reset_deadline();
                    return Ok(Some(response));
                }
                Ok(None) if self.request.remaining() == Remaining::Unknown => return Ok(None),
                Ok(None) => Error::new(
                    ErrorKind::Unknown,
                    operation,
                    "the server closed the stream before it was complete",
                ),
                Err(status) => self.client.handle_status(operation, &open.connection, &status),
            };
            // A stream that delivered a message, or stayed open for a full timeout, ended the previous
            // outage.
            if open.received || open.opened_at.elapsed() >= self.client.inner.pool.options().timeout {
                self.reset_deadline();
            }
            self.open = None;
            if !self.request.reconnects() {
                return Err(error);
            }
            self.wait_before_retry(error).await?;
        }
    }

    /// Gives the next outage the full timeout.
    fn reset_deadline(&mut self) {
        self.deadline = Instant::now() + self.client.inner.pool.options().timeout;
    }

    /// Waits before the next attempt, or returns an error if it is permanent or the deadline is near.
    async fn wait_before_retry(&mut self, error: Error) -> Result<(), Error> {
        if !error.may_retry() {
            return Err(error);
        }
        if error.kind == ErrorKind::Unknown {
            self.ambiguous = Some(error.clone());
        }
        if Instant::now() + RECONNECT_DELAY >= self.deadline {
            self.reset_deadline();
            return Err(self.ambiguous.take().unwrap_or(error));
        }
        sleep(RECONNECT_DELAY).await;
        Ok(())
    }

    /// Opens the stream on any endpoint, retrying until the deadline.
    async fn reopen(&mut self) -> Result<(), Error> {
        loop {
            match self.open_once().await {
                Ok(open) => {
                    self.open = Some(open);
                    return Ok(());
                }
                Err(error) => self.wait_before_retry(error).await?,
            }
        }
    }

    async fn open_once(&self) -> Result<OpenStream<T>, Error> {
        let operation = self.request.operation();
        let pool = &self.client.inner.pool;
        let connection = pool.pick(operation, self.deadline).await?;
        let limit = self.deadline.min(Instant::now() + pool.options().attempt_timeout);
        match timeout_at(limit, self.request.open(&connection)).await {
            Ok(Ok(response)) => Ok(OpenStream {
                connection,
                stream: response.into_inner(),
                opened_at: Instant::now(),
                received: false,
            }),
            Ok(Err(status)) => Err(self.client.handle_status(operation, &connection, &status)),
            Err(_) => {
                pool.mark_failed(&connection, true);
                Err(Error::new(
                    ErrorKind::Unknown,
                    operation,
                    "timed out opening the stream",
                ))
            }
        }
    }
}

/// A long-running request that streams progress. A retry in the same session reattaches to it.
#[derive(Clone)]
pub(crate) enum ProgressRequest {
    Move(v1::MoveReplicaRequest),
    Drain(v1::NodeRequest),
}

impl StreamRequest<v1::Progress> for ProgressRequest {
    fn operation(&self) -> &'static str {
        match self {
            ProgressRequest::Move(_) => "MoveReplica",
            ProgressRequest::Drain(_) => "DrainNode",
        }
    }

    fn open(&self, connection: &Connection) -> OpenFuture<v1::Progress> {
        let mut stub: ClusterClient<PinnedChannel> = stub(connection);
        let task = self.clone();
        Box::pin(async move {
            match task {
                ProgressRequest::Move(message) => stub.move_replica(Request::new(message)).await,
                ProgressRequest::Drain(message) => stub.drain_node(Request::new(message)).await,
            }
        })
    }
}

/// The revisions of the cluster map, from [`Client::watch_map`].
pub struct MapStream {
    client: Client,
    open: Option<(Connection, Streaming<v1::Map>)>,
    /// The last revision returned, or 0 before the first.
    revision: u64,
    nodes_only: bool,
}

impl MapStream {
    pub(crate) fn new(client: Client) -> MapStream {
        MapStream {
            client,
            open: None,
            revision: 0,
            nodes_only: false,
        }
    }

    /// Requests only the nodes, and only when they change, which costs the same however many services there are.
    #[must_use]
    pub fn nodes_only(self) -> MapStream {
        MapStream {
            nodes_only: true,
            ..self
        }
    }

    /// Waits for a map that is newer than the previous one and returns it.
    ///
    /// # Errors
    ///
    /// Fails on a permanent error, or if no endpoint responds within [`crate::Options::timeout`]. It is safe
    /// to call again after an error.
    pub async fn next(&mut self) -> Result<v1::Map, Error> {
        let mut deadline = self.client.plan("WatchMap").deadline;
        loop {
            let Some((connection, stream)) = &mut self.open else {
                self.open = Some(self.reopen(deadline).await?);
                continue;
            };
            match stream.message().await {
                Ok(Some(map)) if map.revision > self.revision => {
                    self.revision = map.revision;
                    return Ok(map);
                }
                Ok(Some(_)) => deadline = self.client.plan("WatchMap").deadline,
                Ok(None) => {
                    self.open = None;
                    sleep(RECONNECT_DELAY).await;
                }
                Err(status) => {
                    let error = self.client.handle_status("WatchMap", connection, &status);
                    self.open = None;
                    if !error.may_retry() {
                        return Err(error);
                    }
                    sleep(RECONNECT_DELAY).await;
                    deadline = self.client.plan("WatchMap").deadline;
                }
            }
        }
    }

    async fn reopen(&self, deadline: Instant) -> Result<(Connection, Streaming<v1::Map>), Error> {
        loop {
            let error = match self.open_once(deadline).await {
                Ok(open) => return Ok(open),
                Err(error) => error,
            };
            if !error.may_retry() || Instant::now() + RECONNECT_DELAY >= deadline {
                return Err(error);
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn open_once(&self, deadline: Instant) -> Result<(Connection, Streaming<v1::Map>), Error> {
        let connection = self.client.inner.pool.pick("WatchMap", deadline).await?;
        let mut stub: ClusterClient<PinnedChannel> = stub(&connection);
        let mut request = Request::new(v1::GetMapRequest {});
        if self.nodes_only {
            let value = MetadataValue::from_static("true");
            request.metadata_mut().insert(metadata::NODES_ONLY, value);
        }
        match timeout_at(deadline, stub.watch_map(request)).await {
            Ok(Ok(response)) => Ok((connection, response.into_inner())),
            Ok(Err(status)) => Err(self.client.handle_status("WatchMap", &connection, &status)),
            Err(_) => Err(Error::new(
                ErrorKind::Unknown,
                "WatchMap",
                "timed out opening the stream",
            )),
        }
    }
}
