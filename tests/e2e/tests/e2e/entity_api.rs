//! The controllers' side of entities: calls over HTTP, and restore. The members run in this process.

mod access;
mod store;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::secure::Connection;
use e2e::{Cluster, until};
use holdfast_client::{Client, ServiceName};
use holdfast_entity::{App, Context, EntityType, Member, MemberOptions, reject};
use holdfast_tls::Tls;
use http_body_util::{BodyExt, Full};
use proto::v1;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tower::ServiceExt;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn append(text: &mut String, _: &mut Context, more: String) -> holdfast_entity::Result<usize> {
    match more.as_str() {
        "reject" => return reject("é".repeat(100_000)),
        "fail" => return Err("broken".into()),
        _ => text.push_str(&more),
    }
    Ok(text.len())
}

/// Applies a service whose members others start.
fn apply(cluster: &Cluster, name: &str, entities: &str) -> Result<ServiceName> {
    let cli = cluster.admin().cli(cluster, 0)?;
    cli.write(
        "app.yaml",
        &format!("name: {name}\nexternal: true\nentities: {{{entities}}}"),
    )?;
    cli.json("service apply app.yaml")?;
    Ok(ServiceName::new("default", name))
}

/// Starts a member with the type `note`. It runs until the returned set is dropped.
async fn start_member(client: Client, service: &ServiceName, tls: Option<Tls>) -> Result<JoinSet<()>> {
    let mut options = MemberOptions::bind(client, service.clone(), "127.0.0.1:0").await?;
    options.tls = tls;
    let member = Member::new(options);
    let mut tasks = JoinSet::new();
    let app = App::new().entity(EntityType::<String>::new("note").method("append", append));
    let running = member.clone();
    tasks.spawn(async move {
        let ended = running.run(Arc::new(app), std::future::pending()).await;
        eprintln!("the member has stopped: {ended:?}");
    });
    timeout(TIMEOUT, member.joined()).await?;
    Ok(tasks)
}

fn call(entity: &str, text: &str) -> v1::EntityCall {
    v1::EntityCall {
        entity: entity.into(),
        method: "append".into(),
        payload: json!(text).to_string().into(),
        ..Default::default()
    }
}

/// Posts `text` as JSON to a path below the namespace `default`, and returns the status and the response.
async fn post(
    connection: &Connection,
    path: &str,
    headers: &[(&str, &str)],
    text: &str,
) -> Result<(u16, Value)> {
    let mut request = Request::post(format!("/v1/entities/default/{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Body::new(Full::new(bytes::Bytes::from(json!(text).to_string()))))?;
    let response = connection.clone().oneshot(request).await;
    let (head, body) = response.map_err(anyhow::Error::from_boxed)?.into_parts();
    let body = body.collect().await?.to_bytes();
    Ok((head.status.as_u16(), serde_json::from_slice(&body)?))
}

async fn check_http_errors(http: &Connection) -> Result<()> {
    let large = "x".repeat(types::entity::ENTITY_PAYLOAD_BYTES);
    for (path, text, status, kind, message) in [
        ("notes/note/a/append", "reject", 400, "rejected", "éé"),
        ("notes/note/a/append", "fail", 409, "failed", "broken"),
        ("notes/note/a/other", "", 501, "unimplemented", "other"),
        ("notes/other/a/append", "", 501, "unimplemented", "other"),
        ("notes/note/a/$expire", "", 400, "invalid", "a method must be"),
        ("notes/note/%0A/append", "", 400, "invalid", "control characters"),
        ("plain/note/a/append", "", 400, "invalid", "no [entities] table"),
        ("missing/note/a/append", "", 404, "", "service missing not found"),
        ("notes/note/%FF/append", "", 400, "", "UTF-8"),
        ("notes/note%2Fa/b/append", "", 400, "", "must not contain"),
        ("notes/note/a/append?kind=wake", "", 400, "", "`kind=wake`"),
        (
            "notes/note/a/append?delay_ms=1",
            "",
            400,
            "",
            "requires `kind=send`",
        ),
        ("notes/note/a/append", &large, 400, "", "at most 262144 bytes"),
    ] {
        let (found, error) = post(http, path, &[], text).await?;
        let field = |name: &str| error[name].as_str().unwrap_or_default();
        assert_eq!((found, field("kind")), (status, kind), "{path}: {error}");
        assert!(field("message").contains(message), "{path}: {error}");
    }
    let malformed = Request::post("/v1/entities/default/notes/note/a/append?kind=send");
    let response = http
        .clone()
        .oneshot(malformed.body(Body::new(Full::new(bytes::Bytes::from("{"))))?)
        .await;
    assert_eq!(response.map_err(anyhow::Error::from_boxed)?.status(), 400);
    let from_browser = post(http, "notes/note/a/append", &[("origin", "null")], "x").await?;
    assert_eq!(from_browser.0, 403);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn entities_are_called_over_http() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let client = cluster.admin().client(&cluster)?;
    let service = apply(&cluster, "notes", "")?;
    let plain = crate::permissions::external_service("default", "plain");
    client.apply_service(plain).await?;
    let http = cluster.admin().connection(&cluster, 0, &[]).await?;
    let path = "notes/note/a%2Fb%20c/append";
    let (status, error) = post(&http, path, &[("grpc-timeout", "500m")], "lost").await?;
    assert_eq!((status, &error["kind"]), (503, &json!("unavailable")), "{error}");

    let _member = start_member(client.clone(), &service, None).await?;
    for _ in 0..2 {
        assert_eq!(
            post(&http, path, &[("idempotency-key", "1")], "ab").await?,
            (200, json!(2))
        );
    }
    assert_eq!(post(&http, path, &[], "c").await?, (200, json!(3)));
    assert_eq!(
        post(&http, &format!("{path}?kind=read"), &[], "").await?,
        (200, json!(3))
    );
    let sent = post(&http, &format!("{path}?kind=send&delay_ms=10"), &[], "4").await?;
    assert_eq!(sent, (202, Value::Null));
    until("the message is delivered", TIMEOUT, || async {
        Ok((client.entity(&service, "note/a/b c").await?.state == b"\"abc4\"").then_some(()))
    })
    .await?;
    check_http_errors(&http).await?;
    let metrics = e2e::http::get(&cluster.nodes[0].http, "/metrics")?.1;
    ensure!(
        metrics.contains("\nholdfast_entity_call_errors_total 8\n"),
        "{metrics}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_service_has_the_entities_of_the_snapshot() -> Result<()> {
    let cluster = Cluster::start(1, 2).await?;
    let client = cluster.admin().client(&cluster)?;
    let service = apply(&cluster, "notes", "shards: 4")?;
    let _member = start_member(client.clone(), &service, None).await?;
    // Enough for several steps.
    let text = "x".repeat(100_000);
    for id in 0..7 {
        client
            .call_entity(&service, call(&format!("note/{id}"), &text))
            .await?;
    }
    let delayed = v1::EntityCall {
        kind: v1::EntityCallKind::CallSend.into(),
        delay_ms: 3_600_000,
        ..call("note/0", "later")
    };
    client.call_entity(&service, delayed).await?;
    cluster.json(0, &["snapshot", "create", "--wait"])?;
    client.call_entity(&service, call("note/6", "after")).await?;
    client.delete_entity(&service, "note/5").await?;

    let keys_only = cluster.json(0, &["restore", "--namespace", "default", "--as", "keys"])?;
    assert_eq!(
        keys_only["omitted_services"],
        serde_json::json!(["default/notes"])
    );
    let printed = cluster.holdfast(
        0,
        &["restore", "--namespace", "default/notes", "--as", "default/copy"],
    )?;
    ensure!(printed.contains("7 entities"), "{printed}");
    let copy = ServiceName::new("default", "copy");
    let restored = client.application(&copy).await?;
    assert_eq!(
        (restored.entities, restored.messages, restored.members.len()),
        (7, 1, 0)
    );
    let pending = client.entity(&copy, "note/0").await?.messages;
    assert!((3_000_000..=3_600_000).contains(&pending.first().context("no message")?.delay_ms));
    let _member = start_member(client.clone(), &copy, None).await?;
    for id in 0..7 {
        assert_eq!(
            client
                .call_entity(&copy, call(&format!("note/{id}"), "!"))
                .await?,
            b"100001"
        );
    }
    assert_eq!(client.call_entity(&service, call("note/6", "")).await?, b"100005");

    // A service of the same name starts empty, and is not reached through the deleted one's routes.
    cluster.json(0, &["service", "delete", "copy", "--yes", "--wait"])?;
    let _member = start_member(client.clone(), &apply(&cluster, "copy", "")?, None).await?;
    assert_eq!(client.call_entity(&copy, call("note/0", "new")).await?, b"3");
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_has_the_entities_but_not_the_members_of_the_old_one() -> Result<()> {
    let old = Cluster::start(1, 1).await?;
    let old_client = old.admin().client(&old)?;
    let service = apply(&old, "notes", "")?;
    let _old_member = start_member(old_client.clone(), &service, None).await?;
    old_client.call_entity(&service, call("note/a", "a")).await?;
    old.json(0, &["snapshot", "create", "--wait"])?;

    let mut new = Cluster::empty(None)?;
    let first = new.allocate_node();
    let from = old.repository();
    let data_dir = new.nodes[first].data.display().to_string();
    old.holdfast(0, &["restore", "--from", &from, "--data-dir", &data_dir])?;
    new.start_node(first)?;
    new.wait_ready(1).await?;
    let client = new.admin().client(&new)?;
    // A call that was forwarded to the old member would change the old cluster.
    let restored = client.application(&service).await?;
    assert_eq!((restored.members.len(), restored.shards.len()), (0, 0));
    let _member = start_member(client.clone(), &service, None).await?;
    assert_eq!(client.call_entity(&service, call("note/a", "b")).await?, b"2");
    assert_eq!(old_client.entity(&service, "note/a").await?.state, b"\"a\"");
    Ok(())
}
