//! Splits, merges and moves of namespaces on real processes, while clients and services use the slots.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::load::{Load, assert_present, random_bytes};
use e2e::{Cluster, until};
use etcd_client::{GetOptions, PutOptions, WatchOptions};
use serde_json::Value;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(120);
/// A value that nearly fills a request. A step of the copy can hold more than that.
const LARGEST_BYTES: usize = 1_570_000;

fn number(value: &Value) -> Result<u64> {
    value.as_u64().with_context(|| format!("{value} is not a number"))
}

fn partition_ids(cli: &Cli) -> Result<Vec<u64>> {
    let listed = cli.json("partition list")?;
    let partitions = listed["partitions"].as_array().context("no partitions")?;
    partitions
        .iter()
        .map(|partition| number(&partition["id"]))
        .collect()
}

async fn wait_for_partitions(cli: &Cli, expected: &[u64]) -> Result<()> {
    until("the empty partitions are retired", TIMEOUT, || async {
        Ok((partition_ids(cli)? == expected).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_keep_their_writes_history_watch_and_lease() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let load = Load::start(cluster.endpoints(), 4);
    load.progress(100, TIMEOUT).await?;
    let mut client = cluster.client(1).await?;
    let lease = client.lease_grant(3600, None).await?.id();
    let put = client
        .put("watched", "0", Some(PutOptions::new().with_lease(lease)))
        .await?;
    let first = put.header().context("no header")?.revision();
    let from_first = WatchOptions::new().with_start_revision(first + 1);
    let mut watch = client.watch("watched", Some(from_first)).await?;

    cli.check(
        "partition split 1 --dry-run",
        0,
        &["would move", "a new partition"],
    )?;
    assert_eq!(partition_ids(&cli)?, [0, 1]);
    let commands = [
        "partition split 1",
        "namespace move default",
        "partition merge 1 --into 3",
        "partition merge 3 --into 2",
    ];
    for (round, command) in commands.into_iter().enumerate() {
        assert_eq!(cli.json(command)?["state"], "done");
        let value = (round + 1).to_string();
        client
            .put(
                "watched",
                value.clone(),
                Some(PutOptions::new().with_lease(lease)),
            )
            .await?;
        let events = loop {
            let response = timeout(TIMEOUT, watch.message())
                .await??
                .context("the watch ended")?;
            if !response.events().is_empty() {
                break response.events().to_vec();
            }
        };
        let values: Vec<_> = events
            .iter()
            .filter_map(|event| Some(event.kv()?.value()))
            .collect();
        assert_eq!(values, [value.as_bytes()]);
        load.progress(20, TIMEOUT).await?;
    }
    wait_for_partitions(&cli, &[0, 2]).await?;
    let old = client
        .get("watched", Some(GetOptions::new().with_revision(first)))
        .await?;
    assert_eq!(old.kvs()[0].value(), b"0");
    let ttl = client.lease_time_to_live(lease, None).await?.ttl();
    assert!((3000..=3600).contains(&ttl), "{ttl} s are left of the lease");
    cluster.assert_nothing_lost(load).await?;
    cli.check_output(
        "partition moves",
        &["done split partition 1", "done move namespace default"],
    )?;
    let (status, page) = e2e::http::get(&cluster.nodes[0].http, "/console/cluster/moves")?;
    assert!(
        status == 200 && page.contains("merge partition 3 into 2"),
        "{page}"
    );
    for (command, status, text) in [
        ("partition split 0", 1, "has no slots"),
        ("partition split 1", 1, "does not exist"),
        ("partition merge 2 --into 2", 1, "into itself"),
        ("namespace move default --to 2", 1, "there already"),
        ("namespace move missing", 1, "does not exist"),
        ("partition cancel-move 1", 1, "is done"),
    ] {
        cli.check(command, status, &[text])?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn move_finishes_after_all_controllers_are_killed_during_the_copy() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let mut client = cluster.retrying_client(0).await?;
    for key in 0..30 {
        client
            .put(
                format!("large-{key}"),
                random_bytes(key + 1, if key % 2 == 0 { 400_000 } else { LARGEST_BYTES }),
                None,
            )
            .await?;
    }
    let load = Load::start(cluster.endpoints(), 4);
    load.progress(100, TIMEOUT).await?;
    cli.json("namespace move default --no-wait")?;
    let the_move = || Ok::<_, anyhow::Error>(cli.json("partition moves")?["moves"][0].take());
    until("the copy has begun", TIMEOUT, || async {
        let found = the_move()?;
        Ok((found["state"] == "done" || number(&found["copied_bytes"])? > 0).then_some(()))
    })
    .await?;
    (0..3).try_for_each(|position| cluster.kill(position))?;
    (0..3).try_for_each(|position| cluster.start_node(position))?;
    until("the move is done", TIMEOUT, || async {
        Ok((the_move()?["state"] == "done").then_some(()))
    })
    .await?;
    cluster.wait_ready(3).await?;
    let found = cluster.retrying_client(2).await?.get("large-29", None).await?;
    assert!(found.kvs()[0].value() == random_bytes(30, LARGEST_BYTES));
    cluster.assert_nothing_lost(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_move_names_the_cause() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.json("snapshot create --min-log-id 1000000000")?;
    cli.json("namespace move default --no-wait")?;
    cli.check_output("partition moves", &["a snapshot set to complete"])
}

#[tokio::test(flavor = "multi_thread")]
async fn set_and_survivor_of_a_reshaped_cluster_start_clusters_that_can_move_again() -> Result<()> {
    let mut old = Cluster::start(1, 2).await?;
    let cli = Cli::new(&old.nodes[0].client)?;
    let load = Load::start(old.endpoints(), 4);
    load.progress(200, TIMEOUT).await?;
    let acknowledged = load.finish().await?;
    cli.json("partition merge 1 --into 2")?;
    cli.json("partition split 2")?;
    wait_for_partitions(&cli, &[0, 2, 3]).await?;
    cli.json("snapshot create --wait")?;
    old.stop(0).await?;
    let restore = format!("restore --from {}", old.repository());
    let recover = format!("recover --from {}", old.nodes[0].data.display());
    for command in [restore, recover] {
        let mut new = Cluster::empty(None)?;
        let first = new.allocate_node();
        cli.json(&format!(
            "{command} --data-dir {}",
            new.nodes[first].data.display()
        ))?;
        new.start_node(first)?;
        new.wait_ready(1).await?;
        assert_present(&new.nodes[first].client, &acknowledged).await?;
        new.json(first, &["partition", "merge", "3", "--into", "2"])?;
        assert_present(&new.nodes[first].client, &acknowledged).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn service_is_reconciled_in_its_new_partition_and_keeps_its_instances() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let apply = |instances: u32| {
        let file = format!(
            "name = \"web\"\ncommand = [\"sleep\", \"600\"]\ninstances = {instances}\nupdate.bake = \"0ms\"\n"
        );
        cli.write("web.toml", &file)?;
        cli.check(
            "service apply web.toml --wait",
            0,
            &[&format!("with {instances} instances")],
        )
    };
    let instances = || -> Result<Vec<(Value, Value)>> {
        let listed = cli.json("instance list web")?;
        let listed = listed["instances"].as_array().context("no instances")?.iter();
        Ok(listed
            .map(|instance| (instance["id"].clone(), instance["incarnation"].clone()))
            .collect())
    };
    apply(2)?;
    let before = instances()?;
    ensure!(before.len() == 2 && before[0].1.is_number(), "{before:?}");
    cli.json("namespace move default/web")?;
    apply(3)?;
    assert_eq!(instances()?[..2], before);
    cli.check("service delete web --yes --wait", 0, &["was deleted"])
        .map(drop)
}

/// Patroni takes a lower term for a stale member, and never uses that endpoint again.
#[tokio::test(flavor = "multi_thread")]
async fn reported_term_and_index_never_fall_when_a_namespace_moves() -> Result<()> {
    let cluster = Cluster::start(3, 2).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let native = e2e::native::client(&cluster)?;
    let home = cli.json("namespace list")?["namespaces"][0]["partition"].clone();
    let home = holdfast_client::PartitionId(number(&home)? as u32);
    for node in [1, 2, 3, 1, 2, 3] {
        e2e::native::transfer_leader(&native, home, holdfast_client::NodeId(node)).await?;
    }
    let mut client = cluster.retrying_client(1).await?;
    let mut watch = client.watch("key", None).await?;
    let mut highest_term = 0;
    let mut highest_index = 0;
    let merge = format!("partition merge 3 --into {home}");
    for command in ["status", "namespace move default", &merge] {
        cli.check(command, 0, &[])?;
        let put = client.put("key", command, None).await?;
        let get = client.get("key", None).await?;
        let status = client.status().await?;
        let event = loop {
            let message = timeout(TIMEOUT, watch.message())
                .await??
                .context("the watch has ended")?;
            if message
                .events()
                .iter()
                .any(|event| event.kv().is_some_and(|pair| pair.value() == command.as_bytes()))
            {
                break message;
            }
        };
        let headers = [put.header(), get.header(), status.header(), event.header()];
        let terms = headers.map(|header| header.map_or(0, |header| header.raft_term()));
        assert!(
            terms.iter().all(|term| *term > highest_term),
            "{command}: {terms:?} after {highest_term}"
        );
        assert!(status.raft_term() > highest_term && status.raft_applied_index() > highest_index);
        highest_term = terms.into_iter().max().unwrap_or(0);
        highest_index = status.raft_index();
    }
    Ok(())
}
