//! A snapshot or an archive that reports success holds the cluster's present history, in the repository of its earlier ones.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::{Cluster, native, retry, until};
use etcd_client::GetOptions;
use holdfast_client::{NodeId, Options, PartitionId, connect_kv};

use crate::amnesia::{files_in, replace_directory};
use crate::identity::copy_directory;

const TIMEOUT: Duration = Duration::from_secs(90);
const CREATE: &str = "snapshot create --wait";
const CREATE_ANEW: &str = "snapshot create --wait --new-repository";
const ARCHIVE: [&str; 2] = ["snapshots.archive=true", "snapshots.archive_interval_ms=200"];
const FORKED: &str = "another history of this cluster";

async fn put(cluster: &Cluster, key: &str, times: usize) -> Result<()> {
    let mut client = cluster.retrying_client(0).await?;
    for _ in 0..times {
        client.put(key, "value", None).await?;
    }
    Ok(())
}

/// Restores `default` as a copy, and returns its keys.
async fn restored_keys(cluster: &Cluster, cli: &Cli, options: &str) -> Result<Vec<String>> {
    cli.check(
        format!("restore --namespace default --as copy {options}").trim_end(),
        0,
        &[],
    )?;
    let mut copy = connect_kv(cluster.endpoints(), "copy", Options::default()).await?;
    let found = retry(async || copy.get("", Some(GetOptions::new().with_all_keys())).await).await?;
    found
        .kvs()
        .iter()
        .map(|pair| Ok(pair.key_str()?.to_owned()))
        .collect()
}

async fn restart(cluster: &mut Cluster, meanwhile: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    cluster.stop(0).await?;
    meanwhile(cluster)?;
    cluster.start_node(0)?;
    cluster.wait_admitted(1).await
}

fn image(cluster: &Cluster) -> PathBuf {
    cluster.dir.path().join("image")
}

fn take_image(cluster: &mut Cluster) -> Result<()> {
    copy_directory(&cluster.nodes[0].data, &image(cluster))
}

fn return_to_image(cluster: &mut Cluster) -> Result<()> {
    fs::remove_dir_all(&cluster.nodes[0].data)?;
    Ok(fs::rename(image(cluster), &cluster.nodes[0].data)?)
}

fn move_repository(cluster: &mut Cluster) -> Result<()> {
    let setting = format!("snapshots.repository={}-new", cluster.repository());
    cluster.nodes[0].extra_args.extend(["--set".to_owned(), setting]);
    Ok(())
}

/// Waits until the problems in the status, as JSON, contain `text`.
async fn wait_for_problems(cli: &Cli, text: &str) -> Result<()> {
    until("status has the expected problems", TIMEOUT, || async {
        let problems = cli.json("status")?["problems"].to_string();
        ensure!(problems.contains(text), "{problems}");
        Ok(Some(()))
    })
    .await
}

async fn wait_until_archived(cli: &Cli) -> Result<()> {
    let now_ms = cli.json("status")?["time_ms"].as_u64();
    until("the present can be restored", TIMEOUT, || async {
        let listed = cli.json("snapshot list")?;
        let intervals = listed["restorable"]["intervals"]
            .as_array()
            .context("no intervals")?;
        Ok(intervals
            .iter()
            .any(|times| times["until_ms"].as_u64() > now_ms)
            .then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_from_a_disk_image_adds_no_set_to_the_abandoned_ones() -> Result<()> {
    let mut cluster = Cluster::start_single(&[], 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    restart(&mut cluster, take_image).await?;
    put(&cluster, "abandoned", 1).await?;
    cli.check(CREATE, 0, &[])?;
    restart(&mut cluster, return_to_image).await?;
    put(&cluster, "current", 1).await?;
    for command in [CREATE, CREATE, "snapshot prune"] {
        cli.check(command, 1, &[FORKED])?;
    }
    wait_for_problems(&cli, FORKED).await?;
    cli.check(
        "restore --namespace default --as latest",
        1,
        &[FORKED, "name a set"],
    )?;
    // The abandoned history stays available.
    cli.check("restore --namespace default --as abandoned --set 1", 0, &[])?;

    restart(&mut cluster, move_repository).await?;
    cli.check(CREATE_ANEW, 0, &[])?;
    assert_eq!(restored_keys(&cluster, &cli, "").await?, ["current"]);
    wait_for_problems(&cli, "[]").await
}

/// The present log is shorter than the archive at first, and has overtaken it when the archive is turned on again.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_from_a_disk_image_does_not_continue_the_abandoned_archive() -> Result<()> {
    let mut cluster = Cluster::start_single(&ARCHIVE, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    wait_until_archived(&cli).await?;
    restart(&mut cluster, take_image).await?;
    put(&cluster, "abandoned", 20).await?;
    wait_until_archived(&cli).await?;
    restart(&mut cluster, return_to_image).await?;
    wait_for_problems(&cli, FORKED).await?;
    put(&cluster, "current", 60).await?;
    restart(&mut cluster, |_| Ok(())).await?;
    wait_for_problems(&cli, FORKED).await?;
    cli.check(
        "restore --namespace default --as latest --to latest",
        1,
        &[FORKED],
    )?;

    restart(&mut cluster, move_repository).await?;
    cli.check(CREATE_ANEW, 0, &[])?;
    put(&cluster, "later", 1).await?;
    wait_until_archived(&cli).await?;
    assert_eq!(
        restored_keys(&cluster, &cli, "--to latest").await?,
        ["current", "later"]
    );
    Ok(())
}

/// The third controller has compared its log with the archive once, and keeps running while the others write and forget.
#[tokio::test(flavor = "multi_thread")]
async fn controller_that_outlives_a_rollback_does_not_overwrite_the_archive() -> Result<()> {
    let settings = [ARCHIVE[0], ARCHIVE[1], "raft.cold_start_wait_ms=0"];
    let mut cluster = Cluster::start_with(&settings, Vec::new(), 1).await?;
    let cli = Cli::new(&cluster.nodes[1].client)?;
    native::transfer_leader(&native::client(&cluster)?, PartitionId(1), NodeId(3)).await?;
    put(&cluster, "first", 1).await?;
    wait_until_archived(&cli).await?;

    // After the restart, the frozen controller has no connection on which entries could wait for it.
    cluster.signal(2, libc::SIGSTOP)?;
    cluster.kill(0)?;
    cluster.kill(1)?;
    copy_directory(&cluster.nodes[1].data, &image(&cluster))?;
    cluster.start_node(0)?;
    cluster.start_node(1)?;
    until("the first controller listens", TIMEOUT, || async {
        cluster.retrying_client(0).await.map(Some)
    })
    .await?;
    put(&cluster, "abandoned", 20).await?;
    wait_until_archived(&cli).await?;
    cluster.kill(0)?;
    cluster.kill(1)?;
    replace_directory(&cluster.nodes[1].data, &image(&cluster))?;
    cluster.start_node(1)?;
    cluster.signal(2, libc::SIGCONT)?;

    let mut client = cluster.retrying_client(2).await?;
    let api = cluster.admin().client_at(&cluster, 2)?;
    native::transfer_leader(&api, PartitionId(1), NodeId(3)).await?;
    for _ in 0..60 {
        client.put("current", "value", None).await?;
    }
    until("the third controller finds the fork", TIMEOUT, || async {
        let log = cluster.log(2)?;
        let found = log
            .lines()
            .any(|line| line.contains("archive of partition 1") && line.contains(FORKED));
        Ok(found.then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_archive_is_noticed_and_continued_from_a_new_set() -> Result<()> {
    let cluster = Cluster::start_single(&ARCHIVE, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    wait_until_archived(&cli).await?;
    // The checks are frequent for a while after a start.
    let calm_ms = cli.json("status")?["time_ms"].as_u64().context("no time")? + 12_000;
    until("the checks have become rare", TIMEOUT, || async {
        Ok((cli.json("status")?["time_ms"].as_u64() > Some(calm_ms)).then_some(()))
    })
    .await?;
    put(&cluster, "before", 1).await?;
    wait_until_archived(&cli).await?;
    for file in files_in(cluster.repository().replace("file://", "").as_ref())? {
        if file
            .ancestors()
            .any(|path| path.ends_with("log/0") || path.ends_with("log/1"))
        {
            fs::remove_file(file)?;
        }
    }
    put(&cluster, "later", 1).await?;
    wait_until_archived(&cli).await?;
    assert_eq!(
        restored_keys(&cluster, &cli, "--to latest").await?,
        ["before", "later"]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_into_an_unmounted_or_emptied_repository_fails() -> Result<()> {
    const MISSING: &str = "lacks this cluster's set";
    let mut cluster = Cluster::start_single(&[], 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let mount_point = PathBuf::from(cluster.repository().replace("file://", ""));
    let unmounted = cluster.dir.path().join("unmounted");
    cli.check(CREATE, 0, &[])?;
    fs::rename(&mount_point, &unmounted)?;
    fs::create_dir(&mount_point)?;
    cli.check(CREATE, 1, &[MISSING, "--new-repository"])?;
    restart(&mut cluster, |_| Ok(())).await?;
    wait_for_problems(&cli, MISSING).await?;
    cli.check(CREATE, 1, &[MISSING])?;
    assert_eq!(fs::read_dir(&mount_point)?.count(), 0);

    fs::rename(&unmounted, &mount_point)?;
    cli.check(CREATE, 0, &[])?;
    wait_for_problems(&cli, "[]").await?;

    // Other clusters may share the repository, so its marker proves nothing.
    for entry in fs::read_dir(&mount_point)? {
        let path = entry?.path();
        if path.is_dir() {
            fs::remove_dir_all(path)?;
        }
    }
    cli.check(CREATE, 1, &[MISSING])?;
    fs::remove_dir_all(&mount_point)?;
    cli.check(CREATE_ANEW, 0, &[])?;
    cli.check(CREATE, 0, &[])?;
    cli.check(
        &format!("restore --from {} --dry-run", cluster.repository()),
        0,
        &[],
    )?;
    wait_for_problems(&cli, "[]").await
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_end_although_the_meta_leader_has_no_repository() -> Result<()> {
    let mut cluster = Cluster::empty(None)?;
    cluster.settings.clear();
    let mut cluster = cluster.bootstrap(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let api = native::client(&cluster)?;
    for leader in [2, 3] {
        native::transfer_leader(&api, PartitionId(0), NodeId(leader)).await?;
        cli.check("snapshot create", 0, &[])?;
        until("the set is published", TIMEOUT, || async {
            let jobs = cli.json("snapshot jobs")?;
            let jobs = jobs["jobs"].as_array().context("no jobs")?;
            Ok(jobs.iter().all(|job| job["state"] == "done").then_some(()))
        })
        .await?;
    }
    cli.check("snapshot verify --set 2", 0, &[])?;

    // This job waits for writes that come only after the node with the repository is gone.
    cli.check("snapshot create --min-log-id 1=100", 0, &[])?;
    cluster.kill(0)?;
    let mut client = cluster.retrying_client(1).await?;
    for _ in 0..100 {
        client.put("key", "value", None).await?;
    }
    wait_for_problems(
        &Cli::new(&cluster.nodes[1].client)?,
        "the last snapshot job (3) failed",
    )
    .await
}
