//! Completes a backup whose parts have all been uploaded. The repository belongs to another feature, which
//! registers a [`BackupCatalog`].

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use machine::command::Body;
use node::{Core, KeySpace, command};
use proto::v1;
use service_machine::backup::{SCHEDULED, STREAMS_BACKUPS};
use service_machine::command::Advance;
use service_machine::workload::hook;
use service_machine::{Change, OperationState, ServiceRecords, Spec};

use super::ReconcilerState;
use super::wire::transcode;
use crate::service_name;

/// Delay before the manifest is written again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A backup of a service that lacks only its manifest.
#[derive(Debug, Clone)]
pub struct FinishedBackup {
    /// Namespace of the service.
    pub namespace: String,
    /// Name of the service.
    pub name: String,
    /// Id of the backup.
    pub id: String,
    /// The service's desired specification, with its stable template.
    pub spec: v1::Spec,
    /// The component and shard of each part.
    pub parts: Vec<(String, u32)>,
    /// When the backup started, in milliseconds since the Unix epoch.
    pub started_wall_ms: u64,
    /// The generation of the service's archive.
    pub generation: u64,
    /// Whether no user has requested it.
    pub is_scheduled: bool,
}

/// What the orchestrator needs from the repository.
#[tonic::async_trait]
pub trait BackupCatalog: Send + Sync {
    /// Whether this controller can store backups, if only on its own disk.
    fn has_repository(&self) -> bool;

    /// Whether every service is backed up unless it opts out.
    fn backs_up_by_default(&self) -> bool;

    /// Writes a backup's manifest. It may be called more than once for the same backup.
    async fn finish(&self, backup: FinishedBackup) -> Result<(), String>;

    /// Returns a service's own backup that comes closest to a time, with its specification, and the time to replay it to.
    async fn closest(
        &self,
        namespace: &str,
        name: &str,
        wall_ms: u64,
    ) -> Result<Option<(v1::Backup, u64)>, String>;

    /// Returns the backup of this name.
    async fn get(&self, backup: &str) -> Result<v1::Backup, String>;
}

impl ReconcilerState {
    /// Whether services without a schedule of their own get the default one now.
    pub fn backs_up_by_default(&self, core: &Core) -> bool {
        let is_configured = self
            .catalog
            .get()
            .is_some_and(|catalog| catalog.backs_up_by_default());
        is_configured && core.map().version() >= STREAMS_BACKUPS
    }
}

/// The desired settings with the stable template. Validation may yet reject another template, and a restore would then fail.
/// Each component that can upgrade its data records the version that this backup has.
fn proven_spec(records: &ServiceRecords) -> Option<Spec> {
    let desired = records.spec()?;
    let is_in_doubt = !records.is_proven() && !records.is_upgraded_past_stable();
    let mut spec = match records.stable_spec().filter(|_| is_in_doubt) {
        Some(stable) => desired.with_template_of(stable).unwrap_or_else(|| stable.clone()),
        None => desired.clone(),
    };
    for component in &mut spec.components {
        let groups = records.groups.values();
        let own = groups.filter(|group| group.id.component == component.name);
        if component.spec.hooks.contains_key(hook::UPGRADE) {
            component.spec.data_version = own.map(|group| group.data_version).max().unwrap_or(0);
        }
    }
    Some(spec)
}

/// Returns a task that makes one attempt to write the manifest and end the operation, and then requests a pass.
pub(super) fn finish(
    core: &Arc<Core>,
    state: &Arc<ReconcilerState>,
    space: &KeySpace,
    records: &ServiceRecords,
    id: u64,
) -> Option<BoxFuture<'static, ()>> {
    let operation = records.operations.iter().find(|operation| operation.id == id)?;
    let (namespace, name) = service_name(space);
    let parts = if records.spec()?.components.is_empty() {
        let volumes = records.volumes_to_back_up();
        volumes
            .map(|instance| (String::new(), instance.ordinal))
            .collect()
    } else {
        let groups = records.groups.values().filter(|group| group.backup == id);
        groups
            .map(|group| (group.id.component.clone(), group.id.shard))
            .collect()
    };
    let catalog = state.catalog.get()?.clone();
    let finished = FinishedBackup {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        id: operation.target.clone(),
        spec: transcode(&proven_spec(records)?),
        parts,
        started_wall_ms: operation.started_wall_ms,
        generation: records.archive_generation(),
        is_scheduled: operation.data == SCHEDULED,
    };
    let done = Change::Advance(Advance {
        epoch: records.service.owner.as_ref()?.epoch,
        operation: id,
        step: operation.step,
        state: OperationState::Done.into(),
        text: format!(
            "all {} uploaded",
            if records.groups.is_empty() {
                "volumes"
            } else {
                "shards"
            }
        ),
        ..Advance::default()
    });
    let core = core.clone();
    let state = state.clone();
    let space = space.clone();
    Some(Box::pin(async move {
        let ended = async {
            catalog.finish(finished).await?;
            let proposed = core
                .propose(space.partition, command(&space, Body::from(done)))
                .await;
            proposed.map_err(|error| error.to_string())
        };
        if let Err(error) = ended.await {
            tracing::warn!(service = %space.name, error, "failed to complete a backup; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        state.requests.add_service(space.id.0);
    }))
}
