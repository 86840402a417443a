//! Elects the leading agent with a Lease. It expires when a standby has seen no change for its duration, so no clocks are compared.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::DriverConfig;
use crate::api::{ApiError, CONFLICT, except, request_within};

/// Time without a renewal after which a standby takes over.
const DURATION: Duration = Duration::from_secs(6);
const RENEW_INTERVAL: Duration = Duration::from_millis(1500);
/// Interval at which a standby reads the Lease.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a request. It leaves time for a second attempt at a renewal.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// One agent's part in the election.
pub struct Election {
    api: Api<Lease>,
    name: String,
    identity: String,
    /// The Lease's `resourceVersion`, and since when every read has returned it.
    unchanged: Mutex<Option<(Option<String>, Instant)>>,
}

fn holder(lease: &Lease) -> &str {
    lease
        .spec
        .as_ref()
        .and_then(|spec| spec.holder_identity.as_deref())
        .unwrap_or_default()
}

impl Election {
    pub fn new(config: &DriverConfig, name: &str, identity: String) -> Election {
        Election {
            api: Api::namespaced(config.client.clone(), &config.namespace),
            name: name.to_owned(),
            identity,
            unchanged: Mutex::default(),
        }
    }

    /// Takes the Lease if it is free or has expired. Returns whether this agent has it.
    pub async fn try_acquire(&self) -> Result<bool, ApiError> {
        // After an outage of the API server, the leader gets the full time to renew.
        let unchanged = self.unchanged.lock().take();
        let lease = self.read().await?;
        let version = lease.resource_version();
        let unchanged = unchanged.filter(|(seen, _)| *seen == version);
        let since = unchanged.map_or_else(Instant::now, |(_, since)| since);
        *self.unchanged.lock() = Some((version, since));
        if !["", &self.identity].contains(&holder(&lease)) && since.elapsed() < DURATION {
            return Ok(false);
        }
        self.write(lease, &self.identity).await
    }

    /// Renews the Lease, and returns once another agent has it. One that was deleted is created again.
    pub async fn hold(&self) {
        let mut last_error = String::new();
        loop {
            sleep(RENEW_INTERVAL).await;
            let renewed = match self.read().await {
                Ok(lease) if lease.resource_version().is_some() && holder(&lease) != self.identity => return,
                Ok(lease) => self.write(lease, &self.identity).await,
                Err(error) => Err(error),
            };
            let error = renewed.err().map(|error| error.message).unwrap_or_default();
            if error != last_error && !error.is_empty() {
                tracing::warn!(
                    error,
                    "failed to renew the Lease; leading until another agent has it"
                );
            }
            last_error = error;
        }
    }

    /// Frees the Lease, if this agent has it.
    pub async fn release(&self) -> Result<(), ApiError> {
        let lease = self.read().await?;
        if holder(&lease) == self.identity {
            self.write(lease, "").await?;
        }
        Ok(())
    }

    /// Returns the Lease, or a new one without a version.
    async fn read(&self) -> Result<Lease, ApiError> {
        let operation = format!("read Lease {}", self.name);
        let found = request_within(REQUEST_TIMEOUT, &operation, || self.api.get_opt(&self.name)).await?;
        let mut lease = found.unwrap_or_default();
        lease.metadata.name = Some(self.name.clone());
        Ok(lease)
    }

    /// Returns false if the Lease has changed since it was read.
    async fn write(&self, mut lease: Lease, identity: &str) -> Result<bool, ApiError> {
        let spec = lease.spec.get_or_insert_default();
        spec.holder_identity = Some(identity.to_owned());
        spec.lease_duration_seconds = Some(DURATION.as_secs() as i32);
        spec.renew_time = Some(MicroTime(Timestamp::now()));
        let options = PostParams::default();
        let send = || async {
            match lease.metadata.resource_version {
                Some(_) => self.api.replace(&self.name, &options, &lease).await,
                None => self.api.create(&options, &lease).await,
            }
        };
        let written = request_within(REQUEST_TIMEOUT, &format!("write Lease {}", self.name), send).await;
        Ok(except(CONFLICT, written)?.is_some())
    }
}
