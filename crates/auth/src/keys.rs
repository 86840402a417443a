//! The keyring in use, and the checks that all controllers can read what any of them encrypts.
//!
//! The file is read again each second and for each request. It replaces the keyring in use only if it can be parsed, and
//! still has every key of that keyring that encrypts a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use keyring::Keyring;
use node::Hooks;
use parking_lot::Mutex;
use proto::peer::{KeyringReport, NodeReport};
use tonic::Status;
use types::NodeId;

use crate::policy::Policy;
use crate::store::Store;

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The last good keyring, and why the file differs from it.
#[derive(Default)]
pub(crate) struct Keys(Mutex<(Option<Keyring>, String)>);

fn key_ids(keyring: &Keyring) -> Vec<String> {
    keyring.keys().iter().map(|key| key.id().to_string()).collect()
}

/// The ids of the keys that encrypt secrets.
fn keys_in_use(policy: &Policy) -> BTreeSet<&String> {
    let versions = policy.secrets.values().flat_map(|secret| &secret.versions);
    versions.map(|version| &version.key_id).collect()
}

impl Store {
    /// Reads the file, and returns the keyring in use or why there is none.
    pub async fn keyring(&self) -> Result<Keyring, String> {
        let advice = "it has no keyring; set `auth.keyring` on every controller";
        let path = self.config().keyring.clone().ok_or(advice)?;
        let loaded = self.core().env().blocking.run(move || Keyring::load(&path)).await;
        let loaded = loaded.map_err(|error| error.to_string())?;
        let policy = self.policy();
        let (current, error) = &mut *self.keys.0.lock();
        let checked = loaded.map_err(|error| error.to_string()).and_then(|new| {
            if current.as_ref() == Some(&new) {
                return Ok(new);
            }
            let kept = key_ids(&new);
            let in_use = keys_in_use(&policy);
            let mut old = current.iter().flat_map(key_ids);
            match old.find(|id| in_use.contains(id) && !kept.contains(id)) {
                Some(id) => Err(format!("the keyring file lacks key {id}, which encrypts secrets")),
                None => Ok(new),
            }
        });
        *error = checked.as_ref().err().cloned().unwrap_or_default();
        *current = checked.ok().or(current.take());
        current.clone().ok_or_else(|| error.clone())
    }

    /// Keeps the report of the keyring up to date.
    pub(crate) async fn watch_keyring(self: Arc<Self>) {
        while self.config().keyring.is_some() {
            // An error is kept for the report.
            let _ = self.keyring().await;
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }

    /// Fails unless others can decrypt what this node encrypts with a key: it already encrypts secrets, or most of the
    /// reachable controllers have it.
    pub async fn check_shared(&self, key_id: &String) -> Result<(), Status> {
        if keys_in_use(&self.policy()).contains(key_id) {
            return Ok(());
        }
        self.check_holders(key_id, |having, all| 2 * having > all).await
    }

    /// Fails unless all reachable controllers have a key.
    pub async fn check_known_to_all(&self, key_id: &String) -> Result<(), Status> {
        self.check_holders(key_id, |having, all| having == all).await
    }

    async fn check_holders(
        &self,
        key_id: &String,
        is_enough: fn(usize, usize) -> bool,
    ) -> Result<(), Status> {
        let mut is_last_try = false;
        loop {
            let reports = self.core().collect_reports(&[0], false).await;
            let keyrings = reports.values().filter_map(|report| report.keyring.as_ref());
            let having = keyrings
                .clone()
                .filter(|keyring| keyring.key_ids.contains(key_id))
                .count();
            if is_enough(having, keyrings.count()) {
                return Ok(());
            }
            if std::mem::replace(&mut is_last_try, true) {
                return Err(Status::failed_precondition(format!(
                    "node {} would encrypt with key {key_id}, which other controllers lack; give all of them the same keyring",
                    self.core().node_id()
                )));
            }
            // The others may not have read their new files yet.
            tokio::time::sleep(RELOAD_INTERVAL * 3 / 2).await;
        }
    }
}

pub(crate) struct KeyringHooks(pub(crate) Weak<Store>);

impl Hooks for KeyringHooks {
    fn report(&self, report: &mut NodeReport) {
        report.keyring = self.0.upgrade().map(|store| {
            let (current, error) = &*store.keys.0.lock();
            KeyringReport {
                key_ids: current.iter().flat_map(key_ids).collect(),
                error: error.clone(),
            }
        });
    }

    fn problems(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let Some(policy) = self.0.upgrade().map(|store| store.policy()) else {
            return Vec::new();
        };
        let in_use = keys_in_use(&policy);
        let started = reports.iter().filter(|(_, report)| !report.starting);
        let keyrings = started.filter_map(|(node, report)| Some((node, report.keyring.as_ref()?)));
        let encrypting: BTreeSet<&String> = keyrings
            .clone()
            .filter_map(|(_, keyring)| keyring.key_ids.first())
            .collect();
        let mut problems = Vec::new();
        for (node, keyring) in keyrings {
            let is_missing = |id: &&&String| !keyring.key_ids.contains(id);
            if !keyring.error.is_empty() {
                problems.push(format!(
                    "node {node}: {}; the previous keys stay in use",
                    keyring.error
                ));
            } else if let Some(id) = in_use.iter().find(is_missing) {
                problems.push(format!(
                    "node {node}: cannot decrypt secrets, because auth.keyring lacks key {id}"
                ));
            } else if let Some(id) = encrypting
                .iter()
                .find(is_missing)
                .filter(|_| !keyring.key_ids.is_empty())
            {
                problems.push(format!(
                    "node {node}: auth.keyring lacks key {id}, with which another controller encrypts"
                ));
            }
        }
        problems
    }
}
