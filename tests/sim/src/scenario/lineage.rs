//! The scenario for *Lineage*: the whole cluster returns from images of its disks, while its repository keeps later sets.
//!
//! A snapshot must then be refused for that reason, or else restore what the cluster has written since.

use proto::v1;
use proto::v1::snapshots_client::SnapshotsClient;
use workload::Client;

use super::{NODES, Scenario};
use crate::fault::FaultTarget;
use crate::run::retry_until_ok;
use crate::survival::describe;
use crate::world::Violation;

/// How a refusal gives the reason.
const FORKED: &str = "another history";
/// The namespaces into which the attempts are restored. A refusal must not wear off.
const COPIES: [&str; 3] = ["first-copy", "second-copy", "third-copy"];

pub(super) fn run(scenario: &mut Scenario<'_>) -> Result<(), Violation> {
    for _ in 0..scenario.rng.between(0, 1) {
        take_own_set(scenario)?;
    }
    let images = scenario.restart_all(|world| NODES.map(|node| world.disk(node).copy()))?;
    for _ in 0..scenario.rng.between(1, 2) {
        take_own_set(scenario)?;
    }
    scenario.count("old-cluster");
    scenario.restart_all(|world| {
        for (node, image) in images.into_iter().enumerate() {
            world.disk(node).return_to(image);
        }
        world.abandon_history(None);
    })?;
    for (node, copy) in COPIES.into_iter().enumerate() {
        let key = scenario.write(node)?;
        let Some(set) = retry_until_ok(scenario.world, "Lineage: a set, or a refusal", snapshot)? else {
            continue;
        };
        let namespace = scenario.namespaces[0];
        retry_until_ok(scenario.world, "Lineage: a restore", move |client| {
            restore(client, set, namespace, copy)
        })?;
        if !scenario.read(node, copy, key)? {
            let text = format!("Lineage: set {set} has succeeded, but lacks the earlier write of key {key}");
            return Err(scenario.world.violation(text));
        }
    }
    Ok(())
}

/// Writes, and takes a set that must not be refused.
fn take_own_set(scenario: &mut Scenario<'_>) -> Result<(), Violation> {
    scenario.write(0)?;
    match retry_until_ok(scenario.world, "a set", snapshot)? {
        Some(_) => Ok(()),
        None => Err(scenario
            .world
            .violation("Lineage: the cluster's own history is refused".into())),
    }
}

/// Returns the number of a new set, or `None` if the repository is said to hold another history.
async fn snapshot(client: Client) -> Result<Option<u64>, String> {
    let job = async {
        let mut snapshots = SnapshotsClient::new(client.channel(client.any_node()));
        let created = snapshots.create(v1::CreateSnapshotRequest::default()).await;
        let mut updates = created.map_err(describe)?.into_inner();
        while let Some(job) = updates.message().await.map_err(describe)? {
            if job.state() == v1::SnapshotState::Done {
                return Ok(job.set);
            }
            if job.ended_ms != 0 {
                return Err(format!("{job:?}"));
            }
        }
        Err("the stream has ended before the job".to_owned())
    };
    match job.await {
        Err(text) if text.contains(FORKED) => Ok(None),
        outcome => outcome.map(Some),
    }
}

async fn restore(client: Client, set: u64, namespace: &str, copy: &str) -> Result<(), String> {
    let request = v1::RestoreNamespaceRequest {
        set,
        namespace: namespace.to_owned(),
        new_name: copy.to_owned(),
        ..v1::RestoreNamespaceRequest::default()
    };
    let mut snapshots = SnapshotsClient::new(client.channel(client.any_node()));
    let begun = snapshots.restore_namespace(request).await;
    let mut updates = begun.map_err(describe)?.into_inner();
    while let Some(update) = updates.message().await.map_err(describe)? {
        if update.state() == v1::RestoreState::Done {
            return Ok(());
        }
    }
    Err("the stream has ended before the restore".into())
}
