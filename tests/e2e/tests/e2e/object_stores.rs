//! Object store errors reach the user, permanent ones fail a job quickly, nothing is left behind, and every
//! kind of store can hold a repository.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::load::random_bytes;
use e2e::s3::{Bucket, Cloud, Fault, MockBucket, SECRET};
use e2e::{Cluster, native, until};
use holdfast_client::{ErrorKind, PartitionId, SnapshotSetId};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

/// Less than the time for which a transient error is retried.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts one controller with a repository, and writes `kilobytes` of incompressible data.
async fn start(setting: &str, env_vars: Vec<(&'static str, String)>, kilobytes: u64) -> Result<Cluster> {
    let mut cluster = Cluster::start(1, 1).await?;
    cluster.stop(0).await?;
    cluster.nodes[0].extra_args = vec!["--set".to_owned(), setting.to_owned()];
    cluster.nodes[0].env_vars = env_vars;
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    let mut client = cluster.client(0).await?;
    for key in 0..kilobytes / 200 {
        client
            .put(key.to_string(), random_bytes(key + 1, 200_000), None)
            .await?;
    }
    Ok(cluster)
}

/// Runs `snapshot create --wait`, and returns its exit code and stderr.
async fn create(cluster: &Cluster) -> Result<(Option<i32>, String)> {
    let mut command = tokio::process::Command::from(cluster.command(0, &["snapshot", "create", "--wait"])?);
    let output = timeout(TIMEOUT, command.kill_on_drop(true).output()).await??;
    Ok((output.status.code(), String::from_utf8(output.stderr)?))
}

async fn wait_for_problem(cluster: &Cluster, text: &str) -> Result<()> {
    until("status lists the problem", TIMEOUT, || async {
        let problems = cluster.json(0, &["status"])?["problems"].to_string();
        ensure!(problems.contains(text), "{problems}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn permanent_error_fails_a_job_with_the_stores_reason() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = start(bucket.setting(), bucket.env_vars(SECRET), 200).await?;
    assert_eq!(create(&cluster).await?.0, Some(0));
    for (status, code, advice) in [
        (400, "AuthorizationHeaderMalformed", "AWS_REGION"),
        (403, "RequestTimeTooSkewed", "clock"),
        (501, "NotImplemented", "conditional writes"),
        (507, "StorageFull", "no space left"),
    ] {
        bucket.proxy.set(Fault::ErrorResponse {
            percent: 100,
            status,
            code,
        });
        let (exit_code, stderr) = create(&cluster).await?;
        let error = stderr
            .lines()
            .find(|line| line.starts_with("error: "))
            .unwrap_or_default();
        assert!(
            exit_code == Some(1) && error.contains(code) && error.contains(advice),
            "{stderr}"
        );
        wait_for_problem(&cluster, code).await?;
    }
    bucket.proxy.set(Fault::None);
    assert_eq!(create(&cluster).await?.0, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_is_shown_while_a_job_retries() -> Result<()> {
    let bucket = Bucket::start().await?;
    bucket.proxy.set(Fault::ErrorResponse {
        percent: 100,
        status: 500,
        code: "InternalError",
    });
    let cluster = start(bucket.setting(), bucket.env_vars(SECRET), 0).await?;
    let mut command = tokio::process::Command::from(cluster.command(0, &["snapshot", "create", "--wait"])?);
    let command = command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut job = command.kill_on_drop(true).spawn()?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    // The node responds just before the deadline, so a delayed response is reported as a plain timeout.
    until("listing reports the store's error", TIMEOUT, || async {
        cli.check("snapshot list --timeout 6s", 3, &["InternalError"])
            .map(Some)
    })
    .await?;
    let mut lines = BufReader::new(job.stderr.take().context("no stderr")?).lines();
    while !timeout(TIMEOUT, lines.next_line())
        .await??
        .context("the job ended")?
        .contains("InternalError")
    {}
    bucket.proxy.set(Fault::None);
    assert!(timeout(TIMEOUT, job.wait()).await??.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_deletes_are_reported_but_do_not_prevent_snapshots() -> Result<()> {
    let bucket = Bucket::start().await?;
    bucket.proxy.set(Fault::DenyDeletes);
    let mut env_vars = bucket.env_vars(SECRET);
    env_vars[0].0 = "AWS_ENDPOINT_URL_S3";
    let cluster = start(bucket.setting(), env_vars, 200).await?;
    wait_for_problem(
        &cluster,
        "cannot be deleted from s3://bucket/backup: access denied (AccessDenied",
    )
    .await?;
    let (exit_code, stderr) = create(&cluster).await?;
    assert_eq!(exit_code, Some(0), "{stderr}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_and_stopping_abort_multipart_uploads() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(bucket.setting(), bucket.env_vars(SECRET), 10_000).await?;
    let start_job = async |cluster: &Cluster| {
        bucket.proxy.set(Fault::HangParts);
        let job = cluster.holdfast(0, &["snapshot", "create"])?;
        until("a part is being uploaded", TIMEOUT, || async {
            Ok((bucket.proxy.fault_count() > 0).then_some(()))
        })
        .await?;
        assert!(bucket.proxy.open_uploads() > 0);
        anyhow::Ok(job)
    };
    let job = start_job(&cluster).await?;
    cluster.holdfast(0, &["snapshot", "cancel", job.trim()])?;
    until("the upload is aborted", TIMEOUT, || async {
        Ok((bucket.proxy.open_uploads() == 0).then_some(()))
    })
    .await?;
    start_job(&cluster).await?;
    cluster.stop(0).await?;
    assert_eq!(bucket.proxy.open_uploads(), 0);
    Ok(())
}

async fn snapshot_verify_and_restore(cloud: Cloud) -> Result<()> {
    let bucket = MockBucket::start(cloud)?;
    let cluster = start(
        &format!("snapshots.repository={}", bucket.url()),
        bucket.env_vars(),
        400,
    )
    .await?;
    let (exit_code, stderr) = create(&cluster).await?;
    assert_eq!(exit_code, Some(0), "{stderr}");
    for command in ["snapshot verify", "snapshot prune", "status --check"] {
        Cli::new(&cluster.nodes[0].client)?.check(command, 0, &[])?;
    }
    let mut restored = Cluster::empty(None)?;
    restored.allocate_node();
    let mut restore = cluster.command(0, &["restore", "--from", bucket.url(), "--data-dir"])?;
    let output = restore
        .arg(&restored.nodes[0].data)
        .envs(bucket.env_vars())
        .output()?;
    assert!(output.status.success(), "{output:?}");
    restored.start_node(0)?;
    restored.wait_ready(1).await?;
    let found = restored.client(0).await?.get("1", None).await?;
    assert!(found.kvs()[0].value() == &random_bytes(2, 200_000)[..]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn mock_of_google_cloud_storage_holds_a_repository() -> Result<()> {
    snapshot_verify_and_restore(Cloud::Google).await
}

#[tokio::test(flavor = "multi_thread")]
async fn mock_of_azure_blob_storage_holds_a_repository() -> Result<()> {
    snapshot_verify_and_restore(Cloud::Azure).await
}

#[tokio::test(flavor = "multi_thread")]
async fn verifying_an_unknown_partition_is_not_found() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    assert_eq!(create(&cluster).await?.0, Some(0));
    let client = native::client(&cluster)?;
    let partitions = [PartitionId(1), PartitionId(9)];
    let verified = async {
        let mut stream = client
            .verify_snapshot_set(SnapshotSetId(1), &partitions, 0)
            .await?;
        stream.next().await
    };
    let error = verified.await.expect_err("there is no partition 9");
    assert!(
        error.kind == ErrorKind::NotFound && error.message.contains("partition 9"),
        "{error}"
    );
    Ok(())
}
