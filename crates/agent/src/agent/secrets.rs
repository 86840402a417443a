//! Fetches the secrets that a launch or a running instance's probes and hooks wait for.

use holdfast_client::ErrorKind;
use proto::v1::ResolveSecretsRequest;

use super::admission::Denial;
use super::reconcile::observed_state;
use super::{Agent, Event, InstanceKey, RETRY_DELAY};
use crate::secrets::SecretValues;
use crate::service::Instance;
use crate::start::StartId;
use crate::step::{ObservedState, Step, next};
use crate::volume;

/// Why secrets were not fetched.
pub struct FetchError {
    text: String,
    /// Whether it fails a start that has not been launched. Otherwise no controller has responded.
    is_fatal: bool,
}

/// Returns whether a request failed only because no controller has responded.
pub fn is_transient(error: &holdfast_client::Error) -> bool {
    matches!(
        error.kind,
        ErrorKind::Retry | ErrorKind::Unavailable | ErrorKind::Unknown
    )
}

impl Agent {
    /// Returns whether the agent has all the secrets of an instance's assigned start.
    pub(super) fn has_secrets(&self, key: InstanceKey, instance: &Instance) -> bool {
        instance.secrets().is_empty() || self.secrets.get(key).values.belong_to(instance)
    }

    /// Requests the secrets that are needed and missing.
    pub(super) fn sync_secrets(&mut self, space: u32) {
        let Some(service) = self.services.get(&space) else {
            return;
        };
        let mut requests = Vec::new();
        for (id, instance) in &service.instances {
            let key = (space, *id);
            let start = StartId(instance.start);
            let observed = observed_state(instance, self.runtime.get(&key));
            let is_running = *observed == ObservedState::Running(start);
            let is_needed = is_running || next(instance, observed) == Step::Launch;
            let Some(order) = instance
                .assignment
                .as_ref()
                .filter(|order| order.runs && is_needed)
            else {
                continue;
            };
            if self.has_secrets(key, instance) || !self.fetching.insert(key) {
                continue;
            }
            let request = ResolveSecretsRequest {
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                instance: *id,
                version: order.version,
                host: self.config.name.clone(),
            };
            requests.push((key, start, request, instance.secrets().to_vec(), is_running));
        }
        for (key, start, request, references, is_running) in requests {
            let store = self.secrets.clone();
            self.spawn_job(async move {
                let fetched = store.fetch(request).await.map_err(|error| FetchError {
                    text: error.to_string(),
                    is_fatal: !is_transient(&error),
                });
                let outcome = fetched.and_then(|values| {
                    let values = SecretValues {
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

    pub(super) fn finish_fetch(
        &mut self,
        key: InstanceKey,
        start: StartId,
        outcome: Result<SecretValues, FetchError>,
    ) {
        self.fetching.remove(&key);
        self.dirty.insert(key.0);
        let Some(instance) = self.instance(key).filter(|instance| instance.start == start.0) else {
            return;
        };
        let is_waiting = next(instance, observed_state(instance, self.runtime.get(&key))) == Step::Launch;
        match outcome {
            Ok(values) => self.secrets.insert(key, values),
            Err(error) if error.is_fatal && is_waiting => {
                self.deny(
                    key,
                    Denial::Failed(format!("cannot get its secrets: {}", error.text)),
                );
            }
            Err(_) => {}
        }
    }

    /// Drops an instance's values and erases its files.
    pub(super) async fn erase_secrets(&mut self, key: InstanceKey) {
        self.secrets.remove(key);
        let dir = self.store.secrets(key.0, key.1);
        if !dir.exists() {
            return;
        }
        if let Err(error) = self.env.blocking.run(move || volume::erase(&dir)).await.flatten() {
            tracing::error!(space = key.0, instance = key.1, %error, "failed to erase an instance's secrets");
        }
    }
}
