//! Access control across the nodes of a cluster: turning it on, forwarding, revoking, and nodes that fall behind.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use e2e::secure::{self, Identity, binding};
use e2e::{Cluster, fake_agent, native, until};
use etcd_client::{Error, GetOptions, LockOptions, Permission, UserAddOptions};
use futures::future::{LocalBoxFuture, join_all, try_join_all};
use futures::{FutureExt, StreamExt, stream};
use holdfast_client::PartitionId;
use proto::v1;
use proto::v1::agents_client::AgentsClient;
use proto::v1::cluster_client::ClusterClient;
use proto::v1::services_client::ServicesClient;
use testkit::Wait;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::permissions::external_service;

const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_STALENESS: Duration = Duration::from_secs(5);
/// The time within which a revocation must take effect here. The product's bound is 2 s on a machine that keeps up.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(15);

/// An open stream. It completes with the error that ends it.
type Open = LocalBoxFuture<'static, Result<std::convert::Infallible>>;

fn is_denial(status: &Status) -> bool {
    [Code::Unauthenticated, Code::PermissionDenied].contains(&status.code())
        || status.message() == "etcdserver: user name is empty"
}

/// A read that needs no other node.
async fn local_read(cluster: &Cluster, caller: &Identity, position: usize) -> Result<Result<(), Status>> {
    let mut client = caller.etcd(cluster, position, "default").await?;
    match client.get("k", Some(GetOptions::new().with_serializable())).await {
        Ok(_) => Ok(Ok(())),
        Err(Error::GRpcStatus(status)) => Ok(Err(status)),
        Err(error) => Err(error.into()),
    }
}

/// Keeps sending requests until a node denies them. None may be served before that.
async fn assert_never_served(cluster: &Cluster, caller: &Identity, position: usize) -> Result<()> {
    let check = async || {
        let Ok(connection) = caller.connection(cluster, position, &[]).await else {
            return anyhow::Ok(None);
        };
        let mut client = ClusterClient::new(connection);
        let (read, map) = tokio::join!(
            local_read(cluster, caller, position),
            client.get_map(v1::GetMapRequest {})
        );
        let read = read?.expect_err("a read was served");
        let map = map.expect_err("the map was served");
        Ok((is_denial(&read) && is_denial(&map)).then_some(()))
    };
    if Wait::up_to(TIMEOUT).poll(check).await?.is_none() {
        bail!("node {} does not decide", position + 1);
    }
    Ok(())
}

async fn open_watch(cluster: &Cluster, caller: &Identity, position: usize) -> Result<Open> {
    let mut watch = caller
        .etcd(cluster, position, "default")
        .await?
        .watch("k", None)
        .await?;
    assert!(!watch.message().await?.context("no response")?.canceled());
    Ok(async move {
        loop {
            watch
                .message()
                .await?
                .context("the watch ended without a status")?;
        }
    }
    .boxed_local())
}

/// Opens a watch, a keep-alive stream, and a request for a lock that the administrator holds.
async fn open_etcd_streams(cluster: &Cluster, caller: &Identity, position: usize) -> Result<Vec<Open>> {
    let mut admin = cluster.admin().etcd(cluster, position, "default").await?;
    let mut client = caller.etcd(cluster, position, "default").await?;
    let own = admin.lease_grant(600, None).await?.id();
    let lease = client.lease_grant(600, None).await?.id();
    let name = format!("k{lease}");
    let with_lease = |id| Some(LockOptions::new().with_lease(id));
    admin.lock(name.clone(), with_lease(own)).await?;
    let (keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    let key = format!("{name}/{lease:x}");
    let lock = tokio::spawn(async move { client.lock(name, with_lease(lease)).await });
    until("the lock request waits", TIMEOUT, || async {
        Ok(admin
            .clone()
            .get(key.clone(), None)
            .await?
            .kvs()
            .first()
            .map(drop))
    })
    .await?;
    let lock = async move { bail!("acquired {:?}", lock.await??) };
    let keep_alive = async move {
        let _open = keeper;
        bail!("unexpected {:?}", renewals.message().await?)
    };
    Ok(vec![
        open_watch(cluster, caller, position).await?,
        lock.boxed_local(),
        keep_alive.boxed_local(),
    ])
}

async fn open_agent_stream(cluster: &Cluster, agent: &Identity, position: usize) -> Result<Vec<Open>> {
    let hello = fake_agent::hello(&format!("host-{position}"), 7 + position as u64);
    let mut client = AgentsClient::new(agent.connection(cluster, position, &[]).await?);
    let mut messages = client
        .attach(fake_agent::outbound(hello, stream::empty()))
        .await?
        .into_inner();
    let open = async move {
        loop {
            messages
                .message()
                .await?
                .context("the stream ended without a status")?;
        }
    };
    Ok(vec![open.boxed_local()])
}

/// Checks that `streams` are open before `cause` and end after it, with `text` in their errors.
async fn assert_ends(
    what: &str,
    streams: Vec<Vec<Open>>,
    text: &str,
    cause: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut streams: Vec<Open> = streams.into_iter().flatten().collect();
    for stream in &mut streams {
        assert_eq!(
            stream.now_or_never().map(|ended| format!("{ended:?}")),
            None,
            "{what}"
        );
    }
    let started = Instant::now();
    cause.await?;
    let ended = timeout(REVOCATION_TIMEOUT, join_all(streams)).await;
    eprintln!("{what}: the streams ended after {:?}", started.elapsed());
    for Err(error) in ended.with_context(|| format!("{what}: a stream is still open"))? {
        assert!(format!("{error:#}").contains(text), "{what}: {error:#}");
    }
    Ok(())
}

/// Turns authorization on while an operator writes and a viewer watches on every node.
async fn enabling_interrupts_no_authorized_client(cluster: &Cluster) -> Result<()> {
    let writer = cluster.user_with_role("writer", "operator", "default").await?;
    let viewer = cluster.token("viewer", "viewer", "default").await?;
    let watches = try_join_all((0..3).map(|position| open_watch(cluster, &viewer, position))).await?;
    let others = try_join_all((0..3).map(|position| open_etcd_streams(cluster, &writer, position))).await?;
    let is_done = AtomicBool::new(false);
    let write = async |position| {
        let mut client = writer.etcd(cluster, position, "default").await?;
        while !is_done.load(Ordering::Relaxed) {
            // On a loaded machine, an election can fail a write.
            if let Err(error) = client.put("k", "v", None).await {
                let text = error.to_string();
                assert!(text.contains("timed out") || text.contains("no leader"), "{text}");
            }
        }
        anyhow::Ok(())
    };
    let enable = async {
        local_read(cluster, &cluster.anonymous(), 0).await??;
        cluster.admin().client(cluster)?.set_access_enabled(true).await?;
        for position in 0..3 {
            until("anonymous callers are denied", TIMEOUT, || async {
                Ok(local_read(cluster, &cluster.anonymous(), position)
                    .await?
                    .err()
                    .filter(is_denial))
            })
            .await?;
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all((0..3).map(&write)), enable)?;
    sleep(Duration::from_millis(200)).await;
    for stream in watches.into_iter().chain(others.into_iter().flatten()) {
        assert_eq!(stream.now_or_never().map(|ended| format!("{ended:?}")), None);
    }
    Ok(())
}

async fn revocations_end_access_on_every_node(cluster: &Cluster) -> Result<()> {
    let admin = cluster.admin().client(cluster)?;
    let on_all = async |caller: &Identity| {
        try_join_all((0..3).map(|position| open_etcd_streams(cluster, caller, position))).await
    };
    let token = cluster.token("ci", "operator", "").await?;
    let revoke = async { Ok(admin.revoke_token("ci").await.map(drop)?) };
    assert_ends("token", on_all(&token).await?, "", revoke).await?;

    let bob = cluster.user_with_role("bob", "operator", "").await?;
    let unbind = async {
        Ok(admin
            .unbind(binding("user:bob", "operator", ""))
            .await
            .map(drop)?)
    };
    assert_ends("binding", on_all(&bob).await?, "permission", unbind).await?;

    let carol = cluster.user_with_role("carol", "operator", "").await?;
    let serial = format!(
        "serial:{}",
        carol.client(cluster)?.who_am_i().await?.credential_id
    );
    let revoke = async { Ok(admin.set_revoked(&serial, true).await.map(drop)?) };
    assert_ends("certificate", on_all(&carol).await?, "", revoke).await?;

    let mut root = cluster.admin().etcd(cluster, 0, "default").await?;
    for name in ["root", "dave"] {
        root.user_add(name, "", Some(UserAddOptions::new().with_no_pwd()))
            .await?;
        root.role_add(name).await?;
        root.user_grant_role(name, name).await?;
    }
    root.role_grant_permission("dave", Permission::read_write("k").with_prefix())
        .await?;
    root.auth_enable().await?;
    let dave = cluster.user("dave")?;
    let revoke = async { Ok(root.user_revoke_role("dave", "dave").await.map(drop)?) };
    assert_ends(
        "etcd role",
        on_all(&dave).await?,
        "permissions have changed",
        revoke,
    )
    .await?;

    for position in 0..3 {
        for caller in [&token, &bob, &carol, &dave] {
            assert_never_served(cluster, caller, position).await?;
        }
        let agent = cluster.issue(pki::Kind::Agent, &format!("host-{position}"), &[])?;
        let streams = vec![open_agent_stream(cluster, &agent, position).await?];
        let revoke = async {
            Ok(admin
                .set_revoked(&format!("user:host-{position}"), true)
                .await
                .map(drop)?)
        };
        assert_ends("agent", streams, "has been revoked", revoke).await?;
    }
    Ok(())
}

async fn expiry_ends_a_stream(cluster: &Cluster) -> Result<()> {
    let brief = cluster.token("brief", "viewer", "").await?;
    let admin = cluster.admin().client(cluster)?;
    // A slow machine may need several attempts to open the stream in time.
    let mut maps = until("a stream is open", TIMEOUT, || async {
        let request = v1::CreateTokenRequest {
            name: "brief".into(),
            ttl_ms: 1000,
            ..Default::default()
        };
        std::fs::write(
            brief.token_file.as_ref().context("no token")?,
            admin.create_token(request).await?.secret,
        )?;
        let mut client = ClusterClient::new(brief.connection(cluster, 1, &[]).await?);
        Ok(Some(client.watch_map(v1::GetMapRequest {}).await?.into_inner()))
    })
    .await?;
    let status = loop {
        if let Err(status) = timeout(REVOCATION_TIMEOUT, maps.next())
            .await?
            .context("no status")?
        {
            break status;
        }
    };
    assert!(status.message().contains("token:brief has expired"), "{status}");
    Ok(())
}

/// Applies a service through every node, so that some requests are forwarded. Then kills the meta leader.
async fn history_and_audit_log_name_the_caller(cluster: &mut Cluster) -> Result<()> {
    let admin = native::client(cluster)?;
    let alice = cluster.user_with_role("alice", "operator", "default").await?;
    let mut forged = [
        "principal",
        "holdfast-principal",
        "x-forwarded-user",
        "x-forwarded-client-cert",
        "username",
    ]
    .map(|name| (name, "user:admin"))
    .to_vec();
    forged.extend([
        ("x-forwarded-for", "192.0.2.1"),
        (proto::metadata::REQUEST_ID, "r-1"),
    ]);
    for position in 0..3 {
        let mut services = ServicesClient::new(alice.connection(cluster, position, &forged).await?);
        let namespace = "default".to_owned();
        let name = format!("s{position}");
        services.apply(external_service(&namespace, &name)).await?;
        let view = services
            .get(v1::ServiceRequest { namespace, name })
            .await?
            .into_inner();
        assert_eq!(view.versions[0].principal, "user:alice");
        assert!(is_denial(
            &services
                .apply(external_service("other", "s"))
                .await
                .expect_err("denied")
        ));
    }
    let own = v1::ListAuditRequest {
        principal: "user:alice".into(),
        ..Default::default()
    };
    let entries = until("all outcomes are recorded", TIMEOUT, || async {
        let entries = admin.audit(own.clone()).await?.entries;
        Ok((entries.len() >= 6 && entries.iter().all(|entry| entry.outcome != "unknown")).then_some(entries))
    })
    .await?;
    for node in 1..=3 {
        let describe = |e: &v1::AuditEntry| {
            assert!(
                e.wall_ms > 0 && e.source == "127.0.0.1" && e.request_id == "r-1",
                "{e:?}"
            );
            format!(
                "{} {} {}: {} {}",
                e.method, e.namespace, e.target, e.outcome, e.message
            )
        };
        let described: Vec<_> = entries
            .iter()
            .filter(|entry| entry.node == node)
            .map(describe)
            .collect();
        let denial = "permission denied: user:alice lacks `apply services` on s in namespace other";
        let expected = [
            format!(
                "holdfast.v1.Services/Apply default service s{}: ok created version 1",
                node - 1
            ),
            format!("holdfast.v1.Services/Apply other service s: denied {denial}"),
        ];
        assert_eq!(described, expected);
    }
    let leader = native::leader(&admin, PartitionId(0)).await?.0 as usize - 1;
    cluster.kill(leader)?;
    let read = || async { Ok(Some(admin.audit(own.clone()).await?.entries)) };
    assert_eq!(
        until("the audit log is served again", TIMEOUT, read).await?,
        entries
    );
    cluster.start_node(leader)?;
    assert_never_served(cluster, &cluster.anonymous(), leader).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_follows_the_policy() -> Result<()> {
    let mut cluster = secure::start(3, &["auth.required=false", "listen.insecure=true"]).await?;
    enabling_interrupts_no_authorized_client(&cluster).await?;
    revocations_end_access_on_every_node(&cluster).await?;
    expiry_ends_a_stream(&cluster).await?;
    history_and_audit_log_name_the_caller(&mut cluster).await
}

/// Pauses two nodes, one of them before a revocation. That cuts the third off.
async fn stale_nodes_stop_serving(cluster: &Cluster) -> Result<()> {
    let token = cluster.token("ci", "viewer", "").await?;
    let admin = cluster.admin();
    let serves = async |caller: &Identity, position| {
        let read = || async { Ok(Some(local_read(cluster, caller, position).await??)) };
        until("the node serves", TIMEOUT, read).await
    };
    serves(&token, 2).await?;
    cluster.signal(2, libc::SIGSTOP)?;
    let client = admin.client_at(cluster, 0)?;
    until("the token is revoked", TIMEOUT, || async {
        let _ = client.revoke_token("ci").await;
        Ok(client.access_policy().await?.tokens.is_empty().then_some(()))
    })
    .await?;
    let streams = vec![vec![open_watch(cluster, admin, 0).await?]];
    let cut_off = async {
        cluster.signal(1, libc::SIGSTOP)?;
        let rejects = || async { Ok(local_read(cluster, admin, 0).await?.err()) };
        until(
            "the node stops serving",
            MAX_STALENESS + REVOCATION_TIMEOUT,
            rejects,
        )
        .await?;
        Ok(())
    };
    assert_ends("cut off", streams, "cannot confirm its copy", cut_off).await?;
    let status = local_read(cluster, admin, 0)
        .await?
        .expect_err("a node that is cut off served a read");
    assert!(
        status.code() == Code::Unavailable && status.message().contains("cannot confirm"),
        "{status}"
    );
    // Only an administrator can still diagnose the outage.
    admin.cli(cluster, 0)?.check("status", 0, &["no leader"])?;

    cluster
        .user("support")?
        .cli(cluster, 0)?
        .check("--timeout 2s status", 3, &[])?;
    cluster.signal(2, libc::SIGCONT)?;
    assert_never_served(cluster, &token, 2).await?;
    cluster.signal(1, libc::SIGCONT)?;
    for position in 0..3 {
        serves(admin, position).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_behind_serves_nobody_by_an_old_policy() -> Result<()> {
    let staleness = format!("auth.max_staleness_ms={}", MAX_STALENESS.as_millis());
    let mut cluster = secure::start(3, &["auth.required=false", "listen.insecure=true", &staleness]).await?;
    let anonymous = cluster.anonymous();
    // This node's disk has the cluster map, and a policy that allows everything.
    cluster.stop(2).await?;
    native::client(&cluster)?.set_access_enabled(true).await?;
    cluster.start_node(2)?;
    assert_never_served(&cluster, &anonymous, 2).await?;
    stale_nodes_stop_serving(&cluster).await?;
    let joining = cluster.add_node()?;
    assert_never_served(&cluster, &anonymous, joining).await
}
