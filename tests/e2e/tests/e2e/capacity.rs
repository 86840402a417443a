//! `holdfast host capacity`, its metrics, and the example that adds and removes hosts from it.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cli::Cli;
use e2e::cluster::binary;
use e2e::daemon::Daemon;
use e2e::{Cluster, http, until};
use serde_json::{Value, json};
use testkit::launch::{Process, Signal};

const TIMEOUT: Duration = Duration::from_secs(120);
const EXAMPLE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../examples/capacity/autoscale_hosts.py"
);

/// Two instances that need a host each.
const WORKER: &str = r#"
name = "worker"
command = ["sleep", "600"]
instances = 2
[resources]
cpu = 1.5
memory = "64MiB"
[placement]
labels = { pool = "batch", site = "east" }
"#;

const NOTES: &str = r#"
name = "notes"
command = ["sh", "-c", "echo text > note; exec sleep 600"]
instances = 1
[volume]
"#;

/// Repeats a command until its JSON output satisfies `condition`, and returns that output.
async fn await_json(cli: &Cli, line: &str, condition: impl Fn(&Value) -> bool) -> Result<Value> {
    until(line, TIMEOUT, || async {
        let found = cli.json(line)?;
        ensure!(condition(&found), "{found}");
        Ok(Some(found))
    })
    .await
}

async fn await_metric(cluster: &Cluster, line: &str) -> Result<()> {
    until(line, TIMEOUT, || async {
        let (_, page) = http::get(&cluster.nodes[0].http, "/metrics")?;
        Ok(page.lines().any(|found| found == line).then_some(()))
    })
    .await
}

fn names(hosts: &Value) -> Vec<&str> {
    let hosts = hosts.as_array().into_iter().flatten();
    hosts.filter_map(|host| host["name"].as_str()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_instances_are_listed_unless_their_site_is_draining() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.check_output("host capacity", &["No instance is pending", "No host is idle"])?;
    cli.write("worker.toml", WORKER)?;
    cli.check("service apply worker.toml", 0, &[])?;
    let found = await_json(&cli, "host capacity", |found| found["pending"][0]["count"] == 2).await?;
    let pending = &found["pending"][0];
    assert_eq!(pending["cpu_milli"], 1500);
    assert_eq!(pending["labels"]["pool"], "batch");
    assert_eq!(pending["sites"], json!(["east"]));
    cli.check_output(
        "host capacity",
        &["default/worker 2 1.5 64.0 MiB - east pool=batch"],
    )?;
    let series = r#"{sites="east",labels="pool=batch,site=east"}"#;
    await_metric(&cluster, &format!("holdfast_unplaceable_instances{series} 2")).await?;
    await_metric(&cluster, &format!("holdfast_unplaceable_cpu_cores{series} 3")).await?;

    cli.check("site add east", 0, &[])?;
    cli.check("site drain east", 0, &[])?;
    assert_eq!(cli.json("host capacity")?["pending"], json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn host_with_a_retained_volume_is_not_idle() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let mut agent = Daemon::agent(&cluster, "a1", "a")?;
    await_json(&cli, "host capacity", |found| names(&found["idle"]) == ["a1"]).await?;
    await_metric(&cluster, r#"holdfast_idle_hosts{site=""} 1"#).await?;
    cli.write("notes.toml", NOTES)?;
    cli.check("service apply notes.toml --wait", 0, &[])?;
    assert_eq!(cli.json("host capacity")?["idle"], json!([]));

    cli.check("service scale notes 0 --force", 0, &[])?;
    let is_retained = |found: &Value| found["volumes"][0]["state"] == "retained";
    let volumes = await_json(&cli, "volume list notes", is_retained).await?;
    assert_eq!(cli.json("host capacity")?["idle"], json!([]));
    let volume = volumes["volumes"][0]["id"].as_str().unwrap_or_default();
    cli.check(&format!("volume delete notes {volume} --yes"), 0, &[])?;
    await_json(&cli, "host capacity", |found| names(&found["idle"]) == ["a1"]).await?;

    agent.kill()?;
    let is_unknown = |found: &Value| found["unknown_hosts"] == json!(["a1"]);
    assert_eq!(
        await_json(&cli, "host capacity", is_unknown).await?["idle"],
        json!([])
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn capacity_is_unknown_without_a_quorum() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    await_metric(&cluster, "holdfast_capacity_unknown_partitions 0").await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    await_metric(&cluster, "holdfast_capacity_unknown_partitions 2").await?;
    let output = cli.command("--timeout 1s host capacity")?.output()?;
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    Ok(())
}

/// The example's process. It is stopped with SIGTERM, on which it stops its agents.
struct Example(Process);

impl Drop for Example {
    fn drop(&mut self) {
        let _ = self.0.signal(Signal::TERM);
        let exited = self.0.wait_exit(TIMEOUT);
        let _ = tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(exited));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn example_adds_hosts_and_drains_them_before_it_removes_them() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let _foreign = Daemon::agent(&cluster, "foreign", "a")?;
    let log = cluster.dir.path().join("example.log");
    let mut command = Command::new("python3");
    command
        .args([EXAMPLE, "--interval=0.2", "--cooldown=1", "--idle-for=1"])
        .args(["--cpu=2", "--max-hosts=2", "--holdfast"])
        .arg(binary()?)
        .arg("--data-dir")
        .arg(cluster.dir.path().join("pool"))
        .args(["--", "--endpoints", &cluster.nodes[0].client]);
    let _example = Example(Process::start_logged(&mut command, &log)?);

    cli.write("worker.toml", WORKER)?;
    cli.check("service apply worker.toml", 0, &[])?;
    let is_running = |found: &Value| {
        let hosts = found["hosts"].as_array().into_iter().flatten();
        hosts.filter(|host| host["reserved_cpu_milli"] == 1500).count() == 2
    };
    await_json(&cli, "host list", is_running).await?;
    await_json(&cli, "host capacity", |found| found["pending"] == json!([])).await?;

    cli.check("service scale worker 0", 0, &[])?;
    let hosts = until("the example has removed its hosts", TIMEOUT, || async {
        let text = std::fs::read_to_string(&log)?;
        ensure!(text.matches("removed ").count() == 2, "{text}");
        let removed = text.lines().filter_map(|line| line.strip_prefix("removed "));
        for name in removed {
            assert!(text.contains(&format!("draining {name}")), "{text}");
        }
        cli.json("host list").map(Some)
    })
    .await?;
    assert_eq!(names(&hosts["hosts"]), ["foreign"]);
    Ok(())
}
