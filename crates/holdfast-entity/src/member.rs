//! The runtime of a member: the process that owns some shards and runs their entities.
//!
//! ```text
//! server --calls--> table --one task per busy entity--> actor --Load, Commit--> store --batches--> controllers
//! wakes (hints, scans) --^        membership (heartbeats) --owned shards--> table
//! ```
//!
//! Nothing here is trusted for safety. Memory is a cache, and the member's view of its shards may be stale: the
//! controllers check the epoch, the version and the request IDs of each update, and a `Load` confirms each read.

mod actor;
mod batch;
mod cache;
mod effects;
mod handover;
mod journal;
mod membership;
mod metrics;
mod options;
mod reads;
mod security;
mod server;
mod store;
mod table;
mod wakes;

pub(crate) use journal::Journal;
pub use options::{Incoming, MemberOptions};
pub(crate) use options::{client_from_env, service_from_env};

use crate::limits::{self, ENTITY_METHODS, ENTITY_TYPES};
use crate::permits::Permits;
use crate::{Error, ErrorKind, Handlers, Router, RouterOptions, SINGLETON_ID, TypeInfo, v1};
use holdfast_client::ServiceName;
use membership::Membership;
use metrics::Metrics;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use store::Store;
use table::Table;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use wakes::Wakes;

/// How long a stopping member waits for its shards to move, and for its handlers to return. It waits longer for running steps.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it then waits for the calls in flight. Their callers retry elsewhere.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A member's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStats {
    /// Shards that it owns.
    pub shards: usize,
    /// Entities in memory.
    pub active: usize,
    /// The estimated size of those that are idle, in bytes.
    pub memory_bytes: u64,
    /// Calls received.
    pub calls: u64,
    /// `Load` requests sent.
    pub loads: u64,
    /// `Commit` requests sent.
    pub commits: u64,
}

/// A process's membership in an application. Clones are handles to the same member.
#[derive(Clone)]
pub struct Member(Arc<Shared>);

/// The parts of a member that exist before it runs.
struct Shared {
    id: u64,
    /// Taken by [`Member::run`].
    options: Mutex<Option<MemberOptions>>,
    membership: Arc<Membership>,
    router: Router,
    table: Mutex<Table>,
    store: Store,
    calls: AtomicU64,
}

/// A running member.
struct Runtime {
    shared: Arc<Shared>,
    handlers: Arc<dyn Handlers>,
    types: BTreeMap<String, TypeInfo>,
    handler_timeout: Duration,
    /// The handlers, as `TYPE.METHOD`.
    methods: Vec<String>,
    /// The types and handlers that were asked for, and that only other members have, with the last time of that. Also the patches
    /// that it lacks, with the first time.
    missing: Mutex<BTreeMap<String, Instant>>,
    isolation: actor::Isolation,
    effects: effects::RunningEffects,
    permits: Permits,
    /// The routers for the other applications that handlers have called, by the name that they have used.
    applications: Mutex<BTreeMap<String, Router>>,
    metrics: Metrics,
    wakes: Wakes,
    /// Cancelled when the member begins to drain.
    draining: CancellationToken,
    /// Why it does so of its own accord.
    escalation: OnceLock<Error>,
}

impl Member {
    /// Creates a member. It joins its application in [`Member::run`].
    pub fn new(options: MemberOptions) -> Member {
        let membership = Arc::new(Membership::default());
        let router_options = RouterOptions {
            seed: options.seed,
            ..RouterOptions::of(&options.client)
        };
        let router = Router::new(membership.clone(), router_options);
        let id = router.random().max(1);
        Member(Arc::new(Shared {
            id,
            store: Store::new(options.client.clone(), options.service.clone(), id),
            options: Mutex::new(Some(options)),
            membership,
            router,
            table: Mutex::default(),
            calls: AtomicU64::new(0),
        }))
    }

    /// Returns the member's ID in its application.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Returns a router for the application's entities, which works while the member runs.
    pub fn router(&self) -> Router {
        self.0.router.clone()
    }

    /// Returns the current counters.
    pub fn stats(&self) -> MemberStats {
        self.0.stats()
    }

    /// Completes once the member has joined.
    pub async fn joined(&self) {
        self.0.membership.wait_for(|_| true).await;
    }

    /// Serves until `shutdown` completes, and then until the member's shards have moved and its steps have ended. Dropping the future stops the
    /// member abruptly, like a crash. Handlers share the caller's Tokio runtime, and must not block its threads.
    ///
    /// # Errors
    ///
    /// `Failed` if a failure was escalated past the root; `Invalid` if a type is invalid or the member has already run;
    /// `Invalid` or `Denied` if the controllers reject the member.
    pub async fn run(
        &self,
        handlers: Arc<dyn Handlers>,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let invalid = |message| Error::new(ErrorKind::Invalid, message);
        let types = index_types(handlers.types()).map_err(invalid)?;
        let options = self.0.options.lock().take();
        let options = options.ok_or_else(|| invalid("a member runs only once".to_owned()))?;
        let security = security::Security::new(&options)?;
        let scheme = if options.tls.is_some() { "https" } else { "http" };
        let identity = v1::ApplicationMember {
            id: self.0.id,
            name: options.name,
            fingerprint: security.fingerprint(),
            address: format!("{scheme}://{}", options.address),
            schemas: types
                .values()
                .map(|info| (info.name.clone(), info.schema))
                .collect(),
            ..Default::default()
        };
        let runtime = Arc::new(Runtime {
            methods: Some(handlers.methods())
                .filter(|methods| methods.len() <= ENTITY_METHODS)
                .unwrap_or_default(),
            missing: Mutex::default(),
            isolation: actor::Isolation::default(),
            effects: effects::RunningEffects::default(),
            permits: Permits::default(),
            applications: Mutex::default(),
            metrics: Metrics::new(types.keys()),
            shared: self.0.clone(),
            handlers,
            types,
            handler_timeout: options.handler_timeout,
            wakes: Wakes::default(),
            draining: CancellationToken::new(),
            escalation: OnceLock::new(),
        });
        let _close = CloseOnDrop(&self.0);
        let mut tasks = JoinSet::new();
        let mut server = JoinSet::new();
        let closing = CancellationToken::new();
        let shared = self.0.clone();
        tasks.spawn(async move { shared.store.run().await });
        tasks.spawn(wakes::run(runtime.clone()));
        tasks.spawn(handover::announce(runtime.clone()));
        server.spawn(server::serve(
            runtime.clone(),
            options.incoming,
            Arc::new(security),
            closing.clone(),
        ));
        let stop = async {
            runtime.draining.run_until_cancelled(shutdown).await;
            runtime.draining.cancel();
            let _ = timeout(DRAIN_TIMEOUT, self.0.membership.drain(self.0.id)).await;
            runtime.effects.finish().await;
            closing.cancel();
            let _ = timeout(CLOSE_TIMEOUT, server.join_next()).await;
        };
        tokio::select! {
            biased;
            error = membership::attach(&runtime, identity) => Err(error),
            () = stop => runtime.escalation.get().cloned().map_or(Ok(()), Err),
        }
    }
}

impl Shared {
    fn stats(&self) -> MemberStats {
        let table = self.table.lock();
        let (loads, commits) = self.store.requests();
        MemberStats {
            shards: table.cache.owned_shards(),
            active: table.active(),
            memory_bytes: table.cache.bytes(),
            calls: self.calls.load(Ordering::Relaxed),
            loads,
            commits,
        }
    }

    fn max_attempts(&self) -> u32 {
        self.membership.view().map_or(0, |view| view.options.max_attempts)
    }
}

/// Ends the entities' tasks with the future of [`Member::run`].
struct CloseOnDrop<'a>(&'a Shared);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        let tasks = self.0.table.lock().close();
        tasks.iter().for_each(tokio::task::AbortHandle::abort);
    }
}

fn index_types(types: Vec<TypeInfo>) -> Result<BTreeMap<String, TypeInfo>, String> {
    if types.len() > ENTITY_TYPES {
        return Err(format!(
            "an application can have at most {ENTITY_TYPES} entity types"
        ));
    }
    let mut index = BTreeMap::new();
    for info in types {
        limits::check_identifier(&format!("the entity type {:?}", info.name), &info.name)?;
        if let Some(info) = index.insert(info.name.clone(), info) {
            return Err(format!("the entity type {:?} is declared twice", info.name));
        }
    }
    Ok(index)
}

impl Runtime {
    /// Returns the router for another application, named `NAME` in this member's namespace, or `NAMESPACE/NAME`.
    fn router_for(&self, application: &str) -> Router {
        let store = &self.shared.store;
        let (namespace, name) = application
            .split_once('/')
            .unwrap_or((&store.service.namespace, application));
        let create = || Router::for_service(&store.client, &ServiceName::new(namespace, name));
        self.applications
            .lock()
            .entry(application.to_owned())
            .or_insert_with(create)
            .clone()
    }

    /// Returns the type of an entity, or why this code cannot run the entity.
    fn type_of(&self, entity: &str) -> Result<&TypeInfo, crate::HandlerError> {
        let (kind, id) = entity.split_once('/').unwrap_or_default();
        match self.types.get(kind) {
            None => Err(crate::HandlerError::Unimplemented(format!(
                "unknown entity type {kind:?}"
            ))),
            Some(info) if info.singleton && id != SINGLETON_ID => Err(crate::HandlerError::Invalid(format!(
                "{kind} is a singleton; its only entity is {kind}/{SINGLETON_ID}"
            ))),
            Some(info) => Ok(info),
        }
    }
}

fn not_owner() -> Error {
    Error::new(ErrorKind::NotOwner, "the member does not own the entity")
}

fn stopping() -> Error {
    Error::new(ErrorKind::Unavailable, "the owner is stopping")
}
