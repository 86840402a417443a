//! Automatic splits and merges on real processes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cli::Cli;
use e2e::load::{Load, NAMESPACES, random_bytes};
use e2e::{Cluster, retry, until};
use holdfast_client::{Options, connect_kv};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(120);

fn list(cli: &Cli, command: &str, field: &str) -> Result<Vec<Value>> {
    cli.json(command)?[field].as_array().cloned().context("no list")
}

async fn wait_for_move(cli: &Cli, reason: &str) -> Result<()> {
    until(reason, TIMEOUT, || async {
        let is_match =
            |found: &Value| found["state"] == "done" && found["reason"].to_string().contains(reason);
        Ok(list(cli, "partition moves", "moves")?
            .iter()
            .any(is_match)
            .then_some(()))
    })
    .await
}

async fn fill(cluster: &Cluster, namespace: &str, bytes: usize) -> Result<()> {
    let mut keys = connect_kv(cluster.endpoints(), namespace, Options::default()).await?;
    retry(async || keys.put("large", random_bytes(1, bytes), None).await).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_partition_is_split_once_that_is_turned_on_and_an_outgrown_one_is_reported() -> Result<()> {
    let settings = ["balancer.split_bytes=1000000", "balancer.split_after_ms=1000"];
    let cluster = Cluster::start_with(&settings, Vec::new(), 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let load = Load::start(cluster.endpoints(), 2);
    load.progress(20, TIMEOUT).await?;
    for namespace in NAMESPACES {
        fill(&cluster, namespace, 200_000).await?;
    }
    until("the partition is too large", TIMEOUT, || async {
        Ok((list(&cli, "partition auto", "partitions")?[0]["verdict"] == "too-large").then_some(()))
    })
    .await?;
    let has_no_move = || list(&cli, "partition moves", "moves").is_ok_and(|moves| moves.is_empty());
    testkit::holds_for(
        "nothing is split while that is off",
        Duration::from_secs(2),
        has_no_move,
    )
    .await;
    cli.check("partition auto on", 0, &["are on"])?;
    wait_for_move(&cli, "split partition 1 automatically: it has").await?;
    assert_eq!(load.failed(), Vec::<String>::new());
    cluster.assert_nothing_lost(load).await?;

    fill(&cluster, "alpha", 1_200_000).await?;
    until("status has a notice", TIMEOUT, || async {
        let notices = cli.json("status")?["notices"].to_string();
        Ok(
            (notices.contains("has outgrown partition") && notices.contains("namespace alpha has"))
                .then_some(()),
        )
    })
    .await?;
    until("the namespace is named", TIMEOUT, || async {
        Ok(cli
            .json("partition auto")?
            .to_string()
            .contains("namespace alpha has")
            .then_some(()))
    })
    .await?;
    cli.check("partition auto off", 0, &["are off"])?;
    cli.check_output("status", &["splits and merges manual"])
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_without_a_partition_count_merges_idle_partitions_and_spreads_its_leaders() -> Result<()> {
    let mut cluster = Cluster::empty(None)?;
    cluster
        .settings
        .extend(["balancer.merge_after_ms=1000", "balancer.split_after_ms=1000"].map(str::to_owned));
    let first = cluster.allocate_node();
    let cli = Cli::new(&cluster.nodes[first].client)?;
    cli.json(&format!(
        "init --data-dir {}",
        cluster.nodes[first].data.display()
    ))?;
    cluster.start_node(first)?;
    for nodes in 2..=3 {
        cluster.add_node()?;
        cluster.wait_admitted(nodes).await?;
    }
    cluster.wait_ready(3).await?;
    cli.check_output("status", &["splits and merges automatic"])?;
    cli.json("partition split 1")?;
    wait_for_move(&cli, "automatically: it is small and idle").await?;
    until(
        "each controller leads one of three partitions",
        TIMEOUT,
        || async {
            let partitions = list(&cli, "partition list", "partitions")?;
            let leaders: BTreeSet<_> = partitions[1..]
                .iter()
                .filter_map(|found| found["leader_node"].as_u64())
                .collect();
            Ok((partitions.len() == 4 && leaders == BTreeSet::from([1, 2, 3])).then_some(()))
        },
    )
    .await
}
