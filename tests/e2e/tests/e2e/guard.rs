//! The guard, on every path by which a change can arrive.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, http, native, secure, until};
use holdfast_client::{Client, ErrorKind, ServiceName, v1};

use crate::permissions::external_service;

const TIMEOUT: Duration = Duration::from_secs(90);
const DENIED: &str = "denied by the guard";

/// An instance that starts while the file `HOLD` exists does not become ready until it is removed.
const SERVICE: &str = r#"
name = "web"
instances = 4
command = ["sleep", "600"]
update = { bake = "0ms", max_unavailable = 4 }
traffic.drain = "0ms"

[readiness]
exec = 'test -e up.$HOLDFAST_INCARNATION || { test ! -e HOLD && touch up.$HOLDFAST_INCARNATION; }'
period = "200ms"
timeout = "30s"

[guard]
"#;

pub fn service_name(name: &str) -> ServiceName {
    ServiceName {
        namespace: "default".into(),
        name: name.into(),
    }
}

/// A secured controller, one host, and the service `web`.
struct Fixture {
    _host: Daemon,
    admin: Cli,
    client: Client,
    agent: Client,
    hold: PathBuf,
    cluster: Cluster,
}

impl Fixture {
    async fn start(guard: &str) -> Result<Fixture> {
        let cluster = secure::start(1, &[]).await?;
        let agent = cluster.issue(pki::Kind::Agent, "host-a", &[])?;
        let fixture = Fixture {
            _host: Daemon::agent_as(&cluster, &agent, "host-a", "a")?,
            admin: cluster.admin().cli(&cluster, 0)?,
            client: native::client(&cluster)?,
            agent: agent.client(&cluster)?,
            hold: cluster.dir.path().join("hold"),
            cluster,
        };
        fixture.write(&fixture.admin, guard)?;
        fixture.admin.check("service apply web.toml --wait", 0, &[])?;
        Ok(fixture)
    }

    /// Writes the service file, with this text in its table `guard`.
    fn write(&self, cli: &Cli, guard: &str) -> Result<()> {
        let text = SERVICE.replace("HOLD ", &format!("{} ", self.hold.display()));
        cli.write("web.toml", &format!("{text}{guard}"))
    }

    async fn operator(&self, name: &str) -> Result<Cli> {
        let user = self.cluster.user_with_role(name, "operator", "").await?;
        user.cli(&self.cluster, 0)
    }

    async fn instances(&self) -> Result<Vec<v1::Instance>> {
        Ok(self.client.service(&service_name("web")).await?.instances)
    }

    /// Waits until all four instances are ready without a permit, and `restarted` of them have started again.
    async fn await_settled(&self, restarted: usize) -> Result<Vec<v1::Instance>> {
        until("the instances are ready", TIMEOUT, || async {
            let instances = self.instances().await?;
            let is_settled = |instance: &v1::Instance| is_ready(instance) && instance.permit.is_none();
            let count = instances
                .iter()
                .filter(|instance| instance.incarnation > 1)
                .count();
            ensure!(
                instances.len() == 4 && instances.iter().all(is_settled) && count == restarted,
                "{instances:?}"
            );
            Ok(Some(instances))
        })
        .await
    }

    async fn evict(&self, instance: &v1::Instance) -> Result<v1::GuardDecision> {
        Ok(self.agent.admit(eviction(instance)).await?)
    }

    /// Waits for an audit entry with this principal and outcome, whose method, target and message contain `parts`.
    async fn await_audit(&self, principal: &str, outcome: &str, parts: &[&str]) -> Result<()> {
        until(&format!("{parts:?} is audited"), TIMEOUT, || async {
            let entries = self.client.audit(Default::default()).await?.entries;
            let is_expected = |entry: &v1::AuditEntry| {
                let text = format!("{} {} {}", entry.method, entry.target, entry.message);
                (entry.principal == principal && entry.outcome == outcome)
                    && parts.iter().all(|part| text.contains(part))
            };
            ensure!(entries.iter().any(is_expected), "{entries:#?}");
            Ok(Some(()))
        })
        .await
    }

    async fn await_metric(&self, line: &str) -> Result<()> {
        await_metric(&self.cluster, 0, line).await
    }
}

pub async fn await_metric(cluster: &Cluster, position: usize, line: &str) -> Result<()> {
    until(&format!("/metrics has {line}"), TIMEOUT, || async {
        let (_, page) = http::get(&cluster.nodes[position].http, "/metrics")?;
        Ok(page.lines().any(|found| found == line).then_some(()))
    })
    .await
}

fn is_ready(instance: &v1::Instance) -> bool {
    instance.state() == v1::InstanceState::InstanceReady
}

fn eviction(instance: &v1::Instance) -> v1::AdmitRequest {
    v1::AdmitRequest {
        name: "web".into(),
        instance: instance.id,
        incarnation: instance.incarnation,
        action: "evict".into(),
        user: "system:descheduler".into(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn initiator_is_checked_on_every_path_and_denials_are_audited() -> Result<()> {
    let guard = "allow = ['user:admin', 'group:team:web', 'class:pipeline']\n";
    let fixture = Fixture::start(guard).await?;
    let cluster = &fixture.cluster;
    let bob = fixture.operator("bob").await?;
    fixture.write(&bob, &format!("{guard}[environment]\nNEW = '1'"))?;
    for line in [
        "service apply web.toml --dry-run",
        "service apply web.toml",
        "service scale web 1",
        "service restart web",
        "service pause web",
        "service delete web --yes",
        "instance offline web 1",
        "instance replace web 1",
        "instance remove web 1",
        "host drain host-a",
    ] {
        bob.check(line, 1, &[DENIED, "allow", "user:bob"])?;
    }
    fixture.await_metric("holdfast_guard_denials_total 10").await?;
    bob.check("guard check web restart", 1, &[DENIED])?;
    bob.check("guard check web restart --as token:ci", 0, &[])?;
    bob.check("change plan web --restart", 0, &[DENIED])?;
    fixture.write(&bob, "")?;
    bob.check("service apply web.toml", 1, &[DENIED])?;
    for method in ["Services/Apply", "Services/Scale", "Agents/SetLeaving"] {
        fixture
            .await_audit("user:bob", "denied", &[method, DENIED])
            .await?;
    }

    let instances = fixture.await_settled(0).await?;
    let decision = fixture.evict(&instances[0]).await?;
    assert!(
        !decision.allowed && !decision.retryable && decision.rule == "allow",
        "{decision:?}"
    );
    let parts = ["Guard/Admit", "kubernetes:system:descheduler", DENIED];
    fixture.await_audit("user:host-a", "denied", &parts).await?;
    let other = cluster.issue(pki::Kind::Agent, "host-b", &[])?.client(cluster)?;
    let foreign = other.admit(eviction(&instances[0])).await;
    assert_eq!(foreign.map_err(|error| error.kind), Err(ErrorKind::Denied));
    let mut bypass = eviction(&instances[0]);
    bypass.bypassed = true;
    bypass.user = String::new();
    fixture.agent.admit(bypass).await?;
    fixture
        .await_audit("user:host-a", "ok", &["guard/Bypassed", "instance 1"])
        .await?;

    let pipeline = cluster.token("ci", "operator", "").await?.cli(cluster, 0)?;
    pipeline.check("service scale web 3", 0, &[])?;
    fixture.operator("ann").await?;
    let ann = cluster.issue(pki::Kind::User, "ann", &["team:web"])?;
    ann.cli(cluster, 0)?.check("service scale web 2", 0, &[])?;

    fixture.write(&fixture.admin, &format!("{guard}audit_only = true"))?;
    fixture.admin.check("service apply web.toml", 0, &[])?;
    bob.check("service scale web 1", 0, &[])?;
    fixture
        .await_audit("user:bob", "ok", &["service web", "audit-only", "allow"])
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn override_needs_a_second_principal_and_expires() -> Result<()> {
    let fixture = Fixture::start("allow = ['user:admin']\ndeletion_protection = true").await?;
    let admin = &fixture.admin;
    let bob = fixture.operator("bob").await?;
    admin.check("service delete web --yes", 1, &[DENIED, "deletion_protection"])?;

    let request = v1::RequestOverrideRequest {
        name: "web".into(),
        subject: "bob".into(),
        reason: "test".into(),
        ..Default::default()
    };
    let refused = fixture.client.request_override(request).await.err();
    let error = refused.context("a subject without a kind was accepted")?;
    ensure!(error.kind == ErrorKind::Invalid, "{error}");
    ensure!(error.to_string().contains("expected user:NAME"), "{error}");

    admin.check(
        "guard override request web --reason test --subject user:bob",
        0,
        &[],
    )?;
    admin.check("guard override approve web 1", 1, &[])?;
    bob.check("guard override request web --reason incident", 0, &[])?;
    bob.check("guard override approve web 2", 1, &["lacks `operate guard`"])?;
    bob.check("service scale web 5", 1, &[DENIED])?;
    admin.check("guard override approve web 2", 0, &[])?;
    bob.check("service scale web 5", 0, &[])?;
    fixture
        .await_audit("user:admin", "ok", &["Guard/ApproveOverride", "override 2"])
        .await?;
    fixture
        .await_audit("user:bob", "ok", &["service web", "override 2", "allow"])
        .await?;
    admin.check_output("guard status web", &["user:bob", "incident"])?;
    bob.check("guard override revoke web 2", 0, &[])?;
    bob.check("service scale web 6", 1, &[DENIED])?;

    // On a slow machine it can expire before the approval, and must then have no effect either.
    bob.check("guard override request web --reason brief --ttl 3s", 0, &[])?;
    let _ = fixture.client.approve_override(&service_name("web"), 3).await;
    until("the override has expired", TIMEOUT, || async {
        bob.check("guard check web scale", 1, &[DENIED]).map(Some)
    })
    .await?;
    bob.check("service scale web 6", 1, &[DENIED])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn evictions_and_a_rollout_share_one_budget() -> Result<()> {
    let fixture = Fixture::start("max_unavailable = 1").await?;
    let instances = fixture.await_settled(0).await?;
    let mut dry_run = eviction(&instances[1]);
    dry_run.dry_run = true;
    assert!(fixture.agent.admit(dry_run).await?.allowed);

    std::fs::write(&fixture.hold, "")?;
    assert!(fixture.evict(&instances[0]).await?.allowed);
    assert!(
        fixture.evict(&instances[0]).await?.allowed,
        "a retry needs no second permit"
    );
    let decision = fixture.evict(&instances[1]).await?;
    assert!(
        !decision.allowed && decision.retryable && decision.rule == "max_unavailable",
        "{decision:?}"
    );
    let status = fixture.client.guard_status(&service_name("web")).await?;
    assert_eq!(Vec::from_iter(status.permits.into_keys()), [instances[0].id]);
    let total = status.budgets.first().context("no budgets")?;
    assert_eq!(
        (&*total.scope, total.instances, total.disrupted, total.limit),
        ("total", 4, 1, Some(1))
    );

    fixture.admin.check("service restart web", 0, &[])?;
    fixture
        .admin
        .check("guard check web restart --instance 2", 1, &["max_unavailable"])?;
    std::fs::remove_file(&fixture.hold)?;
    until("all instances have restarted", TIMEOUT, || async {
        let instances = fixture.instances().await?;
        let ready = || instances.iter().filter(|instance| is_ready(instance));
        let held = instances.iter().filter(|instance| instance.permit.is_some());
        assert!(held.count() <= 1, "{instances:?}");
        Ok((ready().filter(|instance| instance.restarts == 1).count() == 4).then_some(()))
    })
    .await?;
    let parts = ["Guard/Admit", "evict instance 1"];
    fixture.await_audit("user:host-a", "ok", &parts).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_delays_and_blast_radius_halts_until_a_reset() -> Result<()> {
    let fixture = Fixture::start("rate = { instances = 1, per = '1h' }").await?;
    let admin = &fixture.admin;
    let instances = fixture.await_settled(0).await?;
    assert!(fixture.evict(&instances[0]).await?.allowed);
    fixture.await_settled(1).await?;
    let decision = fixture.evict(&instances[1]).await?;
    assert!(
        decision.rule == "rate" && decision.retryable && decision.retry_after_ms > 0,
        "{decision:?}"
    );
    fixture.await_metric("holdfast_guard_permits_total 1").await?;
    let status = admin.json("guard status web")?;
    let rate = status["budgets"]
        .as_array()
        .and_then(|budgets| budgets.last())
        .context("no budgets")?;
    assert!(
        rate["scope"] == "rate:3600s" && rate["disrupted"] == 1 && rate["limit"] == 1,
        "{rate}"
    );

    fixture.write(admin, "blast_radius = { instances = 2, per = '2h' }")?;
    admin.check("service apply web.toml --wait", 0, &[])?;
    for instance in &instances[1..3] {
        assert!(fixture.evict(instance).await?.allowed);
    }
    fixture.await_settled(3).await?;
    let decision = fixture.evict(&instances[3]).await?;
    assert!(
        decision.rule == "blast_radius" && !decision.allowed,
        "{decision:?}"
    );
    admin.check("service restart web", 1, &[DENIED, "blast_radius"])?;
    fixture.await_metric("holdfast_guard_halted_services 1").await?;

    let bob = fixture.operator("bob").await?;
    bob.check("guard reset web", 1, &["lacks `operate guard`"])?;
    admin.check("guard reset web", 0, &[])?;
    fixture.await_metric("holdfast_guard_halted_services 0").await?;
    assert!(fixture.evict(&instances[3]).await?.allowed);
    fixture
        .await_audit("user:admin", "ok", &["Guard/Reset", "service web"])
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn freeze_is_in_force_everywhere_once_it_is_confirmed() -> Result<()> {
    let cluster = Cluster::start(3, 4).await?;
    let client = native::client(&cluster)?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let mut names: Vec<String> = (0..8).map(|number| format!("db-{number}")).collect();
    for name in names.iter().map(String::as_str).chain(["web"]) {
        client.apply_service(external_service("default", name)).await?;
    }
    let policy = v1::GuardPolicy {
        name: "sale".into(),
        services: vec!["db-*".into()],
        freezes: vec![v1::Freeze::default()],
        ..Default::default()
    };
    assert_eq!(client.put_guard_policy(policy).await?.services, 8);
    names.push("db-new".into());
    client
        .apply_service(external_service("default", "db-new"))
        .await?;
    for (position, name) in (0..3).cycle().zip(names.iter().rev()) {
        let client = cluster.admin().client_at(&cluster, position)?;
        let denied = client.scale_service(&service_name(name), Some(3)).await;
        let message = denied.err().context("not denied")?.message;
        assert!(
            message.starts_with(DENIED) && message.contains("sale"),
            "{message}"
        );
    }
    cli.check("service scale web 3", 0, &[])?;
    cli.check("guard policy list", 0, &["sale"])?;
    assert_eq!(client.delete_guard_policy("sale").await?.services, 9);
    cli.check("guard policy delete sale --yes", 1, &["sale"])?;

    cli.check("guard freeze --reason release --for 2h", 0, &[])?;
    cli.check("service scale web 4", 1, &[DENIED, "freeze", "release"])?;
    cli.check("guard unfreeze", 0, &[])?;
    for name in &names {
        client.scale_service(&service_name(name), Some(3)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_of_the_guide_are_accepted() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let blocks = include_str!("../../../../docs/guides/guard.md").split("```");
    let tables: Vec<&str> = blocks.filter_map(|block| block.strip_prefix("toml")).collect();
    assert!(!tables.is_empty());
    for table in tables {
        cli.write("cache.toml", &format!("name = 'cache'\ncommand = 'true'{table}"))?;
        cli.check("service apply cache.toml --dry-run", 0, &[])?;
    }
    cli.write("production.toml", &cli.check("guard policy example", 0, &[])?)?;
    cli.check("guard policy set -f production.toml", 0, &["enforced"])?;
    cli.check("guard policy delete production --yes", 0, &[])?;
    Ok(())
}
