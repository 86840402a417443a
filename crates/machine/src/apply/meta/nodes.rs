//! Node membership. Each data directory is admitted once, and removal is permanent.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::limits;

use super::super::{CommandError, refusal, refusal_with_detail};
use super::Edit;
use crate::outcome::{Allocated, CommandResult, Empty, Refusal, RefusalKind};
use crate::record::key::Kind;
use crate::record::meta::{self as records, Node, NodeRef, NodeState, Partition, SetNodeState};

/// The refusal for a node id that belongs to another incarnation. The same peer address suggests a wiped data
/// directory, and a different address a second node that reuses the id.
fn other_incarnation(existing: &Node, request: &Node) -> Refusal {
    let id = existing.id;
    let text = if request.peer_address == existing.peer_address {
        format!("node id {id} belongs to another incarnation: the data directory of node {id} was wiped")
    } else {
        format!(
            "node id {id} belongs to another incarnation, at {}: it is reused by {}",
            existing.peer_address, request.peer_address
        )
    };
    refusal(RefusalKind::AlreadyExists, text)
}

impl Edit<'_, '_> {
    pub(super) fn admit(&mut self, request: &Node) -> Result<CommandResult, CommandError> {
        if request.incarnation == 0 || request.id > u64::from(u32::MAX) {
            return Err(refusal(
                RefusalKind::Invalid,
                "a node without incarnation, or with too large an id",
            )
            .into());
        }
        self.check_version(request)?;
        let nodes = records::nodes(&self.context.overlay)?;
        if let Some(existing) = nodes.iter().find(|node| node.incarnation == request.incarnation) {
            return self.readmit(existing, request);
        }
        if let Some(other) = nodes.iter().find(|node| node.id == request.id) {
            return Err(match other.state() {
                NodeState::Removed => refusal(RefusalKind::Stale, format!("node {} was removed", other.id)),
                NodeState::Active | NodeState::Draining => other_incarnation(other, request),
            }
            .into());
        }
        let members = nodes
            .iter()
            .filter(|node| node.state() != NodeState::Removed)
            .count();
        if members >= limits::NODES {
            let text = format!("the cluster has {} nodes, the limit", limits::NODES);
            return Err(refusal(RefusalKind::LimitReached, text).into());
        }
        let id = if request.id == 0 {
            self.cluster.next_node
        } else {
            request.id
        };
        self.cluster.next_node = self.cluster.next_node.max(id.saturating_add(1));
        self.put(
            Kind::Node,
            id,
            &Node {
                id,
                state: NodeState::Active as i32,
                ..request.clone()
            },
        )?;
        self.join_meta(id)?;
        self.changed();
        Ok(CommandResult::Allocated(Allocated { id, generation: 1 }))
    }

    /// Readmits a known node, which missed the reply to its first admission or has changed its addresses.
    fn readmit(&mut self, existing: &Node, request: &Node) -> Result<CommandResult, CommandError> {
        if existing.state() == NodeState::Removed {
            return Err(refusal(RefusalKind::Stale, format!("node {} was removed", existing.id)).into());
        }
        if request.id != 0 && request.id != existing.id {
            let text = format!("this data directory is node {}, not {}", existing.id, request.id);
            return Err(refusal_with_detail(RefusalKind::AlreadyExists, text, existing.id as i64).into());
        }
        let boots = existing.boots.max(request.boots);
        let node = Node {
            id: existing.id,
            state: existing.state,
            zone: existing.zone.clone(),
            presence: existing.presence,
            boots,
            ..request.clone()
        };
        if node != *existing {
            self.put(Kind::Node, node.id, &node)?;
            self.changed();
        }
        Ok(CommandResult::Allocated(Allocated {
            id: existing.id,
            generation: 1,
        }))
    }

    /// Gives a node a replica of the meta partition: one of the first three voters, and otherwise a learner. Further voters
    /// depend on the zones, so the planner chooses them.
    fn join_meta(&mut self, node: u64) -> Result<(), CommandError> {
        let mut partition = self.partition(0)?;
        let voters = partition.replicas.iter().filter(|replica| replica.voter).count();
        let replica = self.new_replica(node, voters < limits::REPLICATION_FACTOR, false);
        partition.replicas.push(replica);
        self.put_partition(partition)?;
        Ok(())
    }

    pub(super) fn started(&mut self, request: &Node) -> Result<CommandResult, CommandError> {
        let existing = self.node(request.id)?;
        if existing.incarnation != request.incarnation {
            return Err(other_incarnation(&existing, request).into());
        }
        if request.boots < existing.boots {
            let text = format!(
                "node {} was started {} times, this copy {}",
                existing.id, existing.boots, request.boots
            );
            return Err(refusal_with_detail(RefusalKind::Stale, text, existing.boots as i64).into());
        }
        self.check_version(request)?;
        let mut node = Node {
            state: existing.state,
            zone: existing.zone.clone(),
            presence: existing.presence,
            ..request.clone()
        };
        if node.name.is_empty() {
            node.name.clone_from(&existing.name);
        }
        if node != existing {
            self.put(Kind::Node, node.id, &node)?;
            self.changed();
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn set_state(&mut self, request: &SetNodeState) -> Result<CommandResult, CommandError> {
        self.node(request.node)?;
        match request.state() {
            NodeState::Active | NodeState::Draining => {}
            NodeState::Removed => {
                return Err(refusal(RefusalKind::Invalid, "a node is removed by its own command").into());
            }
        }
        self.edit_node(request.node, |node| node.set_state(request.state()))
    }

    /// Changes the record of a node that has not been removed.
    pub(super) fn edit_node(
        &mut self,
        id: u64,
        edit: impl FnOnce(&mut Node),
    ) -> Result<CommandResult, CommandError> {
        let existing = self.node(id)?;
        let mut node = existing.clone();
        edit(&mut node);
        if node != existing {
            self.put(Kind::Node, id, &node)?;
            self.changed();
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    /// The node's replicas stay in the map, so that each is replaced before it leaves its group.
    pub(super) fn remove_destroyed_node(&mut self, request: &NodeRef) -> Result<CommandResult, CommandError> {
        let existing = records::node(&self.context.overlay, request.node)?;
        if existing.is_some_and(|node| node.state() == NodeState::Removed) {
            return Ok(CommandResult::Empty(Empty {}));
        }
        self.edit_node(request.node, |node| node.set_state(NodeState::Removed))
    }

    pub(super) fn remove_node(&mut self, request: &NodeRef) -> Result<CommandResult, CommandError> {
        let existing = records::node(&self.context.overlay, request.node)?;
        if existing.is_some_and(|node| node.state() == NodeState::Removed) {
            return Ok(CommandResult::Empty(Empty {}));
        }
        let mut node = self.node(request.node)?;
        let partitions = records::partitions(&self.context.overlay)?;
        let holds = |partition: &&Partition| partition.replicas.iter().any(|replica| replica.node == node.id);
        if let Some(partition) = partitions.iter().find(holds) {
            let text = format!(
                "node {} still holds a replica of partition {}",
                node.id, partition.id
            );
            return Err(refusal_with_detail(RefusalKind::Stale, text, i64::from(partition.id)).into());
        }
        node.set_state(NodeState::Removed);
        self.put(Kind::Node, node.id, &node)?;
        self.changed();
        Ok(CommandResult::Empty(Empty {}))
    }
}
