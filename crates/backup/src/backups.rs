//! Backups of the data of services, and the `holdfast.v1.Backups` gRPC service.
//!
//! The orchestrator owns a backup's progress. It records an operation, has each group run its `dump` hook, and
//! calls [`Backups::finish`] until that succeeds. This module keeps no durable state outside the repository,
//! so any controller can take over any step.
//!
//! - `transfer` moves parts between agents and the repository, under the snapshot scheduler's permits.
//! - `archive` stores the files of continuous archives.
//! - `specs` adds the service's specifications to them.
//! - `authorize` decides who may transfer a part.
//! - `catalog` lists, reads and deletes backups.
//! - `retention` deletes expired backups and the data of failed ones.

mod archive;
mod authorize;
mod catalog;
mod retention;
mod specs;
mod transfer;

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

/// Starts a backup or a restore drill of a service, given its namespace and name.
pub type StartBackup =
    Box<dyn Fn(String, String) -> BoxFuture<'static, Result<v1::Operation, ServerError>> + Send + Sync>;

/// What backups need from the orchestrator.
pub struct Orchestrator {
    /// Returns the backup in progress, or else starts one.
    pub start_backup: StartBackup,
    /// Returns the restore drill in progress, or else starts one.
    pub start_drill: StartBackup,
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
    /// Writes the manifest of the backup `NAMESPACE/SERVICE/ID`, whose parts have all been uploaded, and applies
    /// retention. Idempotent.
    pub async fn finish(
        self: Arc<Self>,
        name: String,
        spec: v1::Spec,
        parts: Vec<(String, u32)>,
        started_wall_ms: u64,
    ) -> Result<(), Status> {
        let name = parse_name(&name)?;
        let parts = parts
            .iter()
            .map(|(component, shard)| PartId::new(component, *shard));
        let parts: Result<BTreeSet<PartId>, String> = parts.collect();
        let parts = parts.map_err(Status::invalid_argument)?;
        let space = service_space(name.source().namespace(), name.source().service());
        let space = self.core.find_key_space(&space).await?.id.0;
        let manifest = BackupManifest {
            space,
            started_wall_ms,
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
        let keep = spec.backup.map_or(0, |policy| policy.keep as usize);
        let parts = spec
            .components
            .iter()
            .filter_map(|component| component.spec.as_ref());
        let retain_ms = parts.filter_map(|part| Some(part.archive?.retain_ms)).max();
        let policy = retention::Policy {
            keep,
            restorable_since_ms: retain_ms
                .map(|retain_ms| self.core.raft().time_ms().saturating_sub(retain_ms)),
        };
        if let Err(status) = retention::retire_expired(&self, name.source(), space, policy).await {
            tracing::warn!(backup = %name, error = status.message(), "failed to delete expired backups");
        }
        retention::clean_up_after(&self, name, space, policy).await;
        Ok(())
    }

    /// Returns a service's latest backup with its specification, or `None` if it has none.
    pub async fn latest(&self, namespace: String, name: String) -> Result<Option<v1::Backup>, Status> {
        match catalog::list(self, v1::ServiceRequest { namespace, name })
            .await?
            .last()
        {
            Some(last) => catalog::get(self, parse_name(&last.name)?, 0).await.map(Some),
            None => Ok(None),
        }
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
            let Some(spec) = view.spec.filter(|spec| !spec.restore_from.is_empty()) else {
                continue;
            };
            let service = format!("{}/{}", view.namespace, view.name);
            let request = Request::new(v1::ServiceRequest {
                namespace: view.namespace,
                name: view.name,
            });
            let topology = unless_not_found(self.orchestrator.groups.topology(request).await)?;
            if topology.is_some_and(|topology| is_loading(&spec, &topology.groups)) {
                restores.push((spec.restore_from, service));
            }
        }
        Ok(restores)
    }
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
        Ok(Response::new(transfer::upload(
            self.0.clone(),
            auth::current()?,
            request.into_inner(),
        )))
    }

    async fn download(&self, request: Request<v1::BackupPartRequest>) -> RpcResult<Self::DownloadStream> {
        Ok(Response::new(transfer::download(
            self.0.clone(),
            auth::current()?,
            request.into_inner(),
        )))
    }
}
