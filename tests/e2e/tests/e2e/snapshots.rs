//! Taking, verifying and scheduling snapshots of a cluster.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::binary;
use e2e::etcd::put_all;
use e2e::load::random_bytes;
use e2e::s3::{Bucket, Fault, SECRET};
use e2e::{Cluster, native, until};
use holdfast_client::v1::snapshots_client::SnapshotsClient;
use holdfast_client::{Client, NewSnapshot, NodeId, Options, PartitionId, v1};
use serde_json::Value;

const CREATE: [&str; 3] = ["snapshot", "create", "--wait"];
const TIMEOUT: Duration = Duration::from_secs(60);
/// Large enough that the partition's files are not embedded in the manifest.
const VALUE_BYTES: usize = 10_000;

async fn put(cluster: &Cluster, keys: std::ops::Range<u32>) -> Result<()> {
    let pair = |key| {
        (
            format!("key-{key}"),
            random_bytes(u64::from(key) + 1, VALUE_BYTES),
        )
    };
    put_all(&cluster.retrying_client(0).await?, keys.map(pair)).await
}

/// Checks that every partition succeeded. Returns the set id and the total bytes uploaded.
fn assert_job_succeeded(taken: &Value, partitions: usize) -> Result<(u64, u64)> {
    let list = taken["partitions"].as_array().context("no partitions")?;
    ensure!(list.len() == partitions, "{taken}");
    for partition in list {
        ensure!(
            partition["error"] == "" && partition["log_id"].as_u64() > Some(0),
            "{taken}"
        );
    }
    let sent = list
        .iter()
        .filter_map(|partition| partition["bytes_sent"].as_u64());
    Ok((taken["set"].as_u64().context("no set")?, sent.sum()))
}

/// Checks that the nodes log the job id, and the duration of each stage for every partition.
fn assert_traced(cluster: &Cluster, taken: &Value) -> Result<()> {
    let job = taken["job"].to_string();
    let mut partitions = BTreeSet::new();
    let mut nodes = BTreeSet::new();
    for position in 0..cluster.nodes.len() {
        for line in cluster.log(position)?.lines() {
            let line: Value = serde_json::from_str(line).unwrap_or_default();
            let span = &line["span"];
            if span["job"] != job.as_str() {
                continue;
            }
            nodes.insert(position);
            if line["message"] == "snapshot taken" {
                let stages = ["waiting", "freezing", "hashing", "sending", "publishing"];
                let all = stages.iter().all(|stage| span[format!("{stage}_ms")].is_u64());
                ensure!(all, "{line}");
                partitions.insert(span["partition"].as_u64());
            }
        }
    }
    let expected = taken["partitions"].as_array().map(Vec::len);
    ensure!(
        Some(partitions.len()) == expected && nodes.len() > 1,
        "job {job}: {partitions:?} on {nodes:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn second_snapshot_is_incremental_and_both_verify() -> Result<()> {
    native::on_stable_cluster(8, take_two_snapshots).await
}

/// After 1 MiB of history, a partition moves it to a column family of its own, and the next snapshot uploads it again.
/// Waits until every replica of partition 1 has added that family.
async fn wait_for_history_family(cluster: &Cluster) -> Result<()> {
    until("the history has its own column family", TIMEOUT, || async {
        for node in &cluster.nodes {
            let mut grep = Command::new("grep");
            grep.args(["-rqs", "--include=OPTIONS-*", r#"CFOptions "history""#]);
            grep.arg(storage::partitions_path(&node.data).join("1"));
            ensure!(grep.status()?.success(), "not in {}", node.data.display());
        }
        Ok(Some(()))
    })
    .await
}

async fn take_two_snapshots(cluster: &Cluster) -> Result<()> {
    // Only the same node can reuse files, and a node is passed over once it has become the leader.
    cluster.holdfast(0, &["partitions", "freeze"])?;
    put(cluster, 0..120).await?;
    wait_for_history_family(cluster).await?;
    put(cluster, 120..400).await?;
    let taken = cluster.json(0, &CREATE)?;
    // Logs are written in the background.
    let is_traced = || async { assert_traced(cluster, &taken).map(Some) };
    until("the job is in the logs", TIMEOUT, is_traced).await?;
    let (first, all) = assert_job_succeeded(&taken, 9)?;
    ensure!(all > 400 * VALUE_BYTES as u64, "{all} bytes");
    put(cluster, 0..4).await?;
    let (second, sent) = assert_job_succeeded(&cluster.json(1, &CREATE)?, 9)?;
    ensure!(
        second > first && sent * 100 < all * 15,
        "{sent} of {all} bytes sent again"
    );
    for set in [first, second] {
        let verified = cluster.json(2, &["snapshot", "verify", "--set", &set.to_string()])?;
        eprintln!("{verified}");
    }
    let listed = cluster.json(2, &["snapshot", "list"])?;
    ensure!(listed["sets"].as_array().map(Vec::len) == Some(2), "{listed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn job_completes_when_a_node_dies() -> Result<()> {
    let mut cluster = Cluster::start(3, 16).await?;
    for victim in [2, 1] {
        let mut command = cluster.command(0, &["-o", "json"])?;
        let job = command.args(CREATE).stdout(Stdio::piped()).stderr(Stdio::piped());
        let job = job.spawn()?;
        until("a job is running", Duration::from_secs(20), || async {
            let listed = cluster.json(0, &["snapshot", "jobs"])?;
            let jobs = listed["jobs"].as_array().map_or(0, Vec::len);
            Ok((jobs >= 3 - victim).then_some(()))
        })
        .await?;
        cluster.kill(victim)?;
        let output = tokio::task::spawn_blocking(|| job.wait_with_output()).await??;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{stderr}");
        assert_job_succeeded(&serde_json::from_slice(&output.stdout)?, 17)?;
        cluster.start_node(victim)?;
        cluster.wait_ready(3).await?;
    }
    cluster.holdfast(0, &["snapshot", "verify"])?;
    Ok(())
}

/// The repository hangs until after the kill, so the job cannot finish before it.
#[tokio::test(flavor = "multi_thread")]
async fn job_completes_when_the_serving_node_or_the_planner_dies() -> Result<()> {
    const SERVING_NODE: usize = 0;
    const PLANNER_NODE: usize = 1;
    let bucket = Bucket::start().await?;
    let mut cluster = bucket.cluster(8, SECRET).await?;
    cluster.holdfast(SERVING_NODE, &["partitions", "freeze"])?;
    for (round, victim) in [(1, SERVING_NODE), (2, PLANNER_NODE)] {
        let planner = NodeId(PLANNER_NODE as u64 + 1);
        native::transfer_leader(&native::client(&cluster)?, PartitionId::META, planner).await?;
        bucket.proxy.set(Fault::Hang);
        // The CLI uses the first endpoint that responds.
        let endpoints = cluster.endpoints().join(",");
        let mut create = Command::new(binary()?);
        let create = create
            .args(["--endpoints", &endpoints, "-o", "json"])
            .args(CREATE);
        let job = create.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        until("the job is running", TIMEOUT, || async {
            let listed = cluster.json(2, &["snapshot", "jobs", "--running"])?;
            let runs = listed["jobs"][0]["id"] == round && bucket.proxy.fault_count() > 0;
            Ok(runs.then_some(()))
        })
        .await?;
        cluster.kill(victim)?;
        bucket.proxy.set(Fault::None);
        let output = tokio::task::spawn_blocking(|| job.wait_with_output()).await??;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{stderr}");
        let taken: Value = serde_json::from_slice(&output.stdout)?;
        assert_job_succeeded(&taken, 9)?;
        ensure!(taken["job"] == round, "the job was created twice: {taken}");
        cluster.start_node(victim)?;
        cluster.wait_ready(3).await?;
    }
    cluster.holdfast(SERVING_NODE, &["snapshot", "verify"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_includes_writes_acknowledged_before_the_request() -> Result<()> {
    let cluster = Cluster::start(3, 2).await?;
    let mut client = cluster.retrying_client(0).await?;
    for round in 0..6 {
        // Another job may already have a checkpoint of the partition.
        cluster.json(1, &["snapshot", "create"])?;
        let put = client.put("key", format!("{round}"), None).await?;
        let written = put.header().context("no header")?.revision();
        let (set, _) = assert_job_succeeded(&cluster.json(2, &CREATE)?, 3)?;
        let set = set.to_string();
        let name = format!("copy-{round}");
        let copied = cluster.json(
            0,
            &["restore", "--namespace", "default", "--as", &name, "--set", &set],
        )?;
        let taken = copied["revision"].as_i64();
        let included = taken >= Some(written);
        assert!(included, "{written} was written, {copied}");
    }
    Ok(())
}

/// Without a leader to report the commit index, an older checkpoint of another job could be accepted for this
/// one.
#[tokio::test(flavor = "multi_thread")]
async fn job_is_rejected_for_a_partition_without_a_leader() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    cluster.add_node()?;
    let api = e2e::native::client(&cluster)?;
    until("node 4 is a member", Duration::from_secs(60), || async {
        Ok(api.nodes().await?.iter().any(|node| node.id == 4).then_some(()))
    })
    .await?;
    let lost = PartitionId(1);
    let mut steps = api.move_replica(lost, NodeId(1), NodeId(4)).await?;
    while steps.next().await?.is_some() {}
    // Partition 1 keeps one of its three voters, and the meta partition keeps two.
    cluster.kill(2)?;
    cluster.kill(3)?;
    let create_job = async |partition: PartitionId| -> Result<u64> {
        let mut stub = SnapshotsClient::connect(format!("http://{}", cluster.nodes[0].client)).await?;
        let request = v1::CreateSnapshotRequest {
            partitions: vec![partition.0],
            ..Default::default()
        };
        let mut progress = stub.create(request).await?.into_inner();
        Ok(progress.message().await?.context("no job")?.id)
    };
    until(
        "a meta partition job is accepted",
        Duration::from_secs(60),
        || async { create_job(PartitionId::META).await.map(Some) },
    )
    .await?;
    let refused = format!("{:?}", create_job(lost).await);
    ensure!(refused.contains("no leader"), "{refused}");
    Ok(())
}

/// Waits until a job triggered by the byte threshold is done and returns its id. It must cover `partitions`
/// partitions.
async fn wait_job_triggered_by_bytes(cluster: &Cluster, after: u64, partitions: u64) -> Result<u64> {
    until(
        "a scheduled snapshot is done",
        Duration::from_secs(60),
        || async {
            let listed = cluster.json(0, &["snapshot", "jobs"])?;
            let jobs = listed["jobs"].as_array().context("no jobs")?;
            let job = jobs.iter().find(|job| job["id"].as_u64() > Some(after));
            ensure!(job.is_none_or(|job| job["cause"] == "bytes"), "{listed}");
            ensure!(job.is_none_or(|job| job["partitions"] == partitions), "{listed}");
            let done = job.filter(|job| job["state"] == "done");
            Ok(done.and_then(|job| job["id"].as_u64()))
        },
    )
    .await
}

/// The threshold counts the bytes written since the last snapshot, across restarts.
#[tokio::test(flavor = "multi_thread")]
async fn byte_threshold_triggers_a_snapshot() -> Result<()> {
    const HALF: u32 = 60;
    let mut cluster = Cluster::start(3, 4).await?;
    let schedule = ["snapshot", "schedule", "--bytes", "1MiB"];
    cluster.holdfast(0, &schedule)?;
    put(&cluster, 0..HALF).await?;
    for position in 0..3 {
        cluster.stop(position).await?;
        cluster.start_node(position)?;
        cluster.wait_ready(3).await?;
    }
    let before = cluster.json(0, &["snapshot", "jobs"])?;
    ensure!(before["jobs"].as_array().is_some_and(Vec::is_empty), "{before}");
    put(&cluster, 0..HALF).await?;
    // The job covers the partition that was written to and the meta partition.
    let first = wait_job_triggered_by_bytes(&cluster, 0, 2).await?;

    cluster.holdfast(0, &["snapshot", "schedule", "--remove"])?;
    cluster.holdfast(0, &[&schedule[..], &["--namespace", "default"]].concat())?;
    put(&cluster, 0..2 * HALF).await?;
    wait_job_triggered_by_bytes(&cluster, first, 1).await?;
    Ok(())
}

/// Checks the job's progress reports, which arrive ten times a second. The repository is slowed down so that
/// they show running tasks.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_concurrency_limit_is_respected() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = bucket.cluster(24, SECRET).await?;
    bucket.proxy.set(Fault::Delay(Duration::from_millis(150)));
    let client = Client::new(cluster.endpoints(), Options::default())?;
    for limit in [2, 5] {
        let limits = ["snapshot", "limits", "--concurrency", &limit.to_string()];
        let response = cluster.json(0, &limits)?;
        ensure!(response["at_once"] == limit, "{response}");
        let mut job = client.create_snapshot(NewSnapshot::default()).await?;
        let mut counts = Vec::new();
        while let Some(response) = job.next().await? {
            let running = response.tasks.iter().filter(|task| task.state == "running");
            counts.push(running.count());
        }
        let most = counts.iter().copied().max().unwrap_or_default();
        ensure!(
            (1..=limit).contains(&most),
            "limit {limit}, running tasks: {counts:?}"
        );
    }
    Ok(())
}
