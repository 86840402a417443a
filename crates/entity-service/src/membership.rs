//! Serves the stream of one member, and assigns the shards.
//!
//! ```text
//! heartbeat      Heartbeat -> read the members -> Assign, if the plan differs -> status
//! stream ends    Disconnect -> wait for the grace period -> read the members -> Assign
//! ```
//!
//! There is no leader task: the controllers that hold an application's streams plan concurrently, and `apply` accepts
//! one plan per generation. A plan that is lost is made again after the next heartbeat of any member.
//!
//! Each stream has its own task, because the request's future is dropped when the connection breaks. The task also orders
//! `Disconnect` after the last `Heartbeat`, which would otherwise renew the lease again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use entity_machine::{Disconnect, EntityChange, EntityQueryResult, Heartbeat};
use node::ServerError;
use node::exposure::is_loopback;
use node::rpc::RpcStream;
use planner::entities::plan_shards;
use proto::v1;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use types::entity::ENTITY_MEMBER_GRACE_MS;

use crate::application::Application;
use crate::convert;
use crate::metrics::Metrics;

/// Maximum number of plans for one event. Another follows if a concurrent plan has won, or the clock has lagged.
const PLAN_ATTEMPTS: usize = 3;
/// Size of a ticket key, in 64-bit words.
const TICKET_KEY_WORDS: usize = 4;
const FINGERPRINT_BYTES: usize = 32;
/// The first version at which all controllers know `Member::fingerprint`.
const STORES_FINGERPRINTS: types::ClusterVersion = types::ClusterVersion(16);

type Statuses = mpsc::Sender<Result<v1::MemberStatus, Status>>;

/// One `EntityStore.Attach` call.
pub(crate) struct Attachment {
    application: Application,
    first: v1::MemberHeartbeat,
    /// Distinguishes this stream from the member's earlier and later ones.
    stream: u64,
    /// Becomes the application's key if it has none.
    ticket_key: Bytes,
    /// Whether a heartbeat may have been applied.
    has_joined: bool,
    call: Arc<auth::Call>,
    metrics: Arc<Metrics>,
}

fn member_id(heartbeat: &v1::MemberHeartbeat) -> u64 {
    heartbeat.member.as_ref().map_or(0, |member| member.id)
}

impl Attachment {
    pub(crate) fn new(
        application: Application,
        first: v1::MemberHeartbeat,
        call: Arc<auth::Call>,
        metrics: Arc<Metrics>,
    ) -> Attachment {
        let random = || application.core.random_id();
        Attachment {
            stream: random(),
            ticket_key: (0..TICKET_KEY_WORDS)
                .flat_map(|_| random().to_be_bytes())
                .collect(),
            has_joined: false,
            application,
            first,
            call,
            metrics,
        }
    }

    /// Serves the stream until it ends or the node drains. In the second case the member keeps its full lease, because it
    /// is presumably alive.
    pub(crate) fn spawn(
        mut self,
        heartbeats: Streaming<v1::MemberHeartbeat>,
        draining: CancellationToken,
    ) -> RpcStream<v1::MemberStatus> {
        let (statuses, responses) = mpsc::channel(2);
        tokio::spawn(async move {
            self.metrics.streams.inc();
            let served = draining
                .run_until_cancelled(self.serve(heartbeats, &statuses))
                .await;
            self.metrics.streams.dec();
            if let Err(status) = served.unwrap_or_else(|| Err(Status::unavailable("this node is stopping"))) {
                let _ = statuses.try_send(Err(status));
            }
            drop(statuses);
            if self.has_joined
                && let Some(Err(error)) = draining.run_until_cancelled(self.disconnect()).await
            {
                let service = &self.application.space.name;
                tracing::debug!(%service, %error, "failed to remove a member; its lease will expire");
            }
        });
        Box::pin(ReceiverStream::new(responses))
    }

    async fn serve(
        &mut self,
        mut heartbeats: Streaming<v1::MemberHeartbeat>,
        statuses: &Statuses,
    ) -> Result<(), Status> {
        let mut next = Some(self.first.clone());
        while let Some(heartbeat) = next {
            let status = self.heartbeat(heartbeat).await?;
            if statuses.send(Ok(status)).await.is_err() {
                break;
            }
            next = tokio::select! {
                biased;
                () = statuses.closed() => None,
                message = heartbeats.message() => message?,
            };
        }
        Ok(())
    }

    async fn heartbeat(&mut self, heartbeat: v1::MemberHeartbeat) -> Result<v1::MemberStatus, Status> {
        // Only the first heartbeat was authorized.
        let first = &self.first;
        if (&heartbeat.namespace, &heartbeat.name, member_id(&heartbeat))
            != (&first.namespace, &first.name, member_id(first))
        {
            let text = "the namespace, the service and the member's ID must not change within a stream";
            return Err(Status::invalid_argument(text));
        }
        let mut member = convert::member(heartbeat, self.stream);
        if ![0, FINGERPRINT_BYTES].contains(&member.fingerprint.len()) {
            return Err(Status::invalid_argument(
                "the fingerprint must be a SHA-256 digest",
            ));
        }
        if self.application.core.map().version() < STORES_FINGERPRINTS {
            member.fingerprint.clear();
        }
        let change = EntityChange::Heartbeat(Heartbeat {
            member,
            ticket_key: self.ticket_key.clone(),
        });
        let renewed = self.application.propose(change).await;
        self.has_joined |= matches!(renewed, Ok(_) | Err(ServerError::Timeout { .. }));
        renewed?;
        let observed = self.assign().await?;
        let grants = self.call.grants().map_err(|denial| denial.status())?;
        // Without a key, a member serves anyone who reaches it.
        let url = self.first.member.as_ref().map_or("", |member| &member.address);
        let is_local = url.rsplit("://").next().is_some_and(is_loopback);
        let is_exposed = !is_local && !self.application.core.tls().is_insecure();
        Ok(v1::MemberStatus {
            journals: true,
            signals: true,
            children: self.application.core.map().version() >= entity_machine::SCHEDULES_VERSION,
            ticket_key: if grants.enforced || is_exposed {
                observed.application.ticket_key.to_vec()
            } else {
                Vec::new()
            },
            ..convert::status(observed, member_id(&self.first))
        })
    }

    async fn disconnect(&self) -> Result<(), ServerError> {
        let member = member_id(&self.first);
        let stream = self.stream;
        let change = EntityChange::Disconnect(Disconnect { member, stream });
        self.application.propose(change).await?;
        let mut remaining_ms = ENTITY_MEMBER_GRACE_MS;
        for _ in 0..PLAN_ATTEMPTS {
            sleep(Duration::from_millis(remaining_ms + 1)).await;
            let observed = self.assign().await?;
            let Some(waiting) = observed.members.iter().find(|found| found.stream == stream) else {
                break;
            };
            remaining_ms = waiting.deadline_ms.saturating_sub(observed.clock_ms);
        }
        Ok(())
    }

    /// Brings the owners up to date, and returns the application as it is afterwards.
    async fn assign(&self) -> Result<EntityQueryResult, ServerError> {
        let mut observed = self.application.observe().await?;
        for _ in 0..PLAN_ATTEMPTS {
            let Some(plan) = plan_shards(&observed) else { break };
            let generation = plan.generation + 1;
            let removed = plan.expired.len();
            match self.application.propose(EntityChange::Assign(plan)).await {
                Ok(_) => {
                    self.metrics.assignments.inc();
                    let service = &self.application.space.name;
                    let members = observed.members.len() - removed;
                    tracing::info!(%service, generation, members, removed, "assigned entity shards");
                }
                Err(ServerError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
            observed = self.application.observe().await?;
        }
        Ok(observed)
    }
}
