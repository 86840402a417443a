//! Invalid input produces a clear error, and the cluster keeps serving.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::Cluster;
use e2e::raw::RawClient;
use etcd_client::proto::{PbKeyValue, PbPutRequest, PbPutResponse, PbTxnResponse};
use etcd_client::{Compare, CompareOp, Error, GetOptions, PutOptions, Txn, TxnOp};
use proto::peer::{JoinReply, JoinRequest};
use proto::v1;
use proto::v1::snapshots_client::SnapshotsClient;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

/// Asserts the status code and message of a rejected request.
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, Error>, code: Code, text: &str) -> Result<()> {
    match result {
        Err(Error::GRpcStatus(status)) => {
            ensure!(
                status.code() == code,
                "{text}: code {:?}: {}",
                status.code(),
                status.message()
            );
            ensure!(
                status.message().contains(text),
                "expected «{text}», got «{}»",
                status.message()
            );
            Ok(())
        }
        other => anyhow::bail!("expected «{text}», got {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_return_etcd_codes_and_messages() -> Result<()> {
    let cluster = Cluster::start(3, 2).await?;
    for position in 0..3 {
        let mut client = cluster.retrying_client(position).await?;
        let big = vec![b'x'; 17 * 1024];
        let huge = vec![b'x'; 1600 * 1024];
        assert_rejected(
            client.put(big, "v", None).await,
            Code::InvalidArgument,
            "etcdserver: request is too large",
        )?;
        assert_rejected(
            client.put("k", huge, None).await,
            Code::InvalidArgument,
            "etcdserver: request is too large",
        )?;
        assert_rejected(
            client.put("", "v", None).await,
            Code::InvalidArgument,
            "etcdserver: key is not provided",
        )?;
        let many: Vec<TxnOp> = (0..1001)
            .map(|n| TxnOp::put(format!("k{n}"), "v", None))
            .collect();
        let txn = Txn::new().and_then(many);
        assert_rejected(
            client.txn(txn).await,
            Code::InvalidArgument,
            "too many operations in txn request",
        )?;
        let twice = Txn::new()
            .when([Compare::version("k", CompareOp::Equal, 0)])
            .and_then([TxnOp::put("k", "1", None), TxnOp::put("k", "2", None)]);
        assert_rejected(
            client.txn(twice).await,
            Code::InvalidArgument,
            "duplicate key given in txn request",
        )?;
        let half = vec![b'x'; 800 * 1024];
        let heavy = Txn::new().and_then([TxnOp::put("a", half.clone(), None), TxnOp::put("b", half, None)]);
        assert_rejected(
            client.txn(heavy).await,
            Code::InvalidArgument,
            "etcdserver: request is too large",
        )?;
        let lease = PutOptions::new().with_lease(404);
        assert_rejected(
            client.put("k", "v", Some(lease)).await,
            Code::NotFound,
            "requested lease not found",
        )?;
        assert_rejected(
            client.lease_revoke(404).await,
            Code::NotFound,
            "requested lease not found",
        )?;
        let future = GetOptions::new().with_revision(1 << 40);
        assert_rejected(
            client.get("k", Some(future)).await,
            Code::OutOfRange,
            "required revision is a future revision",
        )?;
        assert_rejected(
            client.compact(1 << 40, None).await,
            Code::OutOfRange,
            "required revision is a future revision",
        )?;
        client
            .put("after", "fine", None)
            .await
            .context("a valid put failed")?;
    }
    let mut client = cluster.retrying_client(0).await?;
    let revision = client
        .put("k", "v", None)
        .await?
        .header()
        .context("header")?
        .revision();
    client.put("k", "w", None).await?;
    e2e::etcd::compact(&mut client, revision + 1).await?;
    let old = GetOptions::new().with_revision(revision);
    assert_rejected(
        client.get("k", Some(old)).await,
        Code::OutOfRange,
        "required revision has been compacted",
    )?;
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn namespaces_are_isolated_and_unknown_ones_are_not_found() -> Result<()> {
    let cluster = Cluster::start(1, 4).await?;
    cluster.holdfast(0, &["namespaces", "create", "team-a"])?;
    let mut default = NamespaceClient::open(&cluster, "default").await?;
    let mut other = NamespaceClient::open(&cluster, "team-a").await?;
    let mut missing = NamespaceClient::open(&cluster, "nobody").await?;
    let first = other.put("k", "theirs").await?.header.context("header")?.revision;
    for _ in 0..5 {
        default.put("k", "ours").await?;
    }
    let second = other
        .put("k2", "theirs")
        .await?
        .header
        .context("header")?
        .revision;
    ensure!(
        second == first + 1,
        "writes to another namespace advanced the revision: {first}, {second}"
    );
    let status = missing
        .put("k", "v")
        .await
        .err()
        .context("a write to an unknown namespace succeeded")?;
    ensure!(
        status.code() == Code::NotFound && status.message().contains("nobody"),
        "{status}"
    );
    Ok(())
}

/// A client for one namespace, which `etcd-client` cannot select.
struct NamespaceClient {
    raw: RawClient,
    name: &'static str,
}

impl NamespaceClient {
    async fn open(cluster: &Cluster, name: &'static str) -> Result<NamespaceClient> {
        let raw = RawClient::connect(&cluster.nodes[0].client).await?;
        Ok(NamespaceClient { raw, name })
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<PbPutResponse, Status> {
        let message = PbPutRequest {
            key: key.into(),
            value: value.into(),
            ..PbPutRequest::default()
        };
        self.raw
            .call_in(Some(self.name), "/etcdserverpb.KV/Put", message)
            .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_bytes_are_rejected_on_every_port() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    for address in [
        &cluster.nodes[0].client,
        &cluster.nodes[0].peer,
        &cluster.nodes[0].http,
    ] {
        let mut raw = TcpStream::connect(address)?;
        raw.write_all(&[0xff; 4096])?;
        let mut raw = TcpStream::connect(address)?;
        raw.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
        raw.write_all(&[0xee; 4096])?;
    }
    let mut raw = RawClient::connect(&cluster.nodes[0].client).await?;
    // Field 1 claims more bytes than follow, so the gRPC framing is valid but the protobuf is not.
    let broken = || PbKeyValue {
        key: vec![0x0a, 0xff, 0xff],
        ..PbKeyValue::default()
    };
    let response: Result<PbTxnResponse, Status> = raw.call("/etcdserverpb.KV/Txn", broken()).await;
    let status = response.err().context("a malformed transaction was accepted")?;
    // The same code as grpc-go, and therefore etcd, returns.
    ensure!(
        status.code() == Code::Internal && status.message().contains("decode"),
        "{status:?}"
    );
    let mut peer = RawClient::connect(&cluster.nodes[0].peer).await?;
    let response: Result<JoinReply, Status> = peer.call("/holdfast.peer.v1.Peer/Join", broken()).await;
    let status = response.err().context("a malformed join request was accepted")?;
    ensure!(status.code() == Code::Internal, "{status:?}");

    // Every port still serves requests.
    cluster.client(0).await?.put("k", "v", None).await?;
    let response: Result<JoinReply, Status> = peer
        .call("/holdfast.peer.v1.Peer/Join", JoinRequest::default())
        .await;
    let status = response.err().context("a node without a format was admitted")?;
    ensure!(
        status.code() == Code::FailedPrecondition && status.message().contains("join format 0"),
        "{status:?}"
    );
    let ready = http_get(&cluster.nodes[0].http, "/readyz")?;
    ensure!(ready.starts_with("HTTP/1.1 200"), "{ready}");
    Ok(())
}

/// Sends random requests with boundary values to the snapshot API.
struct SnapshotFuzzer {
    client: SnapshotsClient<Channel>,
    rng: StdRng,
}

impl SnapshotFuzzer {
    /// A boundary value, or zero.
    fn number(&mut self) -> u64 {
        const EDGES: [u64; 7] = [1, 2, 3, 100, u32::MAX as u64, i64::MAX as u64, u64::MAX];
        // Half of the draws give zero, the default of an unset field.
        EDGES
            .get(self.rng.random_range(0..14))
            .copied()
            .unwrap_or_default()
    }

    fn text(&mut self) -> String {
        const EDGES: [&str; 5] = ["default", "nobody", "\0", "../..", "file:///proc/nowhere"];
        let edge = EDGES.get(self.rng.random_range(0..10)).copied();
        edge.unwrap_or_default().to_owned()
    }

    fn partitions(&mut self) -> Vec<u32> {
        (0..self.rng.random_range(0..4))
            .map(|_| self.number() as u32)
            .collect()
    }

    fn schedule(&mut self) -> v1::SnapshotSchedule {
        v1::SnapshotSchedule {
            namespace: self.text(),
            interval_ms: self.number(),
            entries: self.number(),
            bytes: self.number(),
            keep_last: self.number() as u32,
            keep_ms: self.number(),
            window_from_minute: self.number() as u32,
            window_until_minute: self.number() as u32,
            paused: self.number() == 1,
            last_job: self.number(),
        }
    }

    fn job(&mut self) -> v1::CreateSnapshotRequest {
        v1::CreateSnapshotRequest {
            partitions: self.partitions(),
            namespace: self.text(),
            min_log_index: self.number(),
            labels: [(self.text(), self.text())].into(),
            session: None,
            min_log_indexes: [(self.number() as u32, self.number())].into(),
        }
    }

    fn restore(&mut self) -> v1::RestoreNamespaceRequest {
        v1::RestoreNamespaceRequest {
            from: self.text(),
            cluster_id: self.number(),
            set: self.number(),
            until_ms: self.number(),
            namespace: self.text(),
            new_name: self.text(),
            dry_run: self.number() == 1,
            to_ms: self.number(),
            to_revision: self.number() as i64,
            in_place: self.number() == 1,
        }
    }

    /// Sends one request and waits for its first response.
    async fn send(&mut self, method: usize) -> Result<(), Status> {
        let session = None;
        let number = self.number();
        let yes = self.number() == 1;
        let job = number;
        let set = number;
        let mut client = self.client.clone();
        match method {
            0 => first_response(client.create(self.job()).await).await,
            1 => first_response(client.watch_job(v1::SnapshotJobRequest { job, session }).await).await,
            2 => {
                let cancel = v1::SnapshotJobRequest { job, session };
                client.cancel_job(cancel).await.map(drop)
            }
            3 => client.get_set(v1::SnapshotSetRequest { set }).await.map(drop),
            4 => {
                let pinned = yes;
                let session = None;
                let pin = v1::PinSnapshotSetRequest { set, pinned, session };
                client.pin_set(pin).await.map(drop)
            }
            5 => {
                let verify = v1::VerifySnapshotRequest {
                    set,
                    partitions: self.partitions(),
                    sample_percent: self.number() as u32,
                };
                first_response(client.verify(verify).await).await
            }
            6 => {
                let set = v1::SetSnapshotScheduleRequest {
                    schedule: Some(self.schedule()),
                    session,
                    remove: yes,
                };
                client.set_schedule(set).await.map(drop)
            }
            7 => {
                let at_once = number as u32;
                let limits = Some(v1::SnapshotLimits { at_once });
                let set = v1::SetSnapshotLimitsRequest { limits, session };
                client.set_limits(set).await.map(drop)
            }
            _ => first_response(client.restore_namespace(self.restore()).await).await,
        }
    }

    /// Cancels all running jobs, since some of them can never finish.
    async fn cancel_jobs(&mut self) -> Result<(), Status> {
        let running_only = v1::ListSnapshotJobsRequest { running_only: true };
        for job in self.client.list_jobs(running_only).await?.into_inner().jobs {
            let job = job.id;
            let session = None;
            self.client
                .cancel_job(v1::SnapshotJobRequest { job, session })
                .await?;
        }
        Ok(())
    }
}

async fn first_response<T>(responses: Result<Response<Streaming<T>>, Status>) -> Result<(), Status> {
    responses?.into_inner().message().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_api_survives_fuzzed_requests() -> Result<()> {
    let cluster = Cluster::start(1, 2).await?;
    cluster.client(0).await?.put("k", "v", None).await?;
    let create = ["snapshot", "create", "--wait"];
    cluster.json(0, &create)?;
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.nodes[0].client))?;
    let mut fuzzer = SnapshotFuzzer {
        client: SnapshotsClient::new(endpoint.connect().await?),
        rng: StdRng::seed_from_u64(1),
    };
    let mut succeeded = [0; 9];
    for round in 0..100 {
        for (method, succeeded) in succeeded.iter_mut().enumerate() {
            let result = timeout(Duration::from_secs(20), fuzzer.send(method)).await;
            match result.with_context(|| format!("round {round}: method {method} timed out"))? {
                Ok(()) => *succeeded += 1,
                // A handler that panics produces one of these codes.
                Err(status) => ensure!(
                    ![Code::Internal, Code::Unknown, Code::Cancelled].contains(&status.code()),
                    "round {round}: method {method}: {status:?}"
                ),
            }
        }
    }
    // The last method is exempt, because a random restore request is almost never valid.
    let all_succeeded = succeeded[..8].iter().all(|succeeded| *succeeded > 0);
    ensure!(all_succeeded, "some methods never succeeded: {succeeded:?}");
    ensure!(
        !cluster.log(0)?.contains("panic"),
        "the node panicked; see its log"
    );
    let found = cluster.client(0).await?.get("k", None).await?;
    assert!(found.count() == 1, "key k was lost");
    fuzzer.cancel_jobs().await?;
    cluster.holdfast(0, &["snapshot", "limits", "--concurrency", "0"])?;
    cluster.json(0, &create)?;
    Ok(())
}

/// The raw response to an HTTP GET, starting with the status line.
fn http_get(address: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    stream.write_all(
        format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes(),
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

#[test]
fn config_check_reports_every_error() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("bad.toml");
    std::fs::write(
        &file,
        "[raft]\nheartbeat_ms = 7\nelection_min_ms = 5\n[listen]\nclient = \"nonsense\"\n",
    )?;
    let out = Command::new(e2e::cluster::binary()?)
        .args(["config", "check", "--config"])
        .arg(&file)
        .output()?;
    let text = String::from_utf8_lossy(&out.stdout).to_string() + &String::from_utf8_lossy(&out.stderr);
    ensure!(out.status.code() == Some(2), "{}:\n{text}", out.status);
    for expected in ["heartbeat_ms", "election_min_ms", "nonsense"] {
        ensure!(text.contains(expected), "{expected} is not named:\n{text}");
    }
    std::fs::write(&file, "[raft]\nhartbeat = 3\n")?;
    let out = Command::new(e2e::cluster::binary()?)
        .args(["config", "check", "--config"])
        .arg(&file)
        .output()?;
    let text = String::from_utf8_lossy(&out.stdout).to_string() + &String::from_utf8_lossy(&out.stderr);
    ensure!(
        out.status.code() == Some(2) && text.contains("hartbeat"),
        "an unknown key is not named:\n{text}"
    );
    let out = Command::new(e2e::cluster::binary()?)
        .args(["config", "default"])
        .output()?;
    std::fs::write(&file, &out.stdout)?;
    let out = Command::new(e2e::cluster::binary()?)
        .args(["config", "check", "--config"])
        .arg(&file)
        .output()?;
    ensure!(
        out.status.success(),
        "the default config is invalid: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(())
}

#[test]
fn bad_flag_and_unreachable_endpoint_are_explained() -> Result<()> {
    let out = Command::new(e2e::cluster::binary()?)
        .args(["partitions", "--bogus"])
        .output()?;
    let text = String::from_utf8_lossy(&out.stderr);
    ensure!(
        out.status.code() == Some(2) && text.contains("--help"),
        "{}: {text}",
        out.status
    );
    let out = Command::new(e2e::cluster::binary()?)
        .args(["--endpoints", "127.0.0.1:1", "--timeout", "2s", "status"])
        .output()?;
    let text = String::from_utf8_lossy(&out.stderr);
    ensure!(
        out.status.code() == Some(3) && text.contains("127.0.0.1:1"),
        "{}: {text}",
        out.status
    );
    Ok(())
}
