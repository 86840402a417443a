//! Node identity: wiped and copied data directories, reused ids and foreign clusters are each rejected with a
//! specific error.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::load::Load;
use e2e::{Cluster, until};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Exit code of a node that its peers reject.
const FATAL: i32 = 70;

/// Starts a node that must exit, and checks that its fatal error contains both parts of `expected`.
async fn assert_rejected(cluster: &mut Cluster, position: usize, expected: [&str; 2]) -> Result<()> {
    let before = cluster.log(position)?.len();
    cluster.start_node(position)?;
    let status = cluster.wait_exit(position, TIMEOUT).await?;
    let text = cluster.log_since(position, before)?;
    ensure!(status == Some(FATAL), "exit status {status:?}:\n{text}");
    let logged = text
        .lines()
        .any(|line| line.starts_with("holdfast: fatal: ") && expected.iter().all(|part| line.contains(part)));
    ensure!(logged, "does not say {expected:?}:\n{text}");
    Ok(())
}

/// Starts a node that has an empty directory and requests id 3. Returns its output after it is rejected.
fn rejected_as_node_3(cluster: &Cluster, position: usize) -> Result<String> {
    let mut command = cluster.serve_command(position)?;
    let out = command.args(["--node-id", "3"]).output().context("serve")?;
    let text = String::from_utf8_lossy(&out.stderr).to_string() + &String::from_utf8_lossy(&out.stdout);
    ensure!(out.status.code() == Some(1), "{}:\n{text}", out.status);
    Ok(text)
}

pub(crate) fn copy_directory(from: &std::path::Path, to: &std::path::Path) -> Result<()> {
    let status = std::process::Command::new("cp")
        .arg("-a")
        .arg(from)
        .arg(to)
        .status()?;
    ensure!(status.success(), "cp failed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_is_rejected_under_its_old_id() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    cluster.kill(2)?;
    std::fs::remove_dir_all(&cluster.nodes[2].data)?;
    let text = rejected_as_node_3(&cluster, 2)?;
    ensure!(
        text.contains("another incarnation: the data directory of node 3 was wiped"),
        "the error does not mention the wipe:\n{text}"
    );
    cluster
        .retrying_client(0)
        .await?
        .put("after", "served", None)
        .await?;
    let list = cluster.json(0, &["nodes", "list"])?;
    let nodes = list["nodes"].as_array().context("no nodes")?;
    ensure!(nodes.len() == 3, "the wiped node joined under a new id: {list}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_node_id_is_rejected() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    let fourth = cluster.allocate_node();
    let text = rejected_as_node_3(&cluster, fourth)?;
    let owner = &cluster.nodes[2].peer;
    let other = &cluster.nodes[fourth].peer;
    ensure!(
        text.contains(&format!(
            "another incarnation, at {owner}: it is reused by {other}"
        )),
        "the error does not name both addresses:\n{text}"
    );
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_directory_is_rejected_while_the_original_runs() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    let load = Load::start_light(cluster.endpoints()[..2].to_vec(), 4);
    cluster.stop(2).await?;
    let fourth = cluster.dir.path().join("node-4");
    copy_directory(&cluster.nodes[2].data, &fourth)?;
    cluster.start_node(2)?;
    cluster.wait_ready(3).await?;
    cluster.allocate_node();
    let at = format!("process at {}: copied directory", cluster.nodes[2].peer);
    assert_rejected(&mut cluster, 3, ["node id 3 is already in use by", &at]).await?;
    cluster.nodes.pop();
    cluster.wait_ready(3).await?;
    load.progress(100, TIMEOUT).await?;
    cluster.assert_nothing_lost(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_copy_of_a_directory_restarts_and_is_rebuilt() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    cluster.stop(2).await?;
    let old = cluster.dir.path().join("old");
    copy_directory(&cluster.nodes[2].data, &old)?;
    for _ in 0..2 {
        cluster.start_node(2)?;
        cluster.wait_ready(3).await?;
        cluster.stop(2).await?;
    }
    std::fs::remove_dir_all(&cluster.nodes[2].data)?;
    copy_directory(&old, &cluster.nodes[2].data)?;
    let load = Load::start_light(cluster.endpoints()[..2].to_vec(), 4);
    load.progress(100, TIMEOUT).await?;
    cluster.start_node(2)?;
    e2e::until("its replicas are replaced", TIMEOUT, || async {
        let was_moved = cluster.log(2)?.contains("moved the damaged stores");
        Ok((was_moved && !cluster.nodes[2].data.join("damaged").exists()).then_some(()))
    })
    .await?;
    assert!(
        cluster
            .log(2)?
            .contains("node 3 runs on an older copy of the data directory")
    );
    cluster.wait_ready(3).await?;
    cluster.assert_nothing_lost(load).await
}

/// The peers cannot tell this copy from the directory, so their leaders have to send its entries again.
#[tokio::test(flavor = "multi_thread")]
async fn copy_from_the_last_start_catches_up() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    let old = cluster.dir.path().join("old");
    cluster.signal(2, libc::SIGSTOP)?;
    copy_directory(&cluster.nodes[2].data, &old)?;
    cluster.signal(2, libc::SIGCONT)?;
    let load = Load::start_light(cluster.endpoints()[..2].to_vec(), 4);
    load.progress(100, TIMEOUT).await?;
    cluster.kill(2)?;
    // The other two now have every write.
    load.progress(100, TIMEOUT).await?;
    std::fs::remove_dir_all(&cluster.nodes[2].data)?;
    copy_directory(&old, &cluster.nodes[2].data)?;
    cluster.start_node(2)?;
    cluster.wait_ready(3).await?;
    cluster.assert_nothing_lost(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_a_foreign_cluster_is_rejected() -> Result<()> {
    let mut ours = Cluster::start(3, 1).await?;
    let mut theirs = Cluster::start(1, 1).await?;
    theirs.stop(0).await?;
    ours.stop(2).await?;
    std::fs::remove_dir_all(&ours.nodes[2].data)?;
    copy_directory(&theirs.nodes[0].data, &ours.nodes[2].data)?;
    // The foreign node now listens at node 3's address. Both other nodes connect to it and log the mismatch.
    ours.start_node(2)?;
    for position in 0..2 {
        until("the foreign cluster id is logged", TIMEOUT, || async {
            Ok(ours.log(position)?.contains("foreign cluster id").then_some(()))
        })
        .await?;
    }
    let list = ours.json(0, &["nodes", "list"])?;
    ensure!(
        list["nodes"][2]["detector"] != "alive",
        "a foreign node was accepted as node 3: {list}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_in_use_and_port_in_use_are_reported() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let again = cluster.serve_command(0)?.output()?;
    let text = String::from_utf8_lossy(&again.stderr).to_string() + &String::from_utf8_lossy(&again.stdout);
    ensure!(
        !again.status.success() && text.contains("in use"),
        "second process:\n{text}"
    );

    let fresh = tempfile::tempdir()?;
    let data = fresh.path().join("data");
    let init = std::process::Command::new(e2e::cluster::binary()?)
        .arg("init")
        .arg("--data-dir")
        .arg(&data)
        .output()?;
    ensure!(
        init.status.success(),
        "init: {}",
        String::from_utf8_lossy(&init.stderr)
    );
    let other = std::process::Command::new(e2e::cluster::binary()?)
        .arg("serve")
        .arg("--data-dir")
        .arg(&data)
        .args([
            "--listen-client",
            &cluster.nodes[0].client,
            "--listen-peer",
            "127.0.0.1:0",
        ])
        .args(["--listen-http", "127.0.0.1:0"])
        .output()?;
    let text = String::from_utf8_lossy(&other.stderr).to_string() + &String::from_utf8_lossy(&other.stdout);
    ensure!(
        !other.status.success() && text.contains(&cluster.nodes[0].client),
        "port in use:\n{text}"
    );

    let twice = std::process::Command::new(e2e::cluster::binary()?)
        .arg("init")
        .arg("--data-dir")
        .arg(&data)
        .output()?;
    ensure!(!twice.status.success(), "a directory was initialised twice");
    Ok(())
}
