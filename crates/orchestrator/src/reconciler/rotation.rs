//! Rolls out new versions of secrets, as new versions of the services that refer to them.
//!
//! The service's history is the only state. A secret's version that any retained version of the service has is not
//! rolled out again, so a rotation that was rolled back stays rolled back. The exception is one that was only tried together with
//! another template. The update may have been at fault, so the rotation is repeated by itself once the service is stable.
//!
//! A database that a recipe runs goes first. Its clients would fail to log in with a password that it does not accept yet, and be
//! rolled back to one that it is about to refuse.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use auth::Store;
use auth::policy::Policy;
use auth::secrets::SecretId;
use node::Core;
use proto::v1;
use service_machine::command::Apply;
use service_machine::secret::SecretRef;
use service_machine::{Desired, Service, ServiceRecords, Spec};

use super::ReconcilerState;
use super::wire::transcode;
use crate::service::listing::Completeness;
use crate::service::view;

/// Maximum length of [`Apply::rotation`], which leaves room for the cause of a refusal.
const DESCRIPTION_BYTES: usize = 256;
/// Time limit for listing the services that may share a secret.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Requests a pass over all services whenever a secret changes.
pub async fn watch_secrets(store: Arc<Store>, state: Arc<ReconcilerState>) {
    let mut changed = store.changed();
    let mut known = store.policy();
    while changed.changed().await.is_ok() {
        let old = std::mem::replace(&mut known, store.policy());
        if old.revision != known.revision && old.secrets != known.secrets {
            state.requests.add_all();
        }
    }
}

/// Returns the command that rotates a service's secrets, if any is due. `policy` may be stale, so no reference
/// ever moves to a lower version.
pub(super) fn plan(
    records: &ServiceRecords,
    policy: &Policy,
    namespace: u32,
    accepted: &Accepted,
) -> Option<Apply> {
    let desired = records
        .spec()
        .filter(|_| records.service.desired() != Desired::Deleted)?;
    let mut due = Vec::new();
    let mut descriptions = BTreeSet::new();
    let mut principal = "";
    for secret in desired.secrets() {
        let versions = SecretId(namespace, &secret.name).versions(policy);
        let Some(current) = versions.last().filter(|current| current.version > secret.version) else {
            continue;
        };
        let is_wanted = !was_tried(records, desired, &secret.name, current.version)
            && accepted.allows(&secret.name, current.version);
        if is_wanted || versions.iter().all(|retained| retained.version != secret.version) {
            due.push((&secret.name, current.version));
            descriptions.insert(format!("version {} of secret {}", current.version, secret.name));
            principal = &current.principal;
        }
    }
    // A certificate and its key are set one after the other, and the first was rolled back for lack of the second.
    let is_reloaded_file = |secret: &&SecretRef| secret.file && secret.reload;
    let files = || desired.secrets().filter(is_reloaded_file);
    if files().any(|secret| due.iter().any(|(name, _)| **name == secret.name)) {
        for secret in files() {
            let current = SecretId(namespace, &secret.name).versions(policy).last();
            due.extend(current.map(|current| (&secret.name, current.version.max(secret.version))));
        }
    }
    let mut rotation = Vec::from_iter(descriptions).join(", ");
    rotation.truncate(rotation.floor_char_boundary(DESCRIPTION_BYTES));
    if due.is_empty() || records.service.has_rejected(&rotation) {
        return None;
    }
    let mut spec = desired.clone();
    for secret in spec.secrets_mut() {
        let new = due.iter().find(|(name, _)| **name == secret.name);
        secret.version = new.map_or(secret.version, |(_, version)| *version);
    }
    Some(Apply {
        spec,
        version: records.service.version,
        create_only: false,
        principal: principal.to_owned(),
        rotation,
    })
}

/// Whether a version of a secret has had its rollout.
fn was_tried(records: &ServiceRecords, desired: &Spec, name: &str, version: u64) -> bool {
    let unpinned = |spec: &Spec| {
        let mut spec = spec.clone();
        spec.secrets_mut().for_each(|secret| secret.version = 0);
        spec
    };
    let status = &records.service.status;
    let is_stable = status.last_good == records.service.version && status.rollout.is_none();
    let history = records.versions.iter().map(|version| &version.spec);
    history
        .filter(|spec| {
            spec.secrets()
                .any(|old| old.name == name && old.version == version)
        })
        .any(|spec| !is_stable || unpinned(spec).has_template_of(&unpinned(desired)))
}

/// Says why a service has not taken a new version of one of its secrets, if that is up to a database.
pub(crate) async fn explain_wait(core: &Core, policy: &Policy, view: &v1::ServiceView) -> Option<String> {
    let spec: Spec = transcode(view.spec.as_ref()?);
    if !waits_for_databases(&spec) {
        return None;
    }
    let namespace = core.key_space(&view.namespace).ok()?.id.0;
    let was_used = |name: &str, version: u64| {
        let history = view.versions.iter().filter_map(|old| old.spec.as_ref());
        history.map(transcode).any(|old: Spec| {
            old.secrets()
                .any(|secret| secret.name == name && secret.version == version)
        })
    };
    let mut newer = Vec::new();
    for secret in spec.secrets() {
        if let Some(current) = SecretId(namespace, &secret.name).versions(policy).last()
            && current.version > secret.version
            && !was_used(&secret.name, current.version)
        {
            newer.push((&secret.name, current.version));
        }
    }
    let (first_name, first_version) = *newer.first()?;
    let Some(accepted) = Accepted::read(core, &view.namespace).await else {
        return Some(format!(
            "version {first_version} of secret {first_name} waits for an unavailable service in this namespace, which may be its database"
        ));
    };
    let (name, version) = newer
        .into_iter()
        .find(|(name, version)| !accepted.allows(name, *version))?;
    Some(format!(
        "version {version} of secret {name} waits until its database has rolled it out; if that has failed, set another value"
    ))
}

/// Two databases must not wait for each other.
pub(super) fn waits_for_databases(spec: &Spec) -> bool {
    spec.components.iter().all(|part| part.spec.roles.is_none())
}

/// The secrets of a namespace's running databases, each with the version that all of them have finished rolling out.
#[derive(Default)]
pub(super) struct Accepted(BTreeMap<String, u64>);

impl Accepted {
    /// Returns `None` if a service is unavailable, since it may be a database.
    pub(super) async fn read(core: &Core, namespace: &str) -> Option<Accepted> {
        let listing = tokio::time::timeout(
            LIST_TIMEOUT,
            view::list(core, None, namespace, Completeness::Complete),
        );
        let mut accepted = Accepted::default();
        for view in listing.await.ok()?.ok()?.services {
            if let Some((service, spec)) = view.service.zip(view.spec) {
                accepted.add(&transcode(&service), &transcode(&spec));
            }
        }
        Some(accepted)
    }

    fn add(&mut self, service: &Service, spec: &Spec) {
        let mut parts = spec.components.iter().map(|part| &part.spec);
        let is_database = parts.any(|part| part.roles.is_some() && part.launch.origin.is_some());
        if !is_database || service.desired() != Desired::Running {
            return;
        }
        let is_stable = service.status.last_good == service.version;
        for secret in spec.secrets() {
            let version = if is_stable { secret.version } else { 0 };
            let lowest = self.0.entry(secret.name.clone()).or_insert(version);
            *lowest = version.min(*lowest);
        }
    }

    fn allows(&self, name: &str, version: u64) -> bool {
        self.0.get(name).is_none_or(|accepted| *accepted >= version)
    }
}

#[cfg(test)]
mod tests;
