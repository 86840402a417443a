//! etcd's `Maintenance` service. Calls apply to the partition that holds the request's namespace.

use std::pin::Pin;

use auth::{Permission, Requirement, Resource, Verb};
use etcd_client::AlarmAction;
use etcd_client::proto::{
    PbAlarmMember, PbAlarmRequest, PbAlarmResponse, PbDefragmentRequest, PbDefragmentResponse,
    PbDowngradeInfo, PbDowngradeRequest, PbDowngradeResponse, PbHashKvRequest, PbHashKvResponse,
    PbHashRequest, PbHashResponse, PbMaintenanceService, PbMoveLeaderRequest, PbMoveLeaderResponse,
    PbSnapshotRequest, PbSnapshotResponse, PbStatusRequest, PbStatusResponse,
};
use futures::Stream;
use machine::outcome::{Empty, RefusalKind};
use machine::query::{HashKv, HashKvQuery, NamespaceInfo, QueryKind, QueryResult};
use machine::record::meta::{AlarmKind, Change, LeaderPin, NodeState};
use node::status;
use node::{MetaWriter, Queried, ServerError};
use tonic::{Request, Response, Status, async_trait};
use types::{NodeId, PartitionId, limits};
use watch::stream::NO_LEADER_TIMEOUT;

use crate::access::CallerSpace;
use crate::alarm::Alarms;
use crate::{ETCD_CLUSTER_VERSION, ETCD_VERSION, Etcd, query_result, unexpected_result};

/// Response metadata key that explains why a call had no effect (defragmenting, deactivating an alarm).
const NOTE_METADATA_KEY: &str = "holdfast-note";

#[async_trait]
impl PbMaintenanceService for Etcd {
    /// Returns the alarms that were listed, raised or disarmed. As in etcd, a listing ignores the member id.
    async fn alarm(&self, request: Request<PbAlarmRequest>) -> Result<Response<PbAlarmResponse>, Status> {
        let (space, queried) = self.query_namespace().await?;
        let req = request.into_inner();
        if req.action != AlarmAction::Get as i32 {
            space.call.require(Requirement::EtcdRoot).await?;
        }
        let invalid = |what, value| Status::invalid_argument(format!("unknown alarm {what} {value}"));
        let kind = AlarmKind::try_from(req.alarm).map_err(|_| invalid("type", req.alarm))?;
        let action = AlarmAction::try_from(req.action).map_err(|_| invalid("action", req.action))?;
        let named = (req.member_id, kind);
        let alarms = match action {
            AlarmAction::Get => {
                let mut alarms = self.all_alarms(&space).await;
                alarms.retain(|(_, listed)| kind == AlarmKind::None || kind == *listed);
                alarms
            }
            _ if kind == AlarmKind::None => Alarms::new(),
            AlarmAction::Activate => self
                .set_alarm(&space, req.member_id, kind, true)
                .await
                .map(|_| [named].into())?,
            AlarmAction::Deactivate => {
                let was_raised = self.set_alarm(&space, req.member_id, kind, false).await?;
                was_raised.then_some(named).into_iter().collect()
            }
        };
        let has_no_effect = action == AlarmAction::Deactivate && alarms.is_empty();
        let alarms = alarms.into_iter().map(|(member_id, kind)| PbAlarmMember {
            member_id,
            alarm: kind as i32,
        });
        let mut response = Response::new(PbAlarmResponse {
            header: Some(self.header_of(&queried)),
            alarms: alarms.collect(),
        });
        if has_no_effect {
            let note = "no client has raised this alarm; one that a node raised clears when its cause does";
            add_note(&mut response, note);
        }
        Ok(response)
    }

    async fn status(&self, _: Request<PbStatusRequest>) -> Result<Response<PbStatusResponse>, Status> {
        let (space, queried) = self.query_namespace().await?;
        let header = self.header_of(&queried);
        let index = queried.index;
        let location = queried.location;
        let QueryResult::Namespace(info) = query_result(queried)? else {
            return Err(unexpected_result("a namespace query"));
        };
        let leader = self.core.find_leader(location.partition, NO_LEADER_TIMEOUT).await;
        let applied = self.core.applied(location.partition).unwrap_or(0).max(index);
        let mut errors = Vec::new();
        if leader.is_none() {
            errors.push(status::NO_LEADER.text.to_owned());
        }
        // `Status` must not wait for an unreachable node, so it lacks the other nodes' automatic alarms.
        for (member, kind) in self.local_alarms(&space) {
            errors.push(format!("memberID:{member} alarm:{}", kind.name()));
        }
        Ok(Response::new(PbStatusResponse {
            header: Some(header),
            version: ETCD_VERSION.to_owned(),
            // Never 0, because `etcdctl endpoint status` 3.6 divides by it.
            db_size: saturating_i64(info.total_bytes.max(1)),
            leader: leader.map_or(0, |(node, _)| node.0),
            raft_index: self.core.client_index(location, applied),
            raft_term: leader.map_or(header.raft_term, |(_, term)| {
                self.core.client_term(location, term)
            }),
            raft_applied_index: self.core.client_index(location, applied),
            errors,
            db_size_in_use: saturating_i64(info.live_bytes.max(1)),
            is_learner: false,
            storage_version: ETCD_CLUSTER_VERSION.to_owned(),
            db_size_quota: saturating_i64(quota_bytes(&info)),
            downgrade_info: Some(PbDowngradeInfo::default()),
        }))
    }

    async fn defragment(
        &self,
        _: Request<PbDefragmentRequest>,
    ) -> Result<Response<PbDefragmentResponse>, Status> {
        let queried = self.query_namespace().await?.1;
        tracing::info!("ignoring Defragment request; disk space is reclaimed automatically");
        let mut response = Response::new(PbDefragmentResponse {
            header: Some(self.header_of(&queried)),
        });
        add_note(
            &mut response,
            "Defragment has no effect: disk space is reclaimed automatically in the background",
        );
        Ok(response)
    }

    async fn hash(&self, _: Request<PbHashRequest>) -> Result<Response<PbHashResponse>, Status> {
        let space = self.key_space()?;
        let (queried, hash) = self.hash_at(&space, 0).await?;
        let header = Some(self.header_of(&queried));
        Ok(Response::new(PbHashResponse {
            header,
            hash: hash.hash,
        }))
    }

    async fn hash_kv(&self, request: Request<PbHashKvRequest>) -> Result<Response<PbHashKvResponse>, Status> {
        let space = self.key_space()?;
        let (queried, hash) = self.hash_at(&space, request.into_inner().revision).await?;
        Ok(Response::new(PbHashKvResponse {
            header: Some(self.header_of(&queried)),
            hash: hash.hash,
            compact_revision: match hash.compact_revision {
                // etcd reports -1 if the history has never been compacted.
                0 => -1,
                revision => revision,
            },
            hash_revision: hash.hash_revision,
        }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<PbSnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<PbSnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.key_space()?.check_read(&[0], &[0]).await?;
        crate::snapshot::stream(self, request.metadata())
            .await
            .map(Response::new)
    }

    async fn move_leader(
        &self,
        request: Request<PbMoveLeaderRequest>,
    ) -> Result<Response<PbMoveLeaderResponse>, Status> {
        let (space, queried) = self.query_namespace().await?;
        // The partition also holds other namespaces.
        let permission = Permission::everywhere(Verb::Write, Resource::Cluster);
        space.call.require(Requirement::Permission(permission)).await?;
        let target = NodeId(request.into_inner().target_id);
        let map = self.core.map();
        let known = |n: &&machine::record::meta::Node| n.id == target.0 && n.state() != NodeState::Removed;
        if !map.nodes.iter().any(|n| known(&n)) {
            return Err(
                status::BAD_TRANSFEREE.status(&format!("node {target} is not a member of the cluster"))
            );
        }
        match self.pin_and_transfer(space.partition, target).await {
            Ok(()) => {}
            Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Invalid => {
                return Err(status::BAD_TRANSFEREE.status(&refusal.text));
            }
            Err(ServerError::Timeout { text }) => return Err(status::TRANSFER_TIMEOUT.status(&text)),
            Err(ServerError::Invalid { text }) => return Err(status::BAD_TRANSFEREE.status(&text)),
            Err(other) => return Err(other.into()),
        }
        Ok(Response::new(PbMoveLeaderResponse {
            header: Some(self.header_of(&queried)),
        }))
    }

    async fn downgrade(
        &self,
        _: Request<PbDowngradeRequest>,
    ) -> Result<Response<PbDowngradeResponse>, Status> {
        Err(Status::unimplemented(
            "Downgrade is not supported: the cluster version is raised automatically and never lowered",
        ))
    }
}

impl Etcd {
    /// Reads the namespace's revision and sizes. The read is serializable, so it works without a leader.
    pub(crate) async fn query_namespace(&self) -> Result<(CallerSpace, Queried), Status> {
        let space = self.key_space()?;
        let queried = self.query(&space, QueryKind::Namespace(Empty {}), true).await?;
        Ok((space, queried))
    }

    /// Pins the leadership before it transfers it, so that the balancer never sees the new leader unpinned.
    async fn pin_and_transfer(&self, partition: PartitionId, target: NodeId) -> Result<(), ServerError> {
        let pin = LeaderPin {
            partition: partition.0,
            node: target.0,
        };
        let meta = MetaWriter {
            core: self.core.clone(),
        };
        meta.change(Change::PinLeader(pin), None).await?;
        self.core.transfer_leader(partition, target).await
    }

    async fn hash_at(&self, space: &CallerSpace, revision: i64) -> Result<(Queried, HashKv), Status> {
        let queried = self
            .query(space, QueryKind::HashKv(HashKvQuery { revision }), true)
            .await?;
        match query_result(queried.clone())? {
            QueryResult::HashKv(hash) => Ok((queried, hash)),
            _ => Err(unexpected_result("a hash query")),
        }
    }
}

/// The quota that applies to a namespace.
pub(crate) fn quota_bytes(info: &NamespaceInfo) -> u64 {
    let set = info.settings.map(|settings| settings.quota_bytes);
    set.filter(|bytes| *bytes != 0)
        .unwrap_or(limits::NAMESPACE_QUOTA_BYTES)
}

fn add_note<T>(response: &mut Response<T>, text: &'static str) {
    response.metadata_mut().insert(
        NOTE_METADATA_KEY,
        tonic::metadata::MetadataValue::from_static(text),
    );
}

fn saturating_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
