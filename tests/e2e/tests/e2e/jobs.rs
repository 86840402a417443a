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

#[tokio::test(flavor = "multi_thread")]
async fn job_finishes_through_a_restart_and_its_result_is_whole() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let _host = Daemon::agent(&cluster, "host", "a")?;
    let file = cluster.dir.path().join("pool.toml");
    std::fs::write(&file, format!("stop_grace = \"2m\"\n{}", service(&cluster)))?;
    cluster.holdfast(0, &["service", "apply", &file.display().to_string()])?;
    let directory = cluster.dir.path().display();
    let script =
        format!("cd {directory}; echo $PPID >> workers; until [ -e go ]; do sleep 0.1; done; echo done");
    cluster.holdfast(0, &["job", "submit", "pool", &script])?;
    let workers = || Ok::<_, anyhow::Error>(std::fs::read_to_string(cluster.dir.path().join("workers"))?);
    until("the job runs", TIMEOUT, || async { workers().map(Some) }).await?;

    cluster.holdfast(0, &["service", "restart", "pool"])?;
    until("the worker is asked to stop", TIMEOUT, || async {
        let list = cluster.json(0, &["instance", "list", "pool"])?;
        ensure!(list.to_string().contains("terminating"), "{list}");
        Ok(Some(()))
    })
    .await?;
    let claim =
        || Ok::<_, anyhow::Error>(cluster.json(0, &["job", "show", "pool", "1"])?["until_ms"].clone());
    for _ in 0..2 {
        let before = claim()?;
        until("the worker renews its claim", TIMEOUT, || async {
            Ok((claim()? != before).then_some(()))
        })
        .await?;
    }
    std::fs::write(cluster.dir.path().join("go"), "")?;
    cluster.holdfast(
        0,
        &["job", "submit", "pool", "head -c 5000 /dev/zero | tr '\\0' x"],
    )?;

    let jobs = until("both jobs have finished", TIMEOUT, || async {
        let list = cluster.json(0, &["job", "list", "pool"])?;
        ensure!(
            list["jobs"][0]["ended_wall_ms"] != 0 && list["jobs"][1]["ended_wall_ms"] != 0,
            "{list}"
        );
        Ok(Some(list["jobs"].clone()))
    })
    .await?;
    ensure!(
        jobs[0]["result"] == "done\n" && workers()?.lines().count() == 1,
        "{jobs}"
    );
    ensure!(
        jobs[1]["state"] == "failed" && jobs[1]["text"].to_string().contains("has 5000 bytes"),
        "{jobs}"
    );
    Ok(())
}
