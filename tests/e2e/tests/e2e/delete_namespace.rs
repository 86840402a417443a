//! Deleting a namespace that is in use fails its clients' requests and watches, and frees its name for reuse.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::raw::RawClient;
use e2e::{Cluster, retry, until};
use etcd_client::proto::{
    PbLeaseGrantRequest, PbLeaseGrantResponse, PbLeaseTimeToLiveRequest, PbLeaseTimeToLiveResponse,
    PbPutRequest, PbPutResponse, PbWatchRequest, PbWatchRequestUnion, PbWatchResponse,
};
use futures::{StreamExt, TryStreamExt};
use tonic::{Code, Status, Streaming};

const TIMEOUT: Duration = Duration::from_secs(30);
const TEAM: Option<&str> = Some("team-a");
/// More keys than one deletion step removes.
const KEYS: usize = 5000;
const LEASE: i64 = 7;

async fn put(raw: &mut RawClient, key: String) -> Result<i64, Status> {
    let request = PbPutRequest {
        key: key.into_bytes(),
        value: vec![1; 100],
        ..Default::default()
    };
    let put: PbPutResponse = raw.call_in(TEAM, "/etcdserverpb.KV/Put", request).await?;
    Ok(put.header.unwrap_or_default().revision)
}

async fn grant(raw: &mut RawClient) -> Result<PbLeaseGrantResponse, Status> {
    let request = PbLeaseGrantRequest { id: LEASE, ttl: 600 };
    raw.call_in(TEAM, "/etcdserverpb.Lease/LeaseGrant", request).await
}

/// Watches all keys from now on. Returns once the watch is created.
async fn watch(raw: &mut RawClient) -> Result<Streaming<PbWatchResponse>> {
    let mut union = PbWatchRequestUnion::CreateRequest(Default::default());
    if let PbWatchRequestUnion::CreateRequest(create) = &mut union {
        create.key = vec![0];
        create.range_end = vec![0];
    }
    let request = PbWatchRequest {
        request_union: Some(union),
    };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let mut watch: Streaming<PbWatchResponse> =
        raw.stream_in(TEAM, "/etcdserverpb.Watch/Watch", requests).await?;
    let first = watch.message().await?.context("no response")?;
    ensure!(first.created, "{first:?}");
    Ok(watch)
}

/// Runs a command that is expected to fail, and returns its exit code and stderr.
fn run_failing(cluster: &Cluster, args: &[&str]) -> Result<(Option<i32>, String)> {
    let output = cluster.command(0, args)?.stdin(Stdio::null()).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    Ok((output.status.code(), stderr))
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_namespace_is_gone_on_every_node_and_its_name_is_reusable() -> Result<()> {
    // One of the four nodes has no replica of the partition, so it relays its watch through another node.
    let cluster = Cluster::start(4, 2).await?;
    let create = ["namespaces", "create", "team-a"];
    let first = cluster.json(0, &create)?;
    let mut clients = Vec::new();
    for endpoint in cluster.endpoints() {
        clients.push(RawClient::connect(&endpoint).await?);
    }
    let puts = futures::stream::iter(0..KEYS).map(|key| {
        let raw = clients[0].clone();
        // An election fails the puts that are in flight.
        until("the put succeeds", TIMEOUT, move || {
            let mut raw = raw.clone();
            async move { Ok(Some(put(&mut raw, format!("key-{key}")).await?)) }
        })
    });
    let _revisions: Vec<i64> = puts.buffer_unordered(64).try_collect().await?;
    // A repeated grant finds the lease if the first attempt was applied.
    match retry(async || grant(&mut clients[0]).await).await {
        Err(status) if !status.message().contains("lease already exists") => return Err(status.into()),
        _ => {}
    }
    let mut watches = Vec::new();
    for raw in &mut clients {
        watches.push(watch(raw).await?);
    }

    let (status, stderr) = run_failing(&cluster, &["namespaces", "delete", "team-a"])?;
    ensure!(
        status == Some(2) && stderr.contains("5000 keys") && stderr.contains("--yes"),
        "{stderr}"
    );
    let (status, stderr) = run_failing(&cluster, &["namespaces", "delete", "default", "--yes"])?;
    ensure!(
        status == Some(1) && stderr.contains("cannot delete the default namespace"),
        "{stderr}"
    );
    let deleted = cluster.json(1, &["namespaces", "delete", "team-a", "--yes"])?;
    ensure!(
        deleted["deleted"] == true && deleted["keys"] == KEYS && deleted["id"] == first["id"],
        "{deleted}"
    );

    for raw in &mut clients {
        let late = retry(async || put(raw, "late".to_owned()).await)
            .await
            .err()
            .context("a late put succeeded")?;
        ensure!(late.code() == Code::NotFound, "{late}");
    }
    for watch in &mut watches {
        let ended = tokio::time::timeout(TIMEOUT, watch.message()).await;
        let ended = ended
            .context("the watch did not end")?
            .err()
            .context("the watch ended without an error")?;
        ensure!(
            ended.code() == Code::NotFound && ended.message().contains("deleted"),
            "{ended}"
        );
    }
    let (status, stderr) = run_failing(&cluster, &["namespaces", "delete", "team-a", "--yes"])?;
    ensure!(status == Some(1) && stderr.contains("does not exist"), "{stderr}");

    let second = cluster.json(2, &create)?;
    ensure!(second["id"].as_u64() > first["id"].as_u64(), "{second}");
    for (n, raw) in clients.iter_mut().enumerate() {
        ensure!(
            put(raw, format!("new-{n}")).await? == n as i64 + 2,
            "the new namespace did not start at the first revision"
        );
    }
    let request = PbLeaseTimeToLiveRequest {
        id: LEASE,
        keys: false,
    };
    let lease: PbLeaseTimeToLiveResponse = clients[3]
        .call_in(TEAM, "/etcdserverpb.Lease/LeaseTimeToLive", request)
        .await?;
    ensure!(lease.ttl == -1, "{lease:?}");
    cluster.assert_replicas_equal().await
}
