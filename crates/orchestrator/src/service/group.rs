//! The `Groups` and `Rollouts` gRPC services, and the start of backups and drills.

use futures::future::BoxFuture;
use machine::outcome::Empty;
use node::ServerError;
use node::rpc::{RpcResult, RpcStream, into_rpc_result};
use proto::v1;
use proto::v1::groups_server::Groups;
use proto::v1::rollouts_server::Rollouts;
use service_machine::command::Switchover;
use service_machine::group::SwitchoverRequest;
use service_machine::{Change, GroupId};
use tonic::{Request, Response};

use super::{Service, allocated, endpoints, missing, operation, view};
use crate::reconciler::topology;
use crate::{BackupHook, LatestBackup};

#[tonic::async_trait]
impl Rollouts for Service {
    async fn promote(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        self.change(&request.namespace, &request.name, Change::Promote(Empty {}))
            .await
    }
}

#[tonic::async_trait]
impl Groups for Service {
    type WatchEndpointsStream = RpcStream<v1::EndpointsChange>;

    async fn topology(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::TopologyResponse> {
        let request = request.into_inner();
        let space = self.space(&request.namespace, &request.name).await?;
        let records = view::read_records(&self.core, &space).await?;
        let core = self.core.clone();
        let hosts = self.services.hosts.clone();
        let groups = view::convert(&self.core, records.instances.len(), move || {
            let describe = |group| topology::describe(&core, &hosts, space.id.0, &records, group);
            Ok(records.groups.values().map(describe).collect())
        });
        Ok(Response::new(v1::TopologyResponse {
            groups: groups.await?,
        }))
    }

    async fn switchover(&self, request: Request<v1::SwitchoverRequest>) -> RpcResult<v1::ServiceResponse> {
        let v1::SwitchoverRequest { group, to, force } = request.into_inner();
        let group = group.ok_or_else(|| missing("group"))?;
        let change = Change::Switchover(Switchover {
            group: group_id(&group),
            request: SwitchoverRequest {
                to,
                force,
                for_eviction: false,
            },
        });
        self.change(&group.namespace, &group.name, change).await
    }

    async fn skip_hook(&self, request: Request<v1::GroupRequest>) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        self.change(
            &request.namespace,
            &request.name,
            Change::SkipHook(group_id(&request)),
        )
        .await
    }

    async fn set_maintenance(
        &self,
        request: Request<v1::MaintenanceRequest>,
    ) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        self.change(
            &request.namespace,
            &request.name,
            Change::SetMaintenance(request.enabled),
        )
        .await
    }

    async fn watch_endpoints(
        &self,
        request: Request<v1::WatchGroupEndpointsRequest>,
    ) -> RpcResult<Self::WatchEndpointsStream> {
        into_rpc_result(endpoints::watch_filtered(self, request.into_inner()).await)
    }
}

fn group_id(request: &v1::GroupRequest) -> GroupId {
    GroupId {
        component: request.component.clone(),
        shard: request.shard,
    }
}

impl Service {
    /// Starts a backup of a service, or returns the one in progress.
    pub fn start_backup(
        &self,
        namespace: String,
        name: String,
    ) -> BoxFuture<'static, Result<v1::Operation, ServerError>> {
        self.start_operation(namespace, name, Change::StartBackup(Empty {}))
    }

    /// Starts a restore drill of a service, or returns the one in progress.
    pub fn start_drill(
        &self,
        namespace: String,
        name: String,
    ) -> BoxFuture<'static, Result<v1::Operation, ServerError>> {
        self.start_operation(namespace, name, Change::StartDrill(Empty {}))
    }

    fn start_operation(
        &self,
        namespace: String,
        name: String,
        change: Change,
    ) -> BoxFuture<'static, Result<v1::Operation, ServerError>> {
        let service = self.clone();
        Box::pin(async move {
            let space = service.space(&namespace, &name).await?;
            let started = service.write(&space, change).await?;
            operation::get(&service, &namespace, &name, allocated(&started)).await
        })
    }

    /// Registers the hook that writes the manifests of backups. Only the first call has an effect.
    pub fn on_backup_finished(&self, hook: BackupHook) {
        self.services.backup_hook.get_or_init(|| hook);
    }

    /// Registers the hook that finds the backup for a drill. Only the first call has an effect.
    pub fn find_backups_with(&self, hook: LatestBackup) {
        self.services.latest_backup.get_or_init(|| hook);
    }
}
