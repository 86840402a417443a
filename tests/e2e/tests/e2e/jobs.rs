//! Service jobs: the service scales up for them, runs each once, and scales back to zero.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::daemon::Daemon;
use e2e::{Cluster, until};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(90);

/// A service that runs each job's payload as a shell script. The test counts claims, so their TTL must outlast a
/// stalled worker and an election.
fn service(cluster: &Cluster) -> String {
    format!(
        "name = \"pool\"
command = [\"holdfast\", \"--endpoints\", \"{}\", \"job\", \"work\", \"pool\", \"--ttl\", \"8s\", \"--\", \"sh\"]

[instances]
min = 0
max = 2
up_delay = \"1s\"
down_delay = \"1s\"

[instances.target]
jobs = 1
",
        cluster.endpoints().join(",")
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn service_scales_up_for_jobs_and_back_to_zero() -> Result<()> {
    let cluster = Cluster::start(3, 4).await?;
    let _host = Daemon::agent(&cluster, "host", "a")?;
    let file = cluster.dir.path().join("pool.toml");
    std::fs::write(&file, service(&cluster))?;
    cluster.holdfast(0, &["service", "apply", &file.display().to_string()])?;
    // The first job kills its worker on both attempts. The other jobs must not be affected.
    let scripts = ["kill -9 $PPID", "echo $HOLDFAST_JOB done", "exit 3"];
    for (position, script) in scripts.into_iter().enumerate() {
        for _ in 0..2 {
            cluster.holdfast(position, &["job", "submit", "pool", script, "--token", script])?;
        }
    }
    let jobs = until("all jobs have finished", TIMEOUT, || async {
        let list = cluster.json(1, &["job", "list", "pool"])?;
        let jobs = list["jobs"].as_array().context("no jobs")?;
        assert!(jobs.len() <= 3, "a repeated token created another job: {list}");
        let is_finished = |job: &Value| job["ended_wall_ms"] != 0;
        ensure!(jobs.len() == 3 && jobs.iter().all(is_finished), "{list}");
        Ok(Some(jobs.clone()))
    })
    .await?;
    let ended = jobs.iter().map(|job| {
        (
            job["state"].as_str(),
            job["result"].as_str(),
            job["claims"].as_u64(),
        )
    });
    let expected = [
        (Some("failed"), Some(""), Some(2)),
        (Some("done"), Some("2 done\n"), Some(1)),
        (Some("failed"), Some(""), Some(1)),
    ];
    ensure!(ended.eq(expected), "{jobs:?}");
    until("the service has scaled to zero", TIMEOUT, || async {
        let list = cluster.json(2, &["instance", "list", "pool"])?;
        ensure!(list["instances"].as_array().is_some_and(Vec::is_empty), "{list}");
        Ok(Some(()))
    })
    .await
}
