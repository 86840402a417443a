//! Rollouts that meet other features, with real processes.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, http, until};
use holdfast_client::ServiceName;
use proto::v1;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Answers every request with the status in `STATUS`.
const SERVER: &str = r#"
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(os.environ["STATUS"]))
        self.send_header("content-length", "0")
        self.end_headers()
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"#;

struct Fixture {
    _agent: Daemon,
    cli: Cli,
    cluster: Cluster,
}

impl Fixture {
    async fn start() -> Result<Fixture> {
        let cluster = Cluster::start(1, 1).await?;
        Ok(Fixture {
            _agent: Daemon::agent(&cluster, "host-a", "a")?,
            cli: Cli::new(&cluster.nodes[0].client)?,
            cluster,
        })
    }

    /// Applies a version whose instances leave a file with the name of their `release`. One named `broken` exits.
    fn apply(&self, release: &str, fields: &str) -> Result<()> {
        let directory = self.cluster.dir.path().display();
        let run = if release == "broken" {
            "exit 1"
        } else {
            "exec sleep 600"
        };
        let command = format!("command = 'touch {directory}/{release}-$HOLDFAST_INSTANCE; {run}'");
        self.cli.write(
            "web.toml",
            &format!("name = 'web'\n{command}\nupdate.bake = '1s'\nrestart.backoff_min = '100ms'\n{fields}"),
        )?;
        self.cli.check("service apply web.toml", 0, &[]).map(drop)
    }

    /// The number of instances that have ever started a release.
    fn started(&self, release: &str) -> Result<usize> {
        let names = std::fs::read_dir(self.cluster.dir.path())?
            .flatten()
            .map(|entry| entry.file_name());
        Ok(names
            .filter(|name| name.to_string_lossy().starts_with(&format!("{release}-")))
            .count())
    }

    /// Expects exactly this many instances to have started a release. Without a readiness probe, an instance is
    /// ready before it has written its file.
    async fn assert_started(&self, release: &str, expected: usize) -> Result<()> {
        let started = until("the instances have written their files", TIMEOUT, || async {
            let started = self.started(release)?;
            ensure!(started >= expected, "{started} of {expected}");
            Ok(Some(started))
        })
        .await?;
        assert_eq!(started, expected, "{release}");
        Ok(())
    }

    async fn view(&self) -> Result<v1::ServiceView> {
        let client = self.cluster.admin().client_at(&self.cluster, 0)?;
        Ok(client.service(&ServiceName::new("default", "web")).await?)
    }

    async fn until(
        &self,
        what: &str,
        holds: impl Fn(&v1::ServiceStatus, &v1::ServiceView) -> bool,
    ) -> Result<v1::ServiceView> {
        until(what, TIMEOUT, || async {
            let view = self.view().await?;
            let status = view
                .service
                .clone()
                .and_then(|service| service.status)
                .unwrap_or_default();
            ensure!(holds(&status, &view), "{status:?}");
            Ok(Some(view))
        })
        .await
    }

    async fn until_stable(&self, version: u64) -> Result<v1::ServiceView> {
        self.until("the version is stable", |status, view| {
            status.good == version
                && status.rollout.is_none()
                && view
                    .service
                    .as_ref()
                    .is_some_and(|service| service.version == version)
        })
        .await
    }

    async fn until_reason(&self, kind: v1::ReasonKind, ready: usize) -> Result<v1::ServiceView> {
        self.until(kind.as_str_name(), |status, view| {
            let is_ready = |instance: &&v1::Instance| instance.state() == v1::InstanceState::InstanceReady;
            status.reason_kind() == kind && view.instances.iter().filter(is_ready).count() == ready
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_automatic_rollback_keeps_the_settings() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.apply("old", "instances = 1")?;
    fixture.until_stable(1).await?;
    fixture.apply("broken", "instances = 3\nguard.deletion_protection = true")?;
    let spec = fixture.until_stable(3).await?.spec.unwrap_or_default();
    assert_eq!(spec.scaling.unwrap_or_default().min, 3);
    fixture.assert_started("old", 3).await?;
    fixture
        .cli
        .check("service delete web --yes", 1, &["deletion_protection"])?;
    let plans: Value = fixture.cli.json("change list web")?;
    assert!(
        plans
            .to_string()
            .contains("version 2 failed; rolled back to version 1"),
        "{plans}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_down_and_up_again_releases_nothing() -> Result<()> {
    let fixture = Fixture::start().await?;
    let fields = "instances = 4\nupdate.waves = ['1 instance', 'approve', 'rest']";
    fixture.apply("old", fields)?;
    fixture.until_stable(1).await?;
    fixture.apply("new", fields)?;
    // One stable instance stays beside the wave.
    for (instances, kept) in [(4, 4), (1, 2), (4, 4)] {
        fixture
            .cli
            .check(&format!("service scale web {instances}"), 0, &[])?;
        let view = fixture.until_reason(v1::ReasonKind::Approval, kept).await?;
        assert_eq!(view.remedy, "holdfast change approve web");
    }
    assert_eq!(fixture.started("new")?, 1);
    fixture.cli.check("change approve web", 0, &[])?;
    fixture.until_stable(2).await?;
    fixture.assert_started("new", 4).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_first_runs_after_scaling_from_zero_is_rolled_back() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.apply("old", "")?;
    fixture.until_stable(1).await?;
    fixture.cli.check("service scale web 0 --wait", 0, &[])?;
    fixture.apply("broken", "")?;
    fixture.cli.check("service apply web.toml --wait", 0, &[])?;
    fixture.cli.check("service scale web 1", 0, &[])?;
    fixture.until_stable(1).await?;
    assert_eq!(fixture.started("broken")?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_freeze_nor_an_allow_list_is_a_dead_end() -> Result<()> {
    let fixture = Fixture::start().await?;
    let cli = &fixture.cli;
    fixture.apply("old", "")?;
    fixture.until_stable(1).await?;
    fixture.apply("new", "")?;
    fixture.until_stable(2).await?;
    cli.check("guard freeze web --reason incident", 0, &[])?;
    cli.check("service restart web", 1, &["frozen"])?;
    cli.check("service rollback web --to 1 --wait", 0, &[])?;
    cli.check("guard unfreeze web", 0, &[])?;

    fixture.apply("old", "guard.allow = ['token:deploy']")?;
    cli.check("service restart web", 1, &["guard override"])?;
    cli.check("guard override request web --reason locked-out", 0, &[])?;
    cli.check("guard override approve web 1", 0, &[])?;
    fixture.apply("old", "")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abort_under_a_freeze_leaves_no_surplus() -> Result<()> {
    let fixture = Fixture::start().await?;
    let fields = "instances = 2\nupdate.max_surge = 1\nupdate.waves = ['1 instance', 'approve', 'rest']";
    fixture.apply("old", fields)?;
    fixture.until_stable(1).await?;
    fixture.apply("new", fields)?;
    fixture.cli.check("service scale web 1", 0, &[])?;
    fixture.until_reason(v1::ReasonKind::Approval, 2).await?;
    fixture.cli.check("guard freeze web --reason incident", 0, &[])?;
    fixture.cli.check("change abort web 1", 0, &[])?;
    let is_back = |_: &v1::ServiceStatus, view: &v1::ServiceView| {
        view.instances.iter().map(|instance| instance.version).eq([1])
    };
    fixture
        .until("one stable instance is left", is_back)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abort_does_not_return_to_what_a_rollback_was_leaving() -> Result<()> {
    let fixture = Fixture::start().await?;
    let fields = "instances = 2\nupdate.waves = ['1 instance', 'approve', 'rest']";
    fixture.apply("old", fields)?;
    fixture.until_stable(1).await?;
    // Its instance is slow to stop, so that the next update interrupts the rollback.
    fixture.apply(
        "bad",
        &format!("{fields}\nstop_signal = 'SIGWINCH'\nstop_grace = '5s'"),
    )?;
    fixture.until_reason(v1::ReasonKind::Approval, 2).await?;
    fixture.cli.check("change abort web", 0, &[])?;
    fixture.apply("new", fields)?;
    fixture.cli.check("change abort web", 0, &[])?;
    fixture.until_stable(1).await?;
    assert_eq!(fixture.started("bad")?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_to_zero_waits_until_the_instances_have_stopped() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.apply("old", "stop_signal = 'SIGWINCH'\nstop_grace = '3s'")?;
    fixture.until_stable(1).await?;
    fixture.cli.check("service scale web 0 --wait", 0, &[])?;
    // The record of a stopped instance is deleted in the reconciler's next pass.
    let instances = fixture.view().await?.instances;
    let is_offline = |instance: &v1::Instance| instance.state() == v1::InstanceState::InstanceOffline;
    assert!(instances.iter().all(is_offline), "{instances:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_with_a_newer_schema_is_not_rolled_back() -> Result<()> {
    let fixture = Fixture::start().await?;
    // The program is no member, and would never pass the default probe.
    let application = "entities = {}\nreadiness.exec = ['true']";
    fixture.apply("old", application)?;
    fixture.until_stable(1).await?;
    fixture.apply(
        "broken",
        &format!("{application}\nupdate.max_failures = 0\nrestart.max = 1"),
    )?;
    let heartbeat = v1::MemberHeartbeat {
        signals: true,
        namespace: "default".into(),
        name: "web".into(),
        member: Some(v1::ApplicationMember {
            id: 1,
            address: "http://127.0.0.1:0".into(),
            schemas: [("counter".to_owned(), 2)].into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let client = fixture.cluster.admin().client_at(&fixture.cluster, 0)?;
    let (_stream, status) = client.attach_member(heartbeat, TIMEOUT).await?;
    let shards = status.application.unwrap_or_default().shards;
    let migrate = |shard: &v1::ShardOwner| v1::EntityUpdate {
        entity: "counter/a".into(),
        epoch: shard.epoch,
        version: Some(0),
        state: Some(v1::EntityState {
            schema: 2,
            data: b"{}".to_vec(),
        }),
        ..Default::default()
    };
    // The epochs of a first assignment are all the same.
    let updates = shards.iter().take(1).map(migrate).collect();
    let request = v1::CommitEntitiesRequest {
        namespace: "default".into(),
        name: "web".into(),
        member: 1,
        updates,
    };
    client.commit_entities(request).await?;

    fixture.apply(
        "broken",
        &format!("{application}\nupdate.max_failures = 1\nrestart.max = 1"),
    )?;
    let view = fixture.until_reason(v1::ReasonKind::RollbackHeld, 0).await?;
    assert_eq!(view.service.map(|service| service.version), Some(3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ready_version_that_answers_500_is_rolled_back() -> Result<()> {
    let fixture = Fixture::start().await?;
    let apply = |status: u32| {
        let file = format!(
            "name = 'web'\ncommand = ['python3', '-c', '''{SERVER}''']\ninstances = 2\nenvironment.STATUS = '{status}'\n\
             ports.http = 0\nreadiness = {{ tcp = true, period = '100ms' }}\ntraffic.balance = 'round-robin'\n\
             update = {{ waves = ['1 instance'], bake = '1s', gate = {{ max_error_rate = '5%', min_requests = 10 }} }}"
        );
        fixture.cli.write("web.toml", &file)?;
        fixture.cli.check("service apply web.toml", 0, &[])
    };
    apply(200)?;
    fixture.until_stable(1).await?;
    apply(500)?;
    fixture.until_reason(v1::ReasonKind::TooFewRequests, 2).await?;
    let listen = format!("127.0.0.1:{}", e2e::cluster::free_base_port()?);
    let _balancer = Daemon::balancer(&fixture.cluster, "web", &listen)?;
    until("the update is rolled back", TIMEOUT, || async {
        http::request(&listen, "GET /", "", TIMEOUT)?;
        Ok(fixture
            .view()
            .await?
            .service
            .filter(|service| service.version == 1))
    })
    .await?;
    fixture.until_stable(1).await?;
    fixture
        .cli
        .check_output("change show web 1", &["requests failed, and the limit is 5%"])
}
