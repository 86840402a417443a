//! The request journal, which makes requests with an idempotency key complete once.
//!
//! A client that loses its connection cannot tell whether its request ran, and its retry may reach another
//! load balancer. So a request with a key (`idempotency-key: 5f3a`) is stored in the cluster before an
//! instance receives it, and its response is stored before the client receives it. Any load balancer replays
//! the response to a retry, and any load balancer finishes the requests of one that died.
//!
//! ```text
//! open/NAME   the request                      until it has a response
//! claim/NAME  the load balancer processing it  under a lease that expires if that load balancer dies
//! done/NAME   the response                     for the service's retention period
//! ```
//!
//! These are ordinary etcd keys in a dedicated namespace ([`Journal::namespace`]), whose quota bounds their
//! total size. Every transition is one transaction.
//!
//! Invariants:
//!
//! - A request is not forwarded unless it is stored and claimed. Without a quorum it is rejected.
//! - Only the holder of the claim can store the response or delete the request.
//! - A response is replayed only to the caller that sent its request, and only for the same request (`identity`).
//!
//! Delivery to instances is at least once. An instance may have executed a request before it died, or before
//! its load balancer lost the claim. The request then goes to another instance with the same key, which the
//! service can use to deduplicate.

mod config;
mod error;
mod identity;
mod message;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use etcd_client::{Compare, CompareOp, GetOptions, KeyValue, PutOptions, Txn, TxnOp, TxnOpResponse};
use holdfast_client::{Client, NewNamespace, ServiceName};
use prost::Message;
use tokio::time::{Instant, sleep};

use crate::rejection::Rejection;

pub use config::JournalConfig;
use error::{Error, describe, is_lease_lost};
pub use message::{StoredRequest, StoredResponse};

/// TTL of the claim lease. A load balancer that fails to renew it for this long loses its claims.
const CLAIM_TTL_SECONDS: i64 = 10;
/// Bounds of the exponential backoff while polling a request that is claimed elsewhere.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Attempts per journal write.
const WRITE_ATTEMPTS: u32 = 3;
/// Revisions that the namespace retains. The journal never reads history.
const RETAINED_REVISIONS: i64 = 1000;

/// The request journal of one service, as used by one load balancer.
pub struct Journal {
    client: Client,
    service: ServiceName,
    /// The value of this process's claims.
    owner: String,
    /// Names of the requests that this process is working on.
    busy: Mutex<BTreeSet<String>>,
    session: tokio::sync::Mutex<Option<JournalSession>>,
}

/// A client of the journal's namespace, and the leases to write with.
#[derive(Clone)]
struct JournalSession {
    kv: etcd_client::Client,
    /// The lease for claims.
    claim_lease: i64,
    /// The lease for requests and responses. New writes use it until `rotate_at`.
    retention_lease: i64,
    rotate_at: Instant,
}

/// The result of registering a request.
pub enum Registration {
    /// The caller holds the claim and must forward the request.
    Claimed(Claim),
    /// The request already has a stored response.
    Completed(StoredResponse),
}

/// This load balancer's exclusive right to process a request.
pub struct Claim {
    journal: Arc<Journal>,
    name: String,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.journal.busy().remove(&self.name);
    }
}

/// The journal's state for a request's name.
enum KeyState {
    Claimed,
    Completed(StoredResponse),
    /// Another load balancer holds the claim.
    ClaimedElsewhere,
    /// The key belongs to a different request.
    Mismatch,
    /// The request has a response that does not say whose it is, because a load balancer of format 15 stored it.
    CallerUnknown,
    /// An entry is named by the bare idempotency key, as in format 15.
    NamedByKey,
}

fn key(kind: &str, name: &str) -> String {
    format!("{kind}/{name}")
}

/// Extracts a request's name from an `open/` key. In format 15, the name may itself start with `open/`.
fn open_request_name(key: &str) -> Option<&str> {
    key.strip_prefix("open/")
}

fn is_absent(key: String) -> Compare {
    Compare::create_revision(key, CompareOp::Equal, 0)
}

fn is_present(key: String) -> Compare {
    Compare::create_revision(key, CompareOp::Greater, 0)
}

fn with_lease(lease: i64) -> Option<PutOptions> {
    Some(PutOptions::new().with_lease(lease))
}

impl Journal {
    /// `owner` must be unique among all load balancer processes, including earlier runs of this one.
    pub fn new(client: Client, service: ServiceName, owner: String) -> Journal {
        Journal {
            client,
            service,
            owner,
            busy: Mutex::default(),
            session: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the namespace that holds the journal.
    fn namespace(&self) -> String {
        types::id::journal_namespace(&self.service.namespace, &self.service.name)
    }

    fn busy(&self) -> std::sync::MutexGuard<'_, BTreeSet<String>> {
        self.busy.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores and claims a request, or returns its stored response. If it is being processed elsewhere, waits
    /// up to `max_wait` for the response.
    pub async fn begin(
        self: &Arc<Self>,
        rules: &JournalConfig,
        idempotency_key: &str,
        request: &StoredRequest,
        max_wait: Duration,
    ) -> Result<Registration, Rejection> {
        let deadline = Instant::now() + max_wait;
        let mut backoff = holdfast_client::Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut name = identity::name(idempotency_key, request);
        loop {
            if let Some(claim) = self.claim(rules, &name)? {
                match self.register(rules, &name, idempotency_key, request).await {
                    Ok(KeyState::Claimed) => return Ok(Registration::Claimed(claim)),
                    Ok(KeyState::Completed(stored)) if stored.body_omitted => {
                        return Err(Rejection::ResponseNotStored);
                    }
                    Ok(KeyState::Completed(stored)) => return Ok(Registration::Completed(stored)),
                    Ok(KeyState::Mismatch) => return Err(Rejection::KeyReused),
                    Ok(KeyState::CallerUnknown) => return Err(Rejection::CallerUnknown),
                    Ok(KeyState::NamedByKey) => {
                        name = idempotency_key.to_owned();
                        continue;
                    }
                    Ok(KeyState::ClaimedElsewhere) => {}
                    Err(error) => {
                        tracing::warn!(
                            error = describe(&error),
                            "failed to journal request; rejecting it"
                        );
                        return Err(Rejection::JournalUnavailable);
                    }
                }
            }
            if Instant::now() >= deadline {
                return Err(Rejection::InProgress);
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Reserves a name within this process. Returns `None` if a concurrent request holds it.
    fn claim(self: &Arc<Self>, rules: &JournalConfig, name: &str) -> Result<Option<Claim>, Rejection> {
        let mut busy = self.busy();
        if busy.len() >= rules.requests && !busy.contains(name) {
            return Err(Rejection::TooManyUnfinished(rules.requests));
        }
        Ok(busy.insert(name.to_owned()).then(|| Claim {
            journal: self.clone(),
            name: name.to_owned(),
        }))
    }

    /// Stores and claims a request, or reports the key's state. Safe to retry: if an attempt with an unknown
    /// outcome succeeded, the next one finds its own claim.
    async fn register(
        &self,
        rules: &JournalConfig,
        name: &str,
        idempotency_key: &str,
        request: &StoredRequest,
    ) -> Result<KeyState, Error> {
        let mut last = None;
        for _ in 0..WRITE_ATTEMPTS {
            match self.try_register(rules, name, idempotency_key, request).await {
                Ok(found) => return Ok(found),
                Err(error) => last = Some(self.check_lease_error(error).await),
            }
        }
        Err(last.unwrap_or_else(|| "no journal write was attempted".into()))
    }

    async fn try_register(
        &self,
        rules: &JournalConfig,
        name: &str,
        idempotency_key: &str,
        request: &StoredRequest,
    ) -> Result<KeyState, Error> {
        let mut session = self.session(rules).await?;
        let [open, claim, done] = ["open", "claim", "done"].map(|kind| key(kind, name));
        let write = [
            TxnOp::put(
                open.clone(),
                request.encode_to_vec(),
                with_lease(session.retention_lease),
            ),
            TxnOp::put(claim.clone(), self.owner.clone(), with_lease(session.claim_lease)),
        ];
        let read = [&open, &claim, &done].map(|key| TxnOp::get(key.clone(), None));
        let taken = [
            open,
            done,
            key("open", idempotency_key),
            key("done", idempotency_key),
        ];
        let txn = Txn::new()
            .when(taken.map(is_absent))
            .and_then(write)
            .or_else(read);
        let response = session.kv.txn(txn).await?;
        if response.succeeded() {
            return Ok(KeyState::Claimed);
        }
        let mut found = response.op_responses().into_iter().map(first_kv);
        let open = found.next().flatten();
        let claim = found.next().flatten();
        let done = found.next().flatten();
        if let Some(done) = done {
            let stored = StoredResponse::decode(done.value())?;
            return Ok(if stored.digest == identity::digest(request) {
                KeyState::Completed(stored)
            } else if stored.digest.is_empty() && stored.fingerprint == request.fingerprint() {
                KeyState::CallerUnknown
            } else {
                KeyState::Mismatch
            });
        }
        let Some(open) = open else {
            return Ok(KeyState::NamedByKey);
        };
        if identity::digest(&StoredRequest::decode(open.value())?) != identity::digest(request) {
            return Ok(KeyState::Mismatch);
        }
        let revision = match claim {
            Some(claim) if claim.value() != self.owner.as_bytes() => return Ok(KeyState::ClaimedElsewhere),
            Some(claim) => claim.mod_revision(),
            None => 0,
        };
        let taken = self.take_claim(&mut session, name, revision).await?;
        Ok(taken.map_or(KeyState::ClaimedElsewhere, |_| KeyState::Claimed))
    }

    /// Claims an open request if the claim's mod revision is still `revision`, where 0 means unclaimed.
    async fn take_claim(
        &self,
        session: &mut JournalSession,
        name: &str,
        revision: i64,
    ) -> Result<Option<StoredRequest>, Error> {
        let [open, claim] = ["open", "claim"].map(|kind| key(kind, name));
        let unchanged = Compare::mod_revision(claim.clone(), CompareOp::Equal, revision);
        let txn = Txn::new().when([is_present(open.clone()), unchanged]).and_then([
            TxnOp::put(claim, self.owner.clone(), with_lease(session.claim_lease)),
            TxnOp::get(open, None),
        ]);
        let response = session.kv.txn(txn).await?;
        let open = response.op_responses().into_iter().filter_map(first_kv).next();
        Ok(match open {
            Some(open) if response.succeeded() => Some(StoredRequest::decode(open.value())?),
            _ => None,
        })
    }

    /// Claims and returns the open requests that no load balancer is processing.
    pub async fn claim_orphans(
        self: &Arc<Self>,
        rules: &JournalConfig,
    ) -> Result<Vec<(Claim, StoredRequest)>, Error> {
        let mut session = self.session(rules).await?;
        let all = GetOptions::new().with_prefix();
        let open = session
            .kv
            .get("open/", Some(all.clone().with_keys_only()))
            .await?;
        let mut found = Vec::new();
        if open.kvs().is_empty() {
            return Ok(found);
        }
        // Read claims after requests. A request that finished in between looks unclaimed, but claiming it
        // fails because it is no longer open.
        let claims = session.kv.get("claim/", Some(all)).await?;
        let claims: BTreeMap<&[u8], &KeyValue> =
            claims.kvs().iter().map(|claim| (claim.key(), claim)).collect();
        for open in open.kvs() {
            let name = open_request_name(open.key_str()?).ok_or("journal key has no `open/` prefix")?;
            let revision = match claims.get(key("claim", name).as_bytes()) {
                Some(claim) if claim.value() != self.owner.as_bytes() => continue,
                // Our own claim may be left from a request that was rejected after a write with an unknown
                // outcome.
                Some(claim) => claim.mod_revision(),
                None => 0,
            };
            let Ok(Some(claim)) = self.claim(rules, name) else {
                continue;
            };
            if let Some(request) = self.take_claim(&mut session, name, revision).await? {
                found.push((claim, request));
            }
        }
        Ok(found)
    }

    /// Renews the lease on this load balancer's claims.
    pub async fn keep_alive(&self) {
        let session = self.session.lock().await.clone();
        if let Some(mut session) = session
            && let Err(error) = session.kv.lease_keep_alive(session.claim_lease).await
        {
            tracing::warn!(%error, "failed to renew journal claims; requests may run twice");
            self.check_lease_error(error.into()).await;
        }
    }

    /// Returns the session, connecting or rotating the retention lease as needed.
    async fn session(&self, rules: &JournalConfig) -> Result<JournalSession, Error> {
        let mut session = self.session.lock().await;
        let now = Instant::now();
        if let Some(session) = session.as_ref().filter(|session| now < session.rotate_at) {
            return Ok(session.clone());
        }
        let (mut kv, claims) = match session.as_ref() {
            Some(session) => (session.kv.clone(), session.claim_lease),
            None => {
                let mut kv = self.connect(rules).await?;
                let claims = kv.lease_grant(CLAIM_TTL_SECONDS, None).await?.id();
                (kv, claims)
            }
        };
        // Entries share a lease. It is used for a quarter of the retention period, and its TTL is longer by
        // that much, so that every entry is kept for at least the full period.
        let period = rules.retention / 4;
        let seconds = (rules.retention + period).as_secs().max(1);
        let retention = kv.lease_grant(seconds as i64, None).await?.id();
        Ok(session
            .insert(JournalSession {
                kv,
                claim_lease: claims,
                retention_lease: retention,
                rotate_at: now + period,
            })
            .clone())
    }

    async fn connect(&self, rules: &JournalConfig) -> Result<etcd_client::Client, Error> {
        let namespace = self.namespace();
        let new = NewNamespace {
            name: namespace.clone(),
            // Each entry may exist as both a request and a response.
            quota_bytes: 2 * (rules.requests * rules.bytes) as u64,
            retain_revisions: RETAINED_REVISIONS,
            ..NewNamespace::default()
        };
        self.client.put_namespace(new).await?;
        Ok(self.client.kv(&namespace).await?)
    }

    /// Discards the session if a lease has expired. Other errors keep it, because dropping the claim lease
    /// would release the claims of in-flight requests and cause them to run twice.
    async fn check_lease_error(&self, error: Error) -> Error {
        if error.downcast_ref().is_some_and(is_lease_lost) {
            *self.session.lock().await = None;
        }
        error
    }
}

fn first_kv(response: TxnOpResponse) -> Option<KeyValue> {
    match response {
        TxnOpResponse::Get(mut got) => got.take_kvs().into_iter().next(),
        _ => None,
    }
}

impl Claim {
    /// Stores the response, unless the claim has been lost. If it cannot be stored, for example over quota,
    /// the request is deleted too. Left open, it would be executed repeatedly.
    pub async fn complete(self, rules: &JournalConfig, stored: &StoredResponse) {
        let [open, claim, done] = ["open", "claim", "done"].map(|kind| key(kind, &self.name));
        let write = |session: &JournalSession| {
            vec![
                TxnOp::put(
                    done.clone(),
                    stored.encode_to_vec(),
                    with_lease(session.retention_lease),
                ),
                TxnOp::delete(open.clone(), None),
                TxnOp::delete(claim.clone(), None),
            ]
        };
        if !self.write_if_held(rules, write).await {
            self.discard(rules).await;
        }
    }

    /// Deletes a request that was not executed or whose outcome is unknown. A retry starts from scratch.
    pub async fn discard(self, rules: &JournalConfig) {
        let deletion = ["open", "claim"].map(|kind| TxnOp::delete(key(kind, &self.name), None));
        self.write_if_held(rules, |_| deletion.to_vec()).await;
    }

    /// Releases the claim, so that another load balancer finishes the request.
    pub async fn release(self, rules: &JournalConfig) {
        let deletion = TxnOp::delete(key("claim", &self.name), None);
        self.write_if_held(rules, |_| vec![deletion.clone()]).await;
    }

    /// Applies `write` if the claim is still held. Returns false if every attempt failed with an error.
    async fn write_if_held(
        &self,
        rules: &JournalConfig,
        write: impl Fn(&JournalSession) -> Vec<TxnOp>,
    ) -> bool {
        let journal = &self.journal;
        let is_held = Compare::value(key("claim", &self.name), CompareOp::Equal, journal.owner.clone());
        let mut last = None;
        for _ in 0..WRITE_ATTEMPTS {
            let written = async {
                let mut session = journal.session(rules).await?;
                let txn = Txn::new().when([is_held.clone()]).and_then(write(&session));
                Ok::<_, Error>(session.kv.txn(txn).await?)
            };
            match written.await {
                Ok(_) => return true,
                Err(error) => last = Some(journal.check_lease_error(error).await),
            }
        }
        let error = last.as_ref().map(describe).unwrap_or_default();
        tracing::warn!(error, "failed to journal request outcome; it may run again");
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_prefix_is_stripped_once() {
        for name in ["5f3a", "open/5f3a", "open/open/5f3a", "open/"] {
            assert_eq!(open_request_name(&key("open", name)), Some(name));
        }
        assert_eq!(open_request_name(&key("claim", "5f3a")), None);
    }
}
