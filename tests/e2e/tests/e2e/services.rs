//! Services with real controllers, agents, load balancers and instances, under process kills.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::daemon::{Daemon, HttpLoad};
use e2e::{Cluster, until};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster with one host in each of two zones, and a ready service.
struct Fixture {
    cluster: Cluster,
    hosts: Vec<Daemon>,
    file: std::path::PathBuf,
}

impl Fixture {
    async fn start(instances: u32) -> Result<Fixture> {
        let cluster = Cluster::start(3, 4).await?;
        let hosts = [("host-a", "a"), ("host-b", "b")];
        let hosts = hosts.map(|(name, zone)| Daemon::agent(&cluster, name, zone));
        let file = cluster.dir.path().join("hello.toml");
        let fixture = Fixture {
            hosts: hosts.into_iter().collect::<Result<_>>()?,
            cluster,
            file,
        };
        fixture.apply(&format!("instances = {instances}"), "")?;
        Ok(fixture)
    }

    /// Applies the example service with `first` in place of its instance count and `last` appended, and waits
    /// for the rollout.
    fn apply(&self, first: &str, last: &str) -> Result<String> {
        let text = include_str!("../../../../examples/services/hello.toml");
        let text = text.replace("instances = 2", first);
        std::fs::write(&self.file, format!("{text}\n{last}\n"))?;
        let file = self.file.display().to_string();
        self.cluster.holdfast(0, &["service", "apply", &file, "--wait"])
    }

    fn service(&self, position: usize) -> Result<Value> {
        let response = self.cluster.json(position, &["service", "describe", "hello"])?;
        Ok(response["service"].clone())
    }

    fn instances(&self, position: usize) -> Result<Vec<Value>> {
        let response = self.cluster.json(position, &["instance", "list", "hello"])?;
        let instances = response["instances"].as_array();
        instances
            .cloned()
            .with_context(|| format!("no instances: {response}"))
    }

    /// Starts a load balancer and waits until it serves requests. Also returns its address.
    async fn balancer(&self) -> Result<(Daemon, String)> {
        self.start_proxy(Daemon::balancer).await
    }

    async fn start_proxy(
        &self,
        start: fn(&Cluster, &str, &str) -> Result<Daemon>,
    ) -> Result<(Daemon, String)> {
        let listen = format!("127.0.0.1:{}", e2e::cluster::free_base_port()?);
        let balancer = start(&self.cluster, "hello", &listen)?;
        until("the load balancer responds", TIMEOUT, || async {
            let serving = e2e::http::get(&listen, "/").is_ok_and(|(status, _)| status == 200);
            Ok(serving.then_some(()))
        })
        .await?;
        Ok((balancer, listen))
    }

    /// Waits until the service has exactly this many instances, all ready, and returns them.
    async fn wait_ready(&self, position: usize, expected: usize) -> Result<Vec<Value>> {
        until("instances are ready", TIMEOUT, || async {
            let instances = self.instances(position)?;
            let ready = instances
                .iter()
                .filter(|instance| instance["state"] == "ready")
                .count();
            ensure!(ready == expected && instances.len() == expected, "{instances:?}");
            Ok(Some(instances))
        })
        .await
    }
}

fn ids(instances: &[Value]) -> Vec<u64> {
    instances
        .iter()
        .filter_map(|instance| instance["id"].as_u64())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_kills_do_not_affect_requests() -> Result<()> {
    let mut fixture = Fixture::start(3).await?;
    let before = fixture.wait_ready(0, 3).await?;
    let (_balancer, listen) = fixture.balancer().await?;
    let client = HttpLoad::start(&listen);
    for position in 0..3 {
        fixture.cluster.kill(position)?;
        let other = (position + 1) % 3;
        // Another controller takes over the service and scales it up and down.
        fixture
            .cluster
            .holdfast(other, &["service", "scale", "hello", "4", "--wait"])?;
        fixture.wait_ready(other, 4).await?;
        fixture
            .cluster
            .holdfast(other, &["service", "scale", "hello", "3", "--wait"])?;
        fixture.wait_ready(other, 3).await?;
        fixture.cluster.start_node(position)?;
        fixture.cluster.wait_ready(3).await?;
    }
    let after = fixture.wait_ready(0, 3).await?;
    ensure!(
        ids(&before) == ids(&after),
        "the original instances were replaced: {before:?} {after:?}"
    );
    let starts = |instances: &[Value]| -> Vec<Value> {
        instances
            .iter()
            .map(|instance| instance["incarnation"].clone())
            .collect()
    };
    ensure!(
        starts(&before) == starts(&after),
        "instances restarted: {after:?}"
    );
    let (responses, longest) = client.finish().await?;
    ensure!(
        responses > 100,
        "only {responses} responses, maximum latency {longest:?}"
    );
    fixture.cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn good_version_rolls_out_and_bad_version_rolls_back() -> Result<()> {
    let fixture = Fixture::start(2).await?;
    fixture.wait_ready(0, 2).await?;
    let (_balancer, listen) = fixture.balancer().await?;
    let client = HttpLoad::start(&listen);
    fixture.apply("instances = 2", "[environment]\nGREETING = \"again\"")?;
    until("the load balancer uses the new version", TIMEOUT, || async {
        let (_, body) = e2e::http::get(&listen, "/")?;
        ensure!(body.contains("again"), "{body}");
        Ok(Some(()))
    })
    .await?;

    // This version fails to start, which triggers a rollback.
    let failed = fixture.apply("instances = 2", "[environment]\nBROKEN = \"1\"");
    ensure!(
        failed.is_err(),
        "the rollout of a broken version was reported as successful"
    );
    let back = until("the service is rolled back", TIMEOUT, || async {
        let service = fixture.service(1)?;
        let is_back = service["version"] == 2 && service["status"]["phase"] == "running";
        ensure!(is_back, "{service}");
        Ok(Some(service))
    });
    back.await?;
    fixture.wait_ready(2, 2).await?;
    let (_, body) = e2e::http::get(&listen, "/")?;
    ensure!(body.contains("again"), "{body}");
    client.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn service_survives_agent_restart_and_host_loss() -> Result<()> {
    let mut fixture = Fixture::start(2).await?;
    let before = fixture.wait_ready(0, 2).await?;

    // A restarted agent adopts its running instances.
    fixture.hosts[0].kill()?;
    fixture.hosts[0].restart()?;
    let same = fixture.wait_ready(1, 2).await?;
    ensure!(ids(&same) == ids(&before) && same[0]["incarnation"] == before[0]["incarnation"]);

    // When a host is down for longer than its grace period, its instance is replaced on another host. When it
    // returns, the surplus instance is removed.
    fixture.hosts[1].kill()?;
    until("the instance is replaced", TIMEOUT, || async {
        let instances = fixture.instances(2)?;
        let ready = instances.iter().filter(|instance| instance["state"] == "ready");
        let hosts: std::collections::BTreeSet<String> = ready
            .clone()
            .map(|instance| instance["host"].to_string())
            .collect();
        ensure!(ready.count() == 2 && hosts.len() == 1, "{instances:?}");
        Ok(Some(()))
    })
    .await?;
    fixture.hosts[1].restart()?;
    fixture.wait_ready(0, 2).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn resume_keeps_the_instances_and_delete_stops_them() -> Result<()> {
    let fixture = Fixture::start(2).await?;
    let before = fixture.wait_ready(0, 2).await?;
    fixture
        .cluster
        .holdfast(1, &["service", "pause", "hello", "--wait"])?;
    let paused = fixture.instances(0)?;
    ensure!(
        paused.iter().all(|instance| instance["state"] == "offline"),
        "{paused:?}"
    );
    fixture
        .cluster
        .holdfast(2, &["service", "resume", "hello", "--wait"])?;
    let after = fixture.wait_ready(0, 2).await?;
    let same = |instance: &Value| {
        (
            instance["id"].clone(),
            instance["ordinal"].clone(),
            instance["host"].clone(),
            instance["addresses"].clone(),
        )
    };
    ensure!(
        before.iter().map(same).eq(after.iter().map(same)),
        "{before:?} {after:?}"
    );

    fixture
        .cluster
        .holdfast(0, &["service", "delete", "hello", "--yes", "--wait"])?;
    ensure!(fixture.service(0).is_err(), "the service still exists");
    until("another controller has applied the deletion", TIMEOUT, || async {
        Ok(fixture.service(1).is_err().then_some(()))
    })
    .await?;
    for instance in &after {
        let address = instance["addresses"]["http"].as_str().context("no address")?;
        until("the instance has stopped", TIMEOUT, || async {
            Ok(e2e::http::get(address, "/").is_err().then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn host_drain_moves_instances_without_failing_requests() -> Result<()> {
    let fixture = Fixture::start(2).await?;
    let before = fixture.wait_ready(0, 2).await?;
    let (_balancer, listen) = fixture.balancer().await?;
    let client = HttpLoad::start(&listen);
    // Drains the first instance's host. The other host may have registered too late to get an instance.
    let zone = before[0]["zone"].as_str().context("no zone")?;
    fixture
        .cluster
        .holdfast(1, &["host", "drain", &format!("host-{zone}")])?;
    let after = until("all instances are on the other host", TIMEOUT, || async {
        let instances = fixture.instances(2)?;
        let stays = |instance: &&Value| instance["state"] == "ready" && instance["zone"] != zone;
        let stay = instances.iter().filter(stays).count();
        ensure!(stay == 2 && instances.len() == 2, "{instances:?}");
        Ok(Some(ids(&instances)))
    });
    let after = after.await?;
    let others = before.iter().filter(|instance| instance["zone"] != zone).cloned();
    let others = ids(&others.collect::<Vec<_>>());
    ensure!(
        others.iter().all(|id| after.contains(id)),
        "instances on the other host were replaced: {others:?}, {after:?}"
    );
    client.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn envoy_follows_endpoint_changes() -> Result<()> {
    let mut fixture = Fixture::start(2).await?;
    let before = fixture.wait_ready(0, 2).await?;
    let (_envoy, listen) = fixture.start_proxy(Daemon::envoy).await?;
    let client = HttpLoad::start(&listen);
    // Every instance is replaced by one on another port, and two of the three controllers that Envoy may be
    // connected to are killed.
    fixture.apply("instances = 3", "[environment]\nGREETING = \"again\"")?;
    fixture.cluster.kill(0)?;
    fixture
        .cluster
        .holdfast(1, &["service", "restart", "hello", "--wait"])?;
    fixture.cluster.start_node(0)?;
    fixture.cluster.wait_ready(3).await?;
    fixture.cluster.kill(1)?;
    fixture
        .cluster
        .holdfast(2, &["service", "scale", "hello", "1", "--wait"])?;
    let after = fixture.wait_ready(2, 1).await?;
    ensure!(!ids(&before).contains(&ids(&after)[0]), "{after:?}");
    let (_, body) = e2e::http::get(&listen, "/")?;
    ensure!(body.contains("again"), "{body}");
    client.finish().await?;
    Ok(())
}
