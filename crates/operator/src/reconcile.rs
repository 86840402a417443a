//! Brings one service in line with its resource, and reports the result.
//!
//! Invariants:
//!
//! - A service is deleted only for a resource that [erases](Resource::erases) and is itself being deleted.
//! - No request is forced, and nothing is approved or overridden.
//! - A service that the resource has managed is never created again, because it would be empty.
//! - Whether a generation takes effect is decided by the controllers, so a stale copy of a resource does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_client::{Error, ErrorKind, GUARD_DENIAL, ServiceName, ignore_not_found, v1};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::{Api, Resource as _, ResourceExt};
use kubernetes::api::{ApiError, CONFLICT, NOT_FOUND, except, request};
use serde_json::json;
use service_machine::guard::action;
use tokio::time::Instant;

use crate::Operator;
use crate::resource::{self, DeletionPolicy, FINALIZER, Resource, manages};
use crate::status::{State, Status};
use crate::tenants::{LABEL, Tenant};

/// Intervals at which a service is read: while it changes, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const SETTLED_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of a service's events that one pass publishes.
const EVENTS_PER_PASS: usize = 8;

/// What saves requests between the passes over a resource.
#[derive(Default)]
pub struct Memory {
    /// The versions of the resource and of its namespace's Secrets at the last pass, and when the next is due.
    last: Option<(String, Instant)>,
    /// The version of each Secret when it was copied.
    copied: BTreeMap<String, String>,
    /// The number of the service's last event that was published.
    event: Option<u64>,
    /// The aliases whose names were taken when the resource last changed.
    taken_aliases: BTreeSet<String>,
}

/// One pass over a resource.
struct Pass<'a> {
    operator: &'a Operator,
    resource: Resource<'a>,
    tenant: Tenant,
    service: ServiceName,
    marker: v1::ManagingResource,
    /// The service, if it is known and the resource manages it.
    view: Option<v1::ServiceView>,
}

/// Classifies a failed call.
fn failed(error: Error) -> State {
    match error.kind {
        ErrorKind::Invalid | ErrorKind::NotFound => State::Stalled("Invalid", error.message),
        ErrorKind::Denied => State::Stalled("Forbidden", error.message),
        ErrorKind::Refused | ErrorKind::Unsupported => State::Stalled("Refused", error.message),
        _ => State::Unknown(error.to_string()),
    }
}

impl Operator {
    pub(crate) async fn reconcile_if_due(&self, object: &DynamicObject, memory: &mut Memory) {
        let namespace = object.namespace().unwrap_or_default();
        let versions = format!(
            "{:?} {}",
            object.resource_version(),
            self.tenants.version(&namespace)
        );
        match &memory.last {
            Some((seen, _)) if *seen != versions => memory.taken_aliases.clear(),
            Some((_, due)) if Instant::now() < *due => return,
            _ => {}
        }
        let interval = match self.reconcile(object, memory).await {
            Ok(State::Ready(_) | State::Stalled(..)) => SETTLED_INTERVAL,
            Ok(State::Reconciling(..) | State::Unknown(_)) => BUSY_INTERVAL,
            Err(error) => {
                tracing::warn!(namespace, name = object.name_any(), %error, "failed to reconcile a resource");
                SETTLED_INTERVAL
            }
        };
        memory.last = Some((versions, Instant::now() + interval));
    }

    async fn reconcile(&self, object: &DynamicObject, memory: &mut Memory) -> Result<State, ApiError> {
        let old = resource::status(object);
        let is_deleted = object.metadata.deletion_timestamp.is_some();
        let mut pass = self.begin(object, &old);
        let erases = pass.as_ref().is_ok_and(|pass| pass.resource.erases());
        if let Ok(pass) = &pass
            && !is_deleted
        {
            // The annotation and the deletion may both arrive before the next pass, so the policy alone holds the resource.
            let may_erase = pass.resource.spec.deletion_policy == DeletionPolicy::Delete;
            self.set_finalizer(object, may_erase).await?;
        }
        let state = match &mut pass {
            Ok(pass) if is_deleted && erases => pass.erase().await,
            _ if is_deleted => None,
            Ok(pass) => Some(pass.converge(&old, memory).await.unwrap_or_else(|state| state)),
            Err(state) => Some(state.clone()),
        };
        let Some(state) = state else {
            self.set_finalizer(object, false).await?;
            return Ok(State::Ready(String::new()));
        };
        let view = pass.as_ref().ok().and_then(|pass| pass.view.as_ref());
        let mut status = old.clone();
        status.observe(view);
        let now = Timestamp::from_second((self.env.clock.wall_ms() / 1000) as i64).unwrap_or_default();
        status.set_state(&state, object.metadata.generation.unwrap_or(1), &now.to_string());
        if status != old {
            self.write_status(object, &status).await?;
        }
        let reference = object.object_ref(&resource::kind());
        let is_warning = matches!(state, State::Stalled(..) | State::Unknown(_));
        if old.state().0 != state.reason()
            || (is_warning && old.observed_generation != status.observed_generation)
        {
            self.events
                .publish(&reference, is_warning, state.reason(), state.message())
                .await;
        }
        if let Some(view) = view {
            for note in new_events(view, &mut memory.event) {
                self.events
                    .publish(&reference, false, "ServiceEvent", &note)
                    .await;
            }
            self.alias_listeners(object, view, &mut memory.taken_aliases)
                .await?;
        }
        Ok(state)
    }

    fn begin<'a>(&'a self, object: &'a DynamicObject, status: &Status) -> Result<Pass<'a>, State> {
        let resource = Resource::parse(object).map_err(|error| State::Stalled("Invalid", error))?;
        let tenant = self.tenants.get(&object.namespace().unwrap_or_default());
        let tenant = tenant.map_err(|error| State::Stalled("NoToken", error))?;
        let service = resource.service(&tenant.namespace);
        let named = format!("{}/{}", service.namespace, service.name);
        if !status.service.is_empty() && status.service != named {
            let text = format!(
                "the resource manages {}, and cannot change to {named}; create another",
                status.service
            );
            return Err(State::Stalled("Invalid", text));
        }
        Ok(Pass {
            operator: self,
            marker: resource.marker(&self.config.site),
            resource,
            tenant,
            service,
            view: None,
        })
    }

    fn api(&self, object: &DynamicObject) -> Api<DynamicObject> {
        Api::namespaced_with(
            self.client.clone(),
            &object.namespace().unwrap_or_default(),
            &resource::kind(),
        )
    }

    async fn write_status(&self, object: &DynamicObject, status: &Status) -> Result<(), ApiError> {
        let api = self.api(object);
        let name = object.name_any();
        let options = PatchParams::default();
        // With the UID, it cannot reach a successor of the same name.
        let patch = Patch::Merge(json!({"metadata": {"uid": object.uid()}, "status": status}));
        except(
            NOT_FOUND,
            request("write the status", || api.patch_status(&name, &options, &patch)).await,
        )
        .map(drop)
    }

    async fn set_finalizer(&self, object: &DynamicObject, is_wanted: bool) -> Result<(), ApiError> {
        let mut finalizers = object.finalizers().to_vec();
        finalizers.retain(|name| name != FINALIZER);
        finalizers.extend(is_wanted.then(|| FINALIZER.to_owned()));
        if finalizers.len() == object.finalizers().len() {
            return Ok(());
        }
        let api = self.api(object);
        let name = object.name_any();
        let options = PatchParams::default();
        let metadata = json!({"resourceVersion": object.resource_version(), "finalizers": finalizers});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let patched = request("change the finalizers", || api.patch(&name, &options, &patch)).await;
        // The change that has caused a conflict starts another pass.
        except(NOT_FOUND, except(CONFLICT, patched)).map(drop)
    }
}

impl Pass<'_> {
    /// Reads the service, and keeps it if the resource manages it.
    async fn read(&mut self) -> Result<Option<v1::Service>, State> {
        let view = ignore_not_found(self.tenant.client.service(&self.service).await).map_err(failed)?;
        let service = view.as_ref().and_then(|view| view.service.clone());
        let stored = service.as_ref().and_then(|service| service.managed_by.as_ref());
        self.view = view.filter(|_| stored.is_some_and(|stored| manages(&self.marker, stored)));
        Ok(service)
    }

    async fn converge(&mut self, old: &Status, memory: &mut Memory) -> Result<State, State> {
        let service = self.read().await?;
        if service.is_none() && !old.service.is_empty() {
            let text = "the service no longer exists; restore it from a backup and set `spec.adopt`, or recreate the resource to start empty";
            return Err(State::Stalled("ServiceVanished", text.to_owned()));
        }
        let stored = service.as_ref().and_then(|service| service.managed_by.as_ref());
        let is_applied = self.view.is_some()
            && stored.is_some_and(|stored| {
                stored.uid == self.marker.uid && stored.generation >= self.marker.generation
            });
        if !is_applied {
            self.apply(service.as_ref(), memory).await?;
            self.read().await?;
        }
        let taken = || State::Reconciling("Progressing", "the service has changed meanwhile".to_owned());
        let view = self.view.as_ref().ok_or_else(taken)?;
        self.copy_secrets(&view.spec.clone().unwrap_or_default(), memory)
            .await?;
        if let Some(state) = self.rollback(view, old).await? {
            return Ok(state);
        }
        let now_ms = self.operator.env.clock.wall_ms();
        Ok(State::of(view, (self.operator.config.progress)(view, now_ms)))
    }

    async fn apply(&self, service: Option<&v1::Service>, memory: &mut Memory) -> Result<(), State> {
        let stored = service.and_then(|service| service.managed_by.as_ref());
        let spec = self.resource.definition(&self.tenant.namespace);
        let spec = spec.map_err(|error| State::Stalled("Invalid", error))?;
        // A resource that is refused must not change the secrets of another's service.
        let is_adoptable = self.resource.spec.adopt && stored.is_none_or(|stored| stored.taken_over);
        if service.is_none() || self.view.is_some() || is_adoptable {
            self.copy_secrets(&spec, memory).await?;
            self.check_secrets(&spec).await?;
        }
        let request = v1::ApplyServiceRequest {
            namespace: self.service.namespace.clone(),
            name: self.service.name.clone(),
            spec: Some(spec),
            // This fails if the service has been deleted since it was read.
            version: service.map_or(0, |service| service.version),
            managed_by: Some(self.marker.clone()),
            take_over: self.resource.spec.adopt,
            ..v1::ApplyServiceRequest::default()
        };
        let response = match self.tenant.client.apply_service(request).await {
            Ok(response) => response,
            Err(error)
                if error.kind == ErrorKind::Refused
                    && service.is_some()
                    && self.view.is_none()
                    && !is_denial(&error) =>
            {
                return Err(State::Stalled("Conflict", error.message));
            }
            Err(error) => return Err(self.refused(error, action::UPDATE).await),
        };
        let reference = self.resource.object.object_ref(&resource::kind());
        let events = &self.operator.events;
        let note = format!(
            "generation {} is version {}",
            self.marker.generation, response.version
        );
        events.publish(&reference, false, "Applied", &note).await;
        for warning in &response.warnings {
            events.publish(&reference, true, "Applied", warning).await;
        }
        Ok(())
    }

    /// A denial that ends by itself, such as a freeze, only delays the change.
    async fn refused(&self, error: Error, action: &str) -> State {
        if !is_denial(&error) {
            return failed(error);
        }
        if is_temporary(&self.tenant, &self.service, action).await {
            State::Reconciling("Deferred", error.message)
        } else {
            State::Stalled("Denied", error.message)
        }
    }

    /// Copies the Secrets that a specification refers to and that have changed. A missing one deletes nothing.
    async fn copy_secrets(&self, spec: &v1::Spec, memory: &mut Memory) -> Result<(), State> {
        for name in resource::secret_names(spec) {
            let found = self
                .tenant
                .secret(&name)
                .map_err(|error| State::Stalled("InvalidSecret", error))?;
            if let Some((value, version)) =
                found.filter(|(_, version)| memory.copied.get(&name) != Some(version))
            {
                // The same value makes no new version.
                self.tenant
                    .client
                    .set_secret(&self.tenant.namespace, &name, value)
                    .await
                    .map_err(failed)?;
                memory.copied.insert(name, version);
            }
        }
        Ok(())
    }

    async fn check_secrets(&self, spec: &v1::Spec) -> Result<(), State> {
        match missing_secrets(&self.tenant, spec).await.map_err(failed)?.first() {
            None => Ok(()),
            Some(name) => Err(State::Reconciling(
                "AwaitingSecret",
                format!("waiting for a Secret {name} with the label {LABEL}=true"),
            )),
        }
    }

    /// An automatic rollback stalls the resource until its next edit, which outlasts the record of the failed plan. Any version after
    /// the applied one is the rotation of a secret, which another value can repair too.
    async fn rollback(&self, view: &v1::ServiceView, old: &Status) -> Result<Option<State>, State> {
        let service = view.service.clone().unwrap_or_default();
        let applied = service.managed_by.map_or(0, |resource| resource.version);
        let (reason, message) = old.state();
        let is_same_generation = old.observed_generation.unsigned_abs() == self.marker.generation;
        if service.version != applied && reason == "RolledBack" && is_same_generation {
            return Ok(Some(State::Stalled("RolledBack", message.to_owned())));
        }
        let failed_rotation = |reason: &str| {
            let text = format!(
                "a Secret's new value is not in effect: {reason}; change it again, or edit the resource"
            );
            State::Stalled("RotationFailed", text)
        };
        if !service.rotation_error.is_empty() {
            return Ok(Some(failed_rotation(&service.rotation_error)));
        }
        if service.version == applied && service.last.is_none_or(|last| last.version == applied) {
            return Ok(None);
        }
        let plans = self
            .tenant
            .client
            .changes(Some(&self.service))
            .await
            .map_err(failed)?;
        let own = plans.into_iter().filter(|plan| {
            plan.version >= applied && !plan.rollback && plan.kind() == v1::ChangeKind::Update
        });
        let failed = own
            .max_by_key(|plan| plan.id)
            .filter(|plan| plan.state() == v1::ChangeState::Failed);
        Ok(failed.map(|plan| {
            if plan.version > applied {
                return failed_rotation(&plan.reason);
            }
            State::Stalled(
                "RolledBack",
                format!("{}; edit the resource to try again", plan.reason),
            )
        }))
    }

    /// Deletes the service. Returns `None` once the resource may go.
    async fn erase(&mut self) -> Option<State> {
        let service = match self.read().await {
            Ok(service) => service,
            Err(state) => return Some(state),
        };
        if service.is_none() {
            let removed = self
                .operator
                .remove_aliases(self.resource.object, &BTreeMap::new())
                .await;
            return removed
                .err()
                .map(|error| State::Reconciling("Deleting", error.message));
        }
        // Another's service is left alone.
        self.view.as_ref()?;
        let deleting = State::Reconciling("Deleting", "the service and its data are being erased".to_owned());
        if service.is_some_and(|service| service.desired() == v1::Desired::Deleted) {
            return Some(deleting);
        }
        Some(
            match self
                .tenant
                .client
                .delete_managed_service(&self.service, Some(self.marker.clone()))
                .await
            {
                Ok(_) => deleting,
                Err(mut error) => {
                    error.message +=
                        &format!("; to keep the service, remove the annotation {}", resource::ERASE);
                    self.refused(error, action::DELETE).await
                }
            },
        )
    }
}

/// Whether the guard has denied a request.
pub fn is_denial(error: &Error) -> bool {
    error.message.starts_with(GUARD_DENIAL)
}

/// Whether the guard denies the tenant an action only for now.
pub async fn is_temporary(tenant: &Tenant, service: &ServiceName, action: &str) -> bool {
    let check = v1::GuardCheckRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        action: action.to_owned(),
        ..v1::GuardCheckRequest::default()
    };
    tenant
        .client
        .check_guard(check)
        .await
        .is_ok_and(|decision| decision.retryable)
}

/// Returns the secrets of a specification that Holdfast does not have.
pub async fn missing_secrets(tenant: &Tenant, spec: &v1::Spec) -> Result<Vec<String>, Error> {
    let mut names = resource::secret_names(spec);
    if !names.is_empty() {
        let known = tenant.client.secrets(&tenant.namespace).await?;
        names.retain(|name| known.iter().all(|secret| secret.name != *name));
    }
    Ok(names)
}

/// Describes the service's events after number `last`. A new operator begins with those that follow its start.
fn new_events(view: &v1::ServiceView, last: &mut Option<u64>) -> Vec<String> {
    let newest = view.events.last().map_or(0, |event| event.number);
    let after = last.replace(newest).unwrap_or(newest);
    let recent = &view.events[view.events.len().saturating_sub(EVENTS_PER_PASS)..];
    let describe = |event: &v1::Event| {
        let parts = [
            (event.instance != 0).then(|| format!("instance {}", event.instance)),
            (!event.to.is_empty()).then(|| event.to.to_lowercase()),
            (!event.text.is_empty()).then(|| event.text.clone()),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(": ")
    };
    recent
        .iter()
        .filter(|event| event.number > after)
        .map(describe)
        .collect()
}
