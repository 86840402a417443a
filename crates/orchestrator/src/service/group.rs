//! The `Groups` and `Rollouts` gRPC services.

use machine::outcome::Empty;
use node::rpc::{RpcResult, RpcStream, into_rpc_result};
use proto::v1;
use proto::v1::groups_server::Groups;
use proto::v1::rollouts_server::Rollouts;
use service_machine::command::Switchover;
use service_machine::group::SwitchoverRequest;
use service_machine::{Change, GroupId};
use tonic::{Request, Response};

use super::{Service, endpoints, missing, view};
use crate::reconciler::topology;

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
