//! Splits and merges partitions, moves namespaces, and cancels some of those moves.

use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use proto::v1::move_slots_request::Operation;
use tonic::Status;
use types::Slot;

use crate::client::{Client, REQUEST_TIMEOUT};

/// Number of partitions beyond which none is created.
const MAX_PARTITIONS: usize = 6;

/// Starts moves until the run ends. They proceed in the background.
pub(super) async fn run(client: &Client) {
    while client.is_running() {
        // Errors are ignored: the next iteration tries again.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, move_once(client)).await;
        client.pause(50, 800).await;
    }
}

async fn move_once(client: &Client) -> Result<(), Status> {
    let mut cluster = ClusterClient::new(client.channel(client.any_node()));
    let listed = cluster
        .list_partitions(v1::ListPartitionsRequest::default())
        .await?;
    let mut partitions = listed.into_inner().partitions;
    partitions.retain(|partition| partition.id != 0);
    let Some(operation) = choose(client, &partitions) else {
        return Ok(());
    };
    let request = v1::MoveSlotsRequest {
        operation: Some(operation),
        ..Default::default()
    };
    let id = cluster.move_slots(request).await?.into_inner().id;
    if client.once_in(6) {
        client.pause(0, 200).await;
        let request = v1::CancelSlotMoveRequest { id, session: None };
        cluster.cancel_slot_move(request).await?;
    }
    Ok(())
}

fn pick<'a, T>(client: &Client, items: &'a [T]) -> Option<&'a T> {
    items.get(client.below(items.len().max(1) as u64) as usize)
}

/// The namespace of the `snapshots` workload never moves, because its checker compares revisions with the log indexes of
/// one partition.
fn is_pinned(name: &str) -> bool {
    Slot::of_namespace(name) == Slot::of_namespace(crate::snapshots::NAME)
}

fn choose(client: &Client, partitions: &[v1::Partition]) -> Option<Operation> {
    let in_use: Vec<_> = partitions
        .iter()
        .filter(|partition| !partition.namespaces.is_empty())
        .collect();
    let source = pick(client, &in_use)?;
    let partition = source.id;
    let other = Some(pick(client, partitions)?.id).filter(|id| *id != partition);
    if other.is_none() && partitions.len() >= MAX_PARTITIONS {
        return None;
    }
    if !source.namespaces.iter().any(|name| is_pinned(name)) && client.once_in(3) {
        return Some(match other {
            Some(into) => Operation::Merge(v1::MergePartition { partition, into }),
            None => Operation::Split(v1::SplitPartition { partition }),
        });
    }
    let name = pick(client, &source.namespaces).filter(|name| !is_pinned(name))?;
    Some(Operation::Namespace(v1::MoveNamespace {
        name: name.clone(),
        to: other,
    }))
}
