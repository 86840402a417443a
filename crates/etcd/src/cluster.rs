//! etcd's `Cluster` service. Only `MemberList` is supported. A node holds replicas of many partitions and
//! must be drained before it is removed, so membership changes go through `holdfast.v1.Cluster`.

use etcd_client::proto::{
    PbClusterService, PbMember, PbMemberAddRequest, PbMemberAddResponse, PbMemberListRequest,
    PbMemberListResponse, PbMemberPromoteRequest, PbMemberPromoteResponse, PbMemberRemoveRequest,
    PbMemberRemoveResponse, PbMemberUpdateRequest, PbMemberUpdateResponse,
};
use machine::outcome::Empty;
use machine::query::QueryKind;
use machine::record::meta::Node;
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
        // Clients replace their endpoints with these addresses, which must therefore select the same namespace.
        let namespace_port = space.call.client().namespace_port;
        let describe = |node: &Node| {
            let address = match namespace_port {
                0 => Some(node.client_address.clone()),
                port => map
                    .namespace_address(node, port)
                    .map(|(host, port)| format!("{host}:{port}")),
            };
            member(node, address, self.core.tls().schemes())
        };
        let members = map.members().map(describe).collect();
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
fn member(
    node: &Node,
    client_address: Option<String>,
    (client_scheme, peer_scheme): (&str, &str),
) -> PbMember {
    PbMember {
        id: node.id,
        name: if node.name.is_empty() {
            format!("node-{}", node.id)
        } else {
            node.name.clone()
        },
        peer_ur_ls: vec![format!("{peer_scheme}://{}", node.peer_address)],
        client_ur_ls: Vec::from_iter(client_address.map(|address| format!("{client_scheme}://{address}"))),
        is_learner: false,
    }
}
