//! This node's copy of the policy, and changes to it.
//!
//! Requests are decided from memory. The copy is reloaded whenever the local meta replica applies a change, which
//! bounds the delay of a revocation by that of replication. A node that is cut off receives no changes, so while
//! access control is in use each node also confirms its copy with a ReadIndex every second, and stops trusting it
//! once no confirmation has succeeded for `auth.max_staleness_ms`.
//!
//! The copy that a node finds on its disk may predate access control. A node that starts therefore serves nothing
//! until its first confirmation. A cluster without access control must stay usable without the meta partition, so
//! a node that gets none falls back to its own replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use machine::outcome::RefusalKind;
use machine::record::auth::{self, Update};
use machine::record::meta::{self, Change};
use machine::{Effect, Outcome, View, ViewError};
use node::{Core, Hooks, ServerError, meta_command};
use parking_lot::RwLock;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;
use types::PartitionId;
use types::injected_bug::{self, InjectedBug};

use crate::config::AuthConfig;
use crate::policy::Policy;
use crate::records::{Changes, Class};

/// Interval between confirmations, and between the checks of open streams for expired credentials.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the attempts of a starting node to confirm its copy.
const START_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Time after which a starting node without a meta leader falls back to its own replica.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of times that a change is decided again because another node committed one first.
const MAX_CONFLICTS: usize = 16;

/// This node's copy of the policy.
pub struct Store {
    core: Arc<Core>,
    config: AuthConfig,
    policy: RwLock<Arc<Policy>>,
    /// Whether the copy has been confirmed since the start, or the node has fallen back to its own replica.
    is_known: AtomicBool,
    /// Monotonic time until which the copy is trusted, in milliseconds.
    trusted_until_ms: AtomicU64,
    changed: watch::Sender<()>,
    /// Requests a confirmation. One serves all requests that arrived before it began.
    confirmation_wanted: Notify,
    confirmations_begun: AtomicU64,
    confirmations_ended: watch::Sender<u64>,
    reloading: Mutex<()>,
    updating: Mutex<()>,
    pub(crate) keys: crate::keys::Keys,
}

impl Store {
    pub(crate) fn new(core: Arc<Core>, config: AuthConfig) -> Store {
        Store {
            core,
            config,
            policy: RwLock::new(Arc::new(Policy::new(0, []).expect("there is no entry to decode"))),
            is_known: AtomicBool::new(false),
            trusted_until_ms: AtomicU64::new(0),
            changed: watch::Sender::new(()),
            confirmation_wanted: Notify::new(),
            confirmations_begun: AtomicU64::new(0),
            confirmations_ended: watch::Sender::new(0),
            reloading: Mutex::new(()),
            updating: Mutex::new(()),
            keys: Default::default(),
        }
    }

    /// The node.
    pub fn core(&self) -> &Arc<Core> {
        &self.core
    }

    /// The `[auth]` section.
    pub fn config(&self) -> &AuthConfig {
        &self.config
    }

    /// The local copy, which may be stale.
    pub fn policy(&self) -> Arc<Policy> {
        self.policy.read().clone()
    }

    /// Signals each new policy and, while access control is in use, each second.
    pub fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(crate) fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
    }

    pub(crate) fn is_trusted(&self) -> bool {
        if injected_bug::is_enabled(InjectedBug::StalePolicyTrusted) {
            return true;
        }
        self.core.env().clock.now_ms() < self.trusted_until_ms.load(Ordering::Acquire)
    }

    fn trust_from(&self, now_ms: u64) {
        let until_ms = now_ms.saturating_add(self.config.max_staleness_ms);
        self.trusted_until_ms.fetch_max(until_ms, Ordering::Release);
    }

    fn is_in_use(&self, policy: &Policy) -> bool {
        self.config.required || policy.enabled || policy.has_etcd_auth()
    }

    /// Returns the policy after a linearizable read.
    pub async fn sync(&self) -> Result<Arc<Policy>, ServerError> {
        let began_ms = self.core.env().clock.now_ms();
        self.core.read_map().await?;
        if self.reload().await? {
            self.trust_from(began_ms);
            self.set_known();
        }
        Ok(self.policy())
    }

    fn set_known(&self) {
        if !self.is_known.swap(true, Ordering::AcqRel) {
            self.changed.send_replace(());
        }
    }

    /// Tries for a short time to bring the copy up to date. Anyone can cause this, so callers share one read.
    pub(crate) async fn catch_up(&self) {
        let begun = self.confirmations_begun.load(Ordering::Acquire);
        self.confirmation_wanted.notify_one();
        let mut ended = self.confirmations_ended.subscribe();
        let _ = timeout(CONFIRM_INTERVAL, ended.wait_for(|ended| *ended > begun)).await;
    }

    /// Waits, at most until the request's deadline, for a node that has just started to know the policy. A node
    /// that has no meta replica yet does not keep its clients waiting.
    pub(crate) async fn wait_known(&self) {
        if self.core.replica(PartitionId::META).is_some() {
            let latest = Instant::now() + self.core.timeout();
            let deadline = node::request::deadline().map_or(latest, |deadline| deadline.min(latest));
            let _ = timeout_at(deadline, self.changed().wait_for(|()| self.is_known())).await;
        }
    }

    /// Reads the policy from the local meta replica, if that has a newer one. Returns whether the replica has
    /// reached this node's admission to the cluster.
    async fn reload(&self) -> Result<bool, ServerError> {
        let _reloading = self.reloading.lock().await;
        let node = self.core.node_id().0;
        let old = self.policy();
        let peek = |view: &dyn View| Ok((auth::state(view)?.revision, meta::node(view, node)?.is_some()));
        let (revision, is_admitted) = self.core.read_meta(peek)?.unwrap_or_default();
        if revision > old.revision {
            let core = self.core.clone();
            let loaded = self.core.env().blocking.run(move || core.read_meta(load)).await;
            let loaded = loaded.map_err(|error| ServerError::Internal {
                text: format!("failed to load the access policy: {error}"),
            })??;
            let new = loaded.filter(|new| new.revision >= revision);
            let new = new.ok_or_else(|| ServerError::Unavailable {
                text: "the local meta replica is being replaced".into(),
            })?;
            // This node allowed everything until now, so turning access control on need not interrupt anyone.
            if self.is_known() && !self.is_in_use(&old) && self.is_in_use(&new) {
                self.trust_from(self.core.env().clock.now_ms());
            }
            self.core.tls().set_revoked(&new.peer_revocations);
            *self.policy.write() = Arc::new(new);
            self.changed.send_replace(());
        }
        Ok(is_admitted)
    }

    /// Commits the changes that `decide` derives from the current policy, and returns the new revision with its
    /// result. `decide` is called again if another change is committed first. It must check the caller's
    /// permission, which [`crate::Call::update`] does.
    pub async fn update<T>(
        &self,
        mut decide: impl FnMut(&Arc<Policy>) -> Result<(Changes, T), Status>,
    ) -> Result<(u64, T), Status> {
        let queued = timeout(self.core.timeout(), self.updating.lock()).await;
        let _updating = queued.map_err(|_| contended())?;
        for _ in 0..MAX_CONFLICTS {
            let policy = self.sync().await?;
            let (Changes { delete, put }, result) = decide(&policy)?;
            let revision = policy.revision;
            if delete.is_empty() && put.is_empty() {
                return Ok((revision, result));
            }
            let command = meta_command(Change::UpdateAuth(Update {
                revision,
                delete,
                put,
            }));
            match self.core.propose(PartitionId::META, command).await {
                Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => continue,
                committed => committed?,
            };
            self.reload().await.map_err(ServerError::after_write)?;
            return Ok((revision + 1, result));
        }
        Err(contended())
    }

    /// Keeps the copy up to date. `stale` is notified when the local meta replica changes.
    pub(crate) async fn run(self: Arc<Self>, stale: Arc<Notify>) {
        futures::join!(self.follow(&stale), self.confirm(), self.fall_back(), self.tick());
    }

    async fn follow(&self, stale: &Notify) {
        loop {
            match self.reload().await {
                Ok(_) => stale.notified().await,
                Err(error) => {
                    tracing::warn!(%error, "failed to load the access policy; retrying");
                    tokio::time::sleep(CONFIRM_INTERVAL).await;
                }
            }
        }
    }

    /// Confirms the copy until it is known, and then on request.
    async fn confirm(&self) {
        loop {
            let number = self.confirmations_begun.fetch_add(1, Ordering::AcqRel) + 1;
            if let Err(error) = self.sync().await {
                tracing::debug!(%error, "failed to confirm the access policy");
            }
            self.confirmations_ended.send_replace(number);
            if self.is_known() {
                self.confirmation_wanted.notified().await
            } else {
                tokio::time::sleep(START_RETRY_DELAY).await
            }
        }
    }

    /// Accepts the local replica's policy if a starting node has no meta leader, or cannot catch up with it.
    async fn fall_back(&self) {
        let latest = Instant::now() + Duration::from_millis(self.config.max_staleness_ms);
        tokio::time::sleep(START_TIMEOUT).await;
        while !self.is_known() {
            let is_due = !self.core.has_leader(PartitionId::META) || Instant::now() >= latest;
            if let Some(replica) = self.core.replica(PartitionId::META).filter(|_| is_due)
                && replica.wait_recovered(CONFIRM_INTERVAL).await.is_ok()
                && self.reload().await == Ok(true)
            {
                return self.set_known();
            }
            tokio::time::sleep(CONFIRM_INTERVAL).await;
        }
    }

    /// While access control is in use, periodically requests a confirmation and has the open streams checked.
    async fn tick(&self) {
        let mut changed = self.changed();
        loop {
            // The store holds the sender.
            let _ = changed.wait_for(|()| self.is_in_use(&self.policy())).await;
            self.confirmation_wanted.notify_one();
            tokio::time::sleep(CONFIRM_INTERVAL).await;
            self.changed.send_replace(());
        }
    }
}

fn contended() -> Status {
    let text = "too many concurrent changes to the access policy; retry".to_owned();
    ServerError::Unavailable { text }.into()
}

fn load(view: &dyn View) -> Result<Policy, ViewError> {
    let entries = auth::entries(view, 0..Class::SecretValue as u32)?;
    Policy::new(auth::state(view)?.revision, entries)
        .map_err(|error| ViewError::new(format!("cannot decode an access control entry: {error}")))
}

/// Notifies [`Store::run`] when the meta partition changes.
pub(crate) struct StoreHooks(pub(crate) Arc<Notify>);

impl Hooks for StoreHooks {
    fn applied(&self, partition: PartitionId, outcome: &Arc<Outcome>) {
        if partition == PartitionId::META && outcome.effects.contains(&Effect::AuthChanged) {
            self.0.notify_one();
        }
    }

    fn replica_reset(&self, partition: PartitionId) {
        if partition == PartitionId::META {
            self.0.notify_one();
        }
    }
}
