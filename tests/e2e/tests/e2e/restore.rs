//! Restoring a new cluster from snapshots, and the errors that a restore can report.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::binary;
use e2e::etcd::put_all;
use e2e::load::random_bytes;
use e2e::{Cluster, until};
use etcd_client::{GetOptions, PutOptions, WatchOptions, WatchStream};
use holdfast_client::v1::cluster_client::ClusterClient;
use holdfast_client::{Client, ErrorKind, NewNamespace, Options, Spread, connect_kv, metadata, v1};
use serde_json::Value;
use tokio::time::timeout;
use tonic::Status;

const CREATE: [&str; 3] = ["snapshot", "create", "--wait"];
const KEYS: usize = 300;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Builds the command that restores from the repository of `old`.
fn restore(old: &Cluster, data_dir: &Path) -> Result<Command> {
    let mut command = Command::new(binary()?);
    command.args(["-o", "json", "restore", "--from", &old.repository()]);
    command.arg("--data-dir").arg(data_dir);
    Ok(command)
}

fn parse_success(out: &Output) -> Result<Value> {
    ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    Ok(serde_json::from_slice(&out.stdout)?)
}

/// Runs a command that must exit with code 1, and returns its stderr.
fn run_failing(mut command: Command) -> Result<String> {
    let out = command.output()?;
    let stderr = String::from_utf8_lossy(&out.stderr).into_owned();
    ensure!(out.status.code() == Some(1), "{}: {stderr}", out.status);
    Ok(stderr)
}

fn client(cluster: &Cluster) -> Result<Client> {
    Ok(Client::new(cluster.endpoints(), Options::default())?)
}

/// Creates a namespace within a session. A second execution would fail, because the namespace exists.
async fn create(endpoint: &str, client_id: u64, seq: u64) -> Result<u32, Status> {
    let stub = ClusterClient::connect(format!("http://{endpoint}")).await;
    let mut stub = stub.map_err(|error| Status::unavailable(error.to_string()))?;
    let put = v1::PutNamespaceRequest {
        name: "team".to_owned(),
        create_only: true,
        session: Some(v1::Session { client_id, seq }),
        ..Default::default()
    };
    let created = stub.put_namespace(put).await?.into_inner().namespace;
    Ok(created.unwrap_or_default().id)
}

/// The new cluster rejects clients of the old one, and accepts new clients.
async fn assert_late_writers_are_refused(old: &Cluster, new: &Cluster, session: u64) -> Result<()> {
    let late = create(&new.nodes[0].client, session, 2).await;
    let late = late.err().context("a late write was executed")?;
    ensure!(late.metadata().contains_key(metadata::SESSION_EXPIRED), "{late}");

    let ids = [old, new].map(|cluster| cluster.json(0, &["status"]));
    let ids = ids
        .into_iter()
        .map(|status| Ok(status?["cluster_id"].as_str().context("no id")?.to_owned()))
        .collect::<Result<Vec<String>>>()?;
    let names_both = |message: &str| ids.iter().all(|id| message.contains(id));
    // Requests alternate between the clusters, as if the new one had taken over an address of the old one.
    let endpoints = [&old.nodes[0].client, &new.nodes[0].client];
    let options = Options {
        spread: Spread::RoundRobin,
        ..Options::default()
    };
    let follower = Client::new(endpoints, options.clone())?;
    follower.status().await?;
    let refused = follower.put_namespace(NewNamespace::named("late")).await;
    let refused = refused
        .err()
        .context("the client mistook the new cluster for the old one")?;
    ensure!(
        refused.kind == ErrorKind::Refused && names_both(&refused.message),
        "{refused}"
    );
    let mut keys = connect_kv(endpoints, "default", options).await?;
    keys.put("late-0", "x", None).await?;
    let refused = keys.put("early-0", "late", None).await;
    let refused = refused
        .err()
        .context("the client mistook the new cluster for the old one")?;
    ensure!(names_both(&refused.to_string()), "{refused}");

    client(new)?.put_namespace(NewNamespace::named("anew")).await?;
    let header = new.client(0).await?.get("early-0", None).await?;
    let id = header.header().context("no header")?.cluster_id();
    ensure!(
        format!("{id:016x}") == ids[1] && ids[0] != ids[1],
        "{id:x}: {ids:?}"
    );
    Ok(())
}

/// Waits until a watch is cancelled by compaction, and returns the compact revision.
async fn compacted(watch: &mut WatchStream) -> Result<i64> {
    loop {
        let next = watch.message().await?.context("the stream ended")?;
        if next.compact_revision() > 0 {
            return Ok(next.compact_revision());
        }
    }
}

/// The number of keys with this prefix.
async fn count(cluster: &Cluster, position: usize, prefix: &str) -> Result<usize> {
    let options = GetOptions::new().with_prefix();
    let found = cluster
        .retrying_client(position)
        .await?
        .get(prefix, Some(options))
        .await?;
    Ok(found.kvs().len())
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_has_the_snapshot_state_and_keeps_working() -> Result<()> {
    let old = Cluster::start(3, 4).await?;
    let mut writer = old.retrying_client(0).await?;
    let early = (0..KEYS).map(|key| (format!("early-{key}"), key.to_string().into()));
    put_all(&writer, early).await?;
    // With this value, this partition is restored from SST files and the others from images.
    writer.put("large", random_bytes(1, 100_000), None).await?;
    let lease = writer.lease_grant(3600, None).await?.id();
    let leased = PutOptions::new().with_lease(lease);
    writer.put("leased", "yes", Some(leased)).await?;
    let session = client(&old)?.open_session().await?.client_id;
    let namespace = create(&old.nodes[0].client, session, 1).await?;
    let put = writer.put("early-0", "last", None).await?;
    let last = put.header().context("no header")?.revision();
    old.json(0, &CREATE)?;
    for key in 0..20 {
        writer.put(format!("late-{key}"), "x", None).await?;
        writer.delete(format!("early-{key}"), None).await?;
    }

    let mut new = Cluster::empty(None)?;
    let first = new.allocate_node();
    let report = parse_success(&restore(&old, &new.nodes[first].data)?.output()?)?;
    ensure!(
        report["from"]["partitions"] == 5 && report["node_id"] == 1,
        "{report}"
    );
    new.start_node(first)?;
    new.wait_ready(1).await?;
    let found = [count(&new, 0, "early-").await?, count(&new, 0, "late-").await?];
    let text = format_args!("{found:?} keys from before and after: {report}");
    assert!(found == [KEYS, 0], "{text}");
    let mut reader = new.client(0).await?;
    let got = reader.get("early-0", None).await?;
    let same = got.kvs()[0].value() == b"last" && got.kvs()[0].mod_revision() == last;
    assert!(same, "of revision {last}: {got:?}");
    let left = reader.lease_time_to_live(lease, None).await?.ttl();
    ensure!((3000..=3600).contains(&left), "{left} s are left of the lease");
    ensure!(create(&new.nodes[0].client, session, 1).await? == namespace);
    assert_late_writers_are_refused(&old, &new, session).await?;

    let resumed = WatchOptions::new().with_start_revision(last + 1);
    let mut watch = reader.watch("early-0", Some(resumed)).await?;
    let compacted = timeout(TIMEOUT, compacted(&mut watch)).await??;
    ensure!(compacted > last + 1_000_000, "compacted at {compacted}");
    let put = reader.put("early-0", "new", None).await?;
    ensure!(put.header().context("no header")?.revision() > last + 1_000_000);

    for _ in 0..2 {
        new.add_node()?;
    }
    new.wait_ready(3).await?;
    for position in 0..3 {
        let found = count(&new, position, "early-").await?;
        assert!(found == KEYS, "{found} of {KEYS} keys on node {position}");
    }
    new.assert_replicas_equal().await?;
    // The old cluster is unaffected, and the new one takes its own snapshots.
    ensure!(count(&old, 1, "late-").await? == 20);
    new.json(1, &CREATE)?;
    new.holdfast(2, &["snapshot", "verify"])?;
    Ok(())
}

/// The file of a partition's newest snapshot.
pub(crate) fn newest(repository: &Path, partition: u32) -> Result<PathBuf> {
    let clusters = std::fs::read_dir(repository)?.collect::<std::io::Result<Vec<_>>>()?;
    let cluster = clusters.iter().find(|entry| entry.path().is_dir());
    let cluster = cluster.context("no cluster")?.path();
    let names = std::fs::read_dir(cluster.join(format!("partitions/{partition}/manifests")))?;
    let names = names
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<PathBuf>>>()?;
    names.into_iter().max().context("no snapshot")
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_restore_names_the_cause_and_leaves_no_files() -> Result<()> {
    let old = Cluster::start(1, 1).await?;
    let mut writer = old.client(0).await?;
    let mut sets = Vec::new();
    for value in ["one", "two"] {
        writer.put("key", value, None).await?;
        let set = old.json(0, &CREATE)?["set"].as_u64().context("no set")?;
        sets.push(set);
    }
    let dir = tempfile::tempdir()?;
    let target = dir.path().join("new/data");

    let mut dry_run = restore(&old, &target)?;
    let report = parse_success(&dry_run.arg("--dry-run").output()?)?;
    ensure!(
        report["from"]["set"] == sets[1] && report["cluster_id"].is_null(),
        "{report}"
    );
    let mut elsewhere = Command::new(binary()?);
    elsewhere.args(["restore", "--from", "file:///no/such/folder", "--data-dir"]);
    elsewhere.arg(&target);
    let stderr = run_failing(elsewhere)?;
    ensure!(stderr.contains("/no/such/folder"), "{stderr}");

    let path = newest(&repository_dir(&old), 1)?;
    let original = std::fs::read(&path)?;
    let mut corrupt = original.clone();
    // The embedded files follow the manifest.
    let middle = corrupt.len() * 3 / 4;
    corrupt[middle] ^= 1;
    for content in [&corrupt[..], &original[..original.len() / 2], &[]] {
        std::fs::write(&path, content)?;
        let stderr = run_failing(restore(&old, &target)?)?;
        let name = path
            .file_name()
            .context("no name")?
            .to_string_lossy()
            .into_owned();
        ensure!(stderr.contains(&name), "{} bytes: {stderr}", content.len());
        ensure!(stderr.contains(&format!("--set {}", sets[0])), "{stderr}");
        ensure!(
            !dir.path().join("new").exists(),
            "the failed restore left files behind"
        );
    }
    let mut before = restore(&old, &target)?;
    parse_success(&before.args(["--set", &sets[0].to_string()]).output()?)?;
    let stderr = run_failing(restore(&old, &target)?)?;
    ensure!(stderr.contains("is not empty"), "{stderr}");
    Ok(())
}

/// The directory of a cluster's snapshot repository.
pub(crate) fn repository_dir(cluster: &Cluster) -> PathBuf {
    cluster.dir.path().join("snapshots")
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_restore_is_never_served_and_can_be_rerun() -> Result<()> {
    let old = Cluster::start(1, 16).await?;
    old.client(0).await?.put("key", "value", None).await?;
    old.json(0, &CREATE)?;
    let mut new = Cluster::empty(None)?;
    let first = new.allocate_node();
    let data = new.nodes[first].data.clone();
    // A restore can finish before it is killed. It is then started again from scratch.
    until("a restore is killed midway", TIMEOUT, || async {
        if data.exists() {
            std::fs::remove_dir_all(&data)?;
        }
        let mut command = restore(&old, &data)?;
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let started = until("the restore has started writing", TIMEOUT, || async {
            Ok(data.join("partitions/0").exists().then_some(()))
        })
        .await;
        child.kill()?;
        child.wait()?;
        started?;
        ensure!(
            data.join("restoring").exists(),
            "the restore finished before the kill"
        );
        Ok(Some(()))
    })
    .await?;

    let stderr = run_failing(new.serve_command(first)?)?;
    ensure!(stderr.contains("incomplete restore"), "{stderr}");
    parse_success(&restore(&old, &data)?.output()?)?;
    new.start_node(first)?;
    new.wait_ready(1).await?;
    ensure!(count(&new, 0, "key").await? == 1);
    Ok(())
}
