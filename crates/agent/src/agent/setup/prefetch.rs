//! Downloads the artifacts and the image of an instance's next version, while the instance keeps running.

use proto::v1::{Prefetch, PrefetchStatus, ResolveSecretsRequest};
use tokio::time::sleep;
use types::limits::SERVICE_TEXT_BYTES;

use super::{Job, Setups, Work};
use crate::agent::RETRY_DELAY;
use crate::agent::secrets::is_transient;
use crate::agent::state::{HostState, InstanceView};
use crate::cancel::Cancellation;
use crate::disk::PrepareError;
use crate::secrets::SecretStore;

/// Returns the download that a service's assignments ask for. That of the newest version wins.
pub fn requested_prefetch(state: &HostState, space: u32) -> Option<&Prefetch> {
    let instances = state.services.get(space)?.instances.values();
    let requests = instances.filter_map(|instance| instance.assignment.as_ref()?.prefetch.as_ref());
    requests.max_by_key(|prefetch| prefetch.version)
}

/// Waits for a controller, whose absence is no fault of the version.
async fn registry_secret(
    secrets: &SecretStore,
    request: Option<ResolveSecretsRequest>,
) -> Result<Vec<u8>, String> {
    let Some(request) = request else {
        return Ok(Vec::new());
    };
    loop {
        match secrets.fetch(request.clone()).await {
            Ok(values) => return Ok(values.into_values().next().unwrap_or_default()),
            Err(error) if is_transient(&error) => sleep(RETRY_DELAY).await,
            Err(error) => return Err(format!("cannot get the registry secret: {error}")),
        }
    }
}

impl Setups {
    /// Returns the result of the download that an instance's assignment asks for, once there is one.
    pub fn prefetch_status(&self, instance: InstanceView<'_>) -> Option<PrefetchStatus> {
        let requested = instance.record.assignment.as_ref()?.prefetch.as_ref()?;
        let (done, status) = self.prefetched.get(&instance.key.0)?;
        (done == requested).then(|| status.clone())
    }

    pub(super) fn start_prefetch(&mut self, state: &HostState, space: u32) {
        let requested = requested_prefetch(state, space).cloned();
        let last = self.prefetched.get(&space);
        let last = last.filter(|(done, _)| Some(done) == requested.as_ref());
        let failures = last.map(|(_, status)| status.failures);
        if failures.is_none() {
            self.prefetched.remove(&space);
        }
        let Some(prefetch) = requested.filter(|_| failures != Some(0)) else {
            return;
        };
        let (guard, cancellation) = Cancellation::new();
        let artifacts = self.artifacts.clone();
        let cache = self.host.store.templates(space).artifacts();
        let next = prefetch.clone();
        let docker = self.host.docker.clone();
        let secrets = self.secrets.clone();
        let request = self.registry_secret_request(state, space, &next);
        let download = async move {
            cancellation
                .run(sleep(RETRY_DELAY * failures.unwrap_or(0).min(30)))
                .await?;
            if let Some(docker) = docker.filter(|_| !next.container_settings.is_empty()) {
                let pull = async {
                    docker
                        .prefetch(&next, &registry_secret(&secrets, request).await?)
                        .await
                };
                cancellation.run(pull).await?.map_err(PrepareError::Failed)?;
            }
            artifacts.prefetch(&next.artifacts, &cache, &cancellation).await
        };
        let job = Job {
            work: Work::Prefetch(Box::new(prefetch)),
            guard: Some(guard),
            _task: self.spawn_job(space, download),
        };
        self.jobs.insert(space, job);
    }

    fn registry_secret_request(
        &self,
        state: &HostState,
        space: u32,
        next: &Prefetch,
    ) -> Option<ResolveSecretsRequest> {
        let asks = |instance: &InstanceView<'_>| {
            let order = instance.record.assignment.as_ref();
            order.is_some_and(|order| order.prefetch.as_ref() == Some(next))
        };
        let instance = state
            .instances(space)
            .find(asks)
            .filter(|_| !next.registry_secret.is_empty())?;
        Some(ResolveSecretsRequest {
            namespace: instance.service.namespace.clone(),
            name: instance.service.name.clone(),
            instance: instance.key.1,
            version: next.version,
            host: self.host.config.name.clone(),
            prefetch: true,
            address: String::new(),
        })
    }

    pub(super) fn finish_prefetch(
        &mut self,
        space: u32,
        prefetch: Prefetch,
        outcome: Result<(), PrepareError>,
    ) {
        let earlier = self
            .prefetched
            .get(&space)
            .map_or(0, |(_, status)| status.failures);
        let mut status = PrefetchStatus {
            version: prefetch.version,
            ..PrefetchStatus::default()
        };
        match outcome {
            // A full disk is no fault of the version. The start is then refused, and can go to another host.
            Ok(()) | Err(PrepareError::DiskFull(_)) => {}
            Err(PrepareError::Failed(error)) => {
                tracing::warn!(space, error, "failed to download what the next version needs");
                status.failures = earlier.saturating_add(1);
                status.error = error[..error.floor_char_boundary(SERVICE_TEXT_BYTES)].to_owned();
            }
        }
        self.prefetched.insert(space, (prefetch, status));
    }
}
