//! A controller that cannot reach a leader says so at `/readyz`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, http, native, until};
use types::PartitionId;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn wait_readiness(cluster: &Cluster, host: u16, expected: &str) -> Result<()> {
    until(expected, TIMEOUT, || async {
        let (_, text) = http::get(&cluster.nodes[usize::from(host) - 1].http, "/readyz")?;
        ensure!(text.contains(expected), "{text}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_that_is_cut_off_from_its_leader_is_not_ready() -> Result<()> {
    let Some(cluster) = Cluster::start_on_hosts(3, 1).await? else {
        return Ok(());
    };
    let network = cluster.network.as_ref().context("no network")?;
    let leader = native::leader(&native::client(&cluster)?, PartitionId::META)
        .await?
        .0 as u16;
    let follower = leader % 3 + 1;
    let third = follower % 3 + 1;
    network.set_link([leader, follower], false)?;
    wait_readiness(&cluster, follower, "the leader is unreachable for partitions 0").await?;
    wait_readiness(&cluster, third, "ok\n").await?;
    network.set_link([leader, follower], true)?;
    wait_readiness(&cluster, follower, "ok\n").await
}
