//! The `holdfast.v1.Snapshots` gRPC service. Any node can serve it: jobs and schedules are in the meta
//! partition, which every node replicates, and every node can reach the repository.
//!
//! Handlers only start jobs and report on them, so a job never depends on the call that created it. A
//! namespace restore is not a job, and lasts only as long as its call.

pub mod convert;
pub mod describe;
pub mod import;
mod job;
mod limits;
mod restore;
mod schedule;
mod set;
pub(crate) mod times;
mod verify;

use std::sync::Arc;

use machine::outcome::{Refusal, RefusalKind};
use machine::record::meta::Change;
use machine::record::snapshot as records;
use node::MetaWriter;
use node::require_leader::end_without_meta_leader;
use node::rpc::{RpcResult, RpcStream, into_rpc_result};
use node::{Core, ServerError};
use proto::v1;
use proto::v1::snapshots_server::{Snapshots, SnapshotsServer};
use tonic::{Request, Response};

use crate::restore::recover::partition::recover;
use crate::snapshotter::Snapshotter;
use crate::{CreateService, Shared};

/// Maximum request size. A step of an import may hold the largest possible value.
const MAX_REQUEST_BYTES: usize = types::limits::REQUEST_BYTES + types::limits::KEY_BYTES;

/// Implements `holdfast.v1.Snapshots`.
#[derive(Clone)]
pub struct Service {
    meta: MetaWriter,
    auth: Arc<auth::Store>,
    shared: Arc<Shared>,
    snapshotter: Option<Arc<Snapshotter>>,
    create_service: CreateService,
}

/// Creates the gRPC service for the client port.
pub(crate) fn server(
    auth: Arc<auth::Store>,
    shared: Arc<Shared>,
    snapshotter: Option<Arc<Snapshotter>>,
    create_service: CreateService,
) -> SnapshotsServer<Service> {
    let meta = MetaWriter {
        core: auth.core().clone(),
    };
    SnapshotsServer::new(Service {
        meta,
        auth,
        shared,
        snapshotter,
        create_service,
    })
    .max_decoding_message_size(MAX_REQUEST_BYTES)
}

impl Service {
    fn core(&self) -> &Arc<Core> {
        &self.meta.core
    }

    /// Returns the snapshotter, or an error if this node has no repository.
    fn require_snapshotter(&self) -> Result<&Arc<Snapshotter>, ServerError> {
        self.snapshotter.as_ref().ok_or_else(|| {
            let text = "this node has no snapshot repository; set snapshots.repository".to_owned();
            refusal(RefusalKind::Stale, text)
        })
    }

    async fn change(
        &self,
        change: records::Change,
        session: Option<v1::Session>,
    ) -> Result<machine::Reply, ServerError> {
        let command = records::Command { change: Some(change) };
        self.meta.change(Change::Snapshots(command), session).await
    }
}

fn refusal(kind: RefusalKind, text: String) -> ServerError {
    ServerError::Refused(Refusal {
        kind: kind as i32,
        text,
        detail: 0,
    })
}

#[tonic::async_trait]
impl Snapshots for Service {
    type CreateStream = RpcStream<v1::SnapshotJob>;
    type WatchJobStream = RpcStream<v1::SnapshotJob>;
    type PruneStream = RpcStream<v1::PrunedSnapshots>;
    type VerifyStream = RpcStream<v1::VerifiedSnapshot>;
    type RestoreNamespaceStream = RpcStream<v1::NamespaceRestore>;

    async fn create(&self, request: Request<v1::CreateSnapshotRequest>) -> RpcResult<Self::CreateStream> {
        let updates = job::create(self, request.into_inner()).await?;
        Ok(Response::new(end_without_meta_leader(&self.meta.core, updates)))
    }

    async fn watch_job(&self, request: Request<v1::SnapshotJobRequest>) -> RpcResult<Self::WatchJobStream> {
        let updates = job::watch(self, request.into_inner()).await?;
        Ok(Response::new(end_without_meta_leader(&self.meta.core, updates)))
    }

    async fn list_jobs(
        &self,
        request: Request<v1::ListSnapshotJobsRequest>,
    ) -> RpcResult<v1::ListSnapshotJobsResponse> {
        into_rpc_result(job::list(self, request.into_inner().running_only).await)
    }

    async fn cancel_job(&self, request: Request<v1::SnapshotJobRequest>) -> RpcResult<v1::SnapshotJob> {
        into_rpc_result(job::cancel(self, request.into_inner()).await)
    }

    async fn list_sets(
        &self,
        _: Request<v1::ListSnapshotSetsRequest>,
    ) -> RpcResult<v1::ListSnapshotSetsResponse> {
        set::list(self).await.map(Response::new)
    }

    async fn list_restorable_times(
        &self,
        _: Request<v1::ListRestorableTimesRequest>,
    ) -> RpcResult<v1::RestorableTimes> {
        times::list(self).await.map(Response::new)
    }

    async fn get_set(&self, request: Request<v1::SnapshotSetRequest>) -> RpcResult<v1::SnapshotSet> {
        set::get(self, request.into_inner().set).await.map(Response::new)
    }

    async fn pin_set(&self, request: Request<v1::PinSnapshotSetRequest>) -> RpcResult<v1::SnapshotSet> {
        set::pin(self, request.into_inner()).await.map(Response::new)
    }

    async fn prune(&self, request: Request<v1::PruneSnapshotsRequest>) -> RpcResult<Self::PruneStream> {
        set::prune(self, request.into_inner().dry_run).map(Response::new)
    }

    async fn verify(&self, request: Request<v1::VerifySnapshotRequest>) -> RpcResult<Self::VerifyStream> {
        verify::verify(self, request.into_inner()).map(Response::new)
    }

    async fn list_schedules(
        &self,
        _: Request<v1::ListSnapshotSchedulesRequest>,
    ) -> RpcResult<v1::ListSnapshotSchedulesResponse> {
        into_rpc_result(schedule::list(self).await)
    }

    async fn set_schedule(
        &self,
        request: Request<v1::SetSnapshotScheduleRequest>,
    ) -> RpcResult<v1::SnapshotSchedule> {
        into_rpc_result(schedule::set(self, request.into_inner()).await)
    }

    async fn get_limits(&self, _: Request<v1::GetSnapshotLimitsRequest>) -> RpcResult<v1::SnapshotLimits> {
        into_rpc_result(limits::get(self).await)
    }

    async fn set_limits(
        &self,
        request: Request<v1::SetSnapshotLimitsRequest>,
    ) -> RpcResult<v1::SnapshotLimits> {
        into_rpc_result(limits::set(self, request.into_inner()).await)
    }

    async fn restore_namespace(
        &self,
        request: Request<v1::RestoreNamespaceRequest>,
    ) -> RpcResult<Self::RestoreNamespaceStream> {
        let call = auth::current()?;
        let request = request.into_inner();
        if request.in_place {
            let permission =
                auth::Permission::within(auth::Verb::Delete, auth::Resource::Namespaces, &request.namespace);
            call.require(auth::Requirement::Permission(permission)).await?;
        }
        into_rpc_result(restore::restore(self, request, call.initiator()))
    }

    async fn recover_partition(
        &self,
        request: Request<v1::RecoverPartitionRequest>,
    ) -> RpcResult<v1::PartitionRecovery> {
        let recovery = recover(&self.meta, self.snapshotter.as_ref(), request.into_inner());
        recovery.await.map(Response::new)
    }

    async fn import_namespace(
        &self,
        request: Request<v1::ImportNamespaceRequest>,
    ) -> RpcResult<v1::ImportNamespaceResponse> {
        import::step(self, request.into_inner()).await.map(Response::new)
    }
}
