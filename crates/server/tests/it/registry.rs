//! The kernel serves exactly what features register.

use env::Env;
use node::{Host, Node, Registry};
use server::Controller;
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::controller::{config, http_get};

/// The status code of a health check: `NotFound` for an unknown service.
async fn health_code(address: &str, service: &str) -> Code {
    let channel = Channel::from_shared(format!("http://{address}")).expect("a valid address");
    let mut client = HealthClient::new(channel.connect().await.expect("connects"));
    let request = HealthCheckRequest {
        service: service.to_owned(),
    };
    client
        .check(request)
        .await
        .map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test]
async fn the_health_service_knows_every_registered_service() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), 1);
    server::init(
        &config,
        node::identity::Partitioning::fixed(1),
        &Env::production(),
    )
    .expect("initialises");
    let controller = Controller::start(config, Env::production())
        .await
        .expect("starts");
    let address = controller.client_address();
    for name in [
        "Cluster",
        "Snapshots",
        "Services",
        "Instances",
        "Operations",
        "Jobs",
        "Endpoints",
        "Agents",
        "Sites",
        "Scheduling",
        "Changes",
        "Guard",
        "Entities",
        "EntityStore",
    ] {
        assert_eq!(
            health_code(address, &format!("holdfast.v1.{name}")).await,
            Code::Ok,
            "{name}"
        );
    }
    for name in ["", "etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease"] {
        assert_eq!(health_code(address, name).await, Code::Ok, "{name}");
    }
    assert_eq!(health_code(address, "holdfast.v1.Unknown").await, Code::NotFound);
    controller.shutdown().await;
}

#[tokio::test]
async fn the_kernel_runs_with_only_the_features_that_it_is_given() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), 1).kernel();
    let host = Host::production(&config, Env::production());
    node::lifecycle::init(&config, node::identity::Partitioning::fixed(1), &host).expect("initialises");
    let (started, task_started) = tokio::sync::oneshot::channel();
    let feature = |registry: &mut Registry<'_>| {
        registry.http(axum::Router::new().route("/greeting", axum::routing::get(|| async { "hello" })));
        registry.task(async move { started.send(()).expect("the test waits") });
    };
    let node = Node::start(config, host, machine::Machine::CORE, Box::new(feature))
        .await
        .expect("starts");
    task_started.await.expect("the task runs");
    assert!(
        http_get(node.http_address(), "/greeting")
            .await
            .ends_with("hello")
    );
    assert!(
        http_get(node.http_address(), "/other")
            .await
            .starts_with("HTTP/1.1 404")
    );
    let metrics = http_get(node.http_address(), "/metrics").await;
    assert!(metrics.contains("holdfast_requests_total") && !metrics.contains("holdfast_watches"));
    assert_eq!(
        health_code(node.client_address(), "etcdserverpb.KV").await,
        Code::NotFound
    );
    node.shutdown().await;
}
