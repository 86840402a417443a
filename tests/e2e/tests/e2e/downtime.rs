//! Scheduled downtime and scheduled instance counts, with real processes and the wall clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use e2e::daemon::Daemon;
use e2e::{Cluster, until};
use serde_json::Value;

/// More than a minute, because windows start and end on minute boundaries.
const TIMEOUT: Duration = Duration::from_secs(120);

#[expect(clippy::disallowed_methods, reason = "schedules follow the wall clock")]
fn wall_s() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}

/// The UTC time of day of a minute since the epoch.
fn time_of_day(minute: u64) -> String {
    format!("{:02}:{:02}", minute / 60 % 24, minute % 60)
}

/// The current minute, and the first that starts late enough for a test's checks before it.
fn window_minutes() -> (u64, u64) {
    let now_s = wall_s();
    (now_s / 60, (now_s + 20).div_ceil(60))
}

/// Applies a service with one instance and an optional downtime window.
fn apply(cluster: &Cluster, name: &str, window: Option<(String, String)>) -> Result<()> {
    let downtime = window.map_or(String::new(), |(from, until)| {
        format!("downtime = [{{ from = \"{from}\", until = \"{until}\" }}]\n")
    });
    let file = cluster.dir.path().join(format!("{name}.toml"));
    let text = format!("name = \"{name}\"\ncommand = [\"sleep\", \"600\"]\ninstances = 1\n{downtime}");
    std::fs::write(&file, text)?;
    let file = file.display().to_string();
    cluster.json(0, &["service", "apply", &file]).map(drop)
}

/// Waits until the only instance is ready (or stopped, if `ready` is false) and returns its id.
async fn wait_instance(cluster: &Cluster, name: &str, ready: bool) -> Result<u64> {
    until("the instance follows its schedule", TIMEOUT, || async {
        let list = cluster.json(0, &["instance", "list", name])?;
        let [instance] = &list["instances"].as_array().context("no list")?[..] else {
            return Ok(None);
        };
        let state = instance["state"].as_str().context("no state")?;
        let stopped = ["offline", "pending"].contains(&state);
        let reached = if ready { state == "ready" } else { stopped };
        Ok(reached.then(|| instance["id"].as_u64()).flatten())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn downtime_stops_an_instance_and_restarts_the_same_one() -> Result<()> {
    let cluster = Cluster::start(1, 2).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    apply(&cluster, "early", None)?;
    let early = wait_instance(&cluster, "early", true).await?;
    let (start, end) = window_minutes();
    apply(&cluster, "early", Some((time_of_day(start), time_of_day(end))))?;
    apply(&cluster, "late", Some((time_of_day(end), time_of_day(end + 2))))?;
    let late = wait_instance(&cluster, "late", true).await?;
    ensure!(wait_instance(&cluster, "early", false).await? == early);
    let description: Value = cluster.json(0, &["service", "describe", "early"])?;
    ensure!(
        description["service"]["desired"] == "running",
        "downtime changed the desired state: {description}"
    );

    ensure!(wait_instance(&cluster, "early", true).await? == early);
    ensure!(wait_instance(&cluster, "late", false).await? == late);
    Ok(())
}

/// Waits until the service has exactly this many instances and all are ready.
async fn wait_instance_count(cluster: &Cluster, expected: usize) -> Result<()> {
    until("the instance count is as scheduled", TIMEOUT, || async {
        let list = cluster.json(0, &["instance", "list", "web"])?;
        let instances = list["instances"].as_array().context("no list")?;
        let reached =
            instances.len() == expected && instances.iter().all(|instance| instance["state"] == "ready");
        Ok(reached.then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn schedule_overrides_the_instance_count_during_its_window() -> Result<()> {
    let cluster = Cluster::start(1, 2).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    let (start, end) = window_minutes();
    let from = time_of_day(start);
    let end = time_of_day(end);
    let file = cluster.dir.path().join("web.toml");
    let schedule = format!("schedule = [{{ from = \"{from}\", until = \"{end}\", instances = 3 }}]");
    let text = format!("name = \"web\"\ncommand = [\"sleep\", \"600\"]\ninstances = 1\n{schedule}\n");
    std::fs::write(&file, text)?;
    cluster.holdfast(0, &["service", "apply", &file.display().to_string()])?;
    wait_instance_count(&cluster, 3).await?;
    let description = cluster.holdfast(0, &["service", "describe", "web"])?;
    ensure!(
        description.contains(&format!("3 instances from {from} until {end} UTC")),
        "{description}"
    );
    wait_instance_count(&cluster, 1).await
}
