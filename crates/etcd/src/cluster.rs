//! etcd's `Cluster` service. Only `MemberList` is supported. A node holds replicas of many partitions and
//! must be drained before it is removed, so membership changes go through `holdfast.v1.Cluster`.

use etcd_client::proto::{
    PbClusterService, PbMember, PbMemberAddRequest, PbMemberAddResponse, PbMemberListRequest,
    PbMemberListResponse, PbMemberPromoteRequest, PbMemberPromoteResponse, PbMemberRemoveRequest,
    PbMemberRemoveResponse, PbMemberUpdateRequest, PbMemberUpdateResponse,
};
use machine::outcome::Empty;
use machine::query::QueryKind;
use machine::record::meta::{Node, NodeState};
use tonic::{Request, Response, Status, async_trait};

use crate::Etcd;

fn unsupported(call: &str) -> Status {
    Status::unimplemented(format!(
        "{call} is not part of Holdfast's etcd API; use `holdfast node add|drain|remove` \
         (holdfast.v1.Cluster), which move the data first"
    ))
}

#[async_trait]
impl PbClusterService for Etcd {
    async fn member_add(
        &self,
        _: Request<PbMemberAddRequest>,
    ) -> Result<Response<PbMemberAddResponse>, Status> {
        Err(unsupported("MemberAdd"))
    }

    async fn member_remove(
        &self,
        _: Request<PbMemberRemoveRequest>,
    ) -> Result<Response<PbMemberRemoveResponse>, Status> {
        Err(unsupported("MemberRemove"))
    }

    async fn member_update(
        &self,
        _: Request<PbMemberUpdateRequest>,
    ) -> Result<Response<PbMemberUpdateResponse>, Status> {
        Err(unsupported("MemberUpdate"))
    }

    async fn member_list(
        &self,
        request: Request<PbMemberListRequest>,
    ) -> Result<Response<PbMemberListResponse>, Status> {
        let space = self.key_space()?;
        if request.into_inner().linearizable {
            self.core.read_map().await?;
        }
        let queried = self.query(&space, QueryKind::Namespace(Empty {}), true).await?;
        let map = self.core.map();
        let members = map
            .nodes
            .iter()
            .filter(|n| n.state() != NodeState::Removed)
            .map(|node| member(node, self.core.tls().schemes()))
            .collect();
        Ok(Response::new(PbMemberListResponse {
            header: Some(self.header_of(&queried)),
            members,
        }))
    }

    async fn member_promote(
        &self,
        _: Request<PbMemberPromoteRequest>,
    ) -> Result<Response<PbMemberPromoteResponse>, Status> {
        Err(unsupported("MemberPromote"))
    }
}

/// The schemes are those of this node, since the map holds only addresses.
fn member(node: &Node, (client_scheme, peer_scheme): (&str, &str)) -> PbMember {
    PbMember {
        id: node.id,
        name: if node.name.is_empty() {
            format!("node-{}", node.id)
        } else {
            node.name.clone()
        },
        peer_ur_ls: vec![format!("{peer_scheme}://{}", node.peer_address)],
        client_ur_ls: vec![format!("{client_scheme}://{}", node.client_address)],
        is_learner: false,
    }
}
