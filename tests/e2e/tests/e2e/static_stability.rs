//! Services keep running, and are restarted, while controllers or agents are away.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::{Daemon, HttpLoad};
use e2e::{Cluster, http, until};
use serde_json::Value;
use testkit::launch::{Signal, send_signal};

const TIMEOUT: Duration = Duration::from_secs(90);

const SERVICE: &str = r#"
name = "hello"
ports.http = 0
readiness = { http = "/", period = "100ms", timeout = "20s" }
restart.backoff_min = "50ms"
restart.backoff_max = "100ms"
update.bake = "0ms"
"#;
const PLAIN: &str = "command = ['example-hello']\n";

/// One controller, one host, and a load balancer for the service `hello`.
struct Fixture {
    agent: Daemon,
    balancer: Daemon,
    cli: Cli,
    listen: String,
    cluster: Cluster,
}

impl Fixture {
    /// In `fields`, `DIR` stands for the cluster's directory.
    async fn start(fields: &str) -> Result<Fixture> {
        let cluster = Cluster::start(1, 1).await?;
        let listen = format!("127.0.0.1:{}", e2e::cluster::free_base_port()?);
        let fixture = Fixture {
            agent: Daemon::agent(&cluster, "host-a", "a")?,
            balancer: Daemon::balancer(&cluster, "hello", &listen)?,
            cli: Cli::new(&cluster.nodes[0].client)?,
            listen,
            cluster,
        };
        let fields = fields.replace("DIR", &fixture.path("").display().to_string());
        fixture.cli.write("hello.toml", &format!("{SERVICE}{fields}"))?;
        fixture.cli.check("service apply hello.toml --wait", 0, &[])?;
        Ok(fixture)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir.path().join(name)
    }

    /// Waits until a process other than `earlier` responds, and returns its id.
    async fn serving_process(&self, earlier: u32) -> Result<u32> {
        until("a new process serves", TIMEOUT, || async {
            let (_, body) = http::get(&self.listen, "/")?;
            let response: Value = serde_json::from_str(&body)?;
            let pid = response["process"].as_str().context("no process")?.parse()?;
            Ok((pid != earlier).then_some(pid))
        })
        .await
    }

    /// Waits until the first instance is in this state, and returns it.
    async fn instance(&self, is_expected: impl Fn(&Value) -> bool) -> Result<Value> {
        until("the instance is as expected", TIMEOUT, || async {
            let instance = self.cli.json("instance list hello")?["instances"][0].take();
            ensure!(is_expected(&instance), "{instance}");
            Ok(Some(instance))
        })
        .await
    }

    /// Expects the controllers to record this incarnation, and to leave its process alone.
    async fn assert_adopted(&self, incarnation: u64, pid: u32) -> Result<()> {
        self.instance(|instance| instance["state"] == "ready" && instance["incarnation"] == incarnation)
            .await?;
        assert_eq!(self.serving_process(0).await?, pid);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_is_restarted_without_controllers() -> Result<()> {
    let mut fixture = Fixture::start(PLAIN).await?;
    let first = fixture.serving_process(0).await?;
    fixture.cluster.kill(0)?;
    send_signal(first, Signal::KILL)?;
    let second = fixture.serving_process(first).await?;

    fixture.agent.kill()?;
    send_signal(second, Signal::KILL)?;
    fixture.agent.restart()?;
    let third = fixture.serving_process(second).await?;

    fixture.cluster.start_node(0)?;
    fixture.assert_adopted(3, third).await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_served_while_all_agents_are_down() -> Result<()> {
    let mut fixture = Fixture::start(&format!("{PLAIN}placement.host_grace = '1s'")).await?;
    let pid = fixture.serving_process(0).await?;
    let load = HttpLoad::start(&fixture.listen);
    fixture.agent.kill()?;
    fixture.instance(|instance| instance["state"] == "lost").await?;
    load.finish().await?;

    fixture.balancer.kill()?;
    fixture.balancer.restart()?;
    assert_eq!(fixture.serving_process(0).await?, pid);
    let load = HttpLoad::start(&fixture.listen);
    fixture.agent.restart()?;
    fixture.assert_adopted(1, pid).await?;
    load.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_outlasts_the_absence_of_its_dependency() -> Result<()> {
    let fixture = Fixture::start("command = 'test -e DIR/away || exec example-hello'").await?;
    let first = fixture.serving_process(0).await?;
    fs::write(fixture.path("away"), "")?;
    send_signal(first, Signal::KILL)?;
    fixture
        .instance(|instance| instance["incarnation"].as_u64() > Some(10))
        .await?;
    fs::remove_file(fixture.path("away"))?;
    fixture.serving_process(first).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_service_record_is_set_aside_and_its_instance_adopted() -> Result<()> {
    let mut fixture = Fixture::start(PLAIN).await?;
    let pid = fixture.serving_process(0).await?;
    fixture.agent.kill()?;
    let mut records = fs::read_dir(fixture.path("host-a/services"))?;
    let record = records.next().context("no record")??.path();
    fs::write(&record, "")?;
    fixture.agent.restart()?;
    // A new service shows that the agent has attached.
    fixture.cli.write(
        "other.toml",
        "name = 'other'\ncommand = 'sleep 600'\nupdate.bake = '0ms'",
    )?;
    fixture.cli.check("service apply other.toml --wait", 0, &[])?;
    fixture.assert_adopted(1, pid).await?;
    let log = fs::read_to_string(fixture.path("host-a.log"))?;
    assert!(log.contains(&record.display().to_string()), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leased_instance_ends_before_its_replacement_starts() -> Result<()> {
    let fields = "command = 'exec 9>DIR/lock; flock --nonblock 9 || touch DIR/twice; exec example-hello'\n\
                  on_disconnect.stop_after = '10s'\nstop_grace = '1s'\nplacement.host_grace = '1s'";
    let fixture = Fixture::start(fields).await?;
    let first = fixture.serving_process(0).await?;
    let _spare = Daemon::agent(&fixture.cluster, "host-b", "b")?;
    // Only the watchdog can stop the instance now.
    send_signal(fixture.agent.pid()?, Signal::STOP)?;
    fixture.serving_process(first).await?;
    assert!(!fixture.path("twice").exists(), "the ordinal ran twice");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_uses_the_stop_signal_and_the_instance_returns_without_controllers() -> Result<()> {
    let fields = "command = 'trap \"touch DIR/signalled; exit\" USR2; example-hello & wait'\n\
                  stop_signal = 'SIGUSR2'\nstop_grace = '10s'";
    let mut fixture = Fixture::start(fields).await?;
    let first = fixture.serving_process(0).await?;
    fixture.cluster.kill(0)?;
    send_signal(fixture.agent.pid()?, Signal::USR1)?;
    let agent = std::cell::RefCell::new(&mut fixture.agent);
    until("the agent has exited", TIMEOUT, || async {
        Ok(agent.borrow_mut().has_exited()?.then_some(()))
    })
    .await?;
    assert!(fixture.path("signalled").exists());
    fixture.agent.restart()?;
    fixture.serving_process(first).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn end_of_a_lease_does_not_use_the_restart_budget() -> Result<()> {
    let mut fixture = Fixture::start(&format!(
        "{PLAIN}restart.max = 0\non_disconnect.stop_after = '5s'"
    ))
    .await?;
    let first = fixture.serving_process(0).await?;
    fixture.cluster.kill(0)?;
    until("the instance has ended", TIMEOUT, || async {
        Ok(has_ended(first).then_some(()))
    })
    .await?;
    fixture.cluster.start_node(0)?;
    let second = fixture.serving_process(first).await?;

    fixture.agent.kill()?;
    until("the instance has ended", TIMEOUT, || async {
        Ok(has_ended(second).then_some(()))
    })
    .await?;
    fixture.agent.restart()?;
    fixture.serving_process(second).await.map(drop)
}

/// Whether a process has exited, even if it has not been reaped.
fn has_ended(pid: u32) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_err()
}
