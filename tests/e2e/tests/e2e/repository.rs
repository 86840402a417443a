//! Snapshot repository failures, of every kind that an S3 server or the network can cause. Jobs complete once
//! the fault clears, status and metrics report it, and clients are unaffected.

use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::binary;
use e2e::etcd::put_all;
use e2e::load::{Load, random_bytes};
use e2e::native::{self, Leadership, leaderships};
use e2e::s3::{Bucket, Fault, SECRET};
use e2e::volume::Volume;
use e2e::{Cluster, http, until, until_conclusive};
use serde_json::Value;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(60);
/// More than a manifest, and less than the files of a partition that [`fill`] has written to.
const TRUNCATE_AT_BYTES: usize = 200_000;

/// Faults during which jobs still complete.
const TOLERATED_FAULTS: [Fault; 3] = [
    Fault::Delay(Duration::from_millis(200)),
    Fault::ErrorResponse {
        percent: 30,
        status: 503,
        code: "SlowDown",
    },
    Fault::DropResponse,
];

const fn fail_always(status: u16, code: &'static str) -> Fault {
    Fault::ErrorResponse {
        percent: 100,
        status,
        code,
    }
}

/// Faults that block jobs until they clear.
const BLOCKING_FAULTS: [Fault; 5] = [
    Fault::TruncateBody(TRUNCATE_AT_BYTES),
    Fault::Hang,
    Fault::Unreachable,
    fail_always(503, "SlowDown"),
    fail_always(500, "InternalError"),
];

/// Writes a megabyte of incompressible data that is unique to `round`.
async fn fill(cluster: &Cluster, round: u64) -> Result<()> {
    let pair = |key| {
        (
            format!("{round}/{key}"),
            random_bytes(1 + 100 * round + key, 10_000),
        )
    };
    put_all(&cluster.retrying_client(0).await?, (0..100).map(pair)).await
}

fn spawn_snapshot(cluster: &Cluster, verb: &[&str]) -> Result<Child> {
    let mut command = cluster.command(0, &["-o", "json", "snapshot"])?;
    let command = command.args(verb).stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(command.spawn()?)
}

/// Waits for a command to exit, with a timeout.
async fn wait_output(child: Child) -> Result<Output> {
    let ended = tokio::task::spawn_blocking(|| child.wait_with_output());
    Ok(tokio::time::timeout(TIMEOUT, ended)
        .await
        .context("the command did not exit")???)
}

fn output_text(output: &Output) -> String {
    [&output.stdout, &output.stderr]
        .map(|text| String::from_utf8_lossy(text))
        .concat()
}

/// Checks that the job succeeded for every partition.
fn assert_job_succeeded(output: &Output) -> Result<()> {
    ensure!(output.status.success(), "{}", output_text(output));
    let taken: Value = serde_json::from_slice(&output.stdout)?;
    let partitions = taken["partitions"].as_array().context("no partitions")?;
    let all_succeeded = partitions
        .iter()
        .all(|partition| partition["error"] == "" && partition["log_id"].as_u64() > Some(0));
    ensure!(all_succeeded && taken["set"].as_u64() > Some(0), "{taken}");
    Ok(())
}

fn assert_nothing_leaked(cluster: &Cluster, secrets: &[&str]) -> Result<()> {
    for position in 0..cluster.nodes.len() {
        let log = cluster.log(position)?;
        for secret in secrets {
            ensure!(!log.contains(secret), "{secret} is in the log of node {position}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn job_completes_after_each_kind_of_fault() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = bucket.cluster(4, SECRET).await?;
    let all = TOLERATED_FAULTS.iter().chain(&BLOCKING_FAULTS);
    for (round, fault) in all.enumerate() {
        fill(&cluster, round as u64).await?;
        bucket.proxy.set(*fault);
        let mut started = Instant::now();
        let mut job = spawn_snapshot(&cluster, &["create", "--wait"])?;
        let what = format!("{fault:?} is injected");
        // One hanging request may block all others.
        let min_count = if *fault == Fault::Hang { 1 } else { 3 };
        until(&what, TIMEOUT, || async {
            Ok((bucket.proxy.fault_count() >= min_count).then_some(()))
        })
        .await?;
        if BLOCKING_FAULTS.contains(fault) {
            ensure!(job.try_wait()?.is_none(), "{fault:?} did not block the job");
            bucket.proxy.set(Fault::None);
            started = Instant::now();
        }
        assert_job_succeeded(&wait_output(job).await?).with_context(|| format!("{fault:?}"))?;
        eprintln!("{fault:?}: the job ended after {:?}", started.elapsed());
    }
    bucket.proxy.set(Fault::TruncateBody(TRUNCATE_AT_BYTES));
    let verified = spawn_snapshot(&cluster, &["verify"])?;
    until("a download is truncated", TIMEOUT, || async {
        Ok((bucket.proxy.fault_count() >= 2).then_some(()))
    })
    .await?;
    bucket.proxy.set(Fault::None);
    let verified = wait_output(verified).await?;
    ensure!(verified.status.success(), "{}", output_text(&verified));
    assert_nothing_leaked(&cluster, &[SECRET])
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_credentials_are_reported_immediately() -> Result<()> {
    const WRONG: &str = "a-secret-that-is-wrong";
    const ADVICE: &str = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
    let bucket = Bucket::start().await?;
    let check = |secret: &str| -> Result<String> {
        let mut command = Command::new(binary()?);
        command.args(["config", "check", "--set", bucket.setting()]);
        Ok(output_text(&command.envs(bucket.env_vars(secret)).output()?))
    };
    let right = check(SECRET)?;
    let wrong = check(WRONG)?;
    ensure!(!right.contains("cannot be used"), "{right}");
    ensure!(wrong.contains(ADVICE) && !wrong.contains(WRONG), "{wrong}");

    let mut cluster = bucket.cluster(1, WRONG).await?;
    problems(&cluster, |problems| {
        problems.contains("on node 1, 2, 3") && problems.contains(ADVICE)
    })
    .await?;
    let started = Instant::now();
    let refused = wait_output(spawn_snapshot(&cluster, &["create", "--wait"])?).await?;
    let text = output_text(&refused);
    ensure!(
        refused.status.code() == Some(1) && text.contains(ADVICE),
        "{text}"
    );
    ensure!(
        started.elapsed() < Duration::from_secs(5),
        "{:?}",
        started.elapsed()
    );
    wait_all_ready(&cluster).await?;

    for position in 0..3 {
        cluster.stop(position).await?;
        cluster.nodes[position].env_vars = bucket.env_vars(SECRET);
        cluster.start_node(position)?;
        cluster.wait_ready(3).await?;
    }
    problems(&cluster, |problems| problems == "[]").await?;
    assert_job_succeeded(&wait_output(spawn_snapshot(&cluster, &["create", "--wait"])?).await?)?;
    assert_nothing_leaked(&cluster, &[SECRET, WRONG])
}

/// Waits until the problems listed by `holdfast status` satisfy the predicate.
async fn problems(cluster: &Cluster, predicate: impl Fn(&str) -> bool) -> Result<()> {
    until("status lists the expected problems", TIMEOUT, || async {
        let problems = cluster.json(0, &["status"])?["problems"].to_string();
        ensure!(predicate(&problems), "{problems}");
        Ok(Some(()))
    })
    .await
}

/// Waits until every node passes its readiness check, which fails briefly while a leader moves.
async fn wait_all_ready(cluster: &Cluster) -> Result<()> {
    until("every node is ready", TIMEOUT, || async {
        for node in &cluster.nodes {
            let (status, text) = http::get(&node.http, "/readyz")?;
            ensure!(status == 200, "node {}: {text}", node.index);
        }
        Ok(Some(()))
    })
    .await
}

/// The value of one sample in a node's metrics.
fn metric(cluster: &Cluster, position: usize, name: &str) -> Result<f64> {
    let (_, text) = http::get(&cluster.nodes[position].http, "/metrics")?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(line.with_context(|| format!("no {name} in\n{text}"))?.parse()?)
}

/// Whether the outage or the job ends first.
#[derive(Clone, Copy)]
enum EndsFirst {
    Outage,
    /// The job exhausts its retries and fails.
    Job,
}

/// Ends a load and checks that it has lost nothing, and that none of its requests has failed. Returns `None` if an
/// election can explain a failure. One that the repository causes would recur in every round.
async fn assert_unaffected(cluster: &Cluster, load: Load, leaders: &[Leadership]) -> Result<Option<()>> {
    let failed = load.failed();
    cluster.assert_nothing_lost(load).await?;
    if failed.is_empty() {
        return Ok(Some(()));
    }
    let had_election = native::leaders_changed(&native::client(cluster)?, leaders).await?;
    ensure!(had_election, "requests failed: {failed:?}");
    Ok(None)
}

/// Makes the repository unavailable at least until status reports it, then restores it. Clients write
/// throughout.
async fn outage(
    cluster: &Cluster,
    first: EndsFirst,
    take_down: impl Fn() -> Result<()>,
    bring_up: impl Fn() -> Result<()>,
) -> Result<()> {
    let round = async || outage_round(cluster, first, &take_down, &bring_up).await;
    until_conclusive("an outage fails no request", round).await
}

async fn outage_round(
    cluster: &Cluster,
    first: EndsFirst,
    take_down: impl Fn() -> Result<()>,
    bring_up: impl Fn() -> Result<()>,
) -> Result<Option<()>> {
    const AGE: &str = "holdfast_snapshot_age_seconds{partition=\"1\"}";
    const FAILING_FOR: &str = "holdfast_repository_trouble_seconds";
    assert_job_succeeded(&wait_output(spawn_snapshot(cluster, &["create", "--wait"])?).await?)?;
    let leaders = leaderships(&native::client(cluster)?, &[]).await?;
    let load = Load::start_light(cluster.endpoints(), 6);
    load.progress(100, TIMEOUT).await?;
    let age = metric(cluster, 0, AGE)?;
    let failing_for = metric(cluster, 0, FAILING_FOR)?;
    ensure!(
        failing_for == 0.0,
        "{failing_for} s of failures before the outage"
    );
    take_down()?;
    let outage_start = Instant::now();
    let job = spawn_snapshot(cluster, &["create", "--wait"])?;
    problems(cluster, |problems| problems.contains("cannot be used")).await?;
    eprintln!("outage reported after {:?}", outage_start.elapsed());
    let job = match first {
        EndsFirst::Outage => Some(job),
        EndsFirst::Job => {
            let failed = wait_output(job).await?;
            ensure!(failed.status.code() == Some(1), "{}", output_text(&failed));
            problems(cluster, |problems| problems.contains("the last snapshot job")).await?;
            None
        }
    };
    load.progress(300, TIMEOUT).await?;
    let outage_secs = outage_start.elapsed().as_secs_f64();
    let older = metric(cluster, 0, AGE)? - age;
    ensure!(older >= outage_secs, "{older} s older after {outage_secs} s");
    until("the metrics report the outage", TIMEOUT, || async {
        Ok((metric(cluster, 0, FAILING_FOR)? > 0.0).then_some(()))
    })
    .await?;
    wait_all_ready(cluster).await?;
    bring_up()?;
    let started = Instant::now();
    let job = job.map_or_else(|| spawn_snapshot(cluster, &["create", "--wait"]), Ok)?;
    assert_job_succeeded(&wait_output(job).await?)?;
    eprintln!("the job ended {:?} after the outage", started.elapsed());
    problems(cluster, |problems| problems == "[]").await?;
    // The clock is read after the metric, so that a delay between the two cannot fail the check.
    let new_age = metric(cluster, 0, AGE)?;
    ensure!(
        new_age < outage_start.elapsed().as_secs_f64(),
        "the snapshot age did not drop"
    );
    assert_unaffected(cluster, load, &leaders).await
}

async fn outage_of(bucket: &Bucket, cluster: &Cluster, first: EndsFirst) -> Result<()> {
    let set = |fault| {
        bucket.proxy.set(fault);
        Ok(())
    };
    outage(cluster, first, || set(Fault::Unreachable), || set(Fault::None)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_outage_does_not_affect_clients() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = bucket.cluster(2, SECRET).await?;
    outage_of(&bucket, &cluster, EndsFirst::Outage).await
}

/// Nodes retry each request for half a second instead of two minutes, so a job fails after seconds instead of
/// half an hour.
#[tokio::test(flavor = "multi_thread")]
async fn next_job_succeeds_after_a_long_outage() -> Result<()> {
    let bucket = Bucket::start().await?;
    let settings = [bucket.setting(), "snapshots.retry_budget_ms=500"];
    let cluster = Cluster::start_with(&settings, bucket.env_vars(SECRET), 2).await?;
    outage_of(&bucket, &cluster, EndsFirst::Job).await
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_repository_directory_does_not_affect_clients() -> Result<()> {
    let cluster = Cluster::start(3, 2).await?;
    let here = cluster.dir.path().join("snapshots");
    let elsewhere = cluster.dir.path().join("away");
    let take_down = || {
        std::fs::rename(&here, &elsewhere)?;
        // Otherwise the next snapshot would recreate the directory.
        Ok(std::fs::write(&here, "")?)
    };
    let bring_up = || {
        std::fs::remove_file(&here)?;
        Ok(std::fs::rename(&elsewhere, &here)?)
    };
    outage(&cluster, EndsFirst::Outage, take_down, bring_up).await
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_snapshot_threads_do_not_affect_clients() -> Result<()> {
    let Some(volume) = Volume::mount()? else {
        return Ok(());
    };
    let repository = format!("snapshots.repository=file://{}", volume.path().display());
    let cluster = Cluster::start_with(&[&repository], Vec::new(), 4).await?;
    fill(&cluster, 0).await?;
    assert_job_succeeded(&wait_output(spawn_snapshot(&cluster, &["create", "--wait"])?).await?)?;
    let mut round = 0;
    until_conclusive("a frozen volume fails no request", async || {
        round += 1;
        fill(&cluster, round).await?;
        freeze_during_job(&cluster, &volume).await
    })
    .await
}

async fn freeze_during_job(cluster: &Cluster, volume: &Volume) -> Result<Option<()>> {
    let leaders = leaderships(&native::client(cluster)?, &[]).await?;
    let load = Load::start_light(cluster.endpoints(), 6);
    load.progress(300, TIMEOUT).await?;
    let frozen = volume.freeze()?;
    let mut job = spawn_snapshot(cluster, &["create", "--wait"])?;
    until("every node has blocked threads", TIMEOUT, || async {
        let hanging = (0..3).map(|node| blocked_threads(cluster.pid(node)?));
        let hanging = hanging.collect::<Result<Vec<usize>>>()?;
        ensure!(hanging.iter().all(|threads| *threads > 0), "{hanging:?}");
        Ok(Some(()))
    })
    .await?;
    // Each part has its own time limit, so that a slow machine does not count as a stall.
    for _ in 0..10 {
        load.progress(300, TIMEOUT).await?;
    }
    ensure!(
        job.try_wait()?.is_none(),
        "the frozen volume did not block the job"
    );
    drop(frozen);
    assert_job_succeeded(&wait_output(job).await?)?;
    assert_unaffected(cluster, load, &leaders).await
}

/// Waits until the lowest upload permit count of any node satisfies the predicate, and returns that count.
async fn permits(cluster: &Cluster, what: &str, predicate: impl Fn(f64) -> bool) -> Result<f64> {
    const PERMITS: &str = "holdfast_snapshot_permits{kind=\"upload\"}";
    until(what, TIMEOUT, || async {
        let of = |position| metric(cluster, position, PERMITS);
        let fewest = of(0)?.min(of(1)?).min(of(2)?);
        ensure!(predicate(fewest), "the lowest permit count is {fewest}");
        Ok(Some(fewest))
    })
    .await
}

/// An idle cluster whose nodes allow four concurrent uploads.
async fn with_four_permits() -> Result<(Bucket, Cluster)> {
    let bucket = Bucket::start().await?;
    let settings = [bucket.setting(), "snapshots.uploads_max=4"];
    let cluster = Cluster::start_with(&settings, bucket.env_vars(SECRET), 4).await?;
    fill(&cluster, 0).await?;
    permits(&cluster, "idle nodes have all permits", |fewest| fewest == 4.0).await?;
    Ok((bucket, cluster))
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_concurrency_drops_on_slowdown_and_recovers() -> Result<()> {
    let (bucket, cluster) = with_four_permits().await?;
    bucket.proxy.set(fail_always(503, "SlowDown"));
    let job = spawn_snapshot(&cluster, &["create", "--wait"])?;
    let left = permits(&cluster, "a node reduces its permits", |fewest| fewest <= 2.0).await?;
    bucket.proxy.set(Fault::None);
    assert_job_succeeded(&wait_output(job).await?)?;
    permits(&cluster, "the permits increase again", |fewest| fewest > left).await?;
    Ok(())
}

/// Takes snapshots back to back until one fails.
async fn snapshot_until_error(cluster: &Cluster) -> anyhow::Error {
    let once =
        async || assert_job_succeeded(&wait_output(spawn_snapshot(cluster, &["create", "--wait"])?).await?);
    loop {
        if let Err(error) = once().await {
            return error;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_concurrency_drops_under_foreground_load() -> Result<()> {
    let (bucket, cluster) = with_four_permits().await?;
    bucket.proxy.set(Fault::Delay(Duration::from_millis(100)));
    let load = Load::start(cluster.endpoints(), 128);
    load.progress(128, Duration::from_secs(60)).await?;
    tokio::select! {
        fewer = permits(&cluster, "client load reduces the permits", |fewest| fewest <= 2.0) => fewer?,
        error = snapshot_until_error(&cluster) => return Err(error),
    };
    cluster.assert_nothing_lost(load).await?;
    permits(&cluster, "the permits recover after the load", |fewest| {
        fewest == 4.0
    })
    .await?;
    Ok(())
}

/// The number of a process's threads that are in uninterruptible sleep.
fn blocked_threads(process: u32) -> Result<usize> {
    let mut hanging = 0;
    for thread in std::fs::read_dir(format!("/proc/{process}/task"))? {
        let stat = std::fs::read_to_string(thread?.path().join("stat")).unwrap_or_default();
        // The thread name, in parentheses, may contain any character.
        hanging += usize::from(
            stat.rsplit(')')
                .next()
                .is_some_and(|rest| rest.trim_start().starts_with('D')),
        );
    }
    Ok(hanging)
}
