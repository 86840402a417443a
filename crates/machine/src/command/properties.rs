//! What a node must know about a command before it proposes it.

use types::ClusterVersion;
use types::epoch::CLUSTER_VERSION_OLDEST;

use super::{Body, Command, Operation, RestoreStep, TransferStep, TxnRequest};
use crate::extension::Machine;
use crate::record::meta::{Change, MoveChange};

/// From this version on, a namespace can have a client port and be restored in place.
const TENANTS_VERSION: ClusterVersion = ClusterVersion(16);

/// How a command must be proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Properties {
    /// The lowest cluster version at which the command may be proposed. Below it, some node may not know the command
    /// and would stop, or would drop one of its fields. The proposer must check this, because by apply time it is too
    /// late.
    pub min_cluster_version: ClusterVersion,
    /// Whether the command is proposed ahead of queued writes, so that overload does not make leases expire.
    pub is_urgent: bool,
    /// Whether applying the command twice is harmless, so that it can be retried after an unknown outcome.
    pub is_idempotent: bool,
    /// Whether the command may add data, and so is rejected when the disk is nearly full.
    pub adds_data: bool,
}

impl Machine {
    /// Classifies a command, or returns `None` if its kind is unknown. An unknown command must never be proposed,
    /// because every replica would stop when applying it.
    pub fn properties(self, command: &Command) -> Option<Properties> {
        let decoded = self.decode(command)?;
        Some(match &decoded.extended {
            Some(extended) => extended.properties(),
            None => core_properties(decoded.body),
        })
    }
}

fn core_properties(body: &Body) -> Properties {
    let is_renewal = matches!(body, Body::LeaseKeepAlive(_) | Body::LeaseRenew(_));
    let is_maintenance = matches!(
        body,
        Body::CompactStep(_)
            | Body::Tick(_)
            | Body::Restore(_)
            | Body::NamespaceDelete(_)
            | Body::Transfer(_)
    );
    Properties {
        min_cluster_version: min_cluster_version(body),
        is_urgent: is_renewal || is_cutover(body) || matches!(body, Body::LeaseExpire(_) | Body::Tick(_)),
        is_idempotent: is_renewal || is_maintenance || is_cutover(body),
        adds_data: adds_data(body),
    }
}

fn min_cluster_version(body: &Body) -> ClusterVersion {
    match body {
        Body::Restore(restore) if matches!(restore.step, Some(RestoreStep::Erase(_))) => TENANTS_VERSION,
        Body::Meta(meta) if matches!(meta.change, Some(Change::SetClientPort(_))) => TENANTS_VERSION,
        _ => CLUSTER_VERSION_OLDEST,
    }
}

/// Whether the requests of frozen slots wait for this step of a move.
fn is_cutover(body: &Body) -> bool {
    match body {
        Body::Transfer(transfer) => matches!(
            transfer.step,
            Some(TransferStep::Freeze(_) | TransferStep::Verify(_) | TransferStep::Settle(_))
        ),
        Body::Meta(meta) => matches!(&meta.change, Some(Change::Moves(moves))
            if matches!(moves.change, Some(MoveChange::Commit(_) | MoveChange::Abort(_)))),
        _ => false,
    }
}

/// Opening a session does not count. Sessions are small and few, and an operator needs one to free up space, for
/// example to retain fewer snapshots or drain a node.
fn adds_data(body: &Body) -> bool {
    match body {
        Body::Put(_) | Body::LeaseGrant(_) => true,
        Body::Txn(request) => has_put(request),
        Body::Restore(request) => matches!(request.step, Some(RestoreStep::Fill(_))),
        Body::Transfer(transfer) => matches!(transfer.step, Some(TransferStep::Fill(_))),
        _ => false,
    }
}

fn has_put(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    operations.any(|op| match &op.operation {
        Some(Operation::Put(_)) => true,
        Some(Operation::Txn(nested)) => has_put(nested),
        Some(Operation::Range(_) | Operation::DeleteRange(_)) | None => false,
    })
}

#[cfg(test)]
mod tests;
