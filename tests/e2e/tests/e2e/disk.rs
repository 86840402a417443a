//! Failing, slow and full disks: the node exits, hands over leadership or rejects writes, and no data is
//! lost.

mod filler;

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::load::{Load, NAMESPACES, random_bytes};
use e2e::s3::{Bucket, Fault, SECRET};
use e2e::{Cluster, http, native, retry, until, until_conclusive};
use etcd_client::DeleteOptions;
use holdfast_client::{NodeId, PartitionId, SnapshotJobId};
use serde_json::Value;
use tokio::time::Instant;

use filler::Disk;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Exit code of a process that stops itself because it cannot continue safely.
const FATAL: i32 = 70;

#[tokio::test(flavor = "multi_thread")]
async fn failed_fsync_stops_the_node_and_others_take_over() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    let load = Load::start(cluster.endpoints(), 6);
    load.progress(100, TIMEOUT).await?;
    // From here on, strace makes every sync on node 3 return EIO.
    let pid = cluster.pid(2)?;
    let mut strace = inject_sync_fault(pid, "error=EIO")?;
    let status = cluster.wait_exit(2, TIMEOUT).await?;
    strace.wait()?;
    ensure!(
        status == Some(FATAL),
        "exit status {status:?} after a failed sync"
    );
    let text = cluster.log(2)?;
    let dir = cluster.nodes[2].data.join("log");
    let logged = text.lines().any(|line| {
        line.starts_with("holdfast: fatal: ")
            && line.contains(&dir.display().to_string())
            && line.contains("Input/output error")
    });
    ensure!(
        logged,
        "the log does not name the error and the directory:\n{text}"
    );
    load.progress(100, TIMEOUT)
        .await
        .context("with two of three nodes")?;
    cluster.start_node(2)?;
    cluster.wait_ready(3).await?;
    cluster.assert_nothing_lost(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn log_of_another_cluster_is_rejected() -> Result<()> {
    let mut ours = Cluster::start(1, 1).await?;
    let mut theirs = Cluster::start(1, 1).await?;
    ours.stop(0).await?;
    theirs.stop(0).await?;
    std::fs::remove_dir_all(ours.nodes[0].data.join("log"))?;
    let from = theirs.nodes[0].data.join("log");
    let copied = Command::new("cp")
        .arg("-a")
        .arg(from)
        .arg(&ours.nodes[0].data)
        .status()?;
    ensure!(copied.success(), "cp failed");
    ours.start_node(0)?;
    let status = ours.wait_exit(0, TIMEOUT).await?;
    let text = ours.log(0)?;
    ensure!(
        status == Some(1),
        "exit status {status:?}: a log of another cluster was opened"
    );
    ensure!(
        text.contains("another cluster"),
        "the log does not name the cause:\n{text}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_writes_and_recovers() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    cluster.client(0).await?.put("before", "kept", None).await?;
    cluster.stop(0).await?;
    let disk = Disk::of(&cluster).await?;
    cluster.nodes[0].extra_args = disk.reserve();
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    cluster.client(0).await?.put("room", "there is", None).await?;
    disk.fill()?;
    until("writes are rejected", TIMEOUT, || async {
        let result = cluster.client(0).await?.put("full", "x", None).await;
        Ok(result
            .is_err_and(|e| e.to_string().contains("space exceeded"))
            .then_some(()))
    })
    .await?;
    let kept = cluster.client(0).await?.get("before", None).await?;
    ensure!(kept.kvs().len() == 1, "reads stopped with the disk full");
    let mut client = cluster.client(0).await?;
    let alarms = client
        .alarm(etcd_client::AlarmAction::Get, etcd_client::AlarmType::None, None)
        .await?;
    ensure!(!alarms.alarms().is_empty(), "no alarm");
    disk.clear()?;
    until("writes succeed again", TIMEOUT, || async {
        Ok(cluster
            .client(0)
            .await?
            .put("again", "x", None)
            .await
            .is_ok()
            .then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_full_disk_hands_over_leadership_and_raises_an_alarm() -> Result<()> {
    let mut cluster = Cluster::start(3, 6).await?;
    cluster.stop(0).await?;
    let disk = Disk::of(&cluster).await?;
    cluster.nodes[0].extra_args = disk.reserve();
    cluster.start_node(0)?;
    cluster.wait_ready(3).await?;
    until("node 1 leads a partition", TIMEOUT, || leads(&cluster, true)).await?;
    let load = Load::start_light(cluster.endpoints(), 6);
    load.progress(100, TIMEOUT).await?;
    disk.fill()?;
    until("node 1 leads no partition", TIMEOUT, || leads(&cluster, false)).await?;
    load.progress(100, TIMEOUT).await?;
    for position in [0, 1, 2] {
        // The list omits the alarms of a node that is slow to report.
        until("the alarm is listed", TIMEOUT, || async {
            let raised = alarms(&cluster, position).await?;
            ensure!(
                raised == [(1, NOSPACE)],
                "node {} reports {raised:?}",
                position + 1
            );
            Ok(Some(()))
        })
        .await?;
    }
    disk.clear()?;
    until("the alarm is cleared", TIMEOUT, || async {
        Ok(alarms(&cluster, 1).await?.is_empty().then_some(()))
    })
    .await?;
    until("node 1 leads again", TIMEOUT, || leads(&cluster, true)).await?;
    cluster.assert_nothing_lost(load).await
}

/// No writes follow the delete and the compaction, so nothing else would make RocksDB reclaim the space.
#[tokio::test(flavor = "multi_thread")]
async fn deleted_data_frees_disk_space() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    let mut client = cluster.retrying_client(0).await?;
    for n in 0..VALUES {
        client
            .put(format!("key {n}"), random_bytes(n, VALUE_BYTES), None)
            .await?;
    }
    client.put("kept", "x", None).await?;
    let all_bytes = VALUES * VALUE_BYTES as u64;
    // The last values, up to 24 MiB, may stay in the memtable and the Raft log.
    until("half of the data is in every node's state", TIMEOUT, || async {
        let used = state_sizes(&cluster)?;
        Ok(used.iter().all(|bytes| *bytes > all_bytes / 2).then_some(()))
    })
    .await?;
    let deleted = client
        .delete("key", Some(DeleteOptions::new().with_prefix()))
        .await?;
    let revision = deleted.header().context("no header")?.revision();
    e2e::etcd::compact(&mut client, revision).await?;
    until("every node has freed the space", TIMEOUT, || async {
        let used = state_sizes(&cluster)?;
        let few = used.iter().all(|bytes| *bytes < all_bytes / 20);
        few.then_some(())
            .context(format!("bytes used: {used:?}"))
            .map(Some)
    })
    .await?;
    let kept = client.get("kept", None).await?;
    ensure!(kept.kvs().len() == 1, "a key that was not deleted is missing");
    cluster.assert_replicas_equal().await
}

const VALUES: u64 = 64;
const VALUE_BYTES: usize = 1 << 20;

/// The disk usage of each node's partitions, in bytes.
fn state_sizes(cluster: &Cluster) -> Result<Vec<u64>> {
    let nodes = cluster.nodes.iter();
    nodes
        .map(|node| disk_usage(&node.data.join("partitions")))
        .collect()
}

fn disk_usage(path: &Path) -> Result<u64> {
    let found = match std::fs::symlink_metadata(path) {
        Ok(found) => found,
        // RocksDB may delete files during the scan.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(error.into()),
    };
    if !found.is_dir() {
        return Ok(found.len());
    }
    let below = std::fs::read_dir(path)?;
    below.map(|entry| disk_usage(&entry?.path())).sum()
}

const CREATE: [&str; 3] = ["snapshot", "create", "--wait"];

/// A checkpoint pins files that would otherwise be deleted. A node that is low on disk space therefore
/// abandons the snapshots it was about to publish, and other nodes take those partitions.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_full_disk_abandons_its_snapshots() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = bucket.cluster(6, SECRET).await?;
    cluster.stop(0).await?;
    let disk = Disk::of(&cluster).await?;
    cluster.nodes[0].extra_args.extend(disk.reserve());
    cluster.start_node(0)?;
    cluster.wait_ready(3).await?;
    let load = Load::start_light(cluster.endpoints(), 6);
    load.progress(100, TIMEOUT).await?;
    // Small partitions are copied into memory and need no checkpoint.
    let api = native::client(&cluster)?;
    for space in NAMESPACES {
        let mut keys = api.kv(space).await?;
        retry(async || keys.put("large", random_bytes(1, 100_000), None).await).await?;
    }
    // After this snapshot, every node has the repository open.
    cluster.holdfast(1, &CREATE)?;
    let mut leader = NodeId(2);
    until_conclusive("node 1 abandons a snapshot", async || {
        fill_disk_during_snapshot(&cluster, &bucket, &disk, &load).await?;
        let (_, metrics) = http::get(&cluster.nodes[0].http, "/metrics")?;
        if metrics.contains("cause=\"disk\"") {
            return Ok(Some(()));
        }
        // A partition stays with the follower that took its last snapshot, until that one leads.
        for partition in 1..=6 {
            native::transfer_leader(&api, PartitionId(partition), leader).await?;
        }
        leader = NodeId(5 - leader.0);
        Ok(None)
    })
    .await?;
    cluster.assert_nothing_lost(load).await
}

/// Runs a job that must succeed. If the first node takes part in it, its disk is full from then on until the job ends.
async fn fill_disk_during_snapshot(
    cluster: &Cluster,
    bucket: &Bucket,
    disk: &Disk,
    load: &Load,
) -> Result<()> {
    let checkpoints_are_deleted = || async { Ok((!has_checkpoints(cluster)?).then_some(())) };
    until(
        "earlier checkpoints are deleted",
        TIMEOUT,
        checkpoints_are_deleted,
    )
    .await?;
    bucket.proxy.set(Fault::HangUploads);
    let mut job = cluster.command(1, &CREATE)?;
    let job = job.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let api = native::client(cluster)?;
    let takes_part = until("node 1 has checkpoints or no task", TIMEOUT, || async {
        if has_checkpoints(cluster)? {
            return Ok(Some(true));
        }
        let running = api.snapshot_jobs(true).await?.pop().context("no job")?;
        let mut updates = api.watch_snapshot_job(SnapshotJobId(running.id)).await?;
        let tasks = updates.next().await?.context("no progress")?.tasks;
        let mut large = tasks.iter().filter(|task| task.partition != PartitionId::META.0);
        Ok(large
            .all(|task| task.state == "running" && task.node != 1)
            .then_some(false))
    })
    .await?;
    if takes_part {
        disk.fill()?;
        until("node 1 has no checkpoints", TIMEOUT, checkpoints_are_deleted).await?;
        load.progress(300, TIMEOUT).await?;
    }
    bucket.proxy.set(Fault::None);
    let ended = tokio::task::spawn_blocking(|| job.wait_with_output()).await??;
    let stderr = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.success(), "{stderr}");
    if takes_part {
        disk.clear()?;
    }
    Ok(())
}

/// A snapshot that does not fit on disk is only hashed while it is streamed, and is not reported as verified.
#[tokio::test(flavor = "multi_thread")]
async fn verify_without_disk_space_reports_a_partial_check() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    cluster.client(0).await?.put("key", "value", None).await?;
    cluster.holdfast(0, &["snapshot", "create", "--wait"])?;
    let opened = cluster.json(0, &["snapshot", "verify"])?;
    ensure!(
        opened["whole"] == true && opened["partitions"][1]["opened"] == true,
        "{opened}"
    );
    cluster.stop(0).await?;
    let disk = Disk::of(&cluster).await?;
    cluster.nodes[0].extra_args.extend(disk.reserve());
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    disk.fill()?;
    until("verification runs out of disk space", TIMEOUT, || async {
        let output = cluster
            .command(0, &["-o", "json", "snapshot", "verify"])?
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let checked: Value = serde_json::from_slice(&output.stdout)?;
        let partition = &checked["partitions"][1];
        ensure!(
            partition["state"] == "hashed" && partition["files"] == opened["partitions"][1]["files"],
            "{checked}"
        );
        ensure!(
            output.status.code() == Some(3) && checked["whole"] == false,
            "{checked}"
        );
        ensure!(
            stderr.contains("passed the checksums but were not opened"),
            "{stderr}"
        );
        Ok(Some(()))
    })
    .await
}

/// Whether the first node has checkpoints of partitions.
fn has_checkpoints(cluster: &Cluster) -> Result<bool> {
    let mut checkpoints = 0;
    for partition in std::fs::read_dir(cluster.nodes[0].data.join("partitions"))? {
        let partition = partition?.path();
        if !partition.is_dir() {
            continue;
        }
        for entry in std::fs::read_dir(partition)? {
            checkpoints += usize::from(entry?.path().extension() == Some("checkpoint".as_ref()));
        }
    }
    Ok(checkpoints > 0)
}

/// A leader whose syncs take half a second delays all its clients.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_slow_disk_hands_over_leadership_and_recovers() -> Result<()> {
    let cluster = Cluster::start(3, 6).await?;
    until("node 1 leads a partition", TIMEOUT, || leads(&cluster, true)).await?;
    let load = Load::start_light(cluster.endpoints(), 6);
    load.progress(100, TIMEOUT).await?;
    let mut strace = inject_sync_fault(cluster.pid(0)?, "delay_enter=500000")?;
    let started = Instant::now();
    until("node 1 leads no partition", TIMEOUT, || leads(&cluster, false)).await?;
    println!(
        "leadership moved {:?} after the disk became slow",
        started.elapsed()
    );
    until("status shows the slow disk", TIMEOUT, || async {
        let status = cluster.json(1, &["status"])?;
        let problems = status["problems"].to_string();
        ensure!(problems.contains("node 1: disk slow"), "{status}");
        Ok(Some(()))
    })
    .await?;
    load.progress(100, TIMEOUT).await?;
    // strace detaches from the process on SIGTERM.
    let ended = Command::new("kill").arg(strace.id().to_string()).status()?;
    ensure!(ended.success(), "failed to stop strace");
    strace.wait()?;
    until("node 1 leads again", TIMEOUT, || leads(&cluster, true)).await?;
    cluster.assert_nothing_lost(load).await
}

/// Injects the strace fault `how` into every sync of a process from now on.
fn inject_sync_fault(pid: u32, how: &str) -> Result<Child> {
    Command::new("strace")
        .args(["-f", "-qq", "-e", "trace=fsync,fdatasync", "-e"])
        .args([&format!("inject=fsync,fdatasync:{how}"), "-p", &pid.to_string()])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot run strace (scripts/install-deps.sh installs it)")
}

/// etcd's `AlarmType` value.
const NOSPACE: i32 = 1;

/// The alarms that a node reports, as member id and alarm type.
async fn alarms(cluster: &Cluster, position: usize) -> Result<Vec<(u64, i32)>> {
    let mut client = cluster.client(position).await?;
    let response = client
        .alarm(etcd_client::AlarmAction::Get, etcd_client::AlarmType::None, None)
        .await?;
    let each = response.alarms().iter();
    Ok(each
        .map(|alarm| (alarm.member_id(), alarm.alarm() as i32))
        .collect())
}

/// Polls whether the first node leads any partition. A node that is slow to report seems to lead nothing, but then
/// its partitions have no leader at all.
async fn leads(cluster: &Cluster, expected: bool) -> Result<Option<()>> {
    let leaders = native::leaderships(&cluster.admin().client_at(cluster, 1)?, &[]).await?;
    let leads = leaders.iter().any(|leader| leader.node == NodeId(1));
    Ok((leads == expected).then_some(()))
}
