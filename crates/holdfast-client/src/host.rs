//! An agent's control stream to one controller: status reports go up and assignments come down. The stream
//! does not reconnect, because only the agent knows what it must send again.

use futures::Stream;
use holdfast_api::v1::agents_client::AgentsClient;
use tokio::time::timeout_at;
use tonic::Streaming;

use crate::error::{Error, ErrorKind};
use crate::pool::Connection;
use crate::retry::MAX_RESPONSE_BYTES;
use crate::{Client, v1};

const OPERATION: &str = "Attach";

/// The messages from a controller to an agent, from [`Client::attach_host`].
pub struct HostStream {
    client: Client,
    connection: Connection,
    stream: Streaming<v1::ToHost>,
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
        let plan = self.plan(OPERATION);
        let connection = self.inner.pool.pick(OPERATION, plan.deadline).await?;
        let mut stub =
            AgentsClient::new(connection.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        match timeout_at(plan.deadline, stub.attach(messages)).await {
            Ok(Ok(response)) => Ok(HostStream {
                client: self.clone(),
                connection,
                stream: response.into_inner(),
            }),
            Ok(Err(status)) => Err(self.handle_status(OPERATION, &connection, &status)),
            Err(_) => {
                self.inner.pool.mark_failed(&connection, true);
                let text = "timed out opening the stream";
                Err(Error::new(ErrorKind::Unknown, OPERATION, text))
            }
        }
    }
}

impl HostStream {
    /// Returns the next message, or `None` if the controller has closed the stream. Cancellation-safe.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks or the controller rejects the host. Attach again to continue.
    pub async fn next(&mut self) -> Result<Option<v1::ToHost>, Error> {
        let next = self.stream.message().await;
        next.map_err(|status| self.client.handle_status(OPERATION, &self.connection, &status))
    }
}
