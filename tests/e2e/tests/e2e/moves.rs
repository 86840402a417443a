//! Moving, adding and removing replicas under load, including when the requester dies midway. No acknowledged
//! write is lost and all replicas stay equal.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::binary;
use e2e::load::{Load, assert_present};
use e2e::native::{client, transfer_leader};
use e2e::{Cluster, until};
use holdfast_client::{NodeId, PartitionId};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Three nodes that hold all replicas, and an empty fourth. The balancer is frozen.
async fn four_nodes(partitions: u32) -> Result<Cluster> {
    let mut cluster = Cluster::start(3, partitions).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    cluster.add_node()?;
    until("node 4 is a member", TIMEOUT, || async {
        Ok(replicas(&cluster, 0)?
            .iter()
            .any(|(node, _, role)| *node == 4 && role == "learner")
            .then_some(()))
    })
    .await?;
    Ok(cluster)
}

/// The node, id and role of each replica of a partition, sorted by node.
fn replicas(cluster: &Cluster, partition: u32) -> Result<Vec<(u64, u64, String)>> {
    let shown = cluster.json(0, &["partitions", "show", &partition.to_string()])?;
    let all = shown["replicas"].as_array().context("no replicas")?;
    let mut found: Vec<_> = all
        .iter()
        .map(|replica| {
            let number = |name: &str| replica[name].as_u64().unwrap_or(0);
            let role = replica["role"].as_str().unwrap_or("").to_owned();
            (number("node"), number("id"), role)
        })
        .collect();
    found.sort();
    Ok(found)
}

/// Waits until a partition has a leader, voters on exactly these nodes and no other replicas.
async fn wait_voters(cluster: &Cluster, partition: u32, nodes: &[u64]) -> Result<()> {
    let what = format!("partition {partition} is on nodes {nodes:?}");
    until(&what, TIMEOUT, || async {
        let found = replicas(cluster, partition)?;
        let on: Vec<u64> = found.iter().map(|(node, _, _)| *node).collect();
        let vote = found
            .iter()
            .all(|(_, _, role)| role == "leader" || role == "follower");
        // Without a leader, learners are listed as followers.
        let has_leader = found.iter().any(|(_, _, role)| role == "leader");
        ensure!(on == nodes && vote && has_leader, "{found:?}");
        Ok(Some(()))
    })
    .await
}

/// Waits until partition 1 has a leader, and returns its node and replica id. None is listed during an election,
/// or if the leader is slow to report.
async fn wait_leader(cluster: &Cluster) -> Result<(u64, u64)> {
    until("the partition has a leader", TIMEOUT, || async {
        let found = replicas(cluster, 1)?;
        let leader = found.iter().find(|(_, _, role)| role == "leader");
        Ok(leader.map(|(node, id, _)| (*node, *id)))
    })
    .await
}

/// Stops the load, checks that every node has every acknowledged write, and compares the replicas.
async fn assert_nothing_lost(cluster: &Cluster, load: Load) -> Result<()> {
    let acknowledged = load.finish().await?;
    ensure!(!acknowledged.is_empty(), "the load wrote nothing");
    for position in 0..cluster.nodes.len() {
        assert_present(&cluster.nodes[position].client, &acknowledged).await?;
    }
    cluster.assert_replicas_equal().await
}

/// Starts `holdfast partition move` for partition 1 in the background, against one node.
fn spawn_move(cluster: &Cluster, position: usize, from: &str, to: &str) -> Result<Child> {
    let child = Command::new(binary()?)
        .args(["--endpoints", &cluster.nodes[position].client])
        .args(["partitions", "move", "1", "--from", from, "--to", to])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(child)
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_moved_under_load() -> Result<()> {
    let cluster = four_nodes(2).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(200, TIMEOUT).await?;
    for (partition, from) in [("1", "1"), ("2", "3")] {
        let step = ["partitions", "move", partition, "--from", from, "--to", "4"];
        cluster.holdfast(1, &step)?;
        load.progress(200, TIMEOUT).await?;
        // Repeating a completed move succeeds.
        cluster.holdfast(0, &step)?;
    }
    wait_voters(&cluster, 1, &[2, 3, 4]).await?;
    wait_voters(&cluster, 2, &[1, 2, 4]).await?;
    // Moves back, so that node 1 holds the partition again under a new replica id.
    cluster.holdfast(3, &["partitions", "move", "1", "--from", "4", "--to", "1"])?;
    wait_voters(&cluster, 1, &[1, 2, 3]).await?;
    load.progress(200, TIMEOUT).await?;
    assert_nothing_lost(&cluster, load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn move_survives_the_death_of_its_client_and_serving_node() -> Result<()> {
    let mut cluster = four_nodes(2).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(200, TIMEOUT).await?;
    // The target is down, so the move cannot finish until it restarts.
    cluster.kill(3)?;
    let mut first_client = spawn_move(&cluster, 1, "1", "4")?;
    until("the move is in the cluster map", TIMEOUT, || async {
        let found = replicas(&cluster, 1)?;
        Ok(found.iter().any(|(node, _, _)| *node == 4).then_some(()))
    })
    .await?;
    first_client.kill()?;
    first_client.wait()?;
    cluster.kill(1)?;
    // A second client requests the same move and attaches to it.
    let mut second_client = spawn_move(&cluster, 0, "1", "4")?;
    cluster.start_node(1)?;
    load.progress(200, TIMEOUT).await?;
    ensure!(
        second_client.try_wait()?.is_none(),
        "the move finished while its target was down"
    );
    cluster.start_node(3)?;
    wait_voters(&cluster, 1, &[2, 3, 4]).await?;
    until("the second client exits", TIMEOUT, || {
        let ended = second_client.try_wait();
        async { Ok(ended?) }
    })
    .await
    .and_then(|status| {
        ensure!(status.success(), "the second client failed: {status}");
        Ok(())
    })?;
    load.progress(200, TIMEOUT).await?;
    assert_nothing_lost(&cluster, load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_is_added_and_promoted_and_the_leader_removed() -> Result<()> {
    let cluster = four_nodes(2).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(200, TIMEOUT).await?;
    cluster.holdfast(2, &["partitions", "add-replica", "1", "--node", "4", "--learner"])?;
    let learner = until("the learner is added", TIMEOUT, || async {
        let found = replicas(&cluster, 1)?;
        let learner = found
            .iter()
            .find(|(node, _, role)| *node == 4 && role == "learner");
        Ok(learner.map(|(_, id, _)| *id))
    })
    .await?;
    load.progress(200, TIMEOUT).await?;
    cluster.holdfast(
        1,
        &["partitions", "promote", "1", "--replica", &learner.to_string()],
    )?;
    wait_voters(&cluster, 1, &[1, 2, 3, 4]).await?;
    // Removes the leader's replica, which requires a leadership transfer first.
    let (node, id) = wait_leader(&cluster).await?;
    cluster.holdfast(
        0,
        &["partitions", "remove-replica", "1", "--replica", &id.to_string()],
    )?;
    let left: Vec<u64> = (1..=4).filter(|other| *other != node).collect();
    wait_voters(&cluster, 1, &left).await?;
    load.progress(200, TIMEOUT).await?;
    assert_nothing_lost(&cluster, load).await
}

/// Without writes, the dead node's replica always looks caught up, and it has the lowest id. Leadership must
/// still go to another node.
#[tokio::test(flavor = "multi_thread")]
async fn leader_replica_moves_while_another_node_is_dead() -> Result<()> {
    let mut cluster = four_nodes(1).await?;
    transfer_leader(&client(&cluster)?, PartitionId(1), NodeId(1)).await?;
    cluster.kill(1)?;
    cluster.holdfast(0, &["partitions", "move", "1", "--from", "1", "--to", "4"])?;
    let found = replicas(&cluster, 1)?;
    let on: Vec<u64> = found.iter().map(|(node, _, _)| *node).collect();
    ensure!(on == [2, 3, 4], "{found:?}");
    let (leader, _) = wait_leader(&cluster).await?;
    ensure!([3, 4].contains(&leader), "node {leader} leads");
    Ok(())
}
