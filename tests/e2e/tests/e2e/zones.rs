//! Zones, five voters and the replacement of lost controllers, on real processes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::load::{Load, assert_present};
use e2e::{Cluster, http, retry, until};
use holdfast_client::{Options, connect_kv};
use serde_json::{Value, json};
use testkit::launch;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a controller in the zone that each character names.
async fn start_in_zones(zones: &str, partitions: u32) -> Result<Cluster> {
    let mut cluster = Cluster::empty(None)?;
    for zone in zones.chars() {
        let position = cluster.allocate_node();
        let node = &mut cluster.nodes[position];
        node.env_vars.push(("HOLDFAST_NODE_ZONE", zone.to_string()));
        if position == 0 {
            launch::init(&e2e::cluster::binary()?, &node.data, partitions)?;
        }
        cluster.start_node(position)?;
        cluster.wait_admitted(position + 1).await?;
    }
    Ok(cluster)
}

/// The nodes of each partition's voters, by partition.
pub(crate) fn voters(cli: &Cli) -> Result<Vec<Vec<u64>>> {
    let listed = cli.json("partition list")?;
    let of = |partition: &Value| {
        let replicas = partition["replicas"].as_array().into_iter().flatten();
        let voters = replicas.filter(|replica| replica["role"] == "leader" || replica["role"] == "follower");
        let mut nodes: Vec<u64> = voters.filter_map(|replica| replica["node"].as_u64()).collect();
        nodes.sort_unstable();
        nodes
    };
    Ok(listed["partitions"]
        .as_array()
        .context("no partitions")?
        .iter()
        .map(of)
        .collect())
}

/// Waits until the status has these values of `node_failures` and `zone_failure`, and returns it.
async fn wait_until_survives(cli: &Cli, nodes: u64, zone: bool) -> Result<Value> {
    until("the cluster survives what it should", TIMEOUT, || async {
        let status = cli.json("status")?;
        let claims = &status["survivability"];
        ensure!(
            claims["node_failures"] == nodes && claims["zone_failure"] == zone,
            "{status}"
        );
        Ok(Some(status))
    })
    .await
}

/// Waits until each data partition has its voters on exactly these nodes.
async fn wait_for_voters(cli: &Cli, nodes: &[u64]) -> Result<()> {
    until("the voters are in place", TIMEOUT, || async {
        let voters = voters(cli)?;
        ensure!(voters[1..].iter().all(|voters| voters == nodes), "{voters:?}");
        Ok(Some(()))
    })
    .await
}

/// Writes to a namespace in each partition.
async fn write_everywhere(cluster: &Cluster, cli: &Cli, position: usize) -> Result<()> {
    let listed = cli.json("partition list")?;
    for partition in &listed["partitions"].as_array().context("no partitions")?[1..] {
        let name = partition["namespaces"][0]
            .as_str()
            .context("a partition has no namespace")?;
        let endpoints = vec![cluster.nodes[position].client.clone()];
        let mut keys = connect_kv(endpoints, name, Options::default()).await?;
        retry(async || keys.put("written", "yes", None).await).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn six_controllers_survive_a_zone_heal_and_survive_one_more() -> Result<()> {
    // The first three fill only two zones, so voters have to move.
    let mut cluster = start_in_zones("aabbcc", 2).await?;
    let cli = Cli::new(&cluster.nodes[2].client)?;
    let status = wait_until_survives(&cli, 1, true).await?;
    let zone = json!({"name": "b", "nodes": [3, 4], "may_fail": true});
    assert_eq!(status["survivability"]["zones"][1], zone);
    cli.check_output("node", &["3 node-3 b active"])?;
    cli.check("partition replication --replace-after 5s", 0, &[])?;
    let load = Load::start(cluster.endpoints(), 2);
    load.progress(50, TIMEOUT).await?;

    cluster.kill(0)?;
    cluster.kill(1)?;
    write_everywhere(&cluster, &cli, 2).await?;
    let status = until("the replicas of zone a are replaced", TIMEOUT, || async {
        let voters = voters(&cli)?;
        ensure!(
            voters[0].len() == 4 && voters[1..].iter().all(|voters| voters.len() == 3),
            "{voters:?}"
        );
        wait_until_survives(&cli, 1, false).await.map(Some)
    });
    let notices = status.await?["notices"].to_string();
    assert!(
        notices.contains("node 1 is lost") && notices.contains("would not survive"),
        "{notices}"
    );
    until("the meta leader exports the lost nodes", TIMEOUT, || async {
        let page = |position: usize| http::get(&cluster.nodes[position].http, "/metrics");
        let mut pages = (2..6).filter_map(|position| page(position).ok());
        Ok(pages
            .any(|(_, text)| text.contains("\nholdfast_lost_nodes 2\n"))
            .then_some(()))
    })
    .await?;

    cluster.kill(5)?;
    write_everywhere(&cluster, &cli, 2).await?;
    assert_present(&cluster.nodes[2].client, &load.finish().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn five_voters_survive_any_two_failures() -> Result<()> {
    let mut cluster = Cluster::start(5, 2).await?;
    let cli = Cli::new(&cluster.nodes[4].client)?;
    wait_until_survives(&cli, 1, false).await?;
    cli.check("partition replication --voters 4", 1, &["3 or 5"])?;
    cli.check("partition replication --replace-after 1s", 1, &["5 seconds"])?;
    let load = Load::start(cluster.endpoints(), 2);
    load.progress(50, TIMEOUT).await?;
    let expected = json!({"voters": 5, "replace_after_ms": 600_000, "data_voters": 5, "meta_voters": 5});
    assert_eq!(cli.json("partition replication --voters 5")?, expected);
    wait_until_survives(&cli, 2, false).await?;

    cluster.kill(0)?;
    cluster.kill(1)?;
    write_everywhere(&cluster, &cli, 4).await?;
    let status = wait_until_survives(&cli, 0, false).await?;
    let remedy = status["survivability"]["remedy"].to_string();
    assert!(
        remedy.contains("nodes 1, 2") || remedy.contains("no leader"),
        "{remedy}"
    );

    cluster.start_node(0)?;
    cluster.start_node(1)?;
    cli.check("partition replication --voters 3", 0, &[])?;
    until("the data partitions have three voters", TIMEOUT, || async {
        let counts: Vec<usize> = voters(&cli)?.iter().map(Vec::len).collect();
        Ok((counts == [5, 3, 3]).then_some(()))
    })
    .await?;
    cluster.assert_nothing_lost(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn replacement_takes_over_a_dead_controllers_replicas_at_once() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let load = Load::start(cluster.endpoints(), 2);
    load.progress(50, TIMEOUT).await?;
    let named = cluster.allocate_node();
    cluster.nodes[named]
        .extra_args
        .extend(["--replaces", "node-3"].map(str::to_owned));
    cluster.start_node(named)?;
    assert_eq!(cluster.wait_exit(named, TIMEOUT).await?, Some(1));
    assert!(
        cluster
            .log(named)?
            .contains("cannot replace node node-3: it is running")
    );
    cli.check("node remove 3 --destroyed --yes", 1, &["it is running"])?;

    cluster.kill(2)?;
    wait_until_survives(&cli, 0, false).await?;
    cluster.start_node(named)?;
    wait_for_voters(&cli, &[1, 2, 4]).await?;
    cli.check("node remove 3 --destroyed", 2, &["--yes"])?;
    cli.check("node remove 3 --destroyed --yes", 0, &[])?;
    wait_until_survives(&cli, 1, false).await?;

    // A host that was reinstalled needs no flag.
    cluster.kill(1)?;
    wait_until_survives(&cli, 0, false).await?;
    std::fs::remove_dir_all(&cluster.nodes[1].data)?;
    cluster.start_node(1)?;
    wait_for_voters(&cli, &[1, 4, 5]).await?;
    cli.check("node remove 2 --destroyed --yes", 0, &[])?;
    until("the cluster is healthy", TIMEOUT, || async {
        cli.check("status --check", 0, &[]).map(Some)
    })
    .await?;
    cluster.assert_nothing_lost(load).await?;

    cluster.start_node(2)?;
    assert_ne!(cluster.wait_exit(2, TIMEOUT).await?, Some(0));
    assert!(cluster.log(2)?.contains("was removed"));
    Ok(())
}
