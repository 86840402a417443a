//! OpenTelemetry traces of requests, and the exporter's behaviour when it is off or its collector fails.

mod collector;
mod operations;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, native, until, until_conclusive};
use holdfast_client::PartitionId;
use holdfast_tls::{Tls, TlsFiles};
use http_body_util::{BodyExt, Full};
use pki::{Authority, Kind, Validity};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tower::ServiceExt;

use collector::{API_KEY, Collector, Span};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The id of the caller's span in every [`traceparent`].
const CALLER: &str = "b7ad6b7169203331";

fn trace_id(number: u32) -> String {
    format!("{number:032x}")
}

fn traceparent(number: u32) -> String {
    format!("00-{}-{CALLER}-01", trace_id(number))
}

fn environment(endpoint: &str, sample_ratio: &str) -> Vec<(&'static str, String)> {
    vec![
        ("HOLDFAST_TRACING_ENDPOINT", endpoint.to_owned()),
        ("HOLDFAST_TRACING_SAMPLE_RATIO", sample_ratio.to_owned()),
        (
            "OTEL_EXPORTER_OTLP_HEADERS",
            format!("{}={}", API_KEY.0, API_KEY.1),
        ),
        ("NO_PROXY", "127.0.0.1".to_owned()),
    ]
}

/// Starts three controllers that trace only what a caller has sampled.
async fn start(partitions: u32) -> Result<(Cluster, Collector)> {
    let collector = Collector::start(None).await?;
    let cluster = Cluster::start_with(&[], environment(&collector.url, "0"), partitions).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    Ok((cluster, collector))
}

/// Restarts the only controller of a cluster with another environment.
async fn restart(cluster: &mut Cluster, env_vars: Vec<(&'static str, String)>) -> Result<()> {
    cluster.stop(0).await?;
    cluster.nodes[0].env_vars = env_vars;
    cluster.start_node(0)?;
    cluster.wait_ready(1).await
}

async fn etcd(
    cluster: &Cluster,
    position: usize,
    metadata: &[(&'static str, &str)],
) -> Result<etcd_client::Client> {
    let connection = cluster.admin().connection(cluster, position, metadata).await?;
    let channel = etcd_client::Channel::Custom(connection);
    Ok(etcd_client::Client::from_channel(channel, None).await?)
}

/// Posts to an HTTP route of the client port, and returns the body of the successful response.
async fn post(
    cluster: &Cluster,
    headers: &[(&'static str, &str)],
    path: &str,
    body: &'static str,
) -> Result<String> {
    let connection = cluster.admin().connection(cluster, 0, headers).await?;
    let request = Request::post(path).body(Body::new(Full::new(bytes::Bytes::from(body))))?;
    let response = connection.oneshot(request).await;
    let (head, body) = response.map_err(anyhow::Error::from_boxed)?.into_parts();
    let body = String::from_utf8(body.collect().await?.to_bytes().into())?;
    ensure!(head.status == 200, "{path}: {body}");
    Ok(body)
}

fn metric(cluster: &Cluster, name: &str) -> Result<u64> {
    let page = e2e::http::get(&cluster.nodes[0].http, "/metrics")?.1;
    let prefix = format!("holdfast_tracing_{name}_total ");
    let value = page.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(value.with_context(|| format!("no metric {prefix}"))?.parse()?)
}

/// Waits for the span that continues the [`traceparent`] with this number.
async fn continued(collector: &Collector, name: &str, number: u32) -> Result<Span> {
    collector
        .find(name, |span| {
            span.trace == trace_id(number) && span.parent == CALLER
        })
        .await
}

/// Checks that a proposal has its three phases, in order and within its own span.
async fn assert_phases(collector: &Collector, propose: &Span) -> Result<()> {
    let mut time = propose.otlp.start_time_unix_nano;
    for name in ["raft.queue", "raft.commit", "raft.apply"] {
        let phase = collector.child(propose, name).await?;
        assert!(phase.otlp.start_time_unix_nano >= time, "{phase:?}");
        assert!(
            phase.otlp.end_time_unix_nano <= propose.otlp.end_time_unix_nano,
            "{phase:?}"
        );
        time = phase.otlp.start_time_unix_nano;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_traced_through_forwarding_commit_and_apply() -> Result<()> {
    until_conclusive("the requests are traced without an election", async || {
        let (cluster, collector) = start(1).await?;
        let api = native::client(&cluster)?;
        native::unless_leaders_change(&api, check_forwarded_requests(&cluster, &collector)).await
    })
    .await
}

/// What an election could change is checked with `ensure!`, because a panic would rule out another round.
async fn check_forwarded_requests(cluster: &Cluster, collector: &Collector) -> Result<()> {
    let leader = native::leader(&native::client(cluster)?, PartitionId(1)).await?.0;
    let follower = leader as usize % 3;
    let parent = traceparent(1);
    let metadata = [
        ("traceparent", &*parent),
        ("tracestate", "vendor=7"),
        ("x-request-id", "order-17"),
    ];
    let mut client = etcd(cluster, follower, &metadata).await?;
    client.put("private-key", "private-value", None).await?;
    client.get("private-key", None).await?;

    let put = continued(collector, "etcdserverpb.KV/Put", 1).await?;
    assert_eq!(put.node(), (follower + 1).to_string());
    assert_eq!(
        [put.get("holdfast.request.id"), put.get("rpc.grpc.status_code")],
        ["order-17", "0"]
    );
    assert_eq!(
        [put.get("service.name"), put.get("service.version")],
        ["holdfast", env!("CARGO_PKG_VERSION")]
    );
    assert_eq!(put.get("holdfast.cluster.id").len(), 16);
    let forward = collector.child(&put, "peer.request").await?;
    let served = collector.child(&forward, "peer.serve").await?;
    let propose = collector.child(&served, "raft.propose").await?;
    assert_eq!(forward.node(), put.node());
    ensure!(propose.node() == leader.to_string(), "{propose:?}");
    assert_eq!(
        [&put.otlp.trace_state, &propose.otlp.trace_state],
        ["vendor=7"; 2]
    );
    assert_phases(collector, &propose).await?;
    assert_eq!(
        collector.child(&put, "raft.wait_applied").await?.node(),
        put.node()
    );
    let range = continued(collector, "etcdserverpb.KV/Range", 1).await?;
    let read_index = collector.child(&range, "raft.read_index").await?;
    ensure!(
        read_index.get("holdfast.peer.node") == leader.to_string(),
        "{read_index:?}"
    );

    let unknown_lease = etcd_client::PutOptions::new().with_lease(404);
    let mut client = etcd(cluster, follower, &[("traceparent", &traceparent(2))]).await?;
    assert!(client.put("private-key", "", Some(unknown_lease)).await.is_err());
    let refused = continued(collector, "etcdserverpb.KV/Put", 2).await?;
    ensure!(
        refused.get("rpc.grpc.status_code") == "5" && !refused.is_error(),
        "{refused:?}"
    );
    post(
        cluster,
        &[("traceparent", &traceparent(3))],
        "/v3/kv/put",
        r#"{"key": "YQ=="}"#,
    )
    .await?;
    continued(collector, "etcdserverpb.KV/Put", 3).await?;

    assert!(!collector.contains("private") && !collector.contains(API_KEY.1));
    let sampled = [1, 2, 3].map(trace_id);
    assert!(collector.spans().iter().all(|span| sampled.contains(&span.trace)));
    Ok(())
}

/// Puts a key with this `traceparent`, which is also the request's id.
async fn put(cluster: &Cluster, traceparent: &str) -> Result<()> {
    let metadata = [("traceparent", traceparent), ("x-request-id", traceparent)];
    etcd(cluster, 0, &metadata).await?.put("a", "b", None).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tracing_is_off_by_default_and_follows_the_sampling_settings() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    let collector = Collector::start(None).await?;
    let mut standard_only = environment("", "1");
    standard_only.push(("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url.clone()));
    restart(&mut cluster, standard_only).await?;
    put(&cluster, &traceparent(1)).await?;
    cluster.json(0, &["snapshot", "create", "--wait"])?;
    // A shutdown exports all spans.
    restart(&mut cluster, environment(&collector.url, "1")).await?;
    let unsampled = traceparent(2).replace("-01", "-00");
    let malformed = traceparent(3).replace("00-", "zz-");
    put(&cluster, &unsampled).await?;
    put(&cluster, &malformed).await?;
    let mut by_ratio = environment(&collector.url, "0");
    by_ratio.push(("HOLDFAST_TRACING_PARENT_BASED", "false".to_owned()));
    restart(&mut cluster, by_ratio).await?;
    put(&cluster, &traceparent(4)).await?;
    cluster.stop(0).await?;

    let spans = collector.spans();
    let puts: Vec<&Span> = spans
        .iter()
        .filter(|span| span.otlp.name == "etcdserverpb.KV/Put")
        .collect();
    assert_eq!(puts.len(), 1, "{puts:?}");
    assert_eq!(
        (puts[0].get("holdfast.request.id"), &*puts[0].parent),
        (malformed, "")
    );
    assert!(
        spans
            .iter()
            .all(|span| !(1..=4).any(|number| span.trace == trace_id(number)))
    );
    assert!(!collector.contains("snapshot."));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_that_the_collector_rejects_count_as_dropped() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    let collector = Collector::start(None).await?;
    collector.reject_one_span();
    restart(&mut cluster, environment(&collector.url, "0")).await?;
    put(&cluster, &traceparent(1)).await?;
    until("the export is counted", TIMEOUT, || async {
        let counts = [
            metric(&cluster, "spans_exported")?,
            metric(&cluster, "spans_dropped")?,
        ];
        Ok((counts == [4, 1]).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_https_collector_is_verified() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    let validity = || Validity::from_now(pki::LIFETIME);
    let trusted = Authority::generate(validity())?;
    let other = Authority::generate(validity())?;
    let issued = trusted.issue(Kind::Server, "collector", &["127.0.0.1"], &[], validity())?;
    let (cert, key) = issued.write(&cluster.tls_dir(), "collector")?;
    let tls = Tls::load(TlsFiles {
        ca: None,
        cert: Some(cert),
        key: Some(key),
    })?;
    let collector = Collector::start(Some(tls)).await?;
    for (number, authority) in [(1, other), (2, trusted)] {
        let roots = cluster.dir.path().join(format!("roots-{number}.pem"));
        std::fs::write(&roots, authority.cert())?;
        let mut env_vars = environment(&collector.url, "0");
        env_vars.push(("SSL_CERT_FILE", roots.display().to_string()));
        restart(&mut cluster, env_vars).await?;
        put(&cluster, &traceparent(number)).await?;
    }
    continued(&collector, "etcdserverpb.KV/Put", 2).await?;
    assert!(collector.spans().iter().all(|span| span.trace == trace_id(2)));
    until("the export is counted", TIMEOUT, || async {
        Ok((metric(&cluster, "spans_exported")? == 5).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collector_that_hangs_or_is_gone_costs_only_spans() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    // It refuses connections until it listens.
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    restart(
        &mut cluster,
        environment(&format!("http://{}", socket.local_addr()?), "1"),
    )
    .await?;
    until("several exports have failed", TIMEOUT, || async {
        put(&cluster, &traceparent(1)).await?;
        Ok((metric(&cluster, "export_failures")? >= 3).then_some(()))
    })
    .await?;
    let log = cluster.log(0)?;
    assert_eq!(log.matches("failed to export spans").count(), 1, "{log}");
    assert!(!log.contains(API_KEY.1) && metric(&cluster, "spans_exported")? == 0);

    // Now the kernel accepts connections, but nothing responds.
    let _hanging = socket.listen(128)?;
    let client = cluster.client(0).await?;
    let dropped = metric(&cluster, "spans_dropped")?;
    // At five spans each, these writes have twice as many spans as the queue holds.
    let writers = (0..32).map(|_| {
        let mut client = client.clone();
        async move {
            for _ in 0..100 {
                client.put("a", "b", None).await?;
            }
            anyhow::Ok(())
        }
    });
    tokio::time::timeout(TIMEOUT, futures::future::try_join_all(writers)).await??;
    assert!(metric(&cluster, "spans_dropped")? > dropped + 7000);
    let stopping = Instant::now();
    cluster.stop(0).await?;
    // Exporting the queue would take 16 timeouts of 5 s.
    assert!(stopping.elapsed() < Duration::from_secs(15));
    Ok(())
}
