//! Canary updates and drains, as the clients of a load balancer see them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, http, until};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The drain is longer than [`TIMEOUT`], so a test passes only if it ends when the instance is idle. An
/// instance that is stopped too early has no time to finish its response.
const SERVICE: &str = r#"
name = "hello"
command = ["example-hello"]
stop_signal = "KILL"
ports.http = 0
readiness = { http = "/", period = "100ms", timeout = "20s" }
update.bake = "0ms"
traffic = { balance = "round-robin", drain = "5m" }
"#;

/// A running service behind a load balancer.
struct Fixture {
    _daemons: [Daemon; 2],
    cli: Cli,
    listen: String,
    _cluster: Cluster,
}

impl Fixture {
    async fn start(fields: &str) -> Result<Fixture> {
        let cluster = Cluster::start(1, 1).await?;
        let host = Daemon::agent(&cluster, "host-a", "a")?;
        let cli = Cli::new(&cluster.nodes[0].client)?;
        cli.write("hello.toml", &format!("{SERVICE}{fields}"))?;
        cli.check("service apply hello.toml --wait", 0, &[])?;
        let listen = format!("127.0.0.1:{}", e2e::cluster::free_base_port()?);
        let balancer = Daemon::balancer(&cluster, "hello", &listen)?;
        until("the load balancer responds", TIMEOUT, || async {
            get(&listen, "/").map(Some)
        })
        .await?;
        Ok(Fixture {
            _daemons: [host, balancer],
            cli,
            listen,
            _cluster: cluster,
        })
    }

    /// Sends 200 requests, and returns the percentage that version 2 serves.
    fn new_share(&self) -> Result<usize> {
        let responses = (0..200)
            .map(|_| get(&self.listen, "/"))
            .collect::<Result<Vec<_>>>()?;
        Ok(responses.iter().filter(|body| body["version"] == "2").count() / 2)
    }
}

fn get(listen: &str, path: &str) -> Result<Value> {
    let (status, body) = http::request(listen, &format!("GET {path}"), "", TIMEOUT)?;
    ensure!(status == 200, "status {status}: {body}");
    serde_json::from_str(&body).with_context(|| body)
}

#[tokio::test(flavor = "multi_thread")]
async fn canary_gets_its_share_until_it_is_promoted() -> Result<()> {
    let fields = "instances = 2\nupdate.canary.traffic = '10%'\n";
    let fixture = Fixture::start(fields).await?;
    let cli = &fixture.cli;
    cli.check("change approve hello", 1, &[])?;
    cli.write(
        "hello.toml",
        &format!("{SERVICE}{fields}environment.GREETING = 'new'"),
    )?;
    cli.check(
        "service apply hello.toml --wait",
        0,
        &["version 2 has a canary that is ready"],
    )?;
    cli.check_output(
        "service describe hello",
        &["1 instance with 10% of the traffic, ready"],
    )?;
    // An equal share would be half.
    until("the canary has its share", TIMEOUT, || async {
        let share = fixture.new_share()?;
        ensure!((5..=15).contains(&share), "{share}%");
        Ok(Some(()))
    })
    .await?;
    cli.check("change approve hello", 0, &["approved"])?;
    until("the new version has all traffic", TIMEOUT, || async {
        Ok((fixture.new_share()? == 100).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_outlasts_a_long_response_and_ends_when_idle() -> Result<()> {
    let fixture = Fixture::start("").await?;
    let listen = fixture.listen.clone();
    let slow = tokio::task::spawn_blocking(move || get(&listen, "/slow/4000"));
    until("the slow request has arrived", TIMEOUT, || async {
        Ok((get(&fixture.listen, "/")?["begun"] == "1").then_some(()))
    })
    .await?;
    fixture.cli.check("instance offline hello 1", 0, &[])?;
    until("the instance has stopped", TIMEOUT, || async {
        fixture
            .cli
            .check_output("instance list hello", &["1 0 offline"])
            .map(Some)
    })
    .await?;
    assert_eq!(slow.await??["instance"], "1");
    Ok(())
}
