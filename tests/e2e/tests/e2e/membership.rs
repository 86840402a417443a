//! Membership changes under load: adding, draining and removing nodes, and moving leaders.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::load::{Load, assert_present};
use e2e::{Cluster, until};
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The number of replicas on node `id`, excluding partition 0, which every node holds.
fn replicas_of(cluster: &Cluster, id: u64) -> Result<usize> {
    let list = cluster.json(0, &["partitions", "list"])?;
    let all = list["partitions"].as_array().context("no partitions")?;
    Ok(all
        .iter()
        .filter(|p| p["id"] != 0)
        .filter(|p| {
            p["replicas"]
                .as_array()
                .is_some_and(|r| r.iter().any(|r| r["node"] == id))
        })
        .count())
}

/// Checks the result of a drain through node 1. The cluster map must be up to date immediately, but the Raft
/// groups remove their members afterwards.
async fn assert_drained(cluster: &Cluster, id: u64) -> Result<()> {
    let list = cluster.json(0, &["nodes", "list"])?;
    let node = &list["nodes"][id as usize - 1];
    // The node keeps its replica of partition 0.
    ensure!(
        node["id"] == id && node["replicas"].as_u64().is_some_and(|replicas| replicas <= 1),
        "node {id} still holds replicas: {list}"
    );
    until("the node has left its Raft groups", TIMEOUT, || async {
        Ok((replicas_of(cluster, id)? == 0).then_some(()))
    })
    .await
}

async fn wait_node_4(cluster: &Cluster) -> Result<()> {
    until("node 4 is a member", TIMEOUT, || async {
        let list = cluster.json(0, &["nodes", "list"])?;
        Ok(list["nodes"]
            .as_array()
            .is_some_and(|n| n.iter().any(|n| n["id"] == 4))
            .then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn node_is_added_drained_and_removed_under_load() -> Result<()> {
    let mut cluster = Cluster::start(3, 4).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(200, TIMEOUT).await?;
    let fourth = cluster.add_node()?;
    wait_node_4(&cluster).await?;
    cluster.holdfast(0, &["nodes", "drain", "3"])?;
    until("node 3 holds no replicas", TIMEOUT, || async {
        Ok((replicas_of(&cluster, 3)? == 0).then_some(()))
    })
    .await?;
    ensure!(replicas_of(&cluster, 4)? > 0, "no replica moved to node 4");
    load.progress(200, TIMEOUT).await?;
    cluster.stop(2).await?;
    cluster.holdfast(0, &["nodes", "remove", "3"])?;
    load.progress(200, TIMEOUT).await?;
    let acknowledged = load.finish().await?;
    for position in [0, 1, fourth] {
        assert_present(&cluster.nodes[position].client, &acknowledged).await?;
    }
    cluster.assert_replicas_equal().await?;

    // A removed node must not be able to rejoin.
    cluster.start_node(2)?;
    let status = cluster.wait_exit(2, TIMEOUT).await?;
    let text = std::fs::read_to_string(cluster.log_path(2))?;
    ensure!(
        status != Some(0) && text.contains("removed"),
        "a removed node came back: {status:?}\n{text}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn undrained_node_receives_replicas_again() -> Result<()> {
    let mut cluster = Cluster::start(3, 4).await?;
    cluster.add_node()?;
    wait_node_4(&cluster).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(200, TIMEOUT).await?;
    cluster.holdfast(0, &["nodes", "drain", "3"])?;
    assert_drained(&cluster, 3).await?;
    load.progress(200, TIMEOUT).await?;
    cluster.holdfast(1, &["nodes", "undrain", "3"])?;
    until("node 3 holds its share again", TIMEOUT, || async {
        Ok((replicas_of(&cluster, 3)? == 3).then_some(()))
    })
    .await?;
    load.progress(200, TIMEOUT).await?;
    let acknowledged = load.finish().await?;
    for position in 0..4 {
        assert_present(&cluster.nodes[position].client, &acknowledged).await?;
    }
    cluster.assert_replicas_equal().await
}

/// Drains and removes node 3, which is down, and checks that the remaining nodes have every acknowledged
/// write.
async fn remove_node_3(cluster: &Cluster, load: Load, left: &[usize]) -> Result<()> {
    load.progress(200, TIMEOUT).await?;
    cluster.holdfast(0, &["nodes", "drain", "3"])?;
    assert_drained(cluster, 3).await?;
    ensure!(replicas_of(cluster, 4)? > 0, "no replica moved to node 4");
    cluster.holdfast(1, &["nodes", "remove", "3"])?;
    load.progress(200, TIMEOUT).await?;
    let acknowledged = load.finish().await?;
    for position in left {
        assert_present(&cluster.nodes[*position].client, &acknowledged).await?;
    }
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_node_is_drained_and_removed() -> Result<()> {
    let mut cluster = Cluster::start(3, 4).await?;
    cluster.add_node()?;
    wait_node_4(&cluster).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(200, TIMEOUT).await?;
    cluster.kill(2)?;
    remove_node_3(&cluster, load, &[0, 1, 3]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_rejoins_under_a_new_id_and_the_old_one_is_removed() -> Result<()> {
    let mut cluster = Cluster::start(3, 4).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(200, TIMEOUT).await?;
    cluster.kill(2)?;
    std::fs::remove_dir_all(&cluster.nodes[2].data)?;
    // Restarts at the same addresses, with an empty disk and without requesting an id.
    cluster.start_node(2)?;
    wait_node_4(&cluster).await?;
    remove_node_3(&cluster, load, &[0, 1, 2]).await
}

/// Drains node 2 while node 3 is down. The drain must wait until `undo` has run, because every partition
/// would lose its quorum without both nodes.
async fn drain_node_2_without_node_3(undo: impl AsyncFnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    let mut cluster = Cluster::start(3, 4).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(200, TIMEOUT).await?;
    // Stops writing, so that node 3's replicas are fully caught up when it is killed.
    let mut acknowledged = load.finish().await?;
    cluster.kill(2)?;
    let started = Instant::now();
    let mut drain = cluster
        .command(0, &["nodes", "drain", "2"])?
        .stderr(Stdio::piped())
        .spawn()?;
    let stderr = BufReader::new(drain.stderr.take().context("no stderr")?);
    let mut stderr = stderr.lines().inspect(|line| eprintln!("drain: {line:?}"));
    let named = stderr.find(|line| {
        line.as_ref()
            .is_ok_and(|line| line.contains("node 3 is unreachable"))
    });
    ensure!(named.is_some(), "the drain did not say what it is waiting for");
    ensure!(
        started.elapsed() < TIMEOUT / 2,
        "the drain reported the blocker too late"
    );
    ensure!(replicas_of(&cluster, 2)? == 4, "node 2 was drained");
    let live = cluster.endpoints()[..2].to_vec();
    let load = Load::start(live.clone(), 6);
    load.progress(200, TIMEOUT).await?;

    undo(&mut cluster).await?;
    stderr.for_each(drop);
    ensure!(drain.wait()?.success(), "the drain failed");
    assert_drained(&cluster, 2).await?;
    acknowledged.extend(load.finish().await?);
    let load = Load::start(live, 6);
    load.progress(200, TIMEOUT).await?;
    acknowledged.extend(load.finish().await?);
    assert_present(&cluster.nodes[0].client, &acknowledged).await?;
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_for_a_dead_node_and_reports_it() -> Result<()> {
    drain_node_2_without_node_3(async |cluster| cluster.start_node(2)).await
}

/// This leaves one replica of each partition, and each keeps a live majority throughout.
#[tokio::test(flavor = "multi_thread")]
async fn dead_node_is_drained_before_a_live_one() -> Result<()> {
    drain_node_2_without_node_3(async |cluster| {
        cluster.holdfast(0, &["nodes", "drain", "3"])?;
        cluster.holdfast(0, &["nodes", "remove", "3"])?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_spread_and_can_be_moved() -> Result<()> {
    let cluster = Cluster::start(3, 6).await?;
    until("every node leads a partition", TIMEOUT, || async {
        let list = cluster.json(0, &["partitions", "list"])?;
        let all = list["partitions"].as_array().context("no partitions")?;
        let led = |node: u64| all.iter().any(|p| p["leader_node"] == node);
        Ok((1..=3).all(led).then_some(()))
    })
    .await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    for node in ["1", "2", "3"] {
        until("the target has caught up and takes over", TIMEOUT, || async {
            cluster
                .holdfast(1, &["partitions", "transfer", "1", "--to", node])
                .map(Some)
        })
        .await?;
        until("the leader has moved", TIMEOUT, || async {
            let list = cluster.json(2, &["partitions", "show", "1"])?;
            Ok(list
                .to_string()
                .contains(&format!("\"leader_node\":{node}"))
                .then_some(()))
        })
        .await?;
    }
    cluster.holdfast(0, &["partitions", "thaw"])?;
    cluster.holdfast(0, &["partitions", "balance", "--dry-run"])?;
    Ok(())
}

/// Node 4 joins and becomes the meta leader while node 3 is paused. Node 3 must then accept the new cluster
/// map from a node that is not in its old one.
#[tokio::test(flavor = "multi_thread")]
async fn paused_node_accepts_a_leader_that_joined_during_the_pause() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    // Node 3 must not lead when it is paused, and the leader it remembers will be out of date.
    transfer_meta(&cluster, "1").await?;
    cluster.signal(2, libc::SIGSTOP)?;
    cluster.add_node()?;
    wait_node_4(&cluster).await?;
    // The meta partition has three voters, so node 4 replaces node 2.
    cluster.holdfast(0, &["nodes", "drain", "2", "--detach"])?;
    transfer_meta(&cluster, "4").await?;
    cluster.signal(2, libc::SIGCONT)?;
    until("node 3 knows node 4", TIMEOUT, || async {
        let list = cluster.json(2, &["nodes", "list"])?;
        let nodes = list["nodes"].as_array().context("no nodes")?;
        Ok(nodes.iter().any(|node| node["id"] == 4).then_some(()))
    })
    .await?;
    cluster.assert_replicas_equal().await
}

async fn transfer_meta(cluster: &Cluster, node: &str) -> Result<()> {
    until("the target leads the meta partition", TIMEOUT, || async {
        // Fails while the target is lagging or not yet a voter.
        let _ = cluster.holdfast(0, &["partitions", "transfer", "0", "--to", node]);
        let list = cluster.json(0, &["partitions", "show", "0"])?;
        Ok(list
            .to_string()
            .contains(&format!("\"leader_node\":{node}"))
            .then_some(()))
    })
    .await
}

/// The meta leader is killed and restarts at a different address. Its own vote names no leader to follow, the
/// new leader dials the old address, and its own map has the old address too.
#[tokio::test(flavor = "multi_thread")]
async fn node_rejoins_at_a_new_address() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    transfer_meta(&cluster, "3").await?;
    cluster.kill(2)?;
    let spare = cluster.allocate_node();
    cluster.nodes[2].peer = cluster.nodes[spare].peer.clone();
    cluster.nodes.truncate(spare);
    cluster.start_node(2)?;
    cluster.wait_ready(3).await?;
    until("the cluster map has the new address", TIMEOUT, || async {
        let nodes = cluster.json(0, &["nodes"])?;
        ensure!(nodes.to_string().contains(&cluster.nodes[2].peer), "{nodes}");
        Ok(Some(()))
    })
    .await?;
    cluster.retrying_client(2).await?.put("k", "v", None).await?;
    cluster.assert_replicas_equal().await
}
