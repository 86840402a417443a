//! Snapshots of a whole cluster, as an operator takes, checks and relies on them.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::v1::snapshots_client::SnapshotsClient;
use client::{Client, NewSnapshot, NodeId, Options, PartitionId, v1};
use serde_json::Value;
use tests::cluster::binary;
use tests::load::noise;
use tests::s3::{Bucket, SECRET, Trouble};
use tests::{Cluster, native, until};
use types::promise::assert_kept;

const CREATE: [&str; 3] = ["snapshot", "create", "--wait"];
const LIMIT: Duration = Duration::from_secs(60);
/// Bytes of one value: enough that the partition's files are not small.
const VALUE_BYTES: usize = 10_000;

async fn put(cluster: &Cluster, keys: std::ops::Range<u32>) -> Result<()> {
    let mut client = cluster.client(0).await?;
    for key in keys {
        let value = noise(u64::from(key) + 1, VALUE_BYTES);
        client.put(format!("key-{key}"), value, None).await?;
    }
    Ok(())
}

/// Checks that every partition was taken; returns the set, and the bytes sent for all.
fn judge(taken: &Value, partitions: usize) -> Result<(u64, u64)> {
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

/// Each node names the job in what it says of it, and of each partition it says where the time went.
fn assert_traced(cluster: &Cluster, taken: &Value) -> Result<()> {
    let job = taken["job"].to_string();
    let (mut partitions, mut nodes) = (BTreeSet::new(), BTreeSet::new());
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
    let wanted = taken["partitions"].as_array().map(Vec::len);
    ensure!(
        Some(partitions.len()) == wanted && nodes.len() > 1,
        "job {job}: {partitions:?} on {nodes:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_snapshot_sends_little_and_both_are_whole() -> Result<()> {
    let cluster = Cluster::start(3, 8).await?;
    put(&cluster, 0..400).await?;
    let taken = cluster.json(0, &CREATE)?;
    assert_traced(&cluster, &taken)?;
    let (first, all) = judge(&taken, 9)?;
    ensure!(all > 400 * VALUE_BYTES as u64, "{all} bytes");
    put(&cluster, 0..4).await?;
    let (second, sent) = judge(&cluster.json(1, &CREATE)?, 9)?;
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
async fn a_job_ends_right_though_a_node_dies() -> Result<()> {
    let mut cluster = Cluster::start(3, 16).await?;
    for dies in [2, 1] {
        let mut command = cluster.command(0, &["-o", "json"])?;
        let job = command.args(CREATE).stdout(Stdio::piped()).stderr(Stdio::piped());
        let job = job.spawn()?;
        until("a job runs", Duration::from_secs(20), || async {
            let listed = cluster.json(0, &["snapshot", "jobs"])?;
            let jobs = listed["jobs"].as_array().map_or(0, Vec::len);
            Ok((jobs >= 3 - dies).then_some(()))
        })
        .await?;
        cluster.kill(dies)?;
        let told = tokio::task::spawn_blocking(|| job.wait_with_output()).await??;
        let said = String::from_utf8_lossy(&told.stderr);
        ensure!(told.status.success(), "{said}");
        judge(&serde_json::from_slice(&told.stdout)?, 17)?;
        cluster.start_node(dies)?;
        cluster.wait_ready(3).await?;
    }
    cluster.holdfast(0, &["snapshot", "verify"])?;
    Ok(())
}

/// No job can be over before that: until then no request to the repository gets on.
#[tokio::test(flavor = "multi_thread")]
async fn a_job_ends_right_though_who_took_the_request_or_who_plans_it_dies() -> Result<()> {
    const ASKED: usize = 0;
    const PLANS: usize = 1;
    let bucket = Bucket::start().await?;
    let mut cluster = bucket.cluster(8, SECRET).await?;
    cluster.holdfast(ASKED, &["partitions", "freeze"])?;
    for (round, dies) in [(1, ASKED), (2, PLANS)] {
        let planner = NodeId(PLANS as u64 + 1);
        native::lead(&native::client(&cluster)?, PartitionId::META, planner).await?;
        bucket.proxy.set(Trouble::Hangs);
        // The first that answers is asked.
        let endpoints = cluster.endpoints().join(",");
        let mut create = Command::new(binary()?);
        let create = create
            .args(["--endpoints", &endpoints, "-o", "json"])
            .args(CREATE);
        let job = create.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        until("the job is under way", LIMIT, || async {
            let listed = cluster.json(2, &["snapshot", "jobs", "--running"])?;
            let runs = listed["jobs"][0]["id"] == round && bucket.proxy.met() > 0;
            Ok(runs.then_some(()))
        })
        .await?;
        cluster.kill(dies)?;
        bucket.proxy.set(Trouble::None);
        let told = tokio::task::spawn_blocking(|| job.wait_with_output()).await??;
        let said = String::from_utf8_lossy(&told.stderr);
        ensure!(told.status.success(), "{said}");
        let taken: Value = serde_json::from_slice(&told.stdout)?;
        judge(&taken, 9)?;
        ensure!(taken["job"] == round, "it was begun twice: {taken}");
        cluster.start_node(dies)?;
        cluster.wait_ready(3).await?;
    }
    cluster.holdfast(ASKED, &["snapshot", "verify"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_has_what_was_acknowledged_before_it_was_asked_for() -> Result<()> {
    let cluster = Cluster::start(3, 2).await?;
    let mut client = cluster.client(0).await?;
    for round in 0..6 {
        // Another job may have frozen the partition already.
        cluster.json(1, &["snapshot", "create"])?;
        let put = client.put("key", format!("{round}"), None).await?;
        let written = put.header().context("no header")?.revision();
        let (set, _) = judge(&cluster.json(2, &CREATE)?, 3)?;
        let (set, name) = (set.to_string(), format!("copy-{round}"));
        let copied = cluster.json(
            0,
            &["restore", "--namespace", "default", "--as", &name, "--set", &set],
        )?;
        let taken = copied["revision"].as_i64();
        let whole = taken >= Some(written);
        assert_kept(whole, format_args!("{written} was written, {copied}"));
    }
    Ok(())
}

/// What was frozen for another job before would pass for it.
#[tokio::test(flavor = "multi_thread")]
async fn no_job_is_begun_while_nobody_says_what_was_acknowledged() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    cluster.add_node()?;
    let one = tests::native::client(&cluster)?;
    until("node 4 is a member", Duration::from_secs(60), || async {
        Ok(one.nodes().await?.iter().any(|node| node.id == 4).then_some(()))
    })
    .await?;
    let lost = PartitionId(1);
    let mut steps = one.move_replica(lost, NodeId(1), NodeId(4)).await?;
    while steps.next().await?.is_some() {}
    // Of its three, one is left; of the meta partition's, two.
    cluster.kill(2)?;
    cluster.kill(3)?;
    let asked = async |partition: PartitionId| -> Result<u64> {
        let mut stub = SnapshotsClient::connect(format!("http://{}", cluster.nodes[0].client)).await?;
        let request = v1::CreateSnapshotRequest {
            partitions: vec![partition.0],
            ..Default::default()
        };
        let mut told = stub.create(request).await?.into_inner();
        Ok(told.message().await?.context("no job")?.id)
    };
    until("the meta partition is taken", Duration::from_secs(60), || async {
        asked(PartitionId::META).await.map(Some)
    })
    .await?;
    let refused = format!("{:?}", asked(lost).await);
    ensure!(refused.contains("no leader"), "{refused}");
    Ok(())
}

/// The number of the job that a schedule has begun, once it is done. It is about so many partitions.
async fn begun_by_bytes(cluster: &Cluster, after: u64, partitions: u64) -> Result<u64> {
    until(
        "a schedule takes what has grown",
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

/// What counts is what was written since the last snapshot, whoever was restarted meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn enough_bytes_begin_a_snapshot() -> Result<()> {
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
    // With the partition that was written to, the meta partition is taken.
    let first = begun_by_bytes(&cluster, 0, 2).await?;

    cluster.holdfast(0, &["snapshot", "schedule", "--remove"])?;
    cluster.holdfast(0, &[&schedule[..], &["--namespace", "default"]].concat())?;
    put(&cluster, 0..2 * HALF).await?;
    begun_by_bytes(&cluster, first, 1).await?;
    Ok(())
}

/// As the job itself tells it, ten times a second: the repository is so slow that it has something to tell.
#[tokio::test(flavor = "multi_thread")]
async fn no_more_are_taken_at_once_than_an_operator_wants() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = bucket.cluster(24, SECRET).await?;
    bucket.proxy.set(Trouble::Slow(Duration::from_millis(150)));
    let client = Client::new(cluster.endpoints(), Options::default())?;
    for wanted in [2, 5] {
        let limits = ["snapshot", "limits", "--at-once", &wanted.to_string()];
        let told = cluster.json(0, &limits)?;
        ensure!(told["at_once"] == wanted, "{told}");
        let mut job = client.create_snapshot(NewSnapshot::default()).await?;
        let mut seen = Vec::new();
        while let Some(told) = job.next().await? {
            let under_way = told.tasks.iter().filter(|task| task.state == "running");
            seen.push(under_way.count());
        }
        let most = seen.iter().copied().max().unwrap_or_default();
        ensure!((1..=wanted).contains(&most), "{wanted} wanted: {seen:?}");
    }
    Ok(())
}
