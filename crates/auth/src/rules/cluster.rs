//! The rules of `holdfast.v1.Cluster`.

use proto::v1;
use proto::v1::move_slots_request::Operation;

use super::native::{change, reads};
use super::{Demand, Rule};
use crate::grants::Requirement;
use crate::permission::Resource::{Cluster, Namespaces};
use crate::permission::Verb::{Delete, Read, Write};
use crate::permission::{Permission, Verb, namespace_or_default};

pub(super) fn on_namespace(verb: Verb, name: &str, detail: &str) -> Demand {
    let target = format!("namespace {}{detail}", namespace_or_default(name));
    Demand::needs(Permission::within(verb, Namespaces, name), target)
}

fn replication(request: v1::SetReplicationRequest) -> Demand {
    let voters = request.voters.map(|voters| format!("voters = {voters}"));
    let time = request
        .replace_after_ms
        .map(|time_ms| format!("replace_after_ms = {time_ms}"));
    Demand::about(voters.into_iter().chain(time).collect::<Vec<_>>().join(", "))
}

fn move_slots(request: v1::MoveSlotsRequest) -> Demand {
    let target = match request.operation {
        Some(Operation::Split(split)) => format!("split partition {}", split.partition),
        Some(Operation::Merge(merge)) => format!("merge partition {} into {}", merge.partition, merge.into),
        Some(Operation::Namespace(moved)) => format!("namespace {}", moved.name),
        None => String::new(),
    };
    Demand::about(target).unaudited_if(request.dry_run)
}

pub(super) fn rules() -> Vec<Rule> {
    let mut rules = reads(
        Cluster,
        &["CheckConsistency", "ListSlotMoves", "GetAutoPartitioning"],
    );
    rules.extend(
        reads(Cluster, &["ListNodes", "ListPartitions"])
            .into_iter()
            .map(Rule::showing_health),
    );
    // Agents discover the controllers in the map.
    let read_map = || Requirement::PermissionOrAgent(Permission::everywhere(Read, Cluster));
    rules.extend([
        Rule {
            is_diagnostic: true,
            ..Rule::requiring("Status", Requirement::AnyRole).showing_health()
        },
        Rule::requiring("OpenSession", Requirement::AnyRole),
        Rule::requiring("GetMap", read_map()),
        Rule::requiring("WatchMap", read_map()).long_lived(),
        Rule::global("Balance", Write, Cluster)
            .audited_as(|r: v1::BalanceRequest| Demand::default().unaudited_if(r.dry_run)),
        change!("TransferLeader", TransferLeaderRequest, Write Cluster, |r| "partition {} to node {}", r.partition, r.node),
        change!("SetFrozen", SetFrozenRequest, Write Cluster, |r| "frozen = {}", r.frozen),
        change!("AddReplica", AddReplicaRequest, Write Cluster, |r| "partition {} on node {}", r.partition, r.node),
        change!("PromoteReplica", ReplicaRequest, Write Cluster, |r| "partition {}, replica {}", r.partition, r.replica),
        change!("RemoveReplica", ReplicaRequest, Write Cluster, |r| "partition {}, replica {}", r.partition, r.replica),
        change!("MoveReplica", MoveReplicaRequest, Write Cluster,
            |r| "partition {} from node {} to {}", r.partition, r.from_node, r.to_node)
        .with_progress(),
        Rule::global("MoveSlots", Write, Cluster).audited_as(move_slots),
        change!("CancelSlotMove", CancelSlotMoveRequest, Write Cluster, |r| "move {}", r.id),
        change!("SetAutoPartitioning", SetAutoPartitioningRequest, Write Cluster, |r| "enabled = {}", r.enabled),
        change!("DrainNode", NodeRequest, Write Cluster, |r| "node {}", r.node).with_progress(),
        change!("UndrainNode", NodeRequest, Write Cluster, |r| "node {}", r.node),
        change!("RemoveNode", NodeRequest, Write Cluster, |r| "node {}", r.node),
        change!("RemoveDestroyedNode", NodeRequest, Write Cluster, |r| "node {}", r.node),
        Rule::global("GetReplication", Read, Cluster),
        Rule::global("SetReplication", Write, Cluster).audited_as(replication),
        Rule::global("ListNamespaces", Read, Namespaces),
        Rule::by_request("PutNamespace", |r: v1::PutNamespaceRequest| {
            on_namespace(Write, &r.name, &format!(", quota {}", r.quota_bytes))
        })
        .audited(),
        change!("SetNamespacePort", SetNamespacePortRequest, Write Cluster,
            |r| "namespace {:.128}, port {}", r.name, r.client_port),
        Rule::by_request("DeleteNamespace", |r: v1::DeleteNamespaceRequest| on_namespace(Delete, &r.name, "")).audited(),
    ]);
    rules
}
