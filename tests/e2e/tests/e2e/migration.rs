//! Migration in and out: snapshots that real etcd servers write are imported, and those that Holdfast writes are
//! restored by etcd.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::cluster::free_base_port;
use e2e::etcd::connect;
use e2e::load::random_bytes;
use e2e::raw::RawClient;
use e2e::{Cluster, until};
use etcd_client::proto::{PbSnapshotRequest, PbSnapshotResponse};
use etcd_client::{
    CompactionOptions, DeleteOptions, GetOptions, LeaseGrantOptions, LeaseStatus, LeaseTimeToLiveOptions,
    PutOptions, Txn, TxnOp, WatchOptions,
};
use futures::stream;
use holdfast_client::v1::import_namespace_request::Step;
use holdfast_client::{Client, ErrorKind, Options, connect_kv, v1};
use serde_json::Value;
use tonic::Streaming;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The revision at which [`populate`] compacts.
const COMPACTED: i64 = 5;

/// The programs of one etcd version.
pub struct Release {
    pub etcd: PathBuf,
    pub etcdctl: PathBuf,
}

/// A running etcd, killed when dropped.
pub struct Server {
    pub endpoint: String,
    child: Child,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Release {
    /// Runs `etcdctl snapshot` in `dir`, and returns its output.
    pub fn snapshot(&self, dir: &Path, line: &str) -> Result<String> {
        let mut command = Command::new(&self.etcdctl);
        let out = command
            .current_dir(dir)
            .arg("snapshot")
            .args(line.split(' '))
            .output()?;
        ensure!(
            out.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&out.stderr)
        );
        Ok(String::from_utf8(out.stdout)?)
    }

    /// Starts etcd on `dir/name`, after restoring the snapshot `dir/name.db` if that exists.
    pub async fn start(&self, dir: &Path, name: &str) -> Result<Server> {
        let port = free_base_port()?;
        let endpoint = format!("127.0.0.1:{port}");
        let peer = format!("http://127.0.0.1:{}", port + 1);
        let member = format!(
            "--data-dir {name} --initial-advertise-peer-urls {peer} --initial-cluster default={peer}"
        );
        if dir.join(format!("{name}.db")).exists() {
            self.snapshot(dir, &format!("restore {name}.db {member}"))?;
        }
        let line = format!(
            "{member} --listen-peer-urls {peer} --listen-client-urls http://{endpoint} \
             --advertise-client-urls http://{endpoint} --heartbeat-interval 20 --election-timeout 200"
        );
        let mut command = Command::new(&self.etcd);
        let child = command
            .current_dir(dir)
            .args(line.split(' '))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let server = Server { endpoint, child };
        until("etcd serves requests", TIMEOUT, || async {
            match connect(&server.endpoint).await?.get("probe", None).await {
                Err(error) if !error.to_string().contains("user name is empty") => Err(error.into()),
                _ => Ok(Some(())),
            }
        })
        .await?;
        Ok(server)
    }
}

/// Writes overwritten, deleted, recreated, binary, large and leased keys, and compacts the first revisions.
async fn populate(endpoint: &str) -> Result<()> {
    let mut client = connect(endpoint).await?;
    for id in [7, 6, 8] {
        client
            .lease_grant(3600, Some(LeaseGrantOptions::new().with_id(id)))
            .await?;
        client
            .put(
                format!("leased/{id}"),
                "held",
                Some(PutOptions::new().with_lease(id)),
            )
            .await?;
        client.put("counter", id.to_string(), None).await?;
    }
    client.lease_revoke(8).await?;
    for batch in 0..4 {
        let put = |index| {
            TxnOp::put(
                format!("bulk/{:03}", batch * 80 + index),
                random_bytes(index, 700),
                None,
            )
        };
        client
            .txn(Txn::new().and_then((0..100).map(put).collect::<Vec<_>>()))
            .await?;
    }
    client.put(&b"binary\0\xff"[..], "", None).await?;
    client.put("large", random_bytes(1, 1_400_000), None).await?;
    client
        .delete("bulk/1", Some(DeleteOptions::new().with_prefix()))
        .await?;
    client.put("bulk/100", "again", None).await?;
    client.delete("counter", None).await?;
    client
        .compact(COMPACTED, Some(CompactionOptions::new().with_physical()))
        .await?;
    Ok(())
}

/// Describes everything that a client can read: each revision, the watch events and the leases.
async fn contents(endpoint: &str, namespace: &str) -> Result<Vec<String>> {
    let mut client = connect_kv([endpoint], namespace, Options::default()).await?;
    let at = |revision| Some(GetOptions::new().with_all_keys().with_revision(revision));
    let current = client
        .get("", at(0))
        .await?
        .header()
        .context("no header")?
        .revision();
    let compacted = client.get("", at(COMPACTED - 1)).await.err();
    assert!(compacted.is_some_and(|error| error.to_string().contains("compacted")));
    let mut lines = vec![format!("revision {current}")];
    for revision in COMPACTED..=current {
        for kv in client.get("", at(revision)).await?.kvs() {
            let hash = xxhash_rust::xxh3::xxh3_64(kv.value());
            let fields = (
                kv.create_revision(),
                kv.mod_revision(),
                kv.version(),
                kv.lease(),
                hash,
            );
            lines.push(format!("at {revision}: {} {fields:?}", kv.key().escape_ascii()));
        }
    }
    let options = WatchOptions::new().with_all_keys().with_start_revision(COMPACTED);
    let mut events = client.watch("", Some(options)).await?;
    let mut seen = 0;
    while seen < current {
        let response = tokio::time::timeout(TIMEOUT, events.message()).await??;
        for event in response.context("the watch ended")?.events() {
            let kv = event.kv().context("no key")?;
            seen = kv.mod_revision();
            lines.push(format!(
                "{:?} {} at {seen}",
                event.event_type(),
                kv.key().escape_ascii()
            ));
        }
    }
    let leases = client.leases().await?;
    for id in leases
        .leases()
        .iter()
        .map(LeaseStatus::id)
        .collect::<BTreeSet<i64>>()
    {
        let lease = client
            .lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys()))
            .await?;
        assert!((3000..=3600).contains(&lease.ttl()), "{lease:?}");
        lines.push(format!(
            "lease {id} of {} s: {:?}",
            lease.granted_ttl(),
            lease.keys()
        ));
    }
    Ok(lines)
}

fn assert_same(what: &str, expected: &[String], found: &[String]) {
    let differing = expected
        .iter()
        .zip(found)
        .find(|(expected, found)| expected != found);
    assert_eq!((differing, expected.len()), (None, found.len()), "{what}");
}

async fn migrate_in_and_out(release: Release) -> Result<()> {
    let mut cluster = Cluster::empty(None)?;
    let first = cluster.allocate_node();
    let dir = cluster.dir.path().to_owned();
    let source = release.start(&dir, "source").await?;
    populate(&source.endpoint).await?;
    let expected = contents(&source.endpoint, "default").await?;
    release.snapshot(&dir, &format!("save in.db --endpoints {}", source.endpoint))?;
    drop(source);

    let endpoint = cluster.nodes[first].client.clone();
    let shown = dir.display();
    let cli = Cli::new(&endpoint)?;
    let data = cluster.nodes[first].data.display();
    let created = cli.json(&format!(
        "restore --from {shown}/in.db --data-dir {data} --partitions 2 --keep-revisions"
    ))?;
    assert!(
        created["imported"]["keys"] == 245 && created["imported"]["leases"] == 2,
        "{created}"
    );
    cluster.start_node(first)?;
    cluster.wait_ready(1).await?;
    assert_same("a new cluster", &expected, &contents(&endpoint, "default").await?);
    cli.check(
        &format!("restore --from {shown}/in.db --as copy --keep-revisions"),
        0,
        &["245 keys and 2 leases"],
    )?;
    assert_same("a namespace", &expected, &contents(&endpoint, "copy").await?);
    let bare = format!("restore --from {shown}/source/member/snap/db --as bare --keep-revisions");
    cli.check(&bare, 1, &["has no checksum", "--skip-hash-check"])?;
    cli.check(
        &format!("{bare} --skip-hash-check"),
        0,
        &["245 keys and 2 leases"],
    )?;

    release.snapshot(&dir, &format!("save out.db --endpoints {endpoint}"))?;
    let status: Value = serde_json::from_str(&release.snapshot(&dir, "status out.db -w json")?)?;
    assert_eq!(status["revision"], created["from"]["revision"]);
    let restored = release.start(&dir, "out").await?;
    assert_same("etcd", &expected, &contents(&restored.endpoint, "default").await?);
    // Deleting nearly everything makes etcd merge and free the pages that Holdfast wrote.
    let mut client = connect(&restored.endpoint).await?;
    let deleted = client
        .delete("bulk", Some(DeleteOptions::new().with_prefix()))
        .await?;
    let revision = deleted.header().context("no header")?.revision();
    client
        .compact(revision, Some(CompactionOptions::new().with_physical()))
        .await?;
    release.snapshot(&dir, &format!("save again.db --endpoints {}", restored.endpoint))?;
    release.snapshot(&dir, "status again.db")?;

    let mut client = cluster.client(first).await?;
    let put = client.put("new", "write", None).await?;
    assert_eq!(put.header().context("no header")?.revision(), revision);
    client.lease_revoke(6).await?;
    assert_eq!(client.get("leased/6", None).await?.count(), 0);
    Ok(())
}

/// Debian's version is 3.4.
#[tokio::test(flavor = "multi_thread")]
async fn installed_etcd_migrates_in_and_out() -> Result<()> {
    migrate_in_and_out(Release {
        etcd: "etcd".into(),
        etcdctl: "etcdctl".into(),
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_3_5_migrates_in_and_out() -> Result<()> {
    match (e2e::tool::tool("etcd-3.5.1"), e2e::tool::tool("etcdctl-3.5.1")) {
        (Ok(etcd), Ok(etcdctl)) => migrate_in_and_out(Release { etcd, etcdctl }).await,
        (Err(missing), _) | (_, Err(missing)) => e2e::tool::skip_without_program(&missing.to_string()),
    }
}

/// Downloads a namespace's snapshot. `between` runs after the first response. Returns the file and its revision.
async fn save(
    endpoint: &str,
    namespace: &'static str,
    between: impl AsyncFnOnce() -> Result<()>,
) -> Result<(Vec<u8>, i64)> {
    let mut raw = RawClient::connect(endpoint).await?;
    let path = "/etcdserverpb.Maintenance/Snapshot";
    let request = stream::iter([PbSnapshotRequest {}]);
    let mut responses: Streaming<PbSnapshotResponse> = raw.stream_in(Some(namespace), path, request).await?;
    let first = responses.message().await?.context("no response")?;
    between().await?;
    let size_bytes = first.blob.len() as u64 + first.remaining_bytes;
    let mut file = first.blob;
    while let Some(response) = responses.message().await? {
        file.extend(response.blob);
    }
    assert_eq!(file.len() as u64, size_bytes + 32);
    Ok((file, first.header.context("no header")?.revision))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_saves_one_point_in_time() -> Result<()> {
    // With one partition, the fourth node has no replica.
    let cluster = Cluster::start(4, 1).await?;
    let mut client = cluster.retrying_client(0).await?;
    let cli = Cli::new(&cluster.nodes[3].client)?;
    populate(&cluster.nodes[0].client).await?;
    let path = cluster.dir.path().join("backup.db");
    for (position, namespace) in [(0, "first"), (3, "fourth")] {
        let expected = contents(&cluster.nodes[0].client, "default").await?;
        let write = async || Ok(client.put("later", namespace, None).await.map(drop)?);
        let (file, revision) = save(&cluster.nodes[position].client, "default", write).await?;
        std::fs::write(&path, file)?;
        let done = cli.json(&format!(
            "restore --from {} --as {namespace} --keep-revisions",
            path.display()
        ))?;
        assert_eq!(done["imported"]["revision"], revision);
        assert_same(
            namespace,
            &expected,
            &contents(&cluster.nodes[1].client, namespace).await?,
        );
    }
    let (copy, _) = save(&cluster.nodes[3].client, "first", async || Ok(())).await?;
    std::fs::write(&path, copy)?;
    let done = cli.json(&format!("restore --from {} --as bumped", path.display()))?;
    assert!(
        done["imported"]["keys"] == 245 && done["imported"]["revision"].as_i64() > Some(1_000_000_000),
        "{done}"
    );
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_import_changes_nothing_and_can_be_repeated() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let endpoint = &cluster.nodes[0].client;
    let dir = cluster.dir.path();
    populate(endpoint).await?;
    let (valid, _) = save(endpoint, "default", async || Ok(())).await?;
    let cli = Cli::new(endpoint)?;
    let mut flipped = valid.clone();
    flipped[valid.len() / 2] ^= 1;
    let from = format!("restore --from {}/in.db", dir.display());
    for (file, error) in [
        (&valid[..valid.len() / 2], "is truncated"),
        (&flipped, "checksum does not match"),
        (&[b'x'; 500], "not an etcd snapshot"),
    ] {
        std::fs::write(dir.join("in.db"), file)?;
        cli.check(&format!("{from} --as team"), 1, &["in.db", error])?;
        cli.check(&format!("{from} --data-dir {}/new", dir.display()), 1, &[error])?;
    }
    assert!(!dir.join("new").exists());
    cli.check(
        "restore --from missing.db --as team",
        2,
        &["not an existing etcd snapshot"],
    )?;
    std::fs::write(dir.join("in.db"), valid)?;
    cli.check(
        &format!("{from} --as team --data-dir new"),
        2,
        &["remove --data-dir"],
    )?;
    cli.check(&format!("{from} --as team --dry-run"), 0, &["compact revision"])?;
    assert!(!cli.check("namespaces list", 0, &[])?.contains("team"));
    cli.check(&format!("{from} --as default"), 1, &["already has keys"])?;
    cli.check("namespaces create team --quota 1MiB", 0, &[])?;
    cli.check(&format!("{from} --as team"), 1, &["quota exceeded", "--quota"])?;
    cli.check("namespaces set team --quota 1GiB", 0, &[])?;

    // This import is abandoned, and then superseded.
    let client = Client::new([endpoint], Options::default())?;
    let step = |number, step| v1::ImportNamespaceRequest {
        namespace: "team".to_owned(),
        token: 9,
        number,
        step: Some(step),
    };
    let begin = v1::ImportBegin {
        revision: 900,
        ..v1::ImportBegin::default()
    };
    client.import_namespace(step(0, Step::Begin(begin))).await?;
    let lease = v1::ImportedLease {
        id: 1,
        ttl_s: 5,
        remaining_ms: 0,
    };
    for leases in [vec![lease; 2049], vec![v1::ImportedLease::default()]] {
        let chunk = Step::Chunk(v1::ImportChunk {
            leases,
            events: Vec::new(),
        });
        let refused = client.import_namespace(step(1, chunk)).await;
        assert_eq!(refused.err().map(|error| error.kind), Some(ErrorKind::Invalid));
    }
    assert!(save(endpoint, "team", async || Ok(())).await.is_err());
    cli.check(&format!("{from} --as team --keep-revisions"), 0, &["245 keys"])?;
    let late = client
        .import_namespace(step(1, Step::Publish(v1::ImportEnd {})))
        .await;
    assert_eq!(late.err().map(|error| error.kind), Some(ErrorKind::Refused));
    assert_same(
        "team",
        &contents(endpoint, "default").await?,
        &contents(endpoint, "team").await?,
    );
    Ok(())
}
