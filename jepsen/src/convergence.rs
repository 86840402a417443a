//! Convergence and consistency checks. A cluster has converged when every controller reports that each
//! partition has a leader, enough voters that are caught up, and no replica on a node that is gone. It is
//! consistent when replicas at the same log index hold the same state.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use env::Clock;
use serde_json::Value;
use testkit::Wait;
use types::limits::REPLACE_AFTER_MS;

use crate::cluster::Cluster;

/// Maximum lag, in log entries, of a replica that counts as caught up while clients keep writing.
const MAX_LAG_ENTRIES: u64 = 50;
/// Interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Gives a new cluster the replication settings of its shape, and waits for convergence.
pub async fn form(cluster: &mut Cluster, clock: &dyn Clock, limit: Duration) -> Result<()> {
    let shape = cluster.shape;
    if shape.survives_two() || shape.replace_after_ms != REPLACE_AFTER_MS {
        let operator = cluster.operator()?;
        let voters = Some(shape.voters as u32);
        let set = async || {
            operator
                .set_replication(voters, Some(shape.replace_after_ms))
                .await
        };
        let outcome = Wait::up_to(limit).every(POLL_INTERVAL).retry(set).await;
        outcome.context("cannot set the cluster's replication")?;
    }
    let formed = wait(cluster, clock, limit).await;
    formed.map_err(|reason| anyhow!("the cluster did not form: {reason}"))
}

/// Waits for convergence. On timeout, returns the unmet condition.
pub async fn wait(cluster: &mut Cluster, clock: &dyn Clock, limit: Duration) -> Result<(), String> {
    let mut last_report = clock.now();
    let check = async || {
        cluster.undrain();
        let Some(missing) = missing(cluster) else {
            return Ok(());
        };
        if clock.now() >= last_report + PROGRESS_INTERVAL {
            last_report = clock.now();
            eprintln!("jepsen: waiting for convergence: {missing}");
        }
        Err(missing)
    };
    Wait::up_to(limit).every(POLL_INTERVAL).retry(check).await
}

/// Describes the first unmet condition, or returns `None` if the cluster has converged.
fn missing(cluster: &Cluster) -> Option<String> {
    check(cluster).err().map(|error| format!("{error:#}"))
}

/// Fails with the first unmet condition unless the cluster has converged.
pub fn check(cluster: &Cluster) -> Result<()> {
    ensure!(
        cluster.drained.is_empty(),
        "cannot undrain nodes {:?}",
        cluster.drained
    );
    for (node, removal) in &cluster.removals {
        ensure!(
            removal.is_finished(),
            "node {node} has lost its data, but has not been removed yet"
        );
    }
    for (at, controller) in cluster.controllers.iter().enumerate() {
        ensure!(controller.is_active(), "node {} is not running", controller.id);
        let listed = cluster.run_cli(at, &["partitions", "list"])?;
        let moves = cluster.run_cli(at, &["partitions", "moves"])?["moves"].take();
        let moves = moves.as_array().context("no moves in the response")?;
        let active = moves.iter().find(|entry| entry["ended_wall_ms"] == 0);
        ensure!(active.is_none(), "a move of slots has not ended: {active:?}");
        let has_moved = !moves.is_empty();
        check_partitions(cluster, &listed, has_moved)
            .with_context(|| format!("according to node {}", controller.id))?;
    }
    Ok(())
}

fn check_partitions(cluster: &Cluster, listed: &Value, has_moved: bool) -> Result<()> {
    let partitions = listed["partitions"]
        .as_array()
        .context("no partitions in the response")?;
    ensure!(
        has_moved || partitions.len() > cluster.partitions as usize,
        "only {} partitions are listed",
        partitions.len()
    );
    for partition in partitions {
        let id = &partition["id"];
        ensure!(
            partition["leader_node"].as_u64() > Some(0),
            "partition {id} has no leader"
        );
        let replicas = partition["replicas"]
            .as_array()
            .context("no replicas in the response")?;
        for node in replicas.iter().map(|replica| &replica["node"]) {
            let exists = cluster
                .controllers
                .iter()
                .any(|controller| *node == controller.node);
            ensure!(
                exists,
                "partition {id} has a replica on node {node}, which is gone"
            );
        }
        let required = cluster
            .shape
            .voters_of(id.as_u64().context("a partition has no id")?);
        let voting = replicas.iter().filter(|replica| {
            let behind = replica["lag"].as_u64().unwrap_or(0) > MAX_LAG_ENTRIES;
            !behind && (replica["role"] == "leader" || replica["role"] == "follower")
        });
        let voting = voting.count() as u64;
        ensure!(
            voting >= required,
            "partition {id} has {voting} of {required} caught-up voters"
        );
    }
    Ok(())
}

/// Fails if the replicas of any partition differ, or if a replica was quarantined for differing earlier.
pub fn check_consistency(cluster: &Cluster) -> Result<()> {
    for controller in &cluster.controllers {
        let quarantine = controller.disk.data().join("quarantine");
        let quarantined = std::fs::read_dir(&quarantine).map_or(0, |quarantined| quarantined.count());
        ensure!(
            quarantined == 0,
            "a replica diverged and was quarantined: {}",
            quarantine.display()
        );
    }
    let response = cluster.run_cli(0, &["partitions", "check"])?;
    ensure!(response["equal"] == true, "replicas differ: {response}");
    Ok(())
}
