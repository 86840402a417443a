//! The authorization state of one gRPC call.
//!
//! A long-lived call, such as a watch, a lock request or an agent's stream, must not outlive its permissions. It
//! remembers what it has required, and is evaluated again under each new policy and when its credential expires.
//! Once it has lost anything that it relied on, every further check fails, and the gate ends it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use machine::guard::Initiator;
use machine::record::audit::{AuditOutcome, AuditRecord};
use machine::record::meta::service_of;
use node::{ClientInfo, KeySpace, request};
use parking_lot::Mutex;
use tonic::Status;

use crate::Authorizer;
use crate::denial::Denial;
use crate::grants::{Grants, Requirement};
use crate::permission::{Permission, Resource, Verb};
use crate::policy::Policy;
use crate::principal::{self, ANONYMOUS, Bearer, Principal, PrincipalKind};
use crate::records::Changes;
use crate::rules::{Demand, Rule};

/// Maximum number of distinct requirements that one long-lived call remembers.
const MAX_HELD: usize = 16 * 1024;

const UNKNOWN: Denial = Denial::Undecided("this node has not yet received the access policy");
const STALE: Denial = Denial::Undecided(
    "this node cannot confirm its copy of the access policy with the meta partition's leader; use another node, \
     or run `holdfast status` with an administrator's client certificate",
);
/// A client reconnects after this, and is then denied only what it has lost.
const NARROWED: Denial = Denial::Undecided("the caller's permissions have changed; reconnect");
/// Some clients give up on a stream whose connection closes, but all of them retry this status.
const CLOSING: Denial = Denial::Undecided("this connection is closing; reconnect");

tokio::task_local! {
    pub(crate) static CURRENT: Arc<Call>;
}

/// The call that the current task serves. A task that a handler spawns, or a stream that it returns, must capture
/// it first.
pub fn current() -> Result<Arc<Call>, Status> {
    let call = CURRENT.try_with(Arc::clone);
    call.map_err(|_| Status::internal("a permission was checked outside a call"))
}

/// Whether the current caller may learn of a key space: it may list all of them, or read this one's keys or service.
pub fn may_see(space: &KeySpace) -> bool {
    let own = match service_of(&space.name) {
        Some((namespace, name)) => Permission::on(Verb::Read, Resource::Services, namespace, name),
        None => Permission::within(Verb::Read, Resource::Keys, &space.name),
    };
    // The cluster map has every name.
    let all = Permission::everywhere(Verb::Read, Resource::Cluster);
    current().is_ok_and(|call| call.has(own) || call.has(all))
}

/// What the gate knows about a call before it decides.
#[derive(Clone)]
pub(crate) struct Arrival {
    pub(crate) rule: &'static Rule,
    pub(crate) client: ClientInfo,
    pub(crate) bearer: Option<Bearer>,
    pub(crate) request_id: Bytes,
    pub(crate) demand: Demand,
    /// The key space of an etcd call.
    pub(crate) space: Option<KeySpace>,
}

struct State {
    grants: Arc<Grants>,
    /// What the handler of a long-lived call has required.
    held: BTreeSet<Requirement>,
    lost: Option<Denial>,
}

/// One gRPC call, with its caller and its permissions.
pub struct Call {
    authorizer: Arc<Authorizer>,
    pub(crate) arrival: Arrival,
    state: Mutex<State>,
    /// What the call has changed, for its audit entry.
    pub(crate) changed: std::sync::OnceLock<String>,
}

impl Arrival {
    fn evaluate(&self, authorizer: &Authorizer, policy: Arc<Policy>) -> Arc<Grants> {
        let store = authorizer.store();
        let bearer = self.bearer.as_ref();
        let wall_ms = store.core().raft().time_ms();
        let principal = principal::authenticate(&policy, &self.client, bearer, wall_ms);
        Arc::new(Grants::new(
            policy,
            store.config().required,
            principal,
            self.space.as_ref(),
        ))
    }

    fn admit(&self, grants: &Grants) -> Result<(), Denial> {
        // An etcd call to a namespace that does not exist has only the requirement that the gate gave it.
        let of_method = self
            .rule
            .requirement
            .iter()
            .filter(|_| self.rule.is_etcd == self.space.is_some());
        let mut all = of_method.chain(&self.demand.requirements);
        all.try_for_each(|requirement| grants.check(requirement))
    }
}

impl Call {
    pub(crate) fn new(authorizer: Arc<Authorizer>, arrival: Arrival) -> Call {
        let state = Mutex::new(State {
            grants: arrival.evaluate(&authorizer, authorizer.store().policy()),
            held: BTreeSet::new(),
            lost: None,
        });
        Call {
            authorizer,
            arrival,
            state,
            changed: std::sync::OnceLock::new(),
        }
    }

    /// The node's access control.
    pub fn authorizer(&self) -> &Arc<Authorizer> {
        &self.authorizer
    }

    /// The key space of an etcd call, for which its permissions were evaluated.
    pub fn key_space(&self) -> Option<&KeySpace> {
        self.arrival.space.as_ref()
    }

    /// The caller's connection.
    pub fn client(&self) -> &ClientInfo {
        &self.arrival.client
    }

    /// The caller's IP address.
    pub fn source(&self) -> &str {
        node::exposure::host_of(&self.arrival.client.address)
    }

    /// The caller as the guard sees it. One whose credential is not accepted is anonymous.
    pub fn initiator(&self) -> Initiator {
        match &self.state.lock().grants.principal {
            Ok(principal) => principal.initiator(),
            Err(_) => Principal::new(PrincipalKind::Anonymous, ANONYMOUS).initiator(),
        }
    }

    /// Queues an audit entry for a decision that the handler has made.
    pub fn audit(&self, outcome: AuditOutcome, message: &str) {
        self.authorizer.audit.record(AuditRecord {
            outcome: outcome as i32,
            message: message.to_owned(),
            ..self.audit_record()
        });
    }

    /// Says in the call's audit entry what it has changed. The text must contain no value of the user's.
    pub fn describe_change(&self, text: String) {
        let _ = self.changed.set(text);
    }

    /// Checks the requirements of the call's method.
    pub(crate) fn admit(&self) -> Result<Arc<Grants>, Denial> {
        let grants = self.grants()?;
        self.arrival.admit(&grants)?;
        Ok(grants)
    }

    /// What the caller may do now. It fails if this node cannot decide, or a long-lived call has lost a permission.
    pub fn grants(&self) -> Result<Arc<Grants>, Denial> {
        let store = self.authorizer.store();
        // Read before the policy, because both are set only after the policy has been replaced.
        let is_known = store.is_known();
        let is_trusted = store.is_trusted();
        let mut state = self.state.lock();
        let policy = store.policy();
        let has_expired = state.grants.principal.as_ref().is_ok_and(|principal| {
            principal.expires_wall_ms != 0 && principal.has_expired(store.core().raft().time_ms())
        });
        if has_expired || !Arc::ptr_eq(&policy, &state.grants.policy) {
            let new = self.arrival.evaluate(&self.authorizer, policy);
            if self.arrival.rule.is_long_lived && state.lost.is_none() {
                state.lost = self.retains(&state, &new).err();
            }
            state.grants = new;
        }
        let grants = &state.grants;
        let is_diagnostic = || self.arrival.rule.is_diagnostic && store.core().map().cluster.is_none();
        match &state.lost {
            Some(denial) => Err(denial.clone()),
            None if grants.is_controller() => Ok(grants.clone()),
            None if self.arrival.rule.shows_health && grants.is_certified_administrator() => {
                Ok(grants.clone())
            }
            None if grants.is_restricted && !is_trusted => Err(STALE),
            None if !is_known && !is_diagnostic() => Err(UNKNOWN),
            None => Ok(grants.clone()),
        }
    }

    /// Checks that a long-lived call still has everything that it may have relied on.
    fn retains(&self, state: &State, new: &Grants) -> Result<(), Denial> {
        self.arrival.admit(new)?;
        state.held.iter().try_for_each(|held| new.check(held))?;
        let old = &state.grants.keys;
        let new = &new.keys;
        let can_write = self.arrival.rule.is_read_only || new.write.includes(&old.write);
        if can_write && new.read.includes(&old.read) {
            Ok(())
        } else {
            Err(NARROWED)
        }
    }

    /// Runs a check. Before it denies, it catches up with the meta partition and checks again, because the
    /// permission may have just been granted through another node. A denial is audited.
    pub async fn check<T>(&self, check: impl Fn(&Grants) -> Result<T, Denial>) -> Result<T, Status> {
        if let Ok(result) = self.grants().and_then(|grants| check(&grants)) {
            return Ok(result);
        }
        Box::pin(self.authorizer.store().catch_up()).await;
        let checked = self.grants().and_then(|grants| check(&grants));
        checked.map_err(|denial| self.deny(&denial))
    }

    /// Checks a requirement that the method's rule could not derive from the request. A long-lived call ends when
    /// it no longer holds.
    pub async fn require(&self, requirement: Requirement) -> Result<(), Status> {
        if self.arrival.rule.is_long_lived {
            self.check(|grants| grants.check(&requirement)).await?;
            let held = &mut self.state.lock().held;
            if held.len() >= MAX_HELD {
                return Err(self.status(&Denial::Undecided(
                    "the stream uses too many resources; reconnect",
                )));
            }
            held.insert(requirement.clone());
        }
        // For a long-lived call, this covers a change between the first check and the insertion.
        self.check(|grants| grants.check(&requirement)).await
    }

    /// Whether the caller has a permission now. Nothing is audited or remembered.
    pub fn has(&self, permission: Permission) -> bool {
        let requirement = Requirement::Permission(permission);
        self.grants()
            .is_ok_and(|grants| grants.check(&requirement).is_ok())
    }

    /// Commits a change to the policy, if the caller is allowed to under the revision that it modifies. See
    /// [`crate::Store::update`].
    pub async fn update<T>(
        &self,
        mut decide: impl FnMut(&Grants) -> Result<(Changes, T), Status>,
    ) -> Result<(u64, T), Status> {
        let update = self.authorizer.store().update(|policy| {
            let grants = self.arrival.evaluate(&self.authorizer, policy.clone());
            self.arrival.admit(&grants).map_err(|denial| self.deny(&denial))?;
            decide(&grants)
        });
        update.await
    }

    /// Audits a denial and returns its status.
    pub fn deny(&self, denial: &Denial) -> Status {
        let certificate = self.arrival.client.certificate.as_deref();
        if certificate
            .is_some_and(|certificate| self.authorizer.store().policy().revocations.covers(certificate))
        {
            self.arrival.client.outdated.cancel();
        }
        if !matches!(denial, Denial::Undecided(_)) {
            self.authorizer.audit.denied(AuditRecord {
                outcome: AuditOutcome::Denied as i32,
                message: denial.to_string(),
                ..self.audit_record()
            });
        }
        self.status(denial)
    }

    /// The status of a denial in the call's API.
    pub(crate) fn status(&self, denial: &Denial) -> Status {
        if self.arrival.rule.is_etcd {
            denial.etcd_status()
        } else {
            denial.status()
        }
    }

    pub(crate) fn audit_record(&self) -> AuditRecord {
        let arrival = &self.arrival;
        let core = self.authorizer.store().core();
        let certificate = arrival.client.certificate.as_ref();
        let principal = match (&self.state.lock().grants.principal, certificate) {
            (Ok(principal), _) => principal.subject.to_string(),
            (Err(_), Some(certificate)) => format!("user:{}", certificate.common_name),
            (Err(_), None) => ANONYMOUS.to_owned(),
        };
        let space = arrival.space.as_ref().map(|space| space.name.to_string());
        AuditRecord {
            wall_ms: core.env().clock.wall_ms(),
            principal,
            source: self.source().to_owned(),
            node: core.node_id().0,
            method: format!("{}/{}", arrival.rule.service, arrival.rule.method),
            namespace: space.unwrap_or_else(|| arrival.demand.namespace.clone()),
            target: arrival.demand.target.clone(),
            request_id: request::display_id(&arrival.request_id).to_owned(),
            count: 1,
            ..AuditRecord::default()
        }
    }

    /// Fails if the call may no longer proceed.
    pub(crate) fn recheck(&self) -> Result<(), Status> {
        if self.arrival.rule.is_long_lived {
            self.grants()
                .map_err(|denial| node::status::after_write(self.deny(&denial)))?
        } else {
            self.admit().map_err(|denial| self.deny(&denial))?
        };
        Ok(())
    }

    /// Completes with the reason once a long-lived call must end.
    pub(crate) async fn ended(self: Arc<Self>) -> Status {
        let mut changed = self.authorizer.store().changed();
        loop {
            if let Err(status) = self.recheck() {
                return status;
            }
            tokio::select! {
                biased;
                // This call keeps the sender alive.
                _ = changed.changed() => {}
                () = self.arrival.client.closing.cancelled() => return node::status::after_write(self.status(&CLOSING)),
            }
        }
    }
}
