//! The methods for `holdfast.v1.EntityStore`, and connections to members. Programs use them through crate
//! `holdfast-entity`.

use crate::error::{Error, ErrorKind};
use crate::pinning::PinnedChannel;
use crate::pool::Connection;
use crate::retry::{CallPlan, stub};
use crate::{Client, Options, v1};
use futures::StreamExt;
use holdfast_tls::Tls;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

type Stub = v1::entity_store_client::EntityStoreClient<PinnedChannel>;

const ATTACH: &str = "EntityStore.Attach";
/// The time limit for one attempt of a request that the calls of many entities wait for.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A member's stream to one controller, from [`Client::attach_member`]. It does not reconnect.
pub struct MemberStream {
    client: Client,
    connection: Connection,
    heartbeats: mpsc::Sender<v1::MemberHeartbeat>,
    statuses: Streaming<v1::MemberStatus>,
}

impl Client {
    /// Opens a member's stream with its first heartbeat, and returns the response to that. It does not retry.
    ///
    /// # Errors
    ///
    /// `Refused` if the service has no `[entities]` table; `Unknown` if there is no response within `limit`, after which
    /// the client prefers another controller.
    pub async fn attach_member(
        &self,
        heartbeat: v1::MemberHeartbeat,
        limit: Duration,
    ) -> Result<(MemberStream, v1::MemberStatus), Error> {
        let connection = self.inner.pool.pick(ATTACH, self.plan(ATTACH).deadline).await?;
        let (heartbeats, later) = mpsc::channel(1);
        let messages = tokio_stream::once(heartbeat).chain(ReceiverStream::new(later));
        let open = async {
            let mut statuses = stub::<Stub>(&connection).attach(messages).await?.into_inner();
            Ok(statuses.message().await?.map(|status| (statuses, status)))
        };
        let (statuses, status) = self.await_status(&connection, limit, open).await?;
        let stream = MemberStream {
            client: self.clone(),
            connection,
            heartbeats,
            statuses,
        };
        Ok((stream, status))
    }

    async fn await_status<T>(
        &self,
        connection: &Connection,
        limit: Duration,
        response: impl Future<Output = Result<Option<T>, Status>>,
    ) -> Result<T, Error> {
        let text = match timeout(limit, response).await {
            Ok(Ok(Some(response))) => return Ok(response),
            Ok(Err(status)) => return Err(self.handle_status(ATTACH, connection, &status)),
            Ok(Ok(None)) => "the controller closed the stream",
            Err(_) => "timed out waiting for a response",
        };
        self.inner.pool.mark_failed(connection, true);
        Err(Error::new(ErrorKind::Unknown, ATTACH, text))
    }

    pub(super) fn plan_for_entities(&self, operation: &'static str) -> CallPlan {
        let plan = self.plan(operation);
        CallPlan {
            attempt_timeout: plan.attempt_timeout.min(ATTEMPT_TIMEOUT),
            ..plan
        }
    }

    /// Reads entities for their owner. Read-only.
    pub async fn load_entities(
        &self,
        request: v1::LoadEntitiesRequest,
    ) -> Result<v1::LoadEntitiesResponse, Error> {
        let send = |mut stub: Stub, request| async move { stub.load(request).await };
        self.unary(self.plan_for_entities("EntityStore.Load"), request, send)
            .await
    }

    /// Commits updates of entities. It makes one attempt, because the owner must load them again if that fails.
    pub async fn commit_entities(
        &self,
        request: v1::CommitEntitiesRequest,
    ) -> Result<v1::CommitEntitiesResponse, Error> {
        let send = |mut stub: Stub, request| async move { stub.commit(request).await };
        self.attempt(self.plan_for_entities("EntityStore.Commit"), request, &send)
            .await
    }

    /// Lists a member's entities that need to be activated without a call. Read-only.
    pub async fn scan_entities(
        &self,
        request: v1::ScanEntitiesRequest,
    ) -> Result<v1::ScanEntitiesResponse, Error> {
        let send = |mut stub: Stub, request| async move { stub.scan(request).await };
        self.unary(self.plan_for_entities("EntityStore.Scan"), request, send)
            .await
    }

    /// Returns a page of the journals that new code must be able to replay, or records the verdict. Idempotent.
    pub async fn check_replay(
        &self,
        request: v1::CheckReplayRequest,
    ) -> Result<v1::CheckReplayResponse, Error> {
        let send = |mut stub: Stub, request| async move { stub.check_replay(request).await };
        self.unary(self.plan_for_entities("EntityStore.CheckReplay"), request, send)
            .await
    }

    /// Returns the options that the client was created with.
    pub fn options(&self) -> &Options {
        self.inner.pool.options()
    }

    /// Returns the client's TLS configuration, if it uses TLS.
    pub fn tls(&self) -> Option<&Tls> {
        self.inner.pool.credentials().tls.as_ref()
    }
}

impl MemberStream {
    /// Sends a heartbeat and returns the response. After an error, attach again.
    pub async fn heartbeat(
        &mut self,
        heartbeat: v1::MemberHeartbeat,
        limit: Duration,
    ) -> Result<v1::MemberStatus, Error> {
        // If the stream has ended, reading tells why.
        let _ = self.heartbeats.try_send(heartbeat);
        self.client
            .await_status(&self.connection, limit, self.statuses.message())
            .await
    }

    /// Completes if the stream ends between two heartbeats. Cancellation-safe.
    pub async fn closed(&mut self) -> Error {
        loop {
            let next = self.statuses.message();
            if let Err(error) = self
                .client
                .await_status(&self.connection, Duration::MAX, next)
                .await
            {
                return error;
            }
        }
    }
}

/// Opens a connection to a member at `host:port`, with the dialer and the connect timeout of `options`.
///
/// # Errors
///
/// `Invalid` for a malformed address; `Denied` if the TLS handshake is rejected; otherwise `Unavailable`.
pub async fn connect_member(
    address: &str,
    options: Options,
    tls: Option<Tls>,
) -> Result<tonic::transport::Channel, Error> {
    let mut credentials = crate::LoadedCredentials::default();
    credentials.tls = tls;
    let deadline = Instant::now() + options.timeout;
    crate::EndpointPool::new([address], options, credentials)?
        .connect_first(deadline)
        .await
}
