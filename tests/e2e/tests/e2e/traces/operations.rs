//! Traces of snapshot jobs, changes of primary and entity calls.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};
use e2e::daemon::Daemon;
use e2e::load::random_bytes;
use e2e::native;
use holdfast_client::ServiceName;
use holdfast_entity::{App, Context, Entities, EntityType, Member, MemberOptions};
use proto::v1;
use proto::v1::snapshots_client::SnapshotsClient;
use tokio::task::JoinSet;

use super::{CALLER, TIMEOUT, assert_phases, continued, post, start, trace_id, traceparent};

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_job_is_one_trace_across_nodes() -> Result<()> {
    let (cluster, collector) = start(3).await?;
    let mut client = cluster.retrying_client(0).await?;
    for key in 1..=30 {
        client
            .put(format!("private-{key}"), random_bytes(key, 10_000), None)
            .await?;
    }
    let parent = traceparent(1);
    let connection = cluster
        .admin()
        .connection(&cluster, 1, &[("traceparent", &parent)])
        .await?;
    let created = SnapshotsClient::new(connection)
        .create(v1::CreateSnapshotRequest::default())
        .await;
    let mut updates = created?.into_inner();
    while updates.message().await?.is_some() {}

    let job = collector.find("snapshot.job", |_| true).await?;
    assert_eq!((&*job.parent, job.is_error()), ("", false));
    let request = continued(&collector, "holdfast.v1.Snapshots/Create", 1).await?;
    let created = collector.child(&request, "snapshot.created").await?;
    assert!(
        created.links_to(&job)
            && collector
                .child(&job, "snapshot.requested")
                .await?
                .links_to(&created)
    );
    let mut nodes = BTreeSet::new();
    for partition in ["0", "1", "2", "3"] {
        let attempt = collector.find("snapshot.partition", |span| {
            span.get("holdfast.partition") == partition
        });
        let attempt = attempt.await?;
        assert_eq!((&attempt.trace, &attempt.parent), (&job.trace, &job.id));
        for phase in ["queue", "freeze", "export", "publish"] {
            let phase = collector.child(&attempt, &format!("snapshot.{phase}")).await?;
            assert_eq!(phase.node(), attempt.node());
        }
        nodes.insert(attempt.node());
    }
    assert!(nodes.len() > 1, "{nodes:?}");
    // Only the partition with the keys is too large to be inlined in its manifest.
    let upload = collector.find("snapshot.upload", |_| true).await?;
    collector
        .find("snapshot.partition", |span| span.id == upload.parent)
        .await?;
    collector.child(&job, "snapshot.publish_set").await?;
    assert!(!collector.contains("private"));
    Ok(())
}

/// One shard whose roles are files. A promotion copies the instance's process id to `PID_FILE`.
const SERVICE: &str = r#"
name = "store"

[components.db]
command = ["sh", "SCRIPT"]
instances = 2
ports = { http = 0 }
volume = {}
update = { bake = "100ms" }
readiness = { http = "/", period = "200ms" }
roles = { probe = "cat role || echo role=none", period = "200ms", timeout = "30s", failover_after = "1m" }

[components.db.hooks]
fence = "echo role=none > new && mv new role"
promote = "cp pid PID_FILE && echo role=primary > new && mv new role"
follow = "echo role=replica upstream=$PRIMARY_HOST:$PRIMARY_PORT > new && mv new role"
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_and_a_failover_are_traced_with_their_phases() -> Result<()> {
    let (cluster, collector) = start(1).await?;
    let _agent = Daemon::agent(&cluster, "host", "a")?;
    let path = |name| cluster.dir.path().join(name).display().to_string();
    let file = path("store.toml");
    let script = path("run.sh");
    let pid_file = path("primary.pid");
    std::fs::write(&script, "echo $$ > pid; exec example-hello")?;
    std::fs::write(
        &file,
        SERVICE.replace("SCRIPT", &script).replace("PID_FILE", &pid_file),
    )?;
    cluster.holdfast(0, &["service", "apply", &file, "--wait"])?;
    cluster.holdfast(0, &["service", "switchover", "store", "--component", "db"])?;
    let switchover = collector.find("service.switchover", |_| true).await?;
    let pid = std::fs::read_to_string(&pid_file)?;
    ensure!(Command::new("kill").args(["-9", pid.trim()]).status()?.success());
    let failover = collector.find("service.failover", |_| true).await?;

    assert_ne!(switchover.trace, failover.trace);
    for (root, first) in [(switchover, "service.demote"), (failover, "service.fence")] {
        assert_eq!((&*root.parent, root.is_error()), ("", false));
        assert_eq!(
            [root.get("holdfast.service"), root.get("holdfast.service.group")],
            ["default/store", "db-0"]
        );
        let first = collector.child(&root, first).await?.otlp;
        let promote = collector.child(&root, "service.promote").await?.otlp;
        assert!(root.otlp.start_time_unix_nano < promote.start_time_unix_nano);
        assert!(first.end_time_unix_nano < promote.end_time_unix_nano);
    }
    assert!(!collector.contains("service.primary_change"));
    Ok(())
}

/// Changes the state and returns the trace context that the handler has received.
async fn touch(count: &mut u32, ctx: &mut Context, (): ()) -> holdfast_entity::Result<String> {
    *count += 1;
    Ok(format!(
        "{} {}",
        ctx.traceparent().unwrap_or("none"),
        ctx.tracestate().unwrap_or("none")
    ))
}

async fn relay(_: &mut u32, ctx: &mut Context, (): ()) -> holdfast_entity::Result<String> {
    Ok(ctx.call("counter/private-2", "touch", ()).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entity_call_is_traced_from_its_caller_to_its_commit() -> Result<()> {
    let (cluster, collector) = start(1).await?;
    let client = native::client(&cluster)?;
    let service = ServiceName::new("default", "app");
    let cli = cluster.admin().cli(&cluster, 0)?;
    cli.write("app.yaml", "name: app\nexternal: true\nentities: {}")?;
    cli.json("service apply app.yaml")?;
    let member = Member::new(MemberOptions::bind(client.clone(), service.clone(), "127.0.0.1:0").await?);
    let counter = EntityType::<u32>::new("counter")
        .method("touch", touch)
        .method("relay", relay);
    let running = member.clone();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        running
            .run(Arc::new(App::new().entity(counter)), std::future::pending())
            .await
    });
    tokio::time::timeout(TIMEOUT, member.joined()).await?;

    let path = "/v1/entities/default/app/counter/private-1/touch";
    let seen = post(
        &cluster,
        &[("traceparent", &traceparent(1)), ("tracestate", "a=1")],
        path,
        "",
    )
    .await?;
    let request = continued(&collector, "holdfast.v1.Entities/Call", 1).await?;
    let call = collector.child(&request, "entity.call").await?;
    assert_eq!(seen, format!("\"00-{}-{}-01 a=1\"", call.trace, call.id));
    assert_eq!(
        [
            call.get("holdfast.entity.type"),
            call.get("holdfast.entity.method")
        ],
        ["counter", "touch"]
    );
    collector.child(&call, "entity.commit").await?;
    assert_phases(
        &collector,
        &collector
            .find("raft.propose", |span| span.trace == call.trace)
            .await?,
    )
    .await?;

    // A direct call reaches a controller only with its commits: the relay's and the nested call's.
    let entities = Entities::new(&client, &service);
    let traced = entities.with_trace_context(traceparent(2), "a=2");
    let seen: String = traced.call("counter/private-1", "relay", ()).await?;
    assert_eq!(seen, format!("{} a=2", traceparent(2)));
    let first = continued(&collector, "entity.commit", 2).await?;
    let is_second = |span: &super::Span| span.trace == first.trace && span.id != first.id;
    assert_eq!(collector.find("entity.commit", is_second).await?.parent, CALLER);

    let unsampled = traceparent(3).replace("-01", "-00");
    let seen = post(&cluster, &[("traceparent", &unsampled)], path, "").await?;
    assert_eq!(seen, format!("\"{unsampled} none\""));
    assert_eq!(
        post(&cluster, &[("traceparent", "bad")], path, "").await?,
        "\"none none\""
    );
    post(&cluster, &[("traceparent", &traceparent(4))], path, "").await?;
    collector
        .find("entity.commit", |span| span.trace == trace_id(4))
        .await?;
    assert!(collector.spans().iter().all(|span| span.trace != trace_id(3)) && !collector.contains("private"));
    Ok(())
}
