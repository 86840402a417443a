//! Rebuilding a cluster from the data directories that survive the loss of a majority.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::load::{Load, NAMESPACES, assert_present};
use e2e::{Cluster, retry, until};
use etcd_client::PutOptions;
use holdfast_client::{Options, connect_kv};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The modification time and content hash of everything under `path`.
fn fingerprint(path: &Path) -> Result<BTreeMap<PathBuf, (SystemTime, u64)>> {
    let mut found = BTreeMap::new();
    let mut hash = 0;
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            found.extend(fingerprint(&entry?.path())?);
        }
    } else {
        hash = xxhash_rust::xxh3::xxh3_64(&std::fs::read(path)?)
    }
    found.insert(path.to_owned(), (path.metadata()?.modified()?, hash));
    Ok(found)
}

fn partitions(report: &Value) -> impl Iterator<Item = &Value> {
    report["from"]["partitions"].as_array().into_iter().flatten()
}

#[tokio::test(flavor = "multi_thread")]
async fn survivors_keep_every_acknowledged_write_and_old_members_are_rejected() -> Result<()> {
    // The logs are purged frequently, so each replica needs both its flushed state and its log.
    let settings = ["raft.log_entries=100", "raft.log_entries_kept=10"];
    let mut old = Cluster::start_with(&settings, Vec::new(), 2).await?;
    let cli = Cli::new(&old.nodes[0].client)?;
    let mut client = old.retrying_client(0).await?;
    let lease = client.lease_grant(3600, None).await?.id();
    client
        .put("leased", "yes", Some(PutOptions::new().with_lease(lease)))
        .await?;
    let dirs = [0, 1].map(|position| old.nodes[position].data.clone());
    let stale = dirs[0].display();
    let current = dirs[1].display();
    cli.check(
        &format!("recover --from {stale} --dry-run"),
        1,
        &["is in use", "stop that controller"],
    )?;
    // Node 1 falls behind. Every later write then needs node 2, which is killed before it flushes them.
    let load = Load::start(old.endpoints(), 4);
    load.progress(100, TIMEOUT).await?;
    old.stop(0).await?;
    load.progress(200, TIMEOUT).await?;
    old.kill(1)?;
    old.kill(2)?;
    let acknowledged = load.finish().await?;
    let before = [fingerprint(&dirs[0])?, fingerprint(&dirs[1])?];

    cli.check(
        &format!("recover --from {current} --dry-run"),
        0,
        &["writes after", "0 of 3 partitions"],
    )?;
    cli.check(
        &format!("recover --from {current} --data-dir {current}/new"),
        2,
        &["must be outside"],
    )?;
    let mut new = Cluster::empty(None)?;
    let first = new.allocate_node();
    // The new controller takes over the peer address that the old members know for node 1.
    new.nodes[first].peer.clone_from(&old.nodes[0].peer);
    let report = cli.json(&format!(
        "recover --from {stale} --from {current} --data-dir {}",
        new.nodes[first].data.display()
    ))?;
    assert!(
        before == [fingerprint(&dirs[0])?, fingerprint(&dirs[1])?],
        "a survivor was modified"
    );
    assert!(
        partitions(&report).all(|partition| partition["complete"] == true),
        "{report}"
    );
    assert_ne!(report["cluster_id"], report["from"]["cluster_id"]);

    new.start_node(first)?;
    new.wait_ready(1).await?;
    assert_present(&new.nodes[first].client, &acknowledged).await?;
    let ttl = new
        .client(first)
        .await?
        .lease_time_to_live(lease, None)
        .await?
        .ttl();
    assert!((3000..=3600).contains(&ttl), "{ttl} s are left of the lease");
    old.start_node(1)?;
    let id = report["cluster_id"].as_str().context("no cluster id")?;
    until("the old member is rejected", TIMEOUT, || async {
        Ok(old.log(1)?.contains(id).then_some(()))
    })
    .await?;
    for _ in 0..2 {
        new.add_node()?;
    }
    new.wait_ready(3).await?;
    assert_eq!(
        new.json(first, &["nodes", "list"])?["nodes"]
            .as_array()
            .map(Vec::len),
        Some(3)
    );
    assert_present(&new.nodes[2].client, &acknowledged).await?;
    new.assert_replicas_equal().await?;
    new.stop(2).await?;
    let mixed = format!(
        "recover --from {stale} --from {} --dry-run",
        new.nodes[2].data.display()
    );
    cli.check(&mixed, 1, &["belongs to cluster", id]).map(drop)
}

/// Sets the key `key` in every namespace.
async fn put_all(endpoint: &str, value: &str) -> Result<()> {
    for namespace in NAMESPACES {
        let mut keys = connect_kv([endpoint], namespace, Options::default()).await?;
        retry(async || keys.put("key", value, None).await).await?;
    }
    Ok(())
}

/// Starts the recovered cluster, and checks that each namespace is writable and has the value that belongs to
/// the source of its partition.
async fn check_values(mut cluster: Cluster, report: &Value) -> Result<()> {
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    for partition in partitions(report) {
        let expected = match partition["source"].as_str() {
            Some("survivor") => Some("new"),
            Some("snapshot") => Some("old"),
            _ => None,
        };
        for namespace in partition["namespaces"].as_array().context("no namespaces")? {
            let name = namespace["namespace"].as_str().context("no name")?;
            let mut keys = connect_kv(cluster.endpoints(), name, Options::default()).await?;
            let found = keys.get("key", None).await?;
            assert_eq!(
                found.kvs().first().map(|kv| kv.value()),
                expected.map(str::as_bytes),
                "{name}: {report}"
            );
            let put = keys.put("key", "recovered", None).await?;
            assert!(put.header().context("no header")?.revision() > 1_000_000_000);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_without_a_survivor_comes_from_a_set_or_is_accepted_as_lost() -> Result<()> {
    let mut old = Cluster::start(3, 2).await?;
    let cli = Cli::new(&old.nodes[0].client)?;
    cli.check("partitions freeze", 0, &[])?;
    let survivor = old.add_node()?;
    old.wait_admitted(4).await?;
    cli.check("partitions move 1 --from 3 --to 4", 0, &[])?;
    for namespace in &NAMESPACES[1..] {
        cli.check(&format!("namespaces create {namespace}"), 0, &[])?;
    }
    put_all(&old.nodes[survivor].client, "old").await?;
    cli.check("snapshot create --wait", 0, &[])?;
    put_all(&old.nodes[survivor].client, "new").await?;
    old.assert_replicas_equal().await?;
    (0..4).try_for_each(|position| old.kill(position))?;

    let from = format!("recover --from {}", old.nodes[survivor].data.display());
    cli.check(
        &format!("{from} --dry-run"),
        0,
        &["everything", "--accept-lost 2"],
    )?;
    let repository = format!("--repository {}", old.repository());
    for (option, source) in [(repository.as_str(), "snapshot"), ("--accept-lost 2", "lost")] {
        let mut new = Cluster::empty(None)?;
        let first = new.allocate_node();
        let line = format!("{from} --data-dir {}", new.nodes[first].data.display());
        cli.check(
            &format!("{line} --accept-lost 1"),
            1,
            &["no replica survives", "--accept-lost 2"],
        )?;
        ensure!(
            !new.nodes[first].data.exists(),
            "the failed recovery left files behind"
        );
        let report = cli.json(&format!("{line} {option}"))?;
        let sources: Vec<&Value> = partitions(&report)
            .map(|partition| &partition["source"])
            .collect();
        assert_eq!(sources[1..], ["survivor", source], "{report}");
        check_values(new, &report).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_that_has_moved_to_a_lost_partition_comes_from_the_set() -> Result<()> {
    let mut old = Cluster::start(3, 2).await?;
    let cli = Cli::new(&old.nodes[0].client)?;
    cli.check("partitions freeze", 0, &[])?;
    let survivor = old.add_node()?;
    old.wait_admitted(4).await?;
    cli.check("partitions move 1 --from 3 --to 4", 0, &[])?;
    for namespace in &NAMESPACES[1..] {
        cli.check(&format!("namespaces create {namespace}"), 0, &[])?;
    }
    put_all(&old.nodes[survivor].client, "old").await?;
    cli.check("snapshot create --wait", 0, &[])?;
    let listed = cli.json("partition list 1")?;
    let moved = listed["partitions"][0]["namespaces"][0]
        .as_str()
        .context("no namespace")?;
    cli.json(&format!("namespace move {moved} --to 2"))?;
    put_all(&old.nodes[survivor].client, "new").await?;
    old.assert_replicas_equal().await?;
    (0..4).try_for_each(|position| old.kill(position))?;

    let mut new = Cluster::empty(None)?;
    let first = new.allocate_node();
    let report = cli.json(&format!(
        "recover --from {} --repository {} --data-dir {}",
        old.nodes[survivor].data.display(),
        old.repository(),
        new.nodes[first].data.display()
    ))?;
    let has_moved = |partition: &&Value| partition["namespaces"].to_string().contains(moved);
    let holder = partitions(&report)
        .find(has_moved)
        .context("the namespace is missing")?;
    assert_eq!(holder["source"], "snapshot", "{report}");
    check_values(new, &report).await
}
