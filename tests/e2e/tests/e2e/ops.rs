//! Observability: metrics, health checks, reflection, request ids in logs, and errors that state that a
//! request had no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, http, native, until};
use etcd_client::proto::{PbPutRequest, PbPutResponse};
use holdfast_client::{ErrorKind, NewNamespace, Options, PartitionId};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn channel(address: &str) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect()
        .await?)
}

/// A parsed metrics page: the type of each metric, and the samples by name and labels.
struct Page {
    kinds: BTreeMap<String, String>,
    samples: BTreeMap<String, f64>,
}

/// Parses OpenMetrics text strictly: every sample must belong to a declared metric, and the page must end
/// with `# EOF`.
fn parse(text: &str) -> Result<Page> {
    let mut page = Page {
        kinds: BTreeMap::new(),
        samples: BTreeMap::new(),
    };
    let (body, rest) = text.split_once("# EOF\n").context("no EOF marker")?;
    ensure!(rest.is_empty(), "text after the EOF marker: {rest}");
    for line in body.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            let (name, kind) = declaration.split_once(' ').with_context(|| line.to_owned())?;
            let known = page.kinds.insert(name.to_owned(), kind.to_owned());
            ensure!(known.is_none(), "{name} is declared twice");
            continue;
        }
        if line.starts_with("# HELP ") || line.starts_with("# UNIT ") {
            continue;
        }
        let (name, value) = line.rsplit_once(' ').with_context(|| line.to_owned())?;
        let plain = name.split('{').next().unwrap_or_default();
        ensure!(belongs(&page.kinds, plain), "{line} belongs to no metric");
        let value = value.parse().with_context(|| line.to_owned())?;
        ensure!(
            page.samples.insert(name.to_owned(), value).is_none(),
            "duplicate sample {name}"
        );
    }
    Ok(page)
}

fn belongs(kinds: &BTreeMap<String, String>, sample: &str) -> bool {
    let endings = [
        ("gauge", &[""][..]),
        ("counter", &["_total"]),
        ("histogram", &["_sum", "_count", "_bucket"]),
    ];
    endings.iter().any(|(kind, endings)| {
        let mut metrics = endings.iter().filter_map(|ending| sample.strip_suffix(ending));
        metrics.any(|metric| kinds.get(metric).is_some_and(|known| known == kind))
    })
}

/// Samples that every node must export.
const REQUIRED_SAMPLES: [&str; 24] = [
    "holdfast_partition_leads{partition=\"1\"}",
    "holdfast_partition_leader_node{partition=\"1\"}",
    "holdfast_partition_term{partition=\"1\"}",
    "holdfast_partition_applied{partition=\"1\"}",
    "holdfast_partition_queue_depth{partition=\"1\"}",
    "holdfast_commit_seconds_count{partition=\"1\"}",
    "holdfast_log_fsyncs_total",
    "holdfast_log_fsync_seconds_total",
    "holdfast_log_fsync_slowest_seconds",
    "holdfast_log_operations_total",
    "holdfast_proposed_entries_total",
    "holdfast_proposed_commands_total",
    "holdfast_watch_streams",
    "holdfast_watches",
    "holdfast_memory_bytes",
    "holdfast_disk_free_bytes",
    "holdfast_requests_total",
    "holdfast_requests_failed_total{code=\"InvalidArgument\"}",
    "holdfast_peer_state{peer=\"2\",state=\"alive\"}",
    "holdfast_peer_state{peer=\"3\",state=\"dead\"}",
    "holdfast_peer_heard_seconds{peer=\"2\"}",
    "holdfast_peer_quick_elections_total{peer=\"3\"}",
    "holdfast_peer_frames_received_total",
    "holdfast_peer_connections_lost_total",
];

#[tokio::test(flavor = "multi_thread")]
async fn metrics_parse_and_include_the_required_samples() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    let http = cluster.nodes[0].http.clone();
    // Keeps node 1 the leader, so that it has commits to report.
    cluster.holdfast(0, &["partitions", "freeze"])?;
    until("node 1 leads", TIMEOUT, || async {
        cluster.holdfast(0, &["partitions", "transfer", "1", "--to", "1"])?;
        Ok(Some(()))
    })
    .await?;
    let mut client = cluster.retrying_client(0).await?;
    client.put("k", "v", None).await?;
    ensure!(
        client.put("", "v", None).await.is_err(),
        "an empty key was accepted"
    );
    let mut watch = client.watch("k", None).await?;
    ensure!(watch.message().await?.context("ended")?.created());
    // A pause of either node makes node 2 a suspect for a while, and may cause an election.
    let text = until("node 1 leads and node 2 is alive", TIMEOUT, || async {
        cluster.holdfast(0, &["partitions", "transfer", "1", "--to", "1"])?;
        let (status, text) = http::get(&http, "/metrics")?;
        assert_eq!(status, 200);
        let leads = text.contains("holdfast_partition_leads{partition=\"1\"} 1");
        let is_alive = text.contains("holdfast_peer_state{peer=\"2\",state=\"alive\"} 1");
        Ok((leads && is_alive).then_some(text))
    })
    .await?;
    let page = parse(&text)?;
    for name in REQUIRED_SAMPLES {
        ensure!(page.samples.contains_key(name), "{name} is not in\n{text}");
    }
    let value = |name: &str| page.samples.get(name).copied().unwrap_or(-1.0);
    for (name, expected) in [
        ("holdfast_partition_leads{partition=\"1\"}", 1.0),
        ("holdfast_watch_streams", 1.0),
        ("holdfast_watches", 1.0),
        // Without any snapshot the age is infinite, which exceeds every alert threshold.
        ("holdfast_snapshot_age_seconds{partition=\"1\"}", f64::INFINITY),
        ("holdfast_requests_failed_total{code=\"InvalidArgument\"}", 1.0),
        ("holdfast_peer_state{peer=\"2\",state=\"alive\"}", 1.0),
        ("holdfast_peer_state{peer=\"2\",state=\"dead\"}", 0.0),
    ] {
        ensure!(value(name) == expected, "{name} is {}", value(name));
    }
    let entries = value("holdfast_proposed_entries_total");
    let commands = value("holdfast_proposed_commands_total");
    ensure!(entries >= 1.0 && commands >= entries, "{commands} in {entries}");
    let misnamed: Vec<&String> = page
        .kinds
        .iter()
        .filter(|(name, kind)| kind.as_str() == "counter" && name.ends_with("_total"))
        .map(|(name, _)| name)
        .collect();
    ensure!(misnamed.is_empty(), "{misnamed:?} would end in _total twice");
    let again = parse(&http::get(&http, "/metrics")?.1)?;
    for (name, before) in page.samples.iter().filter(|(name, _)| name.contains("_total")) {
        ensure!(again.samples[name] >= *before, "{name} decreased");
    }
    Ok(())
}

async fn health(address: &str, service: &str) -> Result<ServingStatus> {
    let request = HealthCheckRequest {
        service: service.to_owned(),
    };
    let response: HealthCheckResponse = HealthClient::new(channel(address).await?)
        .check(request)
        .await?
        .into_inner();
    Ok(response.status())
}

#[tokio::test(flavor = "multi_thread")]
async fn health_checks_report_readiness_and_the_reason() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    // A node is briefly not ready while a leader moves.
    cluster.holdfast(0, &["partitions", "freeze"])?;
    let node = (cluster.nodes[0].client.clone(), cluster.nodes[0].http.clone());
    until("the node is ready", TIMEOUT, || async {
        let (status, text) = http::get(&node.1, "/readyz")?;
        ensure!(status == 200 && text == "ok\n", "{status} {text}");
        for service in ["etcdserverpb.KV", ""] {
            let served = health(&node.0, service).await?;
            ensure!(served == ServingStatus::Serving, "{service:?} is {served:?}");
        }
        Ok(Some(()))
    })
    .await?;
    ensure!(health(&node.0, "no.such.Service").await.is_err());
    cluster.kill(1)?;
    cluster.kill(2)?;
    let body = until("the node is not ready without a quorum", TIMEOUT, || async {
        let (status, text) = http::get(&node.1, "/readyz")?;
        Ok((status == 503).then_some(text))
    })
    .await?;
    let reasons = [
        "no leader is known for partitions",
        "no quorum is reachable for partitions",
    ];
    ensure!(reasons.iter().any(|reason| body.contains(reason)), "{body}");
    until("gRPC health reports NOT_SERVING", TIMEOUT, || async {
        Ok((health(&node.0, "").await? == ServingStatus::NotServing).then_some(()))
    })
    .await?;
    let (status, text) = http::get(&node.1, "/livez")?;
    ensure!(
        status == 200 && text == "ok\n",
        "the node is not live: {status} {text}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn starting_node_is_live_and_reports_what_it_waits_for() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    cluster.kill(0)?;
    let joining = cluster.add_node()?;
    let address = cluster.nodes[joining].http.clone();
    until("the node reports that it is starting", TIMEOUT, || async {
        let (status, text) = http::get(&address, "/readyz")?;
        let awaited = "starting: waiting to join the cluster\n";
        ensure!(status == 503 && text == awaited, "{status} {text}");
        Ok(Some(()))
    })
    .await?;
    let liveness = http::get(&address, "/livez")?;
    ensure!(liveness == (200, "ok\n".to_owned()), "{liveness:?}");
    let page = parse(&http::get(&address, "/metrics")?.1)?;
    ensure!(page.samples.is_empty(), "a starting node exported samples");
    cluster.start_node(0)?;
    until("the node is ready", TIMEOUT, || async {
        let (status, text) = http::get(&address, "/readyz")?;
        ensure!(status == 200, "{status} {text}");
        Ok(Some(()))
    })
    .await
}

/// Sends one request to the reflection service.
async fn reflect(address: &str, query: MessageRequest) -> Result<MessageResponse> {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(query),
    };
    let mut responses = ServerReflectionClient::new(channel(address).await?)
        .server_reflection_info(tokio_stream::iter([request]))
        .await?
        .into_inner();
    let response = responses.message().await?.context("no response")?;
    response.message_response.context("empty response")
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_lists_only_client_services() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let address = &cluster.nodes[0].client;
    let MessageResponse::ListServicesResponse(list) =
        reflect(address, MessageRequest::ListServices(String::new())).await?
    else {
        anyhow::bail!("not a list");
    };
    let names: BTreeSet<String> = list.service.into_iter().map(|service| service.name).collect();
    for name in [
        "holdfast.v1.Cluster",
        "holdfast.v1.Snapshots",
        "grpc.health.v1.Health",
        "etcdserverpb.KV",
        "etcdserverpb.Watch",
        "etcdserverpb.Lease",
        "etcdserverpb.Cluster",
        "etcdserverpb.Maintenance",
        "v3lockpb.Lock",
        "v3electionpb.Election",
    ] {
        ensure!(names.contains(name), "{name} is not in {names:?}");
    }
    ensure!(
        !names.iter().any(|name| name.contains("peer")),
        "the peer API is exposed to clients: {names:?}"
    );
    let symbol = |name: &str| MessageRequest::FileContainingSymbol(name.to_owned());
    for name in [
        "holdfast.v1.StatusResponse",
        "etcdserverpb.PutRequest",
        "mvccpb.KeyValue",
    ] {
        let response = reflect(address, symbol(name)).await?;
        ensure!(
            matches!(response, MessageResponse::FileDescriptorResponse(_)),
            "{name}: {response:?}"
        );
    }
    let hidden = reflect(address, symbol("holdfast.peer.v1.Hello")).await;
    ensure!(
        !matches!(hidden, Ok(MessageResponse::FileDescriptorResponse(_))),
        "{hidden:?}"
    );
    Ok(())
}

/// Puts a key with the given lease. Sends `id` as the request id unless it is empty.
async fn put(address: &str, id: &str, lease: i64) -> Result<tonic::Response<PbPutResponse>, Status> {
    let channel = channel(address).await;
    let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut grpc = tonic::client::Grpc::new(channel);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut request = Request::new(PbPutRequest {
        key: b"k".to_vec(),
        lease,
        ..Default::default()
    });
    if !id.is_empty() {
        let value = id.parse().expect("plain text");
        request.metadata_mut().insert("x-request-id", value);
    }
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Put");
    grpc.unary(request, path, tonic_prost::ProstCodec::default())
        .await
}

fn id_of(metadata: &tonic::metadata::MetadataMap) -> Result<String> {
    let id = metadata
        .get(holdfast_client::metadata::REQUEST_ID)
        .context("no id")?;
    Ok(id.to_str()?.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_id_is_logged_on_every_node_that_handles_the_request() -> Result<()> {
    let cluster = Cluster::start_with(&["log.level=debug"], Vec::new(), 1).await?;
    let api = native::client(&cluster)?;
    native::with_stable_leaders(&api, async || check_request_ids(&cluster).await).await
}

/// Sends requests to a follower, which forwards them to the leader.
async fn check_request_ids(cluster: &Cluster) -> Result<()> {
    let leader = native::leader(&native::client(cluster)?, PartitionId(1)).await?.0 as usize - 1;
    let other = (leader + 1) % 3;
    let address = &cluster.nodes[other].client;
    let response = put(address, "order-17", 0).await?;
    ensure!(id_of(response.metadata())? == "order-17");
    let status = put(address, "order-18", 404)
        .await
        .err()
        .context("a put with an unknown lease succeeded")?;
    ensure!(status.code() == Code::NotFound, "{status}");
    ensure!(id_of(status.metadata())? == "order-18");
    let one = id_of(put(address, "", 0).await?.metadata())?;
    let two = id_of(put(address, "unfit id", 0).await?.metadata())?;
    ensure!(one != two && !two.contains("unfit"), "{one}, {two}");
    for (position, message) in [(other, "request rejected"), (leader, "handled peer request")] {
        let log = cluster.log_path(position);
        until("the request id is logged", TIMEOUT, || async {
            let text = std::fs::read_to_string(&log)?;
            let mut lines = text.lines().filter(|line| line.contains("order-18"));
            Ok(lines.any(|line| line.contains(message)).then_some(()))
        })
        .await
        .with_context(|| format!("node {}", position + 1))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_expects_another_cluster_is_not_admitted() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let dir = tempfile::tempdir()?;
    let out = Command::new(e2e::cluster::binary()?)
        .args(["serve", "--join", &cluster.nodes[0].peer, "--data-dir"])
        .arg(dir.path().join("data"))
        .args(["--expect-cluster", "00000000000000ab"])
        .args(["--listen-client", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"])
        .args(["--listen-http", "127.0.0.1:0"])
        .output()?;
    let text = String::from_utf8_lossy(&out.stderr).to_string() + &String::from_utf8_lossy(&out.stdout);
    let status = cluster.json(0, &["status"])?;
    let found = status["cluster_id"].as_str().context("no cluster id")?;
    ensure!(out.status.code() == Some(1), "{}: {text}", out.status);
    ensure!(text.contains(&format!("this is cluster {found}")), "{text}");
    let nodes = cluster.json(0, &["nodes", "list"])?;
    ensure!(nodes["nodes"].as_array().map(Vec::len) == Some(1), "{nodes}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn error_without_a_leader_states_that_nothing_was_done() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    let leader = native::leader(&native::client(&cluster)?, PartitionId::META).await?;
    let leader = leader.0 as usize - 1;
    let left = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    // Kills the leader last and without delay, so that the remaining node cannot be elected in between.
    cluster.signal(other, 9)?;
    cluster.signal(leader, 9)?;
    cluster.kill(other)?;
    cluster.kill(leader)?;
    let options = Options {
        timeout: Duration::from_secs(3),
        ..Options::default()
    };
    let alone = holdfast_client::Client::new([&cluster.nodes[left].client], options)?;
    until("the node notices that it has no leader", TIMEOUT, || async {
        // The other partition can be the first without a leader.
        let (_, reasons) = http::get(&cluster.nodes[left].http, "/readyz")?;
        Ok(reasons
            .contains("no leader is known for partitions 0")
            .then_some(()))
    })
    .await?;
    // The node responds just before the deadline. If that response is delayed, the outcome is rightly unknown.
    until("the client gets the node's error", TIMEOUT, || async {
        let put = alone.put_namespace(NewNamespace::named("a")).await;
        let error = put.expect_err("a write succeeded without a leader");
        ensure!(error.kind == ErrorKind::Unavailable, "{:?}: {error}", error.kind);
        ensure!(error.message.contains("partition 0 has no leader"), "{error}");
        Ok(Some(()))
    })
    .await?;
    until("the CLI gets the node's error", TIMEOUT, || async {
        let create = ["--timeout", "3s", "namespaces", "create", "a"];
        let out = cluster.command(left, &create)?.output()?;
        let text = String::from_utf8_lossy(&out.stderr);
        assert_eq!(out.status.code(), Some(3), "{text}");
        ensure!(
            text.contains("nothing was done") && text.contains("waiting for"),
            "{text}"
        );
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watch_gets_progress_notifications_at_the_configured_interval() -> Result<()> {
    let cluster = Cluster::start_single(&["limits.watch_progress_ms=200"], 1).await?;
    let mut client = cluster.client(0).await?;
    let options = etcd_client::WatchOptions::new().with_progress_notify();
    let mut watch = client.watch("quiet", Some(options)).await?;
    ensure!(watch.message().await?.context("ended")?.created());
    let response = tokio::time::timeout(TIMEOUT, watch.message()).await;
    let response = response.context("no progress notification")??.context("ended")?;
    let revision = response.header().context("no header")?.revision();
    ensure!(response.events().is_empty() && revision > 0, "{response:?}");
    Ok(())
}
