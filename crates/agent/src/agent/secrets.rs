//! Fetches the secrets that a launch or a running instance's probes and hooks wait for.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_client::ErrorKind;
use proto::v1::ResolveSecretsRequest;

use super::admission::{self, Denial};
use super::events::{Event, Jobs};
use super::host::LocalHost;
use super::sandboxes::Sandboxes;
use super::state::{HostState, InstanceView};
use super::{InstanceKey, RETRY_DELAY};
use crate::renewal::Renewal;
use crate::secrets::{HeldSecrets, SecretStore, SecretValues};
use crate::start::StartId;
use crate::step::{ObservedState, Step};
use crate::volume;

/// Why secrets were not fetched.
pub struct FetchError {
    text: String,
    /// Whether it fails a start that has not been launched. Otherwise the request is repeated.
    is_fatal: bool,
}

/// Returns whether a request failed only because no controller has responded.
pub fn is_transient(error: &holdfast_client::Error) -> bool {
    matches!(
        error.kind,
        ErrorKind::Retry | ErrorKind::Unavailable | ErrorKind::Unknown
    )
}

/// The secrets of the instances, and the requests for those that are missing.
pub struct Secrets {
    host: Arc<LocalHost>,
    store: SecretStore,
    /// Instances with a request for their secrets in flight.
    fetching: BTreeSet<InstanceKey>,
}

impl Secrets {
    pub fn new(host: Arc<LocalHost>, store: SecretStore) -> Secrets {
        Secrets {
            host,
            store,
            fetching: BTreeSet::new(),
        }
    }

    /// Returns an instance's secrets. They are empty if it has none.
    pub fn get(&self, key: InstanceKey) -> HeldSecrets {
        self.store.get(key)
    }

    /// Returns whether the agent has all the secrets of an instance's assigned start.
    pub fn has_all(&self, instance: InstanceView<'_>) -> bool {
        instance.record.secrets().is_empty() || self.get(instance.key).values.belong_to(instance.record)
    }

    /// Returns whether a running instance's probes and hooks can run, if only with secrets that are about to be reloaded.
    pub fn can_run(&self, instance: InstanceView<'_>) -> bool {
        self.has_all(instance) || self.get(instance.key).values.can_run(instance.record)
    }

    /// Masks the secrets in the description of an exit, which can quote the log.
    pub fn exit_text(&self, instance: InstanceView<'_>, text: &str) -> String {
        let end = text.find(';').filter(|_| !self.has_all(instance));
        self.get(instance.key)
            .redactor
            .text(&text[..end.unwrap_or(text.len())])
    }

    /// Requests the secrets that are needed and missing, or whose certificate is due.
    pub fn sync(&mut self, state: &HostState, space: u32, sandboxes: &Sandboxes, jobs: &mut Jobs) {
        for instance in state.instances(space) {
            let InstanceView {
                key, service, record, ..
            } = instance;
            let start = instance.start();
            let is_running = *instance.observed() == ObservedState::Running(start);
            let is_needed = is_running || instance.next_step() == Step::Launch;
            let Some(order) = record.assignment.as_ref().filter(|order| order.runs && is_needed) else {
                continue;
            };
            let address = sandboxes.address(instance).to_owned();
            let clock = self.host.env.clock.clone();
            let held = self.get(key).values;
            let is_due = held
                .renewal
                .as_ref()
                .is_some_and(|renewal| renewal.is_due(&address, clock.wall_ms()));
            let is_renewal = self.has_all(instance);
            if (is_renewal && !is_due) || !self.fetching.insert(key) {
                continue;
            }
            let request = ResolveSecretsRequest {
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                instance: key.1,
                version: order.version,
                host: self.host.config.name.clone(),
                prefetch: false,
                address: address.clone(),
            };
            let references = record.secrets().to_vec();
            let store = self.store.clone();
            jobs.spawn(async move {
                let fetched = store.fetch(request).await.map_err(|error| FetchError {
                    text: error.to_string(),
                    is_fatal: !is_renewal && !is_transient(&error),
                });
                let outcome = fetched.and_then(|values| {
                    let renewal = Renewal::of(&values, &address, clock.wall_ms());
                    let values = SecretValues {
                        renewal: renewal.map_err(|text| FetchError {
                            text,
                            is_fatal: false,
                        })?,
                        references,
                        restore_epoch: start.restore_epoch(),
                        values,
                        earlier: Vec::new(),
                    };
                    values
                        .check()
                        .map(|()| values)
                        .map_err(|text| FetchError { text, is_fatal: true })
                });
                if let Err(error) = &outcome {
                    tracing::warn!(
                        space,
                        instance = key.1,
                        error = error.text,
                        "cannot get an instance's secrets"
                    );
                    if is_running || !error.is_fatal {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
                Event::SecretsFetched { key, start, outcome }
            });
        }
    }

    pub fn finish_fetch(
        &mut self,
        state: &mut HostState,
        key: InstanceKey,
        start: StartId,
        outcome: Result<SecretValues, FetchError>,
    ) {
        self.fetching.remove(&key);
        let Some(instance) = state.instance(key).filter(|instance| instance.start() == start) else {
            return;
        };
        let is_waiting = instance.next_step() == Step::Launch;
        match outcome {
            Ok(values) => self.store.insert(key, values),
            Err(error) if error.is_fatal && is_waiting => {
                let denial = Denial::Failed(format!("cannot get its secrets: {}", error.text));
                admission::deny(state, key, denial);
            }
            Err(_) => {}
        }
    }

    /// Erases the secrets of an earlier start if the assigned one has none.
    pub async fn erase_if_unused(&self, instance: InstanceView<'_>) {
        if instance.record.secrets().is_empty() && !self.get(instance.key).values.references.is_empty() {
            self.erase(instance.key).await;
        }
    }

    /// Drops an instance's values and erases its files.
    pub async fn erase(&self, key: InstanceKey) {
        self.store.remove(key);
        let dir = self.host.store.secrets(key.0, key.1);
        if !dir.exists() {
            return;
        }
        if let Err(error) = self
            .host
            .env
            .blocking
            .run(move || volume::erase(&dir))
            .await
            .flatten()
        {
            tracing::error!(space = key.0, instance = key.1, %error, "failed to erase an instance's secrets");
        }
    }
}
