//! A new replica fetches its state from the repository if that has a recent snapshot, and otherwise from the
//! leader.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::load::random_bytes;
use e2e::{Cluster, http, until};
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Enough data that the state is worth fetching from the repository and the start of the log is purged.
const VALUES: u64 = 12;
const VALUE_BYTES: usize = 1_000_000;
/// The size from which a log is purged.
const LOG_BYTES: u64 = 4_000_000;
/// The rate limit for state transfers, far below what a node could send.
const TRANSFER_BYTES_PER_SECOND: u64 = 4_000_000;

async fn fill(cluster: &Cluster) -> Result<()> {
    let mut client = cluster.retrying_client(0).await?;
    for key in 0..VALUES {
        client
            .put(format!("key-{key}"), random_bytes(key + 1, VALUE_BYTES), None)
            .await?;
    }
    cluster.assert_replicas_equal().await?;
    until("every node has purged its log", TIMEOUT, || async {
        for position in 0..3 {
            let bytes = metric(cluster, position, "holdfast_partition_log_bytes")?;
            ensure!(bytes <= LOG_BYTES, "node {}: {bytes} bytes", position + 1);
        }
        Ok(Some(()))
    })
    .await
}

/// A node's sample of a metric for partition 1, or 0 if it has none.
fn metric(cluster: &Cluster, position: usize, name: &str) -> Result<u64> {
    let (_, text) = http::get(&cluster.nodes[position].http, "/metrics")?;
    let series = format!("{name}{{partition=\"1\"}} ");
    let number = text.lines().find_map(|line| line.strip_prefix(&series));
    Ok(number.unwrap_or("0").parse::<f64>().context("no number")? as u64)
}

/// Moves a replica of partition 1 and returns the bytes that the target fetched from the repository.
async fn move_replica(cluster: &Cluster, from: u64, to: u64) -> Result<u64> {
    let from = from.to_string();
    let to_name = to.to_string();
    cluster.holdfast(0, &["partitions", "move", "1", "--from", &from, "--to", &to_name])?;
    cluster.assert_replicas_equal().await?;
    metric(cluster, to as usize - 1, "holdfast_snapshot_fetched_bytes_total")
}

#[tokio::test(flavor = "multi_thread")]
async fn new_replica_uses_the_repository_and_falls_back_to_the_leader() -> Result<()> {
    let limit = format!("limits.transfer_bytes_per_second={TRANSFER_BYTES_PER_SECOND}");
    let log_limit = format!("raft.log_bytes={LOG_BYTES}");
    let settings = [&limit, &log_limit, "snapshots.fetch_bytes_min=8000000"];
    let mut cluster = Cluster::start_with(&settings, Vec::new(), 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    fill(&cluster).await?;
    cluster.holdfast(0, &["snapshot", "create", "--wait"])?;
    cluster.add_node()?;
    until("node 4 is a member", TIMEOUT, || async {
        let shown = cluster.json(0, &["partitions", "show", "0"])?;
        let replicas = shown["replicas"].as_array().context("no replicas")?;
        Ok(replicas.iter().any(|replica| replica["node"] == 4).then_some(()))
    })
    .await?;
    let bytes = move_replica(&cluster, 1, 4).await?;
    ensure!(
        bytes > VALUES * VALUE_BYTES as u64,
        "{bytes} bytes from the repository"
    );

    let repository = cluster.dir.path().join("snapshots");
    std::fs::rename(&repository, cluster.dir.path().join("away"))?;
    let started = Instant::now();
    let bytes = move_replica(&cluster, 2, 1).await?;
    ensure!(bytes == 0, "{bytes} bytes from a missing repository");
    let min_duration = Duration::from_secs(VALUES * VALUE_BYTES as u64 / TRANSFER_BYTES_PER_SECOND);
    ensure!(
        started.elapsed() > min_duration,
        "sent in {:?}",
        started.elapsed()
    );
    Ok(())
}
