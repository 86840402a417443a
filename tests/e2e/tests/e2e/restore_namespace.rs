//! Restoring one namespace under a new name while the original keeps receiving writes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::raw::RawClient;
use e2e::{Cluster, retry, until};
use etcd_client::proto::{PbPutRequest, PbPutResponse, PbRangeRequest, PbRangeResponse};
use futures::StreamExt;
use tokio::sync::watch;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(60);
const KEYS: usize = 3000;
/// Large enough that the restore takes several steps.
const VALUE_BYTES: usize = 500;
/// Enough data that a node can be killed before the restore finishes.
const LARGE_KEYS: i64 = 300;
const LARGE_BYTES: usize = 200_000;

/// Returns the revision. An election fails the puts that are in flight.
async fn put(raw: &mut RawClient, namespace: &'static str, key: String, value: Vec<u8>) -> Result<i64> {
    let request = PbPutRequest {
        key: key.into_bytes(),
        value,
        ..Default::default()
    };
    let outcome = until("the put gets a response", TIMEOUT, || {
        let mut raw = raw.clone();
        let request = request.clone();
        async move {
            match raw
                .call_in(Some(namespace), "/etcdserverpb.KV/Put", request)
                .await
            {
                Err(status) if status.code() == Code::Unavailable => Err(status.into()),
                outcome => Ok(Some(outcome)),
            }
        }
    });
    let put: PbPutResponse = outcome.await??;
    Ok(put.header.unwrap_or_default().revision)
}

/// Reads all keys at `revision`.
async fn range(
    raw: &mut RawClient,
    namespace: &'static str,
    revision: i64,
) -> Result<PbRangeResponse, Status> {
    let request = PbRangeRequest {
        key: vec![0],
        range_end: vec![0],
        revision,
        ..Default::default()
    };
    read(raw, namespace, request).await
}

async fn read(
    raw: &mut RawClient,
    namespace: &'static str,
    request: PbRangeRequest,
) -> Result<PbRangeResponse, Status> {
    retry(async || {
        raw.call_in(Some(namespace), "/etcdserverpb.KV/Range", request.clone())
            .await
    })
    .await
}

/// The number of keys in a namespace.
async fn count(raw: &mut RawClient, namespace: &'static str) -> Result<i64, Status> {
    let request = PbRangeRequest {
        key: vec![0],
        range_end: vec![0],
        count_only: true,
        ..Default::default()
    };
    Ok(read(raw, namespace, request).await?.count)
}

/// Writes to `team-a` until stopped, and returns the number of writes.
async fn write_until_stopped(endpoint: String, stop: watch::Receiver<bool>) -> Result<usize> {
    let mut raw = RawClient::connect(&endpoint).await?;
    let mut written = 0;
    while !*stop.borrow() {
        put(&mut raw, "team-a", format!("late-{written}"), vec![1]).await?;
        written += 1;
    }
    Ok(written)
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_is_restored_next_to_the_original() -> Result<()> {
    let cluster = Cluster::start(3, 4).await?;
    cluster.holdfast(0, &["namespaces", "create", "team-a", "--quota", "1GiB"])?;
    let endpoint = cluster.nodes[1].client.clone();
    let mut raw = RawClient::connect(&endpoint).await?;
    let puts = futures::stream::iter(0..KEYS).map(|key| {
        let mut raw = raw.clone();
        async move { put(&mut raw, "team-a", format!("key-{key}"), vec![0; VALUE_BYTES]).await }
    });
    let revisions: Vec<Result<i64>> = puts.buffer_unordered(64).collect().await;
    ensure!(revisions.iter().all(Result::is_ok));
    let before = range(&mut raw, "team-a", 0).await?;
    cluster.json(0, &["snapshot", "create", "--wait"])?;

    let (stop, stopped) = watch::channel(false);
    let writer = tokio::spawn(write_until_stopped(endpoint, stopped));
    until("the writer has started", TIMEOUT, || async {
        let now = count(&mut raw.clone(), "team-a").await?;
        Ok((now > before.count).then_some(()))
    })
    .await?;
    let restore = ["restore", "--namespace", "team-a", "--as", "team-b"];
    let dry_run = cluster.json(2, &[&restore[..], &["--dry-run"]].concat())?;
    ensure!(dry_run["state"] == "found", "{dry_run}");
    let refused = count(&mut raw, "team-b").await;
    ensure!(
        refused.is_err_and(|status| status.code() == Code::NotFound),
        "the dry run created the namespace"
    );
    let report = cluster.json(2, &restore)?;
    ensure!(
        report["state"] == "done" && report["keys_restored"] == KEYS,
        "{report}"
    );
    stop.send_replace(true);
    ensure!(writer.await?? > 0);

    let restored = range(&mut raw, "team-b", 0).await?;
    let text = format_args!(
        "the restored data differs: {} keys, expected {}",
        restored.kvs.len(),
        before.kvs.len()
    );
    assert!(restored.kvs == before.kvs, "{text}");
    let past = range(&mut raw, "team-b", before.header.context("no header")?.revision).await;
    let past = past.err().context("history was restored")?;
    ensure!(past.message().contains("compacted"), "{past}");
    let next = put(&mut raw, "team-b", "key-0".to_owned(), vec![2]).await?;
    ensure!(next == restored.header.context("no header")?.revision + 1);
    ensure!(count(&mut raw, "team-a").await? > before.count);

    let again = cluster.command(0, &restore)?.output()?;
    let stderr = String::from_utf8_lossy(&again.stderr);
    ensure!(
        again.status.code() == Some(1) && stderr.contains("team-b"),
        "{stderr}"
    );
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_restore_is_rerun_on_another_node() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let mut raw = RawClient::connect(&cluster.nodes[0].client).await?;
    for key in 0..LARGE_KEYS {
        put(&mut raw, "default", format!("key-{key}"), vec![0; LARGE_BYTES]).await?;
    }
    cluster.json(0, &["snapshot", "create", "--wait"])?;
    let restore = ["restore", "--namespace", "default", "--as", "back"];
    let mut command = cluster.command(2, &restore)?;
    let mut child = command.stderr(std::process::Stdio::null()).spawn()?;
    let half = until("the restore has started writing", TIMEOUT, || async {
        let counted = count(&mut raw.clone(), "back").await;
        Ok(counted
            .err()
            .filter(|status| status.code() == Code::FailedPrecondition))
    })
    .await?;
    ensure!(half.message().contains("being restored"), "{half}");
    cluster.kill(2)?;
    ensure!(!child.wait()?.success(), "the restore finished before the kill");
    // The killed node may have been a leader. The list omits the state of a partition that has none.
    until("the namespace is listed as restoring", TIMEOUT, || async {
        let listed = cluster.json(0, &["namespaces"])?;
        let listed = listed["namespaces"].as_array().context("no list")?;
        ensure!(
            listed
                .iter()
                .any(|namespace| namespace["name"] == "back" && namespace["restoring"] == true),
            "{listed:?}"
        );
        Ok(Some(()))
    })
    .await?;

    let report = cluster.json(1, &restore)?;
    ensure!(report["keys_restored"] == LARGE_KEYS, "{report}");
    ensure!(count(&mut raw, "back").await? == LARGE_KEYS);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn service_is_restored_under_a_new_name() -> Result<()> {
    let cluster = Cluster::start(1, 2).await?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("web.yaml");
    let file = file.to_str().context("the path is not UTF-8")?;
    let write = |seconds: u32| {
        let text = format!("name: web\ncommand: [sleep, \"{seconds}\"]\ninstances: 1\n");
        std::fs::write(file, text)
    };
    write(60)?;
    cluster.json(0, &["service", "apply", file])?;
    cluster.json(0, &["service", "scale", "web", "3"])?;
    cluster.json(0, &["snapshot", "create", "--wait"])?;
    write(90)?;
    cluster.json(0, &["service", "apply", file])?;

    let restore = |name, new_name| ["restore", "--namespace", name, "--as", new_name];
    let printed = cluster.json(0, &restore("default/web", "default/before"))?;
    ensure!(printed["state"] == "done", "{printed}");
    let restored = cluster.json(0, &["service", "describe", "before"])?;
    let now = cluster.json(0, &["service", "describe", "web"])?;
    let command = |entry: &serde_json::Value| entry["versions"][0]["spec"]["launch"]["command"][1].clone();
    ensure!(
        command(&restored) == "60" && restored["service"]["scaled"] == 3,
        "{restored}"
    );
    ensure!(now["service"]["version"] == 2, "{now}");

    for (name, new_name, expected) in [
        (
            "default/web",
            "default/before",
            "service 'default/before' already exists",
        ),
        ("default/none", "default/x", "service 'default/none' in set"),
        ("default/web", "x", "both be services"),
        ("default", "default/x", "both be services"),
    ] {
        let output = cluster.command(0, &restore(name, new_name))?.output()?;
        let printed = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && printed.contains(expected),
            "{name}: {printed}"
        );
    }
    Ok(())
}
