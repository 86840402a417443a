//! Moves leaders and replicas between nodes, as a controller's reconcilers do: add a learner, change the
//! voters, remove the former voter from the group, and then delete it from its node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raft::{MembershipError, Replica};
use tokio::time::sleep;
use types::{NodeId, PartitionId, ReplicaId};
use workload::Client;

use super::cluster::{Members, is_transient};

/// The delay before retrying a transient failure.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Bootstraps a partition on node `first` and adds voters on the following nodes. No faults are injected
/// during this.
pub async fn bootstrap(members: Arc<Members>, partition: PartitionId, first: usize) {
    let node = loop {
        match members.all[first].running() {
            Some((node, _)) => break node,
            None => sleep(RETRY_DELAY).await,
        }
    };
    let id = members.next_replica();
    while node.bootstrap(partition, id).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
    let others = members.voters - 1;
    for step in 1..=others {
        let at = (first + step) % members.all.len();
        while add(&members, partition, at, None).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns the partition's leader, or a `NotLeader` error.
fn current_leader(members: &Members, partition: PartitionId) -> Result<Replica, MembershipError> {
    let leader = members.leader(partition);
    leader.ok_or(MembershipError::NotLeader { leader: None })
}

/// Adds a replica on a node and promotes it to voter. The same change demotes `replaced`.
async fn add(
    members: &Members,
    partition: PartitionId,
    at: usize,
    replaced: Option<ReplicaId>,
) -> Result<(), MembershipError> {
    let leader = current_leader(members, partition)?;
    let status = leader.status();
    let node = NodeId(at as u64 + 1);
    let mut held = status.voters.iter().chain(&status.learners);
    let id = match held.find(|(_, holder)| *holder == node) {
        Some((id, _)) => *id,
        None => open(members, partition, at).await?,
    };
    leader.add_learner(id, node).await?;
    let mut voters: BTreeSet<ReplicaId> = leader.status().voters.iter().map(|(voter, _)| *voter).collect();
    if voters.insert(id) {
        voters.retain(|voter| Some(*voter) != replaced);
    }
    leader.set_voters(voters).await
}

/// Returns the node's open replica of the partition, or opens one with a new id.
async fn open(members: &Members, partition: PartitionId, at: usize) -> Result<ReplicaId, MembershipError> {
    let (node, _) = members.all[at].running().ok_or(MembershipError::Stopped)?;
    if let Some(open) = node.replica(partition) {
        return Ok(open.replica_id());
    }
    let id = members.next_replica();
    if node.open(partition, id).await.is_err() {
        // Anything left on disk belongs to no group, so it must never be opened.
        members.all[at].dropped.lock().insert(id);
        return Err(MembershipError::Stopped);
    }
    Ok(id)
}

/// Removes a replica from its group, and then from its node.
async fn drop_replica(
    members: &Members,
    leader: &Replica,
    removed: (ReplicaId, NodeId),
) -> Result<(), MembershipError> {
    let (id, node) = removed;
    let voters: BTreeSet<ReplicaId> = leader.status().voters.iter().map(|(voter, _)| *voter).collect();
    if voters.contains(&id) {
        let rest: BTreeSet<_> = voters.into_iter().filter(|voter| *voter != id).collect();
        leader.set_voters(rest).await?;
    }
    leader.remove_learner(id).await?;
    remove(members, leader.partition(), id, node).await;
    Ok(())
}

/// Deletes a replica that is no longer in its group. If that fails, it is retried when the node restarts or
/// at the end of the run.
async fn remove(members: &Members, partition: PartitionId, id: ReplicaId, node: NodeId) {
    let member = &members.all[node.0 as usize - 1];
    member.dropped.lock().insert(id);
    if let Some((node, _)) = member.running() {
        let _ = node.remove(partition, id).await;
    }
}

/// Performs random leadership transfers and membership changes until the client is stopped.
pub async fn run_moves(members: Arc<Members>, client: Client) {
    while client.is_running() {
        client.pause(5, 100).await;
        let partition = PartitionId(1 + client.below(u64::from(members.partitions)) as u32);
        // Errors are ignored: each change starts from the group's current state.
        let _ = move_once(&members, &client, partition).await;
    }
}

async fn move_once(
    members: &Members,
    client: &Client,
    partition: PartitionId,
) -> Result<(), MembershipError> {
    let leader = current_leader(members, partition)?;
    let status = leader.status();
    let at = client.below(members.all.len() as u64) as usize;
    let node = NodeId(at as u64 + 1);
    match client.below(5) {
        0 | 1 => {
            let voter = client.below(status.voters.len().max(1) as u64) as usize;
            let (to, _) = status.voters.get(voter).ok_or(MembershipError::Stopped)?;
            leader.transfer_leader(*to).await
        }
        2 => add(members, partition, at, None).await,
        3 => {
            let voter = status
                .voters
                .get(client.below(status.voters.len().max(1) as u64) as usize);
            let follower = voter.map(|(id, _)| *id).filter(|id| *id != leader.replica_id());
            add(members, partition, at, follower).await
        }
        _ => {
            let held = status.voters.iter().chain(&status.learners);
            let removed = held.copied().find(|(_, holder)| *holder == node);
            let spare = status.voters.len() >= members.voters;
            match removed.filter(|_| spare && status.voters.len() > 1) {
                // Like a controller, transfer leadership before removing the leader. Otherwise its pending
                // requests would get no response.
                Some((id, _)) if id == leader.replica_id() && client.context.fault_free => {
                    let target = status.voters.iter().find(|(voter, _)| *voter != id);
                    let (target, _) = target.ok_or(MembershipError::Stopped)?;
                    leader.transfer_leader(*target).await
                }
                Some(removed) => drop_replica(members, &leader, removed).await,
                None => Ok(()),
            }
        }
    }
}

/// Completes unfinished membership changes and removes leftover learners and orphaned replicas. All nodes
/// must be running, with no other changes in progress.
pub async fn clean_up(members: Arc<Members>) {
    for partition in (1..=members.partitions).map(PartitionId) {
        loop {
            match clean_up_step(&members, partition).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => assert!(
                    is_transient(&error),
                    "cannot clean up after replica moves: {error}"
                ),
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Performs one cleanup step on a partition. Returns true if nothing was left to do.
async fn clean_up_step(members: &Members, partition: PartitionId) -> Result<bool, MembershipError> {
    let leader = current_leader(members, partition)?;
    let status = leader.status();
    if status.is_joint {
        let voters = status.voters.iter().map(|(voter, _)| *voter).collect();
        leader.set_voters(voters).await?;
        return Ok(false);
    }
    if let Some(learner) = status.learners.first() {
        drop_replica(members, &leader, *learner).await?;
        return Ok(false);
    }
    // ReadIndex confirms the leadership, so the membership read next is current.
    let confirmed = leader.read_index(Duration::from_secs(1)).await;
    confirmed.map_err(|error| MembershipError::Unknown(error.to_string()))?;
    let voters = leader.status().voters;
    for at in 0..members.all.len() {
        let Some(open) = members.replica(at, partition) else {
            continue;
        };
        let id = open.replica_id();
        let node = NodeId(at as u64 + 1);
        if !voters.contains(&(id, node)) {
            drop(open);
            remove(members, partition, id, node).await;
            return Ok(false);
        }
    }
    Ok(true)
}
