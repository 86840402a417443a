//! What listings and the status say about namespaces and services that are unavailable or full.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::{Cluster, http, native, retry, secure, until};
use holdfast_client::{Client, NewNamespace, NodeId, PartitionId, v1};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const STOPPED: PartitionId = PartitionId(1);
const HEALTHY: PartitionId = PartitionId(2);
const REASON: &str = "partition 1 has no leader: a majority of its voters is unreachable";
/// Enough that the stopped partition has more than a listing reads concurrently.
const NAMESPACES: usize = 90;
const SERVICES: usize = 8;

/// Makes `spare` the one of four nodes that has no replica of a partition.
async fn vacate(client: &Client, partition: PartitionId, spare: u64) -> Result<()> {
    let replicas = client.partitions(&[partition]).await?.remove(0).replicas;
    let is_free = |node: &u64| replicas.iter().all(|replica| replica.node != *node);
    let free = (1..=4).find(is_free).context("every node has a replica")?;
    if free != spare {
        let mut progress = client
            .move_replica(partition, NodeId(spare), NodeId(free))
            .await?;
        while progress.next().await?.is_some() {}
    }
    Ok(())
}

/// Kills two of four nodes, which takes the quorum only of [`STOPPED`]. Returns the positions of the others, of which the
/// first has no replica of it.
async fn stop_one_partition(cluster: &mut Cluster) -> Result<[usize; 2]> {
    let client = native::client(cluster)?;
    client.set_frozen(true).await?;
    let mut meta = client.partitions(&[PartitionId::META]).await?.remove(0).replicas;
    meta.sort_by_key(|replica| replica.role() == v1::RaftRole::Learner);
    let nodes: Vec<u64> = meta.iter().map(|replica| replica.node).collect();
    vacate(&client, STOPPED, nodes[0]).await?;
    vacate(&client, HEALTHY, nodes[3]).await?;
    let position = |index: usize| nodes[index] as usize - 1;
    cluster.kill(position(2))?;
    cluster.kill(position(3))?;
    Ok([position(0), position(1)])
}

/// Splits the items of a listing into those of [`STOPPED`] and the others.
fn by_partition(items: &Value) -> (Vec<&Value>, Vec<&Value>) {
    let items = items.as_array().into_iter().flatten();
    items.partition(|item| item["partition"] == STOPPED.0)
}

fn check_namespaces(cli: &Cli) -> Result<()> {
    let listed = cli.json("namespace list")?;
    let (stopped, healthy) = by_partition(&listed["namespaces"]);
    assert!(
        stopped.len() > 32 && stopped.len() + healthy.len() == NAMESPACES + 1,
        "{listed}"
    );
    for namespace in stopped {
        assert!(
            namespace["keys"].is_null() && namespace["total_bytes"].is_null(),
            "{namespace}"
        );
        ensure!(namespace["unavailable"] == REASON, "{namespace}");
    }
    for namespace in healthy {
        ensure!(
            namespace["unavailable"] == "" && namespace["revision"] == 1,
            "{namespace}"
        );
    }
    cli.check_output(
        "namespace list",
        &["1 unknown unknown unknown unknown unknown", REASON],
    )
}

fn check_services(cli: &Cli) -> Result<()> {
    let listed = cli.json("service list")?;
    let (stopped, healthy) = by_partition(&listed["services"]);
    assert_eq!(stopped.len() + healthy.len(), SERVICES, "{listed}");
    assert!(!stopped.is_empty() && !healthy.is_empty(), "{listed}");
    ensure!(
        healthy.iter().all(|view| view["service"]["version"] == 1),
        "{listed}"
    );
    cli.check_output("service list", &["? ? unknown ? ?", REASON])?;
    for command in ["service list", "volume list", "change list"] {
        let listed = cli.json(command)?;
        let (unavailable, others) = by_partition(&listed["unavailable"]);
        assert_eq!(unavailable.len(), stopped.len(), "{command}: {listed}");
        ensure!(others.is_empty(), "{command}: {listed}");
        cli.check(command, 0, &[REASON])?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_without_quorum_hides_only_its_own_namespaces_and_services() -> Result<()> {
    let mut cluster = Cluster::start(4, 2).await?;
    let client = native::client(&cluster)?;
    for number in 0..NAMESPACES {
        client
            .put_namespace(NewNamespace::named(format!("team-{number}")))
            .await?;
    }
    let cli = Cli::new(&cluster.nodes[0].client)?;
    for number in 0..SERVICES {
        cli.write(
            "web.toml",
            &format!("name = \"web-{number}\"\ncommand = \"true\"\ninstances = 1"),
        )?;
        cli.check("service apply web.toml", 0, &[])?;
    }
    for position in stop_one_partition(&mut cluster).await? {
        let node = &cluster.nodes[position];
        let cli = Cli::new(&node.client)?;
        until("the listings mark the stopped partition", TIMEOUT, || async {
            check_namespaces(&cli)?;
            check_services(&cli)?;
            for command in [
                "status",
                "node list",
                "partition list",
                "host list",
                "site list",
                "guard policy list",
            ] {
                cli.json(command)?;
            }
            for page in ["", "/services", "/changes", "/entities"] {
                let (status, text) = http::get(&node.http, &format!("/console{page}"))?;
                ensure!(status == 200 && text.contains(REASON), "{page}: {status}\n{text}");
            }
            Ok(Some(()))
        })
        .await?;
        let missing = cli.json("debug bundle")?["missing"].to_string();
        assert!(
            missing.contains("the records of") && missing.contains("are unknown"),
            "{missing}"
        );
    }

    // A client that has not asked for a partial listing must never get one.
    let options = holdfast_client::Options {
        timeout: Duration::from_secs(1),
        ..Default::default()
    };
    let listed = Client::new(cluster.endpoints(), options)?.services("").await;
    assert!(listed.is_err(), "{listed:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_at_its_quota_is_a_notice_that_names_it_only_to_its_readers() -> Result<()> {
    let cluster = secure::start(1, &["balancer.split_after_ms=1000"]).await?;
    let admin = cluster.admin().cli(&cluster, 0)?;
    admin.check("namespace create shop --quota 100KiB", 0, &[])?;
    admin.check("namespace create other", 0, &[])?;
    let owner = cluster.user_with_role("owner", "admin", "shop").await?;
    let stranger = cluster.user_with_role("stranger", "admin", "other").await?;
    let mut keys = owner.client(&cluster)?.kv("shop").await?;
    retry(async || keys.put("a", vec![0; 60 << 10], None).await).await?;
    let rejected = keys.put("b", vec![0; 60 << 10], None).await;
    assert!(format!("{rejected:?}").contains("space exceeded"), "{rejected:?}");

    let named = "namespace shop is at its quota and rejects writes";
    until("status has a notice", TIMEOUT, || async {
        admin.check("status --check", 0, &[named]).map(Some)
    })
    .await?;
    owner.cli(&cluster, 0)?.check("status", 0, &[named])?;
    let counted = ["1 namespace is at or near its quota"];
    let shown = stranger.cli(&cluster, 0)?.check("status", 0, &counted)?;
    assert!(!shown.contains("shop"), "{shown}");

    admin.check("namespace set shop --quota 1MiB", 0, &[])?;
    until("the notice is gone", TIMEOUT, || async {
        Ok((!admin.json("status")?["notices"].to_string().contains("quota")).then_some(()))
    })
    .await
}
