//! Sends calls to the owners of entities, and retries them with the same request ID while the owners change.
//!
//! An attempt is abandoned only when the entity has another owner, so a slow handler is not repeated and an owner that
//! is cut off is not waited for. Once an attempt has had an unknown outcome, only a response that the cluster remembers
//! for the request ID ends the call; any other error could hide that the call has taken effect.

mod routes;
mod validation;

pub use validation::check_call;
pub(crate) use validation::{check_data_size, check_payload, check_size, is_one_way, is_write};

use crate::error::{Outcome, from_response};
use crate::member::Journal;
use crate::v1::{self, EntityCallKind};
use crate::{Error, ErrorKind};
use holdfast_api::Backoff;
use holdfast_client::{Client, Dialer, ServiceName};
use holdfast_tls::Tls;
use routes::{Owner, RouteCache, Routes};
use std::collections::BTreeSet;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));
/// The delays between the attempts of a call whose entity waits in an invocation, which can take days.
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// How often a call that waits for its response checks that the owner is still the same.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The age up to which routes count as current after a failed attempt.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(10);
/// The number of members that may vanish during a read-only call before it is given up, because its handler may be the cause.
const READ_INTERRUPTIONS: usize = 2;

/// Where a [`Router`] gets an application's routes.
#[tonic::async_trait]
pub trait RouteSource: Send + Sync + 'static {
    /// Returns the current routes and a ticket, within a bounded time. After `Unavailable` the router retries; any other
    /// error fails the calls that need new routes.
    async fn routes(&self) -> Result<v1::EntityRoutes, Error>;

    /// Stores a one-way message for an entity without a live owner. After `Unavailable`, the router retries.
    async fn store_message(&self, call: &v1::EntityCall) -> Result<(), Error> {
        Err(Error::new(
            ErrorKind::NotOwner,
            format!("no member owns the shard of {}", call.entity),
        ))
    }

    /// Returns the progress or the result of a request, or `Invalid` if it is unknown.
    async fn result(&self, entity: &str, request_id: &str) -> Result<v1::EntityResult, Error> {
        Err(unsupported("get the result of", entity, request_id))
    }

    /// Cancels a request.
    async fn cancel(&self, entity: &str, request_id: &str) -> Result<(), Error> {
        Err(unsupported("cancel", entity, request_id))
    }
}

fn unsupported(verb: &str, entity: &str, request_id: &str) -> Error {
    let message = format!(
        "cannot {verb} request {request_id:?} of {entity}: the router has no client of the controllers"
    );
    Error::new(ErrorKind::Unimplemented, message)
}

struct Controllers(Client, ServiceName);

#[tonic::async_trait]
impl RouteSource for Controllers {
    async fn routes(&self) -> Result<v1::EntityRoutes, Error> {
        Ok(self.0.entity_routes(&self.1).await?)
    }

    async fn store_message(&self, call: &v1::EntityCall) -> Result<(), Error> {
        Ok(self.0.call_entity(&self.1, call.clone()).await.map(drop)?)
    }

    async fn result(&self, entity: &str, request_id: &str) -> Result<v1::EntityResult, Error> {
        Ok(self.0.entity_result(&self.1, entity, request_id).await?)
    }

    async fn cancel(&self, entity: &str, request_id: &str) -> Result<(), Error> {
        Ok(self
            .0
            .cancel_entity_request(&self.1, entity, request_id)
            .await
            .map(drop)?)
    }
}

/// How a [`Router`] connects to members.
#[derive(Clone, Debug, Default)]
pub struct RouterOptions {
    /// Opens connections over a custom transport. Default: TCP.
    pub dialer: Option<Arc<dyn Dialer>>,
    /// Verifies members with an `https` address. Default: the system's roots.
    pub tls: Option<Tls>,
    /// Makes request IDs and jitter reproducible. It must be unique among all routers. Default: random.
    pub seed: Option<u64>,
}

impl RouterOptions {
    /// Returns the options with the dialer and the TLS files of `client`.
    pub fn of(client: &Client) -> RouterOptions {
        RouterOptions {
            dialer: client.options().env.clone(),
            tls: client.tls().cloned(),
            seed: None,
        }
    }
}

/// Sends calls to the owners of one application's entities. Clones share routes and connections.
#[derive(Clone)]
pub struct Router {
    cache: Arc<RouteCache>,
    /// In a handler, its journal.
    journal: Option<Arc<Journal>>,
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

/// What the attempts of a call have shown so far.
#[derive(Default)]
pub(crate) struct Attempts {
    /// Whether no owner can have seen the request ID.
    pub is_new: bool,
    /// Whether to return as soon as the entity is known to wait in an invocation.
    pub detaches: bool,
    /// Whether the response is in the caller's journal.
    pub is_journaled: bool,
    is_busy: bool,
    may_have_effect: bool,
    /// The members that were sent the call and have not responded.
    interrupted_by: BTreeSet<u64>,
    last_error: Option<Error>,
}

impl Router {
    /// Creates a router that gets its routes from `source`, on first use.
    pub fn new(source: impl RouteSource, options: RouterOptions) -> Router {
        Router {
            cache: Arc::new(RouteCache::new(Box::new(source), options)),
            journal: None,
        }
    }

    /// Creates a router that gets its routes from the controllers, with [`RouterOptions::of`] the client.
    pub fn for_service(client: &Client, service: &ServiceName) -> Router {
        Router::with_options(client, service, RouterOptions::of(client))
    }

    /// Like [`Router::for_service`], with other options.
    pub fn with_options(client: &Client, service: &ServiceName, options: RouterOptions) -> Router {
        Router::new(Controllers(client.clone(), service.clone()), options)
    }

    pub(crate) fn for_handler(&self, journal: Arc<Journal>) -> Router {
        Router {
            cache: self.cache.clone(),
            journal: Some(journal),
        }
    }

    pub(crate) fn journal(&self) -> Option<&Arc<Journal>> {
        self.journal.as_ref()
    }

    pub(crate) fn source(&self) -> &dyn RouteSource {
        &*self.cache.source
    }

    /// Tells a member that the owners have changed, so that it asks the controllers now.
    pub(crate) async fn announce(&self, member: u64, generation: u64) -> Result<(), Error> {
        if self.cache.current().member(member).is_none() {
            self.cache.refresh(Duration::ZERO).await?;
        }
        let routes = self.cache.current();
        let Some(owner) = routes.member(member) else {
            return Ok(());
        };
        let request = v1::OwnerRequest {
            member,
            generation,
            ..Default::default()
        };
        owner
            .send(owner.connect(&self.cache.options).await?, request)
            .await
            .map(drop)
    }

    pub(crate) fn random(&self) -> u64 {
        self.cache.random() as u64
    }

    /// Returns a request ID that no other call has.
    pub fn new_request_id(&self) -> String {
        format!("{:032x}", self.cache.random())
    }

    /// Calls an entity and returns the handler's response. A request ID is generated if the call needs one.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the outcome is unknown, as it is at `deadline`. After any other error, the call has had no effect.
    pub async fn call(&self, call: v1::EntityCall, deadline: Instant) -> Result<Vec<u8>, Error> {
        self.call_with_class(call, deadline)
            .await
            .map_err(Error::without_class)
    }

    pub(crate) async fn call_with_class(&self, mut call: v1::EntityCall, deadline: Instant) -> Outcome {
        check_call(&call)?;
        if let Some(journal) = &self.journal {
            return Box::pin(journal.call(self, call, deadline)).await;
        }
        call.step = None;
        self.send(call, deadline, &mut Attempts::default()).await
    }

    /// Like [`Router::call`], for a valid call and without a journal.
    pub(crate) async fn send(
        &self,
        mut call: v1::EntityCall,
        deadline: Instant,
        attempts: &mut Attempts,
    ) -> Outcome {
        if call.request_id.is_empty() && is_write(&call) {
            call.request_id = self.new_request_id();
            call.generated_id = true;
            attempts.is_new = true;
        }
        if let Ok(outcome) = timeout_at(deadline, self.retry(&call, deadline, attempts)).await {
            return outcome;
        }
        let cause = attempts
            .last_error
            .take()
            .map_or_else(|| "no response".to_owned(), |error| error.message);
        let message = format!("the call of {} timed out: {cause}", call.entity);
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    async fn retry(&self, call: &v1::EntityCall, deadline: Instant, attempts: &mut Attempts) -> Outcome {
        let mut busy_backoff = BUSY_BACKOFF;
        let mut backoff = BACKOFF;
        loop {
            let routes = self.cache.current();
            let error = match routes.owner(&call.entity) {
                Some(owner) => match self.attempt(call, &routes, owner, deadline, attempts).await {
                    Ok(outcome) => return outcome,
                    Err(error) => error,
                },
                None => Error::new(ErrorKind::NotOwner, "no member owns the entity's shard"),
            };
            if call.kind() != EntityCallKind::CallWake
                && !is_write(call)
                && attempts.interrupted_by.len() >= READ_INTERRUPTIONS
            {
                let message = format!(
                    "{READ_INTERRUPTIONS} members vanished while they read {}: {error}",
                    call.entity
                );
                return Err(Error::new(ErrorKind::Unavailable, message));
            }
            if std::mem::take(&mut attempts.is_busy) {
                if attempts.detaches {
                    return Err(error);
                }
                attempts.last_error = Some(error);
                sleep(busy_backoff.next_delay_with(self.random())).await;
                continue;
            }
            let error = attempts.last_error.insert(error);
            // The known owner is tried again while the controllers do not respond.
            match timeout(OWNER_CHECK_INTERVAL, self.cache.refresh(MIN_REFRESH_INTERVAL)).await {
                Ok(Err(fatal)) if fatal.kind != ErrorKind::Unavailable => {
                    let kind = if attempts.may_have_effect {
                        ErrorKind::Unavailable
                    } else {
                        fatal.kind
                    };
                    return Err(Error { kind, ..fatal });
                }
                Ok(Err(cause)) => error.message = format!("cannot get the routes: {cause}"),
                Err(_) => error.message += ", and the controllers do not respond",
                Ok(Ok(())) => {}
            }
            let current = self.cache.current();
            if error.kind == ErrorKind::Schema
                && !attempts.may_have_effect
                && !current.has_newer_code(&routes, &call.entity)
            {
                return Err(error.clone());
            }
            let is_unowned = current
                .owner(&call.entity)
                .is_none_or(|owner| owner.member.expired);
            if is_unowned
                && is_one_way(call)
                && let Some(outcome) = Box::pin(self.store_message(call, attempts)).await
            {
                return outcome;
            }
            if current.owner_id(&call.entity) == routes.owner_id(&call.entity) {
                sleep(backoff.next_delay_with(self.random())).await;
            }
        }
    }

    /// Stores a one-way message without an owner. Returns `None` if the call must be retried.
    async fn store_message(&self, call: &v1::EntityCall, attempts: &mut Attempts) -> Option<Outcome> {
        let Err(error) = self.source().store_message(call).await else {
            return Some(Ok(Vec::new()));
        };
        attempts.is_new = false;
        attempts.may_have_effect |= error.kind == ErrorKind::Unavailable;
        if error.kind != ErrorKind::NotOwner && !attempts.may_have_effect {
            return Some(Err(error));
        }
        attempts.last_error = Some(error);
        None
    }

    /// Returns the outcome of the call, or else an error after which it is retried.
    async fn attempt(
        &self,
        call: &v1::EntityCall,
        routes: &Routes,
        owner: &Owner,
        deadline: Instant,
        attempts: &mut Attempts,
    ) -> Result<Outcome, Error> {
        let had_effect = attempts.may_have_effect;
        let send = async {
            let connection = match owner.connect(&self.cache.options).await {
                Ok(connection) => connection,
                Err(error) if error.kind == ErrorKind::Unavailable || had_effect => return Err(error),
                Err(error) => return Ok(Err(error)),
            };
            let remaining = deadline.saturating_duration_since(Instant::now());
            let request = v1::OwnerRequest {
                call: Some(call.clone()),
                member: owner.member.id,
                generation: routes.generation,
                ticket: routes.ticket.clone(),
                timeout_ms: u32::try_from(remaining.as_millis() + 1).unwrap_or(u32::MAX),
                is_new: std::mem::take(&mut attempts.is_new),
                interrupted: !attempts.interrupted_by.is_empty(),
            };
            attempts.may_have_effect |= is_write(call);
            attempts.interrupted_by.insert(owner.member.id);
            let response = owner.send(connection, request).await?;
            attempts.interrupted_by.remove(&owner.member.id);
            // A handler waits for an operator's retry. Any other caller would only wait out its timeout.
            if response.parked && call.chain.is_empty() {
                return Ok(from_response(response));
            }
            attempts.is_journaled = response.journaled;
            attempts.is_busy = response.running || response.busy;
            let error = match from_response(response) {
                Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
                Err(error) => error,
                response => return Ok(response),
            };
            attempts.may_have_effect = had_effect;
            match error.kind {
                ErrorKind::NotOwner | ErrorKind::Denied | ErrorKind::Schema => Err(error),
                ErrorKind::Exhausted if had_effect => Err(error),
                _ => Ok(Err(error)),
            }
        };
        let mut send = pin!(send);
        loop {
            if let Ok(result) = timeout(OWNER_CHECK_INTERVAL, &mut send).await {
                return result;
            }
            tokio::select! {
                biased;
                result = &mut send => return result,
                _ = self.cache.refresh(OWNER_CHECK_INTERVAL / 2) => {}
            }
            if self.cache.current().owner_id(&call.entity) != Some(owner.member.id) {
                return Err(Error::new(ErrorKind::NotOwner, "the owner has changed"));
            }
        }
    }
}
