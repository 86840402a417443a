//! The workload's requests as they are recorded, and the ways in which they reach an entity.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use checker::history::Outcome;
use checker::register;
use env::{Connector, Net};
use holdfast_client::Dialer;
use holdfast_entity::{Error, ErrorKind, RouteSource, Router, RouterOptions, limits};
use proto::v1::entities_client::EntitiesClient;
use proto::v1::entity_owner_client::EntityOwnerClient;
use proto::v1::entity_store_client::EntityStoreClient;
use proto::v1::services_client::ServicesClient;
use proto::v1::{self, EntityCallKind, EntityErrorKind};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::NAME;
use super::app::{self, Account, Change};
use super::wallets::{Payment, Wallet};
use crate::client::{Client, REQUEST_TIMEOUT};

/// How long a call is retried. It exceeds a member's lease, so that calls succeed across failovers.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a caller waits for a member that may be gone.
const STALE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of relays.
const RELAYS: u64 = 3;
/// The number of names among which an entity with a new owner is sought.
const FENCE_CANDIDATES: u64 = 16;
/// The metadata with the kind of a call's error.
const ERROR_KIND: &str = "holdfast-entity-error";

/// One request to one entity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The request id. Only a repetition has that of another call.
    pub id: u64,
    pub entity: String,
    pub path: Path,
    pub request: Request,
}

/// How a call is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Path {
    /// To the owner, by the SDK's router.
    Router,
    /// To a controller.
    Controller,
    /// By the router to another entity, whose handler makes the call.
    Relay,
    /// Once, to the owner in old routes.
    Stale,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    Change(Change),
    /// Reads the number of an account's changes.
    Read,
    /// Sends a one-way message to an account.
    Note,
    /// Makes an account reject further changes.
    Close,
    /// Reads an account's state.
    Audit,
    Register(register::Request),
    Payment(Payment),
    /// Loads and commits the entity as a member that has lost this epoch of its shard.
    Fence {
        member: u64,
        epoch: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The number of the account's changes after the call.
    Changes(usize),
    Done,
    Account(Account),
    Wallet(Wallet),
    Register(register::Response),
    /// The handler's rejection, which is remembered like any other response.
    Rejected(String),
    /// The handler's failure, likewise.
    Failed(String),
    /// Whether the load confirmed the lost epoch, and whether the commit was applied.
    Fence {
        confirmed: bool,
        committed: bool,
    },
    /// A response that the workload can never cause.
    Unexpected(String),
}

impl Path {
    pub fn timeout(self) -> Duration {
        match self {
            Path::Stale => STALE_TIMEOUT,
            Path::Router | Path::Controller | Path::Relay => CALL_TIMEOUT,
        }
    }
}

impl Call {
    /// Whether the checker can tell a repetition of this call from a second effect.
    pub fn is_repeatable(&self) -> bool {
        use Payment::{Order, Pay, PayByCourier, PayLater};
        matches!(
            self.request,
            Request::Change(_)
                | Request::Note
                | Request::Payment(Pay { .. } | PayLater { .. } | PayByCourier | Order { .. })
        )
    }

    fn encode(&self) -> v1::EntityCall {
        let kind = match self.request {
            Request::Read
            | Request::Audit
            | Request::Register(register::Request::Read)
            | Request::Payment(Payment::Audit) => EntityCallKind::CallRead,
            Request::Note | Request::Payment(Payment::PayLater { .. }) => EntityCallKind::CallSend,
            _ => EntityCallKind::CallDurable,
        };
        v1::EntityCall {
            entity: match self.path {
                Path::Relay => format!("{}/{}", app::RELAY, self.id % RELAYS),
                _ => self.entity.clone(),
            },
            method: app::CALL.to_owned(),
            payload: app::encode(self),
            kind: kind.into(),
            request_id: self.id.to_string(),
            ..v1::EntityCall::default()
        }
    }

    fn classify(&self, result: Result<Vec<u8>, Error>) -> Result<Response, Outcome<()>> {
        let error = match result {
            Ok(_)
                if matches!(
                    self.request,
                    Request::Note | Request::Payment(Payment::PayLater { .. })
                ) =>
            {
                return Ok(Response::Done);
            }
            Ok(payload) => {
                let unexpected = |_| Response::Unexpected(String::from_utf8_lossy(&payload).into_owned());
                return Ok(serde_json::from_slice(&payload).unwrap_or_else(unexpected));
            }
            Err(error) => error,
        };
        let text = format!("{:?}: {error}", error.kind);
        match (error.kind, self.path) {
            (ErrorKind::Rejected, _) => Ok(Response::Rejected(error.message)),
            // A relay also fails if the outcome of its own call is unknown, and a call may have left it earlier.
            (ErrorKind::Failed | ErrorKind::Exhausted, Path::Relay)
                if self.request != Request::Change(Change::Fail) =>
            {
                Err(Outcome::Unknown(text))
            }
            (ErrorKind::Failed, _) => Ok(Response::Failed(error.message)),
            (ErrorKind::Exhausted, _) => Err(Outcome::Failed(text)),
            // Old routes can have an expired ticket.
            (ErrorKind::Unavailable, _) | (ErrorKind::NotOwner | ErrorKind::Denied, Path::Stale) => {
                Err(Outcome::Unknown(text))
            }
            _ => Ok(Response::Unexpected(text)),
        }
    }
}

/// Connects clients and routers through an [`env::Net`].
#[derive(Clone)]
pub struct NetDialer(pub Arc<dyn Net>);

impl std::fmt::Debug for NetDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NetDialer")
    }
}

#[async_trait]
impl Dialer for NetDialer {
    async fn dial(&self, endpoint: &Endpoint, timeout: Duration) -> Result<Channel, tonic::transport::Error> {
        let connector = Connector::new(self.0.clone(), timeout);
        endpoint.connect_with_connector(connector).await
    }
}

#[async_trait]
impl RouteSource for Client {
    async fn routes(&self) -> Result<v1::EntityRoutes, Error> {
        routes(self).await.map_err(to_error)
    }
}

/// Converts the error of a controller. Without a kind, only a denial is known to be final.
fn to_error(status: Status) -> Error {
    let name = status
        .metadata()
        .get(ERROR_KIND)
        .and_then(|name| name.to_str().ok());
    let kind = match name.and_then(EntityErrorKind::from_str_name) {
        Some(kind) => kind.into(),
        None if status.code() == Code::PermissionDenied => ErrorKind::Denied,
        None => ErrorKind::Unavailable,
    };
    Error::new(kind, status.message())
}

/// Gets the routes from a random controller.
pub async fn routes(client: &Client) -> Result<v1::EntityRoutes, Status> {
    let request = v1::ApplicationRequest {
        namespace: NAME.to_owned(),
        name: NAME.to_owned(),
    };
    let mut entities = EntitiesClient::new(client.channel(client.any_node()));
    Ok(entities.get_routes(request).await?.into_inner())
}

/// Creates or updates the service, with a random number of shards and a random time until passivation.
pub async fn apply_service(client: &Client) -> Result<(), Status> {
    let options = v1::EntityOptions {
        shards: 3 + client.below(10) as u32,
        passivate_after_ms: if client.once_in(3) { 1000 } else { 60_000 },
        // Enough that transient failures park no message.
        max_attempts: 20,
        ..v1::EntityOptions::default()
    };
    let request = v1::ApplyServiceRequest {
        namespace: NAME.to_owned(),
        name: NAME.to_owned(),
        spec: Some(v1::Spec {
            external: true,
            entities: Some(options),
            ..v1::Spec::default()
        }),
        ..v1::ApplyServiceRequest::default()
    };
    let mut services = ServicesClient::new(client.channel(client.any_node()));
    services.apply(request).await.map(drop)
}

fn owner(application: &v1::Application, entity: &str) -> Option<v1::ShardOwner> {
    let owner = application
        .shards
        .get(limits::shard(entity, application.shards.len()));
    owner.copied().filter(|owner| owner.member != 0)
}

/// Sends one client's calls.
pub struct Caller {
    pub client: Client,
    router: Router,
    /// The routes for [`Path::Stale`].
    stale: v1::Application,
    ticket: Vec<u8>,
    /// A connection to each member in those routes.
    members: BTreeMap<u64, Channel>,
}

impl Caller {
    pub fn new(client: &Client) -> Caller {
        let env = &client.context.env;
        let options = RouterOptions {
            dialer: Some(Arc::new(NetDialer(env.net.clone()))),
            tls: None,
            seed: Some(env.rng.next_u64()),
        };
        Caller {
            client: client.clone(),
            router: Router::new(client.clone(), options),
            stale: v1::Application::default(),
            ticket: Vec::new(),
            members: BTreeMap::new(),
        }
    }

    /// Replaces the routes for [`Path::Stale`]. If an owner was deposed in between, returns a [`Request::Fence`] for
    /// it. The entity has no state, so only the epoch can reject the commit.
    pub fn replace_routes(&mut self, routes: v1::EntityRoutes) -> Option<(String, Request)> {
        let old = std::mem::replace(&mut self.stale, routes.application.unwrap_or_default());
        self.ticket = routes.ticket;
        let connector = Connector::new(self.client.context.env.net.clone(), STALE_TIMEOUT);
        let members = self.stale.members.iter().filter_map(|member| {
            let endpoint = Endpoint::from_shared(member.address.clone()).ok()?;
            Some((member.id, endpoint.connect_with_connector_lazy(connector.clone())))
        });
        self.members = members.collect();
        let mut candidates = (0..FENCE_CANDIDATES).map(|number| format!("{}/fence-{number}", app::RELAY));
        candidates.find_map(|entity| {
            let former = owner(&old, &entity)?;
            let is_deposed =
                self.stale.generation > old.generation && owner(&self.stale, &entity) != Some(former);
            let v1::ShardOwner { member, epoch } = former;
            is_deposed.then_some((entity, Request::Fence { member, epoch }))
        })
    }

    /// Sends a call. `node` is the controller to use, if it needs one.
    pub async fn perform(&self, node: usize, call: &Call) -> Result<Response, Outcome<()>> {
        if let Request::Fence { member, epoch } = call.request {
            let fenced = act_as_member(self.client.channel(node), call, member, epoch).await;
            return fenced
                .map_err(|status| Outcome::Unknown(format!("{:?}: {}", status.code(), status.message())));
        }
        if let Request::Payment(Payment::Cancel { order }) = call.request {
            let request = v1::EntityRequestId {
                namespace: NAME.to_owned(),
                name: NAME.to_owned(),
                entity: call.entity.clone(),
                request_id: order.to_string(),
            };
            // Any outcome is acceptable.
            let _ = EntitiesClient::new(self.client.channel(node))
                .cancel_request(request)
                .await;
            return Ok(Response::Done);
        }
        if call.request == Request::Payment(Payment::RetryParked) {
            return Ok(retry_parked(self.client.channel(node), call).await);
        }
        let result = match call.path {
            Path::Router | Path::Relay => {
                self.router
                    .call(call.encode(), Instant::now() + CALL_TIMEOUT)
                    .await
            }
            Path::Controller => self.call_controllers(node, call).await,
            Path::Stale => self.call_stale_owner(call).await,
        };
        call.classify(result)
    }

    /// Retries at other controllers while the outcome is unknown. The recorder's timeout ends the attempts.
    async fn call_controllers(&self, mut node: usize, call: &Call) -> Result<Vec<u8>, Error> {
        let mut is_retry = false;
        loop {
            let mut request = tonic::Request::new(v1::CallEntityRequest {
                namespace: NAME.to_owned(),
                name: NAME.to_owned(),
                call: Some(call.encode()),
            });
            request.set_timeout(REQUEST_TIMEOUT);
            let called = EntitiesClient::new(self.client.channel(node)).call(request).await;
            match called.map_err(to_error) {
                Err(error) if error.kind == ErrorKind::Unavailable => {}
                // This says nothing about the earlier attempts.
                Err(error) if error.kind == ErrorKind::Exhausted && is_retry => {}
                result => return result.map(|response| response.into_inner().payload),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            node = self.client.any_node();
            is_retry = true;
        }
    }

    async fn call_stale_owner(&self, call: &Call) -> Result<Vec<u8>, Error> {
        let member = owner(&self.stale, &call.entity).map_or(0, |owner| owner.member);
        let channel = self.members.get(&member).cloned();
        let channel = channel.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the shard has no owner"))?;
        let request = v1::OwnerRequest {
            call: Some(call.encode()),
            member,
            generation: self.stale.generation,
            ticket: self.ticket.clone(),
            timeout_ms: STALE_TIMEOUT.as_millis() as u32,
            is_new: false,
            interrupted: false,
        };
        let response = EntityOwnerClient::new(channel).call(request).await;
        let v1::OwnerResponse { payload, error, .. } = response.map_err(to_error)?.into_inner();
        error.map_or(Ok(payload), |error| Err(error.into()))
    }
}

/// Any outcome is acceptable, because most of the time nothing is parked.
async fn retry_parked(channel: Channel, call: &Call) -> Response {
    let request = v1::ParkedMessagesRequest {
        namespace: NAME.to_owned(),
        name: NAME.to_owned(),
        entity: call.entity.clone(),
        message: 0,
        force: true,
    };
    match EntitiesClient::new(channel).retry_parked(request).await {
        Ok(_) => Response::Done,
        Err(status) => Response::Rejected(status.message().to_owned()),
    }
}

/// Sends what a deposed member would, if it had not learned of its deposition.
async fn act_as_member(channel: Channel, call: &Call, member: u64, epoch: u64) -> Result<Response, Status> {
    let mut store = EntityStoreClient::new(channel);
    let load = v1::LoadEntitiesRequest {
        namespace: NAME.to_owned(),
        name: NAME.to_owned(),
        member,
        entities: vec![v1::LoadEntity {
            entity: call.entity.clone(),
            ..v1::LoadEntity::default()
        }],
    };
    let loaded = store.load(load).await?.into_inner().entities;
    let update = v1::EntityUpdate {
        entity: call.entity.clone(),
        epoch,
        version: Some(0),
        responses: vec![v1::RememberedResponse {
            request_id: call.id.to_string(),
            ..v1::RememberedResponse::default()
        }],
        ..v1::EntityUpdate::default()
    };
    let commit = v1::CommitEntitiesRequest {
        namespace: NAME.to_owned(),
        name: NAME.to_owned(),
        member,
        updates: vec![update],
    };
    let results = store.commit(commit).await?.into_inner().results;
    Ok(match results.first().map(v1::UpdateResult::status) {
        Some(status @ (v1::UpdateStatus::UpdateCommitted | v1::UpdateStatus::UpdateNotOwner)) => {
            Response::Fence {
                confirmed: loaded.iter().any(|entity| entity.epoch == epoch),
                committed: status == v1::UpdateStatus::UpdateCommitted,
            }
        }
        Some(v1::UpdateStatus::UpdateDeferred) => return Err(Status::unavailable("the commit was deferred")),
        _ => Response::Unexpected(format!("{results:?}")),
    })
}
