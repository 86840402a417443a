//! Recovering one partition that has lost its quorum, while the others keep serving.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, retry, until};
use etcd_client::{GetOptions, ResponseHeader};
use holdfast_client::{Options, connect_kv};
use serde_json::{Value, json};
use types::Slot;

use crate::restore::{newest, repository_dir};
use crate::zones::voters;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Four controllers. Without the last two, partition 1 has only its replica on node 1, and the others keep a quorum.
struct Fixture {
    cluster: Cluster,
    /// Calls node 2.
    cli: Cli,
}

/// The `n`th name that starts with `prefix` and belongs to `partition`, of two.
fn name_in(partition: u16, prefix: &str, n: usize) -> String {
    let names = (0..).map(|number| format!("{prefix}{number}"));
    let mut names = names.filter(|name| Slot::of_namespace(name).0 / 2048 + 1 == partition);
    names.nth(n).expect("the names are endless")
}

impl Fixture {
    async fn start(settings: &[&str]) -> Result<Fixture> {
        let mut cluster = Cluster::empty(None)?;
        cluster
            .settings
            .extend(settings.iter().copied().map(str::to_owned));
        let mut cluster = cluster.bootstrap(3, 2).await?;
        let cli = Cli::new(&cluster.nodes[1].client)?;
        cli.check("partition freeze", 0, &[])?;
        cluster.add_node()?;
        cluster.wait_admitted(4).await?;
        cli.check("partition move 1 --from 2 --to 4", 0, &[])?;
        Ok(Fixture { cluster, cli })
    }

    async fn put(&self, namespace: &str, key: &str) -> Result<ResponseHeader> {
        let endpoints = vec![self.cluster.nodes[1].client.clone()];
        let mut keys = connect_kv(endpoints, namespace, Options::default()).await?;
        let mut put = retry(async || keys.put(key, "value", None).await).await?;
        put.take_header().context("no header")
    }

    async fn create(&self, namespace: &str, key: &str) -> Result<ResponseHeader> {
        self.cli.check(&format!("namespace create {namespace}"), 0, &[])?;
        self.put(namespace, key).await
    }

    /// The keys of a namespace, separated by spaces.
    async fn keys(&self, namespace: &str) -> Result<String> {
        let endpoints = vec![self.cluster.nodes[1].client.clone()];
        let mut keys = connect_kv(endpoints, namespace, Options::default()).await?;
        let found = retry(async || keys.get("", Some(GetOptions::new().with_all_keys())).await).await?;
        let names: Result<Vec<_>, _> = found.kvs().iter().map(|pair| pair.key_str()).collect();
        Ok(names?.join(" "))
    }

    /// Runs a command until it has this exit status and output.
    async fn eventually(&self, line: &str, status: i32, parts: &[&str]) -> Result<String> {
        until(line, TIMEOUT, || async {
            self.cli.check(line, status, parts).map(Some)
        })
        .await
    }

    /// Declares nodes 3 and 4 destroyed, and returns the plan for partition 1.
    async fn plan(&self) -> Result<Value> {
        for node in [3, 4] {
            self.eventually(&format!("node remove {node} --destroyed --yes"), 0, &[])
                .await?;
        }
        let plan = self
            .eventually("-o json partition recover 1 --dry-run", 0, &[])
            .await?;
        Ok(serde_json::from_str(&plan)?)
    }

    /// Loses nodes 3 and 4, and brings back node 1, which has missed what happened since it stopped.
    fn leave_stale_survivor(&mut self) -> Result<()> {
        self.cluster.kill(2)?;
        self.cluster.kill(3)?;
        self.cluster.start_node(0)
    }

    async fn assert_healthy(&self) -> Result<()> {
        self.eventually("status --check", 0, &[]).await?;
        assert!(voters(&self.cli)?.iter().all(|voters| *voters == [1, 2]));
        self.cluster.assert_replicas_equal().await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_becomes_a_new_partition_whose_numbers_jump() -> Result<()> {
    let mut fixture = Fixture::start(&[]).await?;
    let hit = name_in(1, "team", 0);
    let other = name_in(2, "team", 0);
    let service = name_in(1, "default/web", 0).replace("default/", "");
    let _agent = Daemon::agent(&fixture.cluster, "host-a", "a")?;
    let file = format!("name = '{service}'\ncommand = ['sleep', '3600']\nupdate.bake = '0ms'\n");
    fixture.cli.write("web.toml", &file)?;
    fixture.cli.check("service apply web.toml --wait", 0, &[])?;
    let before = fixture.create(&hit, "a").await?;
    let untouched = fixture.create(&other, "a").await?;
    fixture
        .cli
        .check("partition recover 1 --dry-run", 1, &["has a quorum"])?;
    fixture
        .cli
        .check("partition recover 0 --dry-run", 1, &["holdfast recover"])?;
    fixture.cluster.assert_replicas_equal().await?;

    fixture.cluster.kill(2)?;
    fixture.cluster.kill(3)?;
    let advice = ["holdfast node remove 3 --destroyed"];
    fixture
        .eventually("partition recover 1 --dry-run", 1, &advice)
        .await?;
    fixture
        .eventually("status", 0, &["holdfast partition recover 1"])
        .await?;
    let plan = fixture.plan().await?;
    assert_eq!(
        (&plan["parts"][0]["source"], &plan["parts"][0]["node"]),
        (&json!("survivor"), &json!(1))
    );
    fixture
        .cli
        .check("partition recover 1", 2, &["may be lost", &hit, "--yes"])?;
    assert_eq!(
        fixture.cli.json("partition recover 1 --yes")?["new_partitions"],
        json!([3])
    );

    let after = fixture.put(&hit, "b").await?;
    assert_eq!(fixture.keys(&hit).await?, "a b");
    assert!(after.revision() > before.revision() + 1_000_000 && after.raft_term() > before.raft_term());
    assert!(fixture.put(&other, "b").await?.revision() < untouched.revision() + 10);
    let mut client = connect_kv(
        vec![fixture.cluster.nodes[1].client.clone()],
        &hit,
        Options::default(),
    )
    .await?;
    let old = retry(async || {
        client
            .get("a", Some(GetOptions::new().with_revision(before.revision())))
            .await
    })
    .await;
    assert!(old.is_err_and(|error| error.to_string().contains("compacted")));

    fixture
        .cli
        .check(&format!("service scale {service} 2 --wait"), 0, &[])?;
    let instances = fixture.cli.json(&format!("instance list {service}"))?;
    let ids = [0, 1].map(|position| instances["instances"][position]["id"].as_u64());
    assert!(ids[0] == Some(1) && ids[1] > Some(1_000_000), "{instances}");
    fixture.assert_healthy().await
}

#[tokio::test(flavor = "multi_thread")]
async fn log_archive_is_used_if_it_is_ahead_of_the_survivor() -> Result<()> {
    let mut fixture =
        Fixture::start(&["snapshots.archive=true", "snapshots.archive_interval_ms=200"]).await?;
    let hit = name_in(1, "team", 0);
    fixture.create(&hit, "a").await?;
    fixture.cluster.stop(0).await?;
    fixture.put(&hit, "b").await?;
    wait_until_restorable(&fixture.cli).await?;
    fixture.leave_stale_survivor()?;
    assert_eq!(fixture.plan().await?["parts"][0]["source"], "repository");
    fixture
        .cli
        .check("partition recover 1 --yes", 0, &["from the repository"])?;
    fixture.put(&hit, "c").await?;
    assert_eq!(fixture.keys(&hit).await?, "a b c");

    wait_until_restorable(&fixture.cli).await?;
    let restore = format!("restore --namespace {hit} --as copy --to latest");
    fixture.cli.check(&restore, 0, &[])?;
    assert_eq!(fixture.keys("copy").await?, "a b c");
    fixture.assert_healthy().await
}

async fn wait_until_restorable(cli: &Cli) -> Result<()> {
    let now_ms = cli.json("status")?["time_ms"].as_u64();
    until("the present can be restored", TIMEOUT, || async {
        let listed = cli.json("snapshot list")?;
        let latest = listed["restorable"]["intervals"]
            .as_array()
            .and_then(|intervals| intervals.last());
        ensure!(
            latest.is_some_and(|latest| latest["until_ms"].as_u64() > now_ms),
            "{listed}"
        );
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn namespaces_that_moved_in_later_come_from_the_set_or_are_accepted_as_lost() -> Result<()> {
    let mut fixture = Fixture::start(&[]).await?;
    let resident = name_in(1, "team", 0);
    let in_set = name_in(2, "team", 0);
    let newer = name_in(2, "team", 1);
    fixture.create(&resident, "a").await?;
    fixture.create(&in_set, "a").await?;
    fixture.cli.check("snapshot create --wait", 0, &[])?;
    // The newest set is corrupt, so the one before it must serve.
    fixture.put(&in_set, "b").await?;
    fixture.cli.check("snapshot create --wait", 0, &[])?;
    std::fs::write(newest(&repository_dir(&fixture.cluster), 2)?, "")?;
    fixture.put(&resident, "b").await?;
    fixture.create(&newer, "a").await?;
    fixture.cluster.assert_replicas_equal().await?;
    fixture.cluster.stop(0).await?;
    for name in [&in_set, &newer] {
        fixture
            .cli
            .check(&format!("namespace move {name} --to 1"), 0, &[])?;
    }
    fixture.leave_stale_survivor()?;

    let plan = fixture.plan().await?;
    assert_eq!(plan["parts"][1]["namespaces"], json!([in_set]), "{plan}");
    assert_eq!(plan["lost_namespaces"], json!([newer]), "{plan}");
    assert!(plan["warnings"].to_string().contains("is skipped"), "{plan}");
    fixture
        .cli
        .check("partition recover 1 --yes", 1, &["LOST", "--accept-lost"])?;
    fixture
        .cli
        .check("partition recover 1 --yes --accept-lost", 0, &[])?;
    assert_eq!(fixture.keys(&resident).await?, "a b");
    assert_eq!(fixture.keys(&in_set).await?, "a");
    assert_eq!(fixture.keys(&newer).await?, "");
    assert!(fixture.put(&newer, "b").await?.revision() > 1_000_000);
    fixture.cli.check("partition merge 4 --into 2", 0, &[])?;
    assert_eq!(fixture.keys(&in_set).await?, "a");
    fixture.assert_healthy().await
}
