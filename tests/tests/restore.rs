//! A cluster that comes back from its snapshots as another one, and what is refused on the way there.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::v1::cluster_client::ClusterClient;
use client::{Client, ErrorKind, NewNamespace, Options, Spread, connect_kv, metadata, v1};
use etcd_client::{GetOptions, PutOptions, WatchOptions, WatchStream};
use serde_json::Value;
use tests::cluster::binary;
use tests::load::noise;
use tests::{Cluster, until};
use tokio::time::timeout;
use tonic::Status;
use types::promise::assert_kept;

const CREATE: [&str; 3] = ["snapshot", "create", "--wait"];
const KEYS: usize = 300;
const LIMIT: Duration = Duration::from_secs(60);

/// The command, of a repository that belongs to `old`.
fn restore(old: &Cluster, data_dir: &Path) -> Result<Command> {
    let mut command = Command::new(binary()?);
    command.args(["-o", "json", "restore", "--from", &old.repository()]);
    command.arg("--data-dir").arg(data_dir);
    Ok(command)
}

fn done(out: &Output) -> Result<Value> {
    ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    Ok(serde_json::from_slice(&out.stdout)?)
}

/// What it said while it refused.
fn refused(mut command: Command) -> Result<String> {
    let out = command.output()?;
    let said = String::from_utf8_lossy(&out.stderr).into_owned();
    ensure!(out.status.code() == Some(1), "{}: {said}", out.status);
    Ok(said)
}

fn client(cluster: &Cluster) -> Result<Client> {
    Ok(Client::new(cluster.endpoints(), Options::default())?)
}

/// Creates a namespace, as a write of a session. Done twice, it would be refused: it exists.
async fn create(endpoint: &str, client_id: u64, seq: u64) -> Result<u32, Status> {
    let stub = ClusterClient::connect(format!("http://{endpoint}")).await;
    let mut stub = stub.map_err(|error| Status::unavailable(error.to_string()))?;
    let put = v1::PutNamespaceRequest {
        name: "team".to_owned(),
        create_only: true,
        session: Some(v1::Session { client_id, seq }),
        ..Default::default()
    };
    let made = stub.put_namespace(put).await?.into_inner().namespace;
    Ok(made.unwrap_or_default().id)
}

/// Whoever has followed the old cluster is refused by the new one, and goes on once it begins anew.
async fn assert_late_writers_are_refused(old: &Cluster, new: &Cluster, session: u64) -> Result<()> {
    let late = create(&new.nodes[0].client, session, 2).await;
    let late = late.err().context("a late write was executed")?;
    ensure!(late.metadata().contains_key(metadata::SESSION_EXPIRED), "{late}");

    let ids = [old, new].map(|cluster| cluster.json(0, &["status"]));
    let ids = ids
        .into_iter()
        .map(|status| Ok(status?["cluster_id"].as_str().context("no id")?.to_owned()))
        .collect::<Result<Vec<String>>>()?;
    let names_both = |said: &str| ids.iter().all(|id| said.contains(id));
    // As if the new one had taken an address of the old one: each request goes to the other.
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
        .context("the new cluster was taken for the old one")?;
    ensure!(
        refused.kind == ErrorKind::Refused && names_both(&refused.message),
        "{refused}"
    );
    let mut keys = connect_kv(endpoints, "default", options).await?;
    keys.put("late-0", "x", None).await?;
    let refused = keys.put("early-0", "late", None).await;
    let refused = refused
        .err()
        .context("the new cluster was taken for the old one")?;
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

/// The revision before which nothing is known, as a watch is told that is refused.
async fn compacted(watch: &mut WatchStream) -> Result<i64> {
    loop {
        let next = watch.message().await?.context("the stream ended")?;
        if next.compact_revision() > 0 {
            return Ok(next.compact_revision());
        }
    }
}

/// How many keys begin so.
async fn count(cluster: &Cluster, position: usize, prefix: &str) -> Result<usize> {
    let options = GetOptions::new().with_prefix();
    let found = cluster.client(position).await?.get(prefix, Some(options)).await?;
    Ok(found.kvs().len())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_what_was_there_and_goes_on_from_it() -> Result<()> {
    let old = Cluster::start(3, 4).await?;
    let mut writer = old.client(0).await?;
    for key in 0..KEYS {
        writer.put(format!("early-{key}"), key.to_string(), None).await?;
    }
    // So this partition comes back from tables, and the others from images.
    writer.put("large", noise(1, 100_000), None).await?;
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
    let first = new.plan_node();
    let told = done(&restore(&old, &new.nodes[first].data)?.output()?)?;
    ensure!(told["from"]["partitions"] == 5 && told["node_id"] == 1, "{told}");
    new.start_node(first)?;
    new.wait_ready(1).await?;
    let found = [count(&new, 0, "early-").await?, count(&new, 0, "late-").await?];
    let text = format_args!("{found:?} keys from before and after: {told}");
    assert_kept(found == [KEYS, 0], text);
    let mut reader = new.client(0).await?;
    let got = reader.get("early-0", None).await?;
    let same = got.kvs()[0].value() == b"last" && got.kvs()[0].mod_revision() == last;
    assert_kept(same, format_args!("of revision {last}: {got:?}"));
    let left = reader.lease_time_to_live(lease, None).await?.ttl();
    ensure!((3000..=3600).contains(&left), "{left} s are left of the lease");
    ensure!(create(&new.nodes[0].client, session, 1).await? == namespace);
    assert_late_writers_are_refused(&old, &new, session).await?;

    let resumed = WatchOptions::new().with_start_revision(last + 1);
    let mut watch = reader.watch("early-0", Some(resumed)).await?;
    let compacted = timeout(LIMIT, compacted(&mut watch)).await??;
    ensure!(compacted > last + 1_000_000, "compacted at {compacted}");
    let put = reader.put("early-0", "new", None).await?;
    ensure!(put.header().context("no header")?.revision() > last + 1_000_000);

    for _ in 0..2 {
        new.add_node()?;
    }
    new.wait_ready(3).await?;
    for position in 0..3 {
        let found = count(&new, position, "early-").await?;
        assert_kept(
            found == KEYS,
            format_args!("{found} of {KEYS} keys on node {position}"),
        );
    }
    new.assert_replicas_equal().await?;
    // The old one knows nothing of it, and the new one takes snapshots of its own.
    ensure!(count(&old, 1, "late-").await? == 20);
    new.json(1, &CREATE)?;
    new.holdfast(2, &["snapshot", "verify"])?;
    Ok(())
}

/// The newest snapshot of a partition, as a file.
fn newest(repository: &Path, partition: u32) -> Result<PathBuf> {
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
async fn what_cannot_be_restored_is_named_and_leaves_nothing() -> Result<()> {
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

    let mut look = restore(&old, &target)?;
    let told = done(&look.arg("--dry-run").output()?)?;
    ensure!(
        told["from"]["set"] == sets[1] && told["cluster_id"].is_null(),
        "{told}"
    );
    let mut elsewhere = Command::new(binary()?);
    elsewhere.args(["restore", "--from", "file:///no/such/folder", "--data-dir"]);
    elsewhere.arg(&target);
    let said = refused(elsewhere)?;
    ensure!(said.contains("/no/such/folder"), "{said}");

    let path = newest(&dir_of(&old), 1)?;
    let whole = std::fs::read(&path)?;
    let mut damaged = whole.clone();
    // Behind the manifest stand the files.
    let middle = damaged.len() * 3 / 4;
    damaged[middle] ^= 1;
    for content in [&damaged[..], &whole[..whole.len() / 2], &[]] {
        std::fs::write(&path, content)?;
        let said = refused(restore(&old, &target)?)?;
        let name = path
            .file_name()
            .context("no name")?
            .to_string_lossy()
            .into_owned();
        ensure!(said.contains(&name), "{} bytes: {said}", content.len());
        ensure!(said.contains(&format!("--set {}", sets[0])), "{said}");
        ensure!(!dir.path().join("new").exists(), "something is left of it");
    }
    let mut before = restore(&old, &target)?;
    done(&before.args(["--set", &sets[0].to_string()]).output()?)?;
    let said = refused(restore(&old, &target)?)?;
    ensure!(said.contains("is not empty"), "{said}");
    Ok(())
}

/// Where a cluster's snapshots are.
fn dir_of(cluster: &Cluster) -> PathBuf {
    cluster.dir.path().join("snapshots")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_was_killed_is_begun_anew_and_never_served() -> Result<()> {
    let old = Cluster::start(1, 16).await?;
    old.client(0).await?.put("key", "value", None).await?;
    old.json(0, &CREATE)?;
    let mut new = Cluster::empty(None)?;
    let first = new.plan_node();
    let data = new.nodes[first].data.clone();
    let mut command = restore(&old, &data)?;
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    until("it has begun to write", LIMIT, || async {
        Ok(data.join("partitions/0").exists().then_some(()))
    })
    .await?;
    child.kill()?;
    child.wait()?;
    ensure!(data.join("restoring").exists(), "it was done too soon");

    let said = refused(new.serve_command(first)?)?;
    ensure!(said.contains("half restored"), "{said}");
    done(&restore(&old, &data)?.output()?)?;
    new.start_node(first)?;
    new.wait_ready(1).await?;
    ensure!(count(&new, 0, "key").await? == 1);
    Ok(())
}
