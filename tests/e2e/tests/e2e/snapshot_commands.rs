//! The snapshot commands on one cluster: the output, effect and exit code of each.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use e2e::load::random_bytes;
use e2e::{Cluster, until};
use etcd_client::GetOptions;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A log index that no partition reaches.
const UNREACHABLE_INDEX: &str = "1=1000000000";
/// Too much data to embed in a manifest, so that it gets its own object.
const VALUES: u64 = 30;
const VALUE_BYTES: usize = 10_000;
/// An offset within the manifest of a snapshot object, which lies between the header and the embedded small
/// files.
const MANIFEST_AT: usize = 64;

/// Runs a command that must exit with code 1, and returns its output.
fn run_failing(cluster: &Cluster, args: &[&str]) -> Result<String> {
    expect_failure(cluster.command(0, args)?.output()?)
}

fn expect_failure(out: Output) -> Result<String> {
    let output = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    ensure!(out.status.code() == Some(1), "{}: {output}", out.status);
    Ok(output)
}

/// Changes the state, takes a snapshot set and returns its id.
async fn take(cluster: &Cluster, values: u64) -> Result<u64> {
    let mut client = cluster.client(0).await?;
    for key in 0..values {
        let value = random_bytes(1 + key, VALUE_BYTES);
        client.put(format!("large-{key}"), value, None).await?;
    }
    client.put("key", format!("{values}"), None).await?;
    let taken = cluster.json(0, &["snapshot", "create", "--wait", "--label", "why=test"])?;
    taken["set"].as_u64().context("no set")
}

/// The numbers in a JSON array.
fn numbers(list: &Value) -> Vec<u64> {
    let all = list.as_array().into_iter().flatten();
    all.filter_map(Value::as_u64).collect()
}

fn sets(cluster: &Cluster) -> Result<Vec<u64>> {
    let listed = cluster.json(0, &["snapshot", "list"])?;
    let all = listed["sets"].as_array().context("no sets")?;
    Ok(all.iter().filter_map(|set| set["id"].as_u64()).collect())
}

/// The cluster's directory in its repository.
fn cluster_dir(cluster: &Cluster) -> Result<PathBuf> {
    let status = cluster.json(0, &["status"])?;
    let id = status["cluster_id"].as_str().context("no cluster id")?;
    Ok(cluster.dir.path().join("snapshots").join(id))
}

fn files(folder: &Path) -> Result<BTreeSet<PathBuf>> {
    // The directory does not exist until its first file is written.
    let Ok(listed) = fs::read_dir(folder) else {
        return Ok(BTreeSet::new());
    };
    listed.map(|entry| Ok(entry?.path())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_snapshot_command_works() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let first = take(&cluster, 0).await?;
    let shown = taken_at(&cluster, first)?;
    wait_after(&shown).await?;
    let second = take(&cluster, 1).await?;
    let data = cluster_dir(&cluster)?.join("partitions/1/files");
    let before = files(&data)?;
    let third = take(&cluster, VALUES).await?;
    let added = &files(&data)? - &before;

    assert_cancelled(&cluster)?;
    assert_shown(&cluster, first, third)?;
    assert_found_by_time(&cluster, &shown, first)?;
    assert_kept_while_pinned(&cluster, [first, second, third])?;
    let corrupt = added.first().context("the third set has no file of its own")?;
    assert_corruption_is_reported(&cluster, corrupt, first, third).await?;
    assert_diff_fails(&cluster, first, second)
}

/// Ctrl-C stops only the waiting client.
#[tokio::test(flavor = "multi_thread")]
async fn job_continues_after_its_client_is_interrupted() -> Result<()> {
    const LATER: u64 = 50;
    let cluster = Cluster::start(1, 1).await?;
    let listed = cluster.json(0, &["partitions", "list", "1"])?;
    let committed = listed["partitions"][0]["committed"].as_u64();
    let min_index = committed.with_context(|| listed.to_string())? + LATER;
    let min_index = format!("1={min_index}");
    let create = ["snapshot", "create", "--wait", "--min-log-id", &min_index];
    let mut waiting = tokio::process::Command::from(cluster.command(0, &create)?)
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut stderr = BufReader::new(waiting.stderr.take().context("no stderr")?);
    let mut output = String::new();
    // Once the command reports partition 0, it is waiting for the other partition.
    while !output.contains("partition 0 taken") {
        let read = timeout(TIMEOUT, stderr.read_line(&mut output)).await??;
        ensure!(read > 0, "the command did not wait: {output}");
    }
    let process = waiting.id().context("the command has exited")?.to_string();
    ensure!(Command::new("kill").args(["-INT", &process]).status()?.success());
    timeout(TIMEOUT, stderr.read_to_string(&mut output)).await??;
    let status = waiting.wait().await?;
    let again = "it continues in the cluster; reattach with: holdfast snapshot watch 1";
    ensure!(
        status.code() == Some(3) && output.contains(again),
        "{status}: {output}"
    );

    let listed = cluster.json(0, &["snapshot", "jobs", "--running"])?;
    ensure!(listed["jobs"][0]["id"] == 1, "{listed}");
    let mut client = cluster.client(0).await?;
    for _ in 0..LATER {
        client.put("key", "value", None).await?;
    }
    let ended = cluster.json(0, &["snapshot", "watch", "1"])?;
    ensure!(ended["set"].as_u64() > Some(0), "{ended}");
    Ok(())
}

/// The revision and all values of the default namespace.
async fn everything(cluster: &Cluster) -> Result<(i64, Vec<Vec<u8>>)> {
    let mut client = cluster.client(0).await?;
    let all = client.get("", Some(GetOptions::new().with_all_keys())).await?;
    let revision = all.header().context("no header")?.revision();
    Ok((revision, all.kvs().iter().map(|kv| kv.value().to_vec()).collect()))
}

/// The time of a set, as the CLI displays it.
fn taken_at(cluster: &Cluster, set: u64) -> Result<String> {
    let shown = cluster.holdfast(0, &["snapshot", "show", &set.to_string()])?;
    let row = shown.lines().nth(1).context("no set")?;
    let words: Vec<&str> = row.split_whitespace().collect();
    ensure!(words.len() > 2 && words[0] == set.to_string(), "{shown}");
    Ok(words[1..3].join(" "))
}

/// Waits until the wall clock is past the second `shown`.
async fn wait_after(shown: &str) -> Result<()> {
    until("the next second starts", TIMEOUT, || async {
        let now = Command::new("date").args(["-u", "+%F %T"]).output()?;
        let now = String::from_utf8(now.stdout)?;
        Ok((now.trim() > shown).then_some(()))
    })
    .await
}

/// Cancels a job that would never finish. A watcher sees the cancellation, and cancelling a finished job
/// fails.
fn assert_cancelled(cluster: &Cluster) -> Result<()> {
    let create = [
        "snapshot",
        "create",
        "--partitions",
        "1",
        "--min-log-id",
        UNREACHABLE_INDEX,
    ];
    let created = cluster.json(0, &create)?;
    let job = created["job"].to_string();
    let mut watch = cluster.command(0, &["snapshot", "watch", &job])?;
    let watched = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let after = cluster.json(0, &["snapshot", "cancel", &job])?;
    ensure!(after["state"] == "cancelled", "{after}");
    let output = expect_failure(watched.wait_with_output()?)?;
    ensure!(output.contains("1: cancelled"), "{output}");
    let listed = cluster.json(0, &["snapshot", "jobs"])?;
    let all = listed["jobs"].as_array().context("no jobs")?;
    let is_cancelled = |listed: &Value| listed["id"] == created["job"] && listed["state"] == "cancelled";
    ensure!(all.iter().any(is_cancelled), "{listed}");
    let output = run_failing(cluster, &["snapshot", "cancel", "1"])?;
    ensure!(output.contains("was not cancelled"), "{output}");
    let output = run_failing(cluster, &["snapshot", "watch", "999"])?;
    ensure!(output.contains("snapshot job 999 not found"), "{output}");
    Ok(())
}

fn assert_shown(cluster: &Cluster, first: u64, last: u64) -> Result<()> {
    let shown = cluster.json(0, &["snapshot", "show", "latest"])?;
    let partitions = shown["partitions"].as_array().context("no partitions")?;
    ensure!(shown["id"] == last && partitions.len() == 2, "{shown}");
    ensure!(shown["labels"]["why"] == "test", "{shown}");
    let first = first.to_string();
    let last = last.to_string();
    let same = cluster.json(0, &["snapshot", "diff", &last, "latest"])?;
    ensure!(same["equal"] == true, "{same}");
    let differ = cluster.json(0, &["snapshot", "diff", &first, &last])?;
    let changed = differ["partitions"].as_array().context("no partitions")?;
    let written = changed.iter().find(|pair| pair["partition"] == 1);
    let written = written.with_context(|| differ.to_string())?;
    ensure!(
        differ["equal"] == false && written["a"]["hash"] != written["b"]["hash"],
        "{differ}"
    );

    let sampled = cluster.json(0, &["snapshot", "verify", "--sample", "40%"])?;
    ensure!(sampled["whole"] == true && sampled["percent"] == 40, "{sampled}");
    let checked = sampled["partitions"].as_array().context("no partitions")?;
    for (checked, all) in checked.iter().zip(partitions) {
        let files = all["files"].as_u64().context("no files")?;
        ensure!(
            checked["files"] == (files * 40).div_ceil(100),
            "{checked} of {all}"
        );
    }
    ensure!(checked[1]["opened"] == false, "{sampled}");
    Ok(())
}

/// The time that is displayed for a set selects that set when passed to `--at`.
fn assert_found_by_time(cluster: &Cluster, shown: &str, set: u64) -> Result<()> {
    let repository = cluster.repository();
    let dry_run = ["restore", "--dry-run", "--from", &repository, "--at"];
    let found = cluster.json(0, &[&dry_run[..], &[shown]].concat())?;
    ensure!(found["from"]["set"] == set, "{shown}: {found}");
    let output = run_failing(cluster, &[&dry_run[..], &["2000-01-01"]].concat())?;
    ensure!(output.contains("at or before that time"), "{output}");
    Ok(())
}

/// Backdates every file under a directory.
pub(crate) fn backdate(folder: &Path) -> Result<()> {
    for path in files(folder)? {
        if path.is_dir() {
            backdate(&path)?;
            continue;
        }
        let object = File::options().write(true).open(path)?;
        object.set_modified(UNIX_EPOCH + Duration::from_secs(1))?;
    }
    Ok(())
}

/// All objects are old and the schedule keeps only the last set, so only a pin protects another one.
fn assert_kept_while_pinned(cluster: &Cluster, [first, second, third]: [u64; 3]) -> Result<()> {
    backdate(&cluster_dir(cluster)?)?;
    cluster.json(0, &["snapshot", "schedule", "--keep", "1"])?;
    let number = first.to_string();
    let pinned = cluster.json(0, &["snapshot", "pin", &number])?;
    ensure!(pinned["pinned"] == true, "{pinned}");
    let prune_dry_run = || cluster.json(0, &["snapshot", "prune", "--dry-run"]);
    for removed in [prune_dry_run()?, cluster.json(0, &["snapshot", "prune"])?] {
        ensure!(numbers(&removed["sets"]) == [second], "{removed}");
        let deleted = removed["snapshots"].as_u64().context("no number")?;
        ensure!(
            (deleted > 0) != (removed["dry_run"] == true),
            "wrong number of pruned snapshots: {removed}"
        );
    }
    ensure!(sets(cluster)? == [first, third]);
    let unpinned = cluster.json(0, &["snapshot", "unpin", &number])?;
    ensure!(unpinned["pinned"] == false, "{unpinned}");
    let removed = prune_dry_run()?;
    ensure!(numbers(&removed["sets"]) == [first], "{removed}");
    Ok(())
}

/// Flips one bit of an object. Commands that need it fail and name it, and nothing is created or modified.
async fn assert_corruption_is_reported(
    cluster: &Cluster,
    object: &Path,
    before: u64,
    set: u64,
) -> Result<()> {
    let mut content = fs::read(object)?;
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(object, content)?;
    let name = object.file_name().context("no name")?.to_string_lossy();
    let state_before = everything(cluster).await?;
    let restore = ["restore", "--namespace", "default", "--as", "back"];
    let output = run_failing(cluster, &restore)?;
    ensure!(
        output.contains(&*name) && output.contains(&format!("try the previous set, {before}")),
        "{name}: {output}"
    );
    let listed = cluster.holdfast(0, &["namespaces"])?;
    ensure!(!listed.contains("back"), "{listed}");
    ensure!(
        everything(cluster).await? == state_before,
        "the failed restore changed data"
    );
    let output = run_failing(cluster, &["snapshot", "verify"])?;
    ensure!(
        output.contains(&*name) && output.contains(&format!("set {set} is corrupt in partitions 1")),
        "{name}: {output}"
    );
    let before = before.to_string();
    let restored = cluster.json(0, &[&restore[..], &["--set", &before]].concat())?;
    ensure!(restored["keys_restored"] == 1, "{restored}");
    Ok(())
}

/// `snapshot diff` fails for a deleted set and for a set with an unreadable manifest.
fn assert_diff_fails(cluster: &Cluster, existing: u64, deleted: u64) -> Result<()> {
    let existing = existing.to_string();
    let deleted = deleted.to_string();
    let output = run_failing(cluster, &["snapshot", "diff", &deleted, "latest"])?;
    ensure!(
        output.contains(&format!("set {deleted}: not found")) && output.contains("holdfast snapshot list"),
        "{output}"
    );
    let shown = cluster.json(0, &["snapshot", "show", &existing])?;
    let partitions = shown["partitions"].as_array().context("no partitions")?;
    let snapshot = partitions.iter().find(|partition| partition["partition"] == 1);
    let name = snapshot.and_then(|partition| partition["manifest"].as_str());
    let (_, name) = name.and_then(|name| name.split_once('/')).context("no name")?;
    let manifest = cluster_dir(cluster)?.join("partitions/1/manifests").join(name);
    let mut content = fs::read(&manifest)?;
    content[MANIFEST_AT] ^= 1;
    fs::write(&manifest, content)?;
    let output = run_failing(cluster, &["snapshot", "diff", &existing, "latest"])?;
    ensure!(
        output.contains(&format!("set {existing} is corrupt")) && output.contains(name),
        "{output}"
    );
    Ok(())
}
