//! The scenario for *Lineage*: the whole cluster returns from images of its disks, while its repository keeps later sets.
//!
//! Nobody asks for a new repository, so every snapshot must then be refused for that reason.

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
const MAX_ABANDONED_SETS: u64 = 2;

pub(super) fn run(scenario: &mut Scenario<'_>) -> Result<(), Violation> {
    for _ in 0..scenario.rng.between(0, 1) {
        take_own_set(scenario)?;
    }
    let images = scenario.restart_all(|world| NODES.map(|node| world.disk(node).copy()))?;
    for _ in 0..scenario.rng.between(1, MAX_ABANDONED_SETS) {
        take_own_set(scenario)?;
    }
    scenario.count("old-cluster");
    scenario.restart_all(|world| {
        for (node, image) in images.into_iter().enumerate() {
            world.disk(node).return_to(image);
        }
        world.abandon_history(None);
    })?;
    // A refusal must not wear off when the attempts have used up the abandoned numbers.
    for _ in 0..=MAX_ABANDONED_SETS {
        let node = *scenario.rng.pick(&NODES);
        scenario.write(node)?;
        if let Some(set) = retry_until_ok(scenario.world, "Lineage: a refusal", snapshot)? {
            let text = format!("Lineage: set {set} has succeeded beside the sets of an abandoned history");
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
