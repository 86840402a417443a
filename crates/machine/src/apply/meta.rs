//! Applies changes to the cluster map.
//!
//! Preconditions are checked at apply time. A plan computed from an older state is rejected, never merged.
//!
//! Do not reword the refusal messages here or in the submodules: sessions cache them, so they are replicated
//! state (see [`mod@crate::apply`]).

use types::limits;

use super::{CommandError, Context, refusal, refusal_with_detail};
use crate::command::NamespaceSettings;
use crate::outcome::{Allocated, CommandResult, Effect, Empty, Refusal, RefusalKind};
use crate::record::key::{self, Kind};
use crate::record::meta::{
    self as records, Bootstrap, Change, Cluster, MetaCommand, Namespace, Node, NodeState, Partition, Replica,
    SlotMap,
};
use crate::record::{Space, encode};
use crate::view::ViewError;

mod alarms;
mod auth;
mod hosts;
mod moves;
mod namespaces;
mod nodes;
mod recovery;
mod replicas;
mod routes;
mod sites;
mod snapshots;

pub(crate) use auth::{append_audit, overwrite_auth_entries, remove_auth_entries};

/// Handles `Meta`. Increments the map's revision if the map changed.
pub(super) fn meta(context: &mut Context<'_>, command: &MetaCommand) -> Result<CommandResult, CommandError> {
    let change = command
        .change
        .as_ref()
        .expect("unknown commands fail before dispatch");
    let cluster = records::cluster(&context.overlay)?;
    let mut cluster = match (change, cluster) {
        (Change::Bootstrap(_), Some(cluster)) => {
            let text = format!("this is cluster {:016x} already", cluster.id);
            return Err(refusal(RefusalKind::AlreadyExists, text).into());
        }
        (Change::Bootstrap(request), None) => new_cluster(request)?,
        (_, Some(cluster)) => cluster,
        (_, None) => return Err(refusal(RefusalKind::NotFound, "the cluster is not bootstrapped").into()),
    };
    let before = cluster.map_revision;
    let mut edit = Edit {
        context,
        cluster: &mut cluster,
    };
    let result = match change {
        Change::Bootstrap(request) => edit.bootstrap(request),
        Change::AdmitNode(request) => edit.admit(request),
        Change::NodeStarted(request) => edit.started(request),
        Change::SetNodeState(request) => edit.set_state(request),
        Change::RemoveNode(request) => edit.remove_node(request),
        Change::AddReplica(request) => edit.add_replica(request),
        Change::RemoveReplica(request) => edit.remove_replica(request),
        Change::SetVoter(request) => edit.set_voter(request),
        Change::PutNamespace(request) => edit.put_namespace(request),
        Change::SetFrozen(request) => edit.set_frozen(request.frozen),
        Change::RaiseVersion(request) => edit.raise_version(request.version),
        Change::Upgrade(request) => Ok(edit.set_version(request.version)),
        Change::MoveReplica(request) => edit.move_replica(request),
        Change::Noop(request) => Ok(CommandResult::Allocated(Allocated {
            id: request.token,
            generation: 0,
        })),
        Change::Snapshots(command) => edit.snapshots(command),
        Change::DeleteNamespace(request) => edit.delete_namespace(request),
        Change::PutHost(request) => edit.put_host(request),
        Change::SetHostLeaving(request) => edit.set_host_leaving(request),
        Change::RemoveHost(request) => edit.remove_host(request),
        Change::SetAlarm(request) => edit.set_alarm(request),
        Change::PinLeader(request) => edit.pin_leader(*request),
        Change::UpdateAuth(update) => edit.update_auth(update),
        Change::Audit(batch) => edit.audit(batch),
        Change::Moves(command) => edit.moves(command),
        Change::SetZone(request) => edit.edit_node(request.node, |node| node.zone.clone_from(&request.zone)),
        Change::SetPresence(request) => {
            edit.edit_node(request.node, |node| node.set_presence(request.presence()))
        }
        Change::SetReplication(request) => edit.set_replication(*request),
        Change::ChangeReplicas(request) => edit.change_replicas(request),
        Change::RemoveDestroyedNode(request) => edit.remove_destroyed_node(request),
        Change::ClaimRoutes(request) => edit.claim_routes(request),
        Change::AllowHostNames(request) => edit.allow_host_names(request),
        Change::SetClientPort(request) => edit.set_client_port(request),
        Change::SetAllowances(request) => edit.set_allowances(request),
        Change::PutSite(site) => edit.put_site(site),
        Change::SetSiteDraining(request) => edit.set_site_draining(request),
        Change::RemoveSite(request) => edit.remove_named(Kind::Site, "site", &request.name),
        Change::PutGuardPolicy(policy) => edit.put_guard_policy(policy),
        Change::DeleteGuardPolicy(request) => {
            edit.remove_named(Kind::GuardPolicy, "guard policy", &request.name)
        }
    }?;
    if cluster.map_revision != before {
        context
            .overlay
            .put(key::single(Space::PARTITION, Kind::Cluster), encode(&cluster))?;
        context.push_effect(Effect::MetaChanged);
    }
    Ok(result)
}

/// Revision of the map; 0 before bootstrap.
pub(super) fn map_revision(context: &Context<'_>) -> Result<i64, ViewError> {
    Ok(records::cluster(&context.overlay)?.map_or(0, |cluster| cluster.map_revision as i64))
}

fn new_cluster(request: &Bootstrap) -> Result<Cluster, Refusal> {
    if request.cluster_id == 0 {
        return Err(refusal(RefusalKind::Invalid, "cluster id 0"));
    }
    if !(1..=limits::PARTITIONS).contains(&request.partitions) {
        let text = format!(
            "{} partitions, the limit is {}",
            request.partitions,
            limits::PARTITIONS
        );
        return Err(refusal(RefusalKind::Invalid, text));
    }
    Ok(Cluster {
        lost_hosts: None,
        id: request.cluster_id,
        version: request.version,
        restore_epoch: 1,
        map_revision: 0,
        next_node: 1,
        next_replica: 1,
        next_namespace: 1,
        partitions: request.partitions,
        frozen: false,
        last_host: 0,
        alarms: Vec::new(),
        leader_pins: Vec::new(),
        ancestors: Vec::new(),
        moves: None,
        auto_partitioning: false,
        replication: None,
    })
}

/// One change in progress. There is no rollback, so handlers must finish validating before they write.
struct Edit<'c, 'v> {
    context: &'c mut Context<'v>,
    cluster: &'c mut Cluster,
}

impl Edit<'_, '_> {
    fn put<M: prost::Message>(&mut self, kind: Kind, id: u64, record: &M) -> Result<(), ViewError> {
        self.context
            .overlay
            .put(key::number(Space::PARTITION, kind, id), encode(record))
    }

    /// Increments the map's revision. Every handler that modifies the map must call this.
    fn changed(&mut self) {
        self.cluster.map_revision += 1;
    }

    fn new_replica(&mut self, node: u64, voter: bool, founder: bool) -> Replica {
        let id = self.cluster.next_replica;
        self.cluster.next_replica += 1;
        Replica {
            id,
            node,
            voter,
            founder,
            replaces: 0,
        }
    }

    fn partition(&self, id: u32) -> Result<Partition, CommandError> {
        records::partition(&self.context.overlay, id)?
            .ok_or_else(|| refusal(RefusalKind::NotFound, format!("there is no partition {id}")).into())
    }

    /// Reads a partition and checks that it is at `generation`, unless that is 0.
    fn partition_at(&self, id: u32, generation: u64) -> Result<Partition, CommandError> {
        let partition = self.partition(id)?;
        if generation != 0 && partition.generation != generation {
            let text = format!(
                "partition {id} is at generation {}, not {generation}",
                partition.generation
            );
            return Err(refusal_with_detail(RefusalKind::Stale, text, partition.generation as i64).into());
        }
        Ok(partition)
    }

    /// Writes a partition whose replicas changed, and returns its new generation.
    fn put_partition(&mut self, mut partition: Partition) -> Result<u64, ViewError> {
        let voters = partition.replicas.iter().filter(|replica| replica.voter).count();
        assert!(voters > 0, "partition {} is left without a voter", partition.id);
        partition.generation += 1;
        self.put(Kind::Partition, u64::from(partition.id), &partition)?;
        Ok(partition.generation)
    }

    fn node(&self, id: u64) -> Result<Node, CommandError> {
        let node = records::node(&self.context.overlay, id)?;
        let node = node.ok_or_else(|| refusal(RefusalKind::NotFound, format!("there is no node {id}")))?;
        if node.state() == NodeState::Removed {
            return Err(refusal(RefusalKind::Stale, format!("node {id} was removed")).into());
        }
        Ok(node)
    }

    /// Rejects a node that does not support the cluster version.
    fn check_version(&self, node: &Node) -> Result<(), Refusal> {
        if node.version < self.cluster.version {
            let text = format!(
                "the node understands version {}, the cluster is at {}",
                node.version, self.cluster.version
            );
            return Err(refusal_with_detail(
                RefusalKind::Invalid,
                text,
                i64::from(self.cluster.version),
            ));
        }
        Ok(())
    }

    fn bootstrap(&mut self, request: &Bootstrap) -> Result<CommandResult, CommandError> {
        let Some(node) = &request.node else {
            return Err(refusal(RefusalKind::Invalid, "bootstrap without a node").into());
        };
        if node.id > 1 || node.incarnation == 0 {
            return Err(refusal(
                RefusalKind::Invalid,
                "the first node has id 1, and an incarnation",
            )
            .into());
        }
        self.check_version(node)?;
        self.cluster.next_node = 2;
        self.put(
            Kind::Node,
            1,
            &Node {
                id: 1,
                state: NodeState::Active as i32,
                ..node.clone()
            },
        )?;
        for id in 0..=request.partitions {
            let replicas = vec![self.new_replica(1, true, true)];
            self.put(
                Kind::Partition,
                u64::from(id),
                &Partition {
                    id,
                    generation: 1,
                    replicas,
                    kept_voters: 0,
                },
            )?;
        }
        let slots = encode(&SlotMap::spread(request.partitions));
        let slots_key = key::single(Space::PARTITION, Kind::Slots);
        self.context.overlay.put(slots_key, slots)?;
        let id = self.cluster.next_namespace;
        self.cluster.next_namespace += 1;
        let settings = Some(NamespaceSettings::default());
        let namespace = Namespace {
            id,
            name: records::DEFAULT_NAMESPACE.into(),
            settings,
            generation: 1,
            ..Namespace::default()
        };
        self.put(Kind::NamespaceEntry, u64::from(id), &namespace)?;
        self.changed();
        Ok(CommandResult::Allocated(Allocated { id: 1, generation: 1 }))
    }

    fn raise_version(&mut self, version: u32) -> Result<CommandResult, CommandError> {
        let nodes = records::nodes(&self.context.overlay)?;
        let mut members = nodes.iter().filter(|node| node.state() != NodeState::Removed);
        if let Some(node) = members.find(|node| node.version < version) {
            let text = format!(
                "node {} understands version {}, not {version}",
                node.id, node.version
            );
            return Err(refusal_with_detail(RefusalKind::Stale, text, node.id as i64).into());
        }
        Ok(self.set_version(version))
    }

    /// Never lowers the cluster version.
    fn set_version(&mut self, version: u32) -> CommandResult {
        if version > self.cluster.version {
            self.cluster.version = version;
            self.changed();
        }
        CommandResult::Empty(Empty {})
    }

    fn set_frozen(&mut self, frozen: bool) -> Result<CommandResult, CommandError> {
        if self.cluster.frozen != frozen {
            self.cluster.frozen = frozen;
            self.changed();
        }
        Ok(CommandResult::Empty(Empty {}))
    }
}

#[cfg(test)]
mod tests;
