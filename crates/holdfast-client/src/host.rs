//! Streams in both directions, such as an agent's control stream to one controller. They do not reconnect, because only the
//! caller knows what it must send again.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use holdfast_api::v1::agents_client::AgentsClient;
use tokio::time::timeout_at;
use tonic::Streaming;

use crate::error::{Error, ErrorKind};
use crate::pool::Connection;
use crate::retry::MAX_RESPONSE_BYTES;
use crate::stream::OpenFuture;
use crate::{Client, v1};

/// The messages from a controller to an agent, from [`Client::attach_host`].
pub type HostStream = DuplexStream<v1::ToHost>;

/// The messages to a controller. The compiler cannot prove a future `Send` that holds the boxed stream itself.
pub(crate) struct Outgoing<T>(pub(crate) BoxStream<'static, T>);

impl<T> Stream for Outgoing<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_next_unpin(context)
    }
}

/// The messages from a controller on a stream in both directions.
pub struct DuplexStream<T> {
    client: Client,
    operation: &'static str,
    connection: Connection,
    stream: Streaming<T>,
}

impl Client {
    /// Opens an agent's control stream. `messages` must yield a `hello`, which registers the host, and then
    /// the status reports. An agent attaches to every controller, so call this on one client per endpoint
    /// ([`Client::for_endpoint`]).
    ///
    /// The client neither retries nor reconnects this stream. It is safe to attach again after an error.
    ///
    /// # Errors
    ///
    /// `Invalid` if the first message is not a valid `hello`; `Refused` if another live host has the name;
    /// `Retry` if the cluster has 4,096 hosts. These can also come from [`HostStream::next`].
    pub async fn attach_host(
        &self,
        messages: impl Stream<Item = v1::FromHost> + Send + 'static,
    ) -> Result<HostStream, Error> {
        let messages = Outgoing(messages.boxed());
        self.open_duplex("Attach", |connection| {
            let mut stub =
                AgentsClient::new(connection.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
            Box::pin(async move { stub.attach(messages).await })
        })
        .await
    }

    pub(crate) async fn open_duplex<T>(
        &self,
        operation: &'static str,
        open: impl FnOnce(&Connection) -> OpenFuture<T>,
    ) -> Result<DuplexStream<T>, Error> {
        let plan = self.plan(operation);
        let connection = self.inner.pool.pick(operation, plan.deadline).await?;
        match timeout_at(plan.deadline, open(&connection)).await {
            Ok(Ok(response)) => Ok(DuplexStream {
                operation,
                client: self.clone(),
                connection,
                stream: response.into_inner(),
            }),
            Ok(Err(status)) => Err(self.handle_status(operation, &connection, &status)),
            Err(_) => {
                self.inner.pool.mark_failed(&connection, true);
                let text = "timed out opening the stream";
                Err(Error::new(ErrorKind::Unknown, operation, text))
            }
        }
    }
}

impl<T> DuplexStream<T> {
    /// Returns the next message, or `None` if the controller has closed the stream. Cancellation-safe.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks or the controller rejects the caller. Open another stream to continue.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        let next = self.stream.message().await;
        next.map_err(|status| {
            self.client
                .handle_status(self.operation, &self.connection, &status)
        })
    }
}
