//! Scaling to and from zero, with real requests, instances and controllers.

use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::daemon::Daemon;
use e2e::{Cluster, http, until};
use serde_json::Value;
use tokio::task::spawn_blocking;

const TIMEOUT: Duration = Duration::from_secs(90);

/// No instances when idle, and one for all the requests of this test. The window is one report interval, so
/// that a slow start is not mistaken for idleness.
const SCALING: &str = "
[instances]
min = 0
max = 2
up_delay = \"1s\"
down_delay = \"2s\"
window = \"10s\"

[instances.target]
requests = 1000
";

struct Fixture {
    cluster: Cluster,
    _host: Daemon,
    _balancer: Daemon,
    listen: String,
}

impl Fixture {
    async fn start() -> Result<Fixture> {
        let cluster = Cluster::start(3, 4).await?;
        let host = Daemon::agent(&cluster, "host", "a")?;
        let text = include_str!("../../../../examples/services/hello.toml").replace("instances = 2\n", "");
        let file = cluster.dir.path().join("hello.toml");
        std::fs::write(&file, format!("{text}{SCALING}"))?;
        let applied = cluster.holdfast(0, &["service", "apply", &file.display().to_string(), "--wait"])?;
        ensure!(
            applied.contains("version 1 is running with 0 instances"),
            "{applied}"
        );
        let listen = format!("127.0.0.1:{}", e2e::cluster::free_base_port()?);
        let balancer = Daemon::balancer(&cluster, "hello", &listen)?;
        until("the load balancer listens", TIMEOUT, || async {
            Ok(TcpStream::connect(&listen).is_ok().then_some(()))
        })
        .await?;
        Ok(Fixture {
            cluster,
            _host: host,
            _balancer: balancer,
            listen,
        })
    }

    fn service(&self, position: usize) -> Result<Value> {
        self.cluster.json(position, &["service", "describe", "hello"])
    }

    /// Waits until the service has scaled to zero and returns its description.
    async fn wait_scaled_to_zero(&self, position: usize) -> Result<Value> {
        until("the service has no instances", TIMEOUT, || async {
            let description = self.service(position)?;
            let instances = description["instances"].as_array().context("no list")?;
            ensure!(
                instances.is_empty() && description["service"]["status"]["instances"] == 0,
                "{description}"
            );
            Ok(Some(description))
        })
        .await
    }

    /// Sends three concurrent requests, all of which must succeed.
    async fn send_requests(&self) -> Result<()> {
        let requests = [(); 3].map(|()| {
            let listen = self.listen.clone();
            spawn_blocking(move || http::request(&listen, "GET /", "", TIMEOUT))
        });
        for request in requests {
            let (status, body) = request.await??;
            ensure!(status == 200, "{status}: {body}");
        }
        Ok(())
    }
}

/// The autoscaler's recorded decisions.
fn decisions(description: &Value) -> Result<&[Value]> {
    let decisions = description["load"]["decisions"].as_array();
    Ok(decisions.with_context(|| format!("no decisions: {description}"))?)
}

/// The node id and epoch of the controller that owns the service.
fn owner(description: &Value) -> Result<(usize, u64)> {
    let owner = &description["service"]["owner"];
    // `controller 2 of term 5`
    let number = owner["name"].as_str().and_then(|name| name.split(' ').nth(1));
    let number = number.with_context(|| format!("the service has no owner: {description}"))?;
    Ok((number.parse()?, owner["epoch"].as_u64().context("no epoch")?))
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_scale_a_service_from_zero_and_decisions_survive_failover() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture.wait_scaled_to_zero(0).await?;
    fixture.send_requests().await?;
    let before = fixture.service(0)?;
    let [woken] = decisions(&before)? else {
        anyhow::bail!("expected one decision: {before}");
    };
    let reason = woken["text"].as_str().context("no reason")?;
    ensure!(
        woken["from"] == 0 && woken["to"] == 1 && reason.contains("waiting for the first instance"),
        "{woken}"
    );

    let (decided, epoch) = owner(&before)?;
    fixture.cluster.kill(decided - 1)?;
    let other = decided % 3;
    let description = fixture
        .cluster
        .holdfast(other, &["service", "describe", "hello"])?;
    let is_decision = |line: &str| line.contains("0 to 1") && line.ends_with(reason);
    ensure!(description.lines().any(is_decision), "{description}");

    // The next owner continues from the same load and appends to the recorded decisions.
    let after = fixture.wait_scaled_to_zero(other).await?;
    ensure!(owner(&after)?.1 > epoch, "the owner did not change: {after}");
    let [first, second] = decisions(&after)? else {
        anyhow::bail!("expected two decisions: {after}");
    };
    ensure!(
        first == woken && second["from"] == 1 && second["to"] == 0,
        "{after}"
    );
    fixture.send_requests().await
}
