//! A router's cached routes and its connections to the members.

use super::{RouteSource, RouterOptions};
use crate::v1::entity_owner_client::EntityOwnerClient;
use crate::{Error, ErrorKind, limits, v1};
use holdfast_client::{Options, chain, connect_member};
use holdfast_tls::{Tls, TlsFiles};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OnceCell, watch};
use tokio::time::Instant;
use tonic::transport::Channel;

/// The time between attempts to renew a ticket.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A connection that is opened by its first user.
type Link = Arc<OnceCell<Channel>>;

/// A member, and the connection to it, which outlasts changes of the routes.
pub(super) struct Owner {
    pub(super) member: v1::ApplicationMember,
    link: Arc<Mutex<Link>>,
}

impl Owner {
    pub(super) async fn connect(&self, options: &RouterOptions) -> Result<(Link, Channel), Error> {
        let link = self.link.lock().clone();
        // Boxed, because the future of every call would otherwise have room for a handshake.
        let channel = link
            .get_or_try_init(|| Box::pin(self.dial(options)))
            .await?
            .clone();
        Ok((link, channel))
    }

    async fn dial(&self, options: &RouterOptions) -> Result<Channel, Error> {
        let v1::ApplicationMember {
            address, fingerprint, ..
        } = &self.member;
        let (address, tls) = if !fingerprint.is_empty() {
            (
                address.replacen("http://", "https://", 1),
                Some(Tls::pinned(fingerprint)),
            )
        } else if address.starts_with("https://") {
            let system_roots = || Tls::load(TlsFiles::default());
            (
                address.clone(),
                Some(options.tls.clone().map_or_else(system_roots, Ok)),
            )
        } else {
            (address.clone(), None)
        };
        let tls = tls
            .transpose()
            .map_err(|error| Error::new(ErrorKind::Denied, error.to_string()))?;
        let options = Options {
            env: options.dialer.clone(),
            ..Options::default()
        };
        Ok(connect_member(&address, options, tls).await?)
    }

    /// Sends one request. After an error, its outcome is unknown and the next request opens a new connection.
    pub(super) async fn send(
        &self,
        (link, channel): (Link, Channel),
        request: v1::OwnerRequest,
    ) -> Result<v1::OwnerResponse, Error> {
        let response = EntityOwnerClient::new(channel).call(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| {
            let mut current = self.link.lock();
            if Arc::ptr_eq(&current, &link) {
                *current = Link::default();
            }
            let cause = std::error::Error::source(&status).map_or_else(|| status.message().to_owned(), chain);
            Error::new(
                ErrorKind::Unavailable,
                format!("{}: {cause}", self.member.address),
            )
        })
    }
}

/// One response of the [`RouteSource`].
#[derive(Default)]
pub(super) struct Routes {
    pub(super) generation: u64,
    pub(super) ticket: Vec<u8>,
    renew_at: Option<Instant>,
    shards: Vec<v1::ShardOwner>,
    members: BTreeMap<u64, Owner>,
}

impl Routes {
    fn new(response: v1::EntityRoutes, previous: &Routes) -> Routes {
        let application = response.application.unwrap_or_default();
        let members = application.members.into_iter().map(|member| {
            let known = previous.members.get(&member.id).filter(|known| {
                (&known.member.address, &known.member.fingerprint) == (&member.address, &member.fingerprint)
            });
            let link = known.map(|known| known.link.clone()).unwrap_or_default();
            (member.id, Owner { member, link })
        });
        let half_life = Duration::from_millis(response.ticket_ttl_ms / 2);
        Routes {
            generation: application.generation,
            renew_at: (!response.ticket.is_empty()).then(|| Instant::now() + half_life),
            ticket: response.ticket,
            members: members.collect(),
            shards: application.shards,
        }
    }

    pub(super) fn owner(&self, entity: &str) -> Option<&Owner> {
        self.members
            .get(&self.shards.get(limits::shard(entity, self.shards.len()))?.member)
    }

    pub(super) fn member(&self, id: u64) -> Option<&Owner> {
        self.members.get(&id)
    }

    pub(super) fn owner_id(&self, entity: &str) -> Option<u64> {
        self.owner(entity).map(|owner| owner.member.id)
    }

    /// Returns whether a member has a newer schema of the entity's type than its owner in `earlier`, and will take over.
    pub(super) fn has_newer_code(&self, earlier: &Routes, entity: &str) -> bool {
        let kind = entity.split_once('/').unwrap_or_default().0;
        let schema = |owner: &Owner| owner.member.schemas.get(kind).copied();
        let outdated = earlier.owner(entity).and_then(schema);
        self.members
            .values()
            .any(|owner| !owner.member.expired && schema(owner) > outdated)
    }
}

#[derive(Default)]
struct State {
    routes: Arc<Routes>,
    is_fetching: bool,
    /// When the last fetch ended, and its error.
    fetched_at: Option<Instant>,
    error: Option<Error>,
}

/// The latest routes. One fetch is in flight at a time, in its own task, so that it outlasts short deadlines.
pub(super) struct RouteCache {
    pub(super) options: RouterOptions,
    pub(super) source: Box<dyn RouteSource>,
    state: watch::Sender<State>,
    random_key: [u8; 32],
    random_counter: AtomicU64,
}

impl RouteCache {
    pub(super) fn new(source: Box<dyn RouteSource>, options: RouterOptions) -> RouteCache {
        let seed = [0, 1].map(|half| {
            options
                .seed
                .unwrap_or_else(|| RandomState::new().hash_one(half))
                .to_le_bytes()
        });
        RouteCache {
            options,
            source,
            state: watch::Sender::default(),
            random_key: blake3::hash(seed.as_flattened()).into(),
            random_counter: AtomicU64::new(0),
        }
    }

    pub(super) fn random(&self) -> u128 {
        let counter = self.random_counter.fetch_add(1, Ordering::Relaxed);
        let hash = blake3::keyed_hash(&self.random_key, &counter.to_le_bytes());
        u128::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
    }

    /// Returns the cached routes, which are empty at first, and renews their ticket in the background when it is due.
    pub(super) fn current(self: &Arc<Self>) -> Arc<Routes> {
        let routes = self.state.borrow().routes.clone();
        if routes.renew_at.is_some_and(|due| due <= Instant::now()) {
            self.start_fetch(RENEWAL_RETRY_DELAY);
        }
        routes
    }

    /// Fetches the routes unless that was done within `max_age`, and returns the result of the last fetch.
    pub(super) async fn refresh(self: &Arc<Self>, max_age: Duration) -> Result<(), Error> {
        let mut changes = self.state.subscribe();
        if self.start_fetch(max_age) {
            let _ = changes.changed().await;
        }
        self.state.borrow().error.clone().map_or(Ok(()), Err)
    }

    /// Returns whether a fetch is in flight. Only its end notifies the receivers of the state.
    fn start_fetch(self: &Arc<Self>, max_age: Duration) -> bool {
        let mut is_stale = false;
        let mut was_fetching = false;
        self.state.send_if_modified(|state| {
            is_stale = state.fetched_at.is_none_or(|time| time.elapsed() >= max_age);
            was_fetching = state.is_fetching;
            state.is_fetching |= is_stale;
            false
        });
        if is_stale && !was_fetching {
            tokio::spawn(self.clone().fetch());
        }
        is_stale || was_fetching
    }

    async fn fetch(self: Arc<Self>) {
        let response = self.source.routes().await;
        self.state.send_modify(|state| {
            state.is_fetching = false;
            state.fetched_at = Some(Instant::now());
            state.error = None;
            match response {
                Ok(response) => state.routes = Arc::new(Routes::new(response, &state.routes)),
                Err(error) => state.error = Some(error),
            }
        });
    }
}
