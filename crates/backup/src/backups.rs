//! Backups of the data of services, and the `holdfast.v1.Backups` gRPC service.
//!
//! The orchestrator owns a backup's progress. It records an operation, has each group run its `dump` hook, and
//! calls [`Backups::finish`] until that succeeds. This module keeps no durable state outside the repository,
//! so any controller can take over any step.
//!
//! - `upload` and `download` move parts between agents and the repository, under the snapshot scheduler's permits.
//! - `choice` selects the backup for a time.
//! - `archive` stores the files of continuous archives.
//! - `specs` adds the service's specifications to them.
//! - `authorize` decides who may transfer a part.
//! - `catalog` lists, reads and deletes backups.
//! - `retention` deletes expired backups and the data of failed ones.

mod archive;
mod authorize;
mod catalog;
mod choice;
mod download;
mod retention;
mod specs;
mod transfer;
mod upload;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use machine::record::meta::service_space;
use node::rpc::{RpcResult, RpcStream, into_rpc_result};
use node::{Core, Registry, ServerError};
use prost::Message;
use proto::v1;
use proto::v1::backups_server::{self, BackupsServer};
use proto::v1::groups_server::Groups;
use proto::v1::operations_server::Operations;
use proto::v1::services_server::Services;
use repository::{BackupManifest, BackupName, BackupSource, PartId, Permits, Repository};
use service_machine::group::BACKUP_OPERATION;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::Shared;
use crate::snapshotter::Snapshotter;
use crate::status::repository_status;
pub(crate) use catalog::list_in;
pub use choice::{RestorePoint, base_backup, restore_point};

/// Starts a backup or a restore drill of a service, given its namespace and name.
pub type StartBackup =
    Box<dyn Fn(String, String) -> BoxFuture<'static, Result<v1::Operation, ServerError>> + Send + Sync>;

/// Replaces a service's data by one of its backups, with the archive up to a time.
pub type StartRestore =
    Box<dyn Fn(v1::Backup, u64) -> BoxFuture<'static, Result<(), ServerError>> + Send + Sync>;

/// A backup whose parts have all been uploaded.
pub struct Finished {
    /// As `NAMESPACE/SERVICE/ID`.
    pub name: String,
    /// The specification to restore it with.
    pub spec: v1::Spec,
    /// The component and the shard of each part.
    pub parts: Vec<(String, u32)>,
    /// When it started, in Unix milliseconds.
    pub started_wall_ms: u64,
    /// See [`repository::Archive::generation`].
    pub generation: u64,
    /// Whether no user has requested it.
    pub is_scheduled: bool,
}

/// What backups need from the orchestrator.
pub struct Orchestrator {
    /// Returns the backup in progress, or else starts one.
    pub start_backup: StartBackup,
    /// Returns the restore drill in progress, or else starts one.
    pub start_drill: StartBackup,
    /// Starts a restore in place.
    pub start_restore: StartRestore,
    /// Shows which services were created from a backup.
    pub services: Box<dyn Services<WatchStream = RpcStream<v1::ServiceView>>>,
    /// Shows which of those are still loading it.
    pub groups: Box<dyn Groups<WatchEndpointsStream = RpcStream<v1::EndpointsChange>>>,
    /// Shows which backups are in progress.
    pub operations: Box<dyn Operations>,
}

/// A node's handle to the backups of services.
pub struct Backups {
    core: Arc<Core>,
    shared: Arc<Shared>,
    snapshotter: Option<Arc<Snapshotter>>,
    orchestrator: Orchestrator,
    /// This node's share of the cluster-wide limit on concurrent dumps.
    cluster_share: Permits,
    /// Bounds the archived files in memory. They must not wait for dumps, which can take hours.
    archive_permits: Semaphore,
    recorded_specs: specs::Recorded,
    shutdown: CancellationToken,
}

/// Registers the API and the task that collects garbage.
pub(crate) fn register(
    registry: &mut Registry<'_>,
    shared: Arc<Shared>,
    snapshotter: Option<Arc<Snapshotter>>,
    orchestrator: Orchestrator,
) -> Arc<Backups> {
    let backups = Arc::new(Backups {
        core: registry.core.clone(),
        shared,
        snapshotter,
        orchestrator,
        cluster_share: Permits::new(0),
        archive_permits: Semaphore::new(archive::CONCURRENT_FILES),
        recorded_specs: specs::Recorded::default(),
        shutdown: registry.shutdown.clone(),
    });
    registry.grpc(BackupsServer::new(Service(backups.clone())));
    if backups.snapshotter.is_some() {
        registry.task(retention::sweep_periodically(backups.clone()));
    }
    backups
}

impl Backups {
    /// Writes the manifest of a backup, and applies retention. Idempotent.
    pub async fn finish(self: Arc<Self>, finished: Finished) -> Result<(), Status> {
        let Finished { spec, parts, .. } = finished;
        let name = parse_name(&finished.name)?;
        let parts = parts
            .iter()
            .map(|(component, shard)| PartId::new(component, *shard));
        let parts: Result<BTreeSet<PartId>, String> = parts.collect();
        let parts = parts.map_err(Status::invalid_argument)?;
        let space = service_space(name.source().namespace(), name.source().service());
        let space = self.core.find_key_space(&space).await?.id.0;
        let manifest = BackupManifest {
            space,
            started_wall_ms: finished.started_wall_ms,
            generation: finished.generation,
            is_scheduled: finished.is_scheduled,
            finished_wall_ms: self.core.raft().time_ms(),
            spec: spec.encode_to_vec().into(),
            parts: Vec::new(),
        };
        // A restore to a time prefers the archive's specifications, so they must not be older than the manifest's.
        let mut components = spec.components.iter().flat_map(|component| &component.spec);
        if components.any(|part| part.archive.is_some()) {
            specs::record(&self, name.source()).await?;
        }
        let backup = name.clone();
        let publish = move |repository: Repository| async move {
            repository.publish_backup(&backup, manifest, &parts).await
        };
        if self.with_repository(publish).await? {
            self.shared.metrics.backups.completed.inc();
            tracing::info!(backup = %name, "completed backup");
        }
        // The backup is complete even if this fails, and the next one applies retention again.
        let settings = spec.backup.unwrap_or_default();
        let parts = spec
            .components
            .iter()
            .filter_map(|component| component.spec.as_ref());
        let retain_ms = parts.filter_map(|part| Some(part.archive?.retain_ms)).max();
        let policy = retention::Policy {
            keep: settings.keep as usize,
            is_default_schedule: settings.every_ms == 0,
            restorable_since_ms: retain_ms
                .map(|retain_ms| self.core.raft().time_ms().saturating_sub(retain_ms)),
        };
        if let Err(status) = retention::retire_expired(&self, name.source(), space, policy).await {
            tracing::warn!(backup = %name, error = status.message(), "failed to delete expired backups");
        }
        retention::clean_up_after(&self, name, space, policy).await;
        Ok(())
    }

    /// Returns the service's own backup that comes closest to a time, with its specification, and the time to replay it to.
    pub async fn closest(
        &self,
        namespace: String,
        name: String,
        wall_ms: u64,
    ) -> Result<Option<(v1::Backup, u64)>, Status> {
        let mut listed = catalog::list(self, v1::ServiceRequest { namespace, name }).await?;
        listed.retain(|backup| backup.is_own);
        let Some(chosen) = base_backup(&listed, wall_ms) else {
            return Ok(None);
        };
        let backup = catalog::get(self, parse_name(&chosen.name)?, 0).await?;
        let to_wall_ms = restore_point(&backup, wall_ms).replay_to_ms;
        Ok(Some((backup, to_wall_ms)))
    }

    /// Returns a backup with its specification.
    pub async fn get(&self, name: &str) -> Result<v1::Backup, Status> {
        catalog::get(self, parse_name(name)?, 0).await
    }

    fn snapshotter(&self) -> Result<&Arc<Snapshotter>, Status> {
        self.snapshotter.as_ref().ok_or_else(|| {
            Status::failed_precondition(
                "backups need a snapshot repository, and this node has none; set snapshots.repository",
            )
        })
    }

    /// Keeps a backup from filling the disk of the Raft log.
    fn check_free_space(&self) -> Result<(), Status> {
        let snapshotter = self.snapshotter()?;
        let free = self.core.disk_guard().free_bytes();
        let needed = snapshotter.scheduler().min_free_bytes();
        if snapshotter.settings().is_directory() && free < needed {
            let node = self.core.node_id();
            let text = format!("node {node} has {free} bytes of free disk space, and backups need {needed}");
            return Err(Status::resource_exhausted(text));
        }
        Ok(())
    }

    /// See [`Snapshotter::with_repository`].
    async fn with_repository<T, F>(
        &self,
        work: impl FnOnce(Repository) -> F + Send + 'static,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, repository::Error>> + Send + 'static,
    {
        self.snapshotter()?
            .with_repository(work)
            .await
            .map_err(repository_status)
    }

    /// See [`Snapshotter::query_repository`].
    async fn query<T, F>(&self, work: impl FnOnce(Repository) -> F + Send + 'static) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, repository::Error>> + Send + 'static,
    {
        self.snapshotter()?
            .query_repository(work)
            .await
            .map_err(repository_status)
    }

    /// Returns the operation that is taking a backup, unless it has ended or is being cancelled.
    async fn running_operation(&self, name: &BackupName) -> Result<Option<v1::Operation>, Status> {
        let request = Request::new(v1::OperationRequest {
            namespace: name.source().namespace().to_owned(),
            name: name.source().service().to_owned(),
            operation: name.operation(),
        });
        let found = unless_not_found(self.orchestrator.operations.get(request).await)?;
        Ok(found.filter(|operation| {
            operation.kind == BACKUP_OPERATION
                && operation.target == name.id()
                && operation.state() == v1::OperationState::OperationRunning
        }))
    }

    async fn services(&self) -> Result<Vec<v1::ServiceView>, Status> {
        self.core.read_map().await?;
        let request = Request::new(v1::ListServicesRequest::default());
        Ok(self
            .orchestrator
            .services
            .list(request)
            .await?
            .into_inner()
            .services)
    }

    /// Returns each backup that a service has yet to load, with that service's name.
    async fn restores(&self) -> Result<Vec<(String, String)>, Status> {
        let mut restores = Vec::new();
        for view in self.services().await? {
            let sources = sources_of(&view);
            if sources.is_empty() {
                continue;
            }
            let request = Request::new(v1::ServiceRequest {
                namespace: view.namespace.clone(),
                name: view.name.clone(),
            });
            let is_pending = match view.spec.as_ref().filter(|spec| !spec.components.is_empty()) {
                Some(spec) => {
                    let topology = unless_not_found(self.orchestrator.groups.topology(request).await)?;
                    topology.is_some_and(|topology| is_loading(spec, &topology.groups))
                }
                None => {
                    let view = unless_not_found(self.orchestrator.services.get(request).await)?;
                    view.is_some_and(|view| {
                        view.instances.is_empty() || view.instances.iter().any(|instance| !instance.ran)
                    })
                }
            };
            if is_pending {
                let service = format!("{}/{}", view.namespace, view.name);
                restores.extend(sources.into_iter().map(|backup| (backup, service.clone())));
            }
        }
        Ok(restores)
    }
}

/// The backups from which a service was created or restored.
fn sources_of(view: &v1::ServiceView) -> Vec<String> {
    let created = view.spec.iter().map(|spec| &spec.restore_from);
    let restored = view.service.iter().flat_map(|service| &service.restore);
    let all = created.chain(restored.map(|restore| &restore.backup));
    all.filter(|name| !name.is_empty()).cloned().collect()
}

/// Whether a component with a `load` hook has no groups yet, or one that is bootstrapping.
fn is_loading(spec: &v1::Spec, groups: &[v1::GroupInfo]) -> bool {
    spec.components.iter().any(|component| {
        let mut own = groups
            .iter()
            .filter(|group| group.component == component.name)
            .peekable();
        component
            .spec
            .as_ref()
            .is_some_and(|spec| spec.hooks.contains_key("load"))
            && (own.peek().is_none() || own.any(|group| group.stage == "bootstrapping"))
    })
}

fn unless_not_found<T>(result: RpcResult<T>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        result => Ok(Some(result?.into_inner())),
    }
}

fn parse_name(name: &str) -> Result<BackupName, Status> {
    name.parse().map_err(Status::invalid_argument)
}

fn parse_source(request: &v1::ServiceRequest) -> Result<BackupSource, Status> {
    BackupSource::new(catalog::namespace_of(request), &request.name).map_err(Status::invalid_argument)
}

struct Service(Arc<Backups>);

#[tonic::async_trait]
impl backups_server::Backups for Service {
    type UploadStream = RpcStream<v1::UploadBackupResponse>;
    type DownloadStream = RpcStream<v1::BackupChunk>;

    async fn create(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::Operation> {
        let source = parse_source(request.get_ref())?;
        // Fail before any hook runs if the repository cannot be opened.
        self.0.snapshotter()?;
        self.0.query(|_| async { Ok(()) }).await?;
        let namespace = source.namespace().to_owned();
        let name = source.service().to_owned();
        into_rpc_result((self.0.orchestrator.start_backup)(namespace, name).await)
    }

    async fn drill(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::Operation> {
        let source = parse_source(request.get_ref())?;
        self.0.query(|_| async { Ok(()) }).await?;
        let namespace = source.namespace().to_owned();
        let name = source.service().to_owned();
        into_rpc_result((self.0.orchestrator.start_drill)(namespace, name).await)
    }

    async fn restore(&self, request: Request<v1::RestoreBackupRequest>) -> RpcResult<v1::Backup> {
        let request = request.into_inner();
        let backup = self.0.get(&request.backup).await?;
        if !backup.complete {
            return Err(Status::failed_precondition(format!(
                "backup {} is not complete",
                backup.name
            )));
        }
        (self.0.orchestrator.start_restore)(backup.clone(), request.restore_to_wall_ms).await?;
        Ok(Response::new(backup))
    }

    async fn list(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ListBackupsResponse> {
        let backups = catalog::list(&self.0, request.into_inner()).await?;
        Ok(Response::new(v1::ListBackupsResponse { backups }))
    }

    async fn get(&self, request: Request<v1::BackupRequest>) -> RpcResult<v1::Backup> {
        let name = parse_name(&request.get_ref().backup)?;
        let restore_to_ms = request.get_ref().restore_to_wall_ms;
        catalog::get(&self.0, name, restore_to_ms)
            .await
            .map(Response::new)
    }

    async fn delete(&self, request: Request<v1::BackupRequest>) -> RpcResult<v1::DeleteBackupResponse> {
        let bytes = catalog::delete(&self.0, parse_name(&request.get_ref().backup)?).await?;
        Ok(Response::new(v1::DeleteBackupResponse { bytes }))
    }

    async fn upload(
        &self,
        request: Request<Streaming<v1::UploadBackupRequest>>,
    ) -> RpcResult<Self::UploadStream> {
        Ok(Response::new(upload::upload(
            self.0.clone(),
            auth::current()?,
            request.into_inner(),
        )))
    }

    async fn download(&self, request: Request<v1::BackupPartRequest>) -> RpcResult<Self::DownloadStream> {
        Ok(Response::new(download::download(
            self.0.clone(),
            auth::current()?,
            request.into_inner(),
        )))
    }
}
