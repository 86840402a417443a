//! What an operator asks about snapshots, of one cluster: what each command tells, does, and exits with.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use etcd_client::GetOptions;
use serde_json::Value;
use tests::load::noise;
use tests::{Cluster, until};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(60);
/// A log index that no partition comes to.
const NEVER: &str = "1=1000000000";
/// More than what stands in a manifest, so that it has an object of its own.
const VALUES: u64 = 30;
const VALUE_BYTES: usize = 10_000;
/// A byte of what a snapshot's object says of itself. Before that stands a header, behind it the small files.
const MANIFEST_AT: usize = 64;

/// What a command said while it refused, or failed.
fn refused(cluster: &Cluster, args: &[&str]) -> Result<String> {
    judge(cluster.command(0, args)?.output()?)
}

fn judge(out: Output) -> Result<String> {
    let said = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    ensure!(out.status.code() == Some(1), "{}: {said}", out.status);
    Ok(said)
}

/// Takes a set of a state that no set before had.
async fn take(cluster: &Cluster, values: u64) -> Result<u64> {
    let mut client = cluster.client(0).await?;
    for key in 0..values {
        let value = noise(1 + key, VALUE_BYTES);
        client.put(format!("large-{key}"), value, None).await?;
    }
    client.put("key", format!("{values}"), None).await?;
    let taken = cluster.json(0, &["snapshot", "create", "--wait", "--label", "why=test"])?;
    taken["set"].as_u64().context("no set")
}

/// The numbers in a list.
fn numbers(list: &Value) -> Vec<u64> {
    let all = list.as_array().into_iter().flatten();
    all.filter_map(Value::as_u64).collect()
}

fn sets(cluster: &Cluster) -> Result<Vec<u64>> {
    let listed = cluster.json(0, &["snapshot", "list"])?;
    let all = listed["sets"].as_array().context("no sets")?;
    Ok(all.iter().filter_map(|set| set["id"].as_u64()).collect())
}

/// The cluster's folder in its repository.
fn folder(cluster: &Cluster) -> Result<PathBuf> {
    let status = cluster.json(0, &["status"])?;
    let id = status["cluster_id"].as_str().context("no cluster id")?;
    Ok(cluster.dir.path().join("snapshots").join(id))
}

fn files(folder: &Path) -> Result<BTreeSet<PathBuf>> {
    // There is no such folder before the first of them.
    let Ok(listed) = fs::read_dir(folder) else {
        return Ok(BTreeSet::new());
    };
    listed.map(|entry| Ok(entry?.path())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_command_does_what_it_says() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let first = take(&cluster, 0).await?;
    let shown = taken_at(&cluster, first)?;
    wait_after(&shown).await?;
    let second = take(&cluster, 1).await?;
    let data = folder(&cluster)?.join("partitions/1/files");
    let before = files(&data)?;
    let third = take(&cluster, VALUES).await?;
    let added = &files(&data)? - &before;

    assert_cancelled(&cluster)?;
    assert_shown(&cluster, first, third)?;
    assert_found_by_time(&cluster, &shown, first)?;
    assert_kept_while_pinned(&cluster, [first, second, third])?;
    let damaged = added.first().context("the third set has no file of its own")?;
    assert_damage_is_named(&cluster, damaged, first, third).await?;
    assert_not_compared(&cluster, first, second)
}

/// Ctrl-C stops only the looking.
#[tokio::test(flavor = "multi_thread")]
async fn a_job_goes_on_though_nobody_waits_for_it_any_more() -> Result<()> {
    const LATER: u64 = 50;
    let cluster = Cluster::start(1, 1).await?;
    let listed = cluster.json(0, &["partitions", "list", "1"])?;
    let committed = listed["partitions"][0]["committed"].as_u64();
    let wanted = committed.with_context(|| listed.to_string())? + LATER;
    let wanted = format!("1={wanted}");
    let create = ["snapshot", "create", "--wait", "--min-log-id", &wanted];
    let mut waiting = tokio::process::Command::from(cluster.command(0, &create)?)
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut told = BufReader::new(waiting.stderr.take().context("no stderr")?);
    let mut said = String::new();
    // Whoever tells of one partition waits for the other.
    while !said.contains("partition 0 taken") {
        let read = timeout(LIMIT, told.read_line(&mut said)).await??;
        ensure!(read > 0, "it did not wait: {said}");
    }
    let process = waiting.id().context("it has ended")?.to_string();
    ensure!(Command::new("kill").args(["-INT", &process]).status()?.success());
    timeout(LIMIT, told.read_to_string(&mut said)).await??;
    let status = waiting.wait().await?;
    let again = "it goes on in the cluster; to see it again: holdfast snapshot watch 1";
    ensure!(
        status.code() == Some(3) && said.contains(again),
        "{status}: {said}"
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

/// The revision of the namespace that everybody has, and all values in it.
async fn everything(cluster: &Cluster) -> Result<(i64, Vec<Vec<u8>>)> {
    let mut client = cluster.client(0).await?;
    let all = client.get("", Some(GetOptions::new().with_all_keys())).await?;
    let revision = all.header().context("no header")?.revision();
    Ok((revision, all.kvs().iter().map(|kv| kv.value().to_vec()).collect()))
}

/// When a set was taken, as people are shown it.
fn taken_at(cluster: &Cluster, set: u64) -> Result<String> {
    let shown = cluster.holdfast(0, &["snapshot", "show", &set.to_string()])?;
    let row = shown.lines().nth(1).context("no set")?;
    let words: Vec<&str> = row.split_whitespace().collect();
    ensure!(words.len() > 2 && words[0] == set.to_string(), "{shown}");
    Ok(words[1..3].join(" "))
}

/// Until clocks show another second.
async fn wait_after(shown: &str) -> Result<()> {
    until("another second", LIMIT, || async {
        let now = Command::new("date").args(["-u", "+%F %T"]).output()?;
        let now = String::from_utf8(now.stdout)?;
        Ok((now.trim() > shown).then_some(()))
    })
    .await
}

/// A job that would go on is called off; whoever follows it is told, and who comes too late as well.
fn assert_cancelled(cluster: &Cluster) -> Result<()> {
    let create = ["snapshot", "create", "--partitions", "1", "--min-log-id", NEVER];
    let begun = cluster.json(0, &create)?;
    let job = begun["job"].to_string();
    let mut watch = cluster.command(0, &["snapshot", "watch", &job])?;
    let watched = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let after = cluster.json(0, &["snapshot", "cancel", &job])?;
    ensure!(after["state"] == "cancelled", "{after}");
    let said = judge(watched.wait_with_output()?)?;
    ensure!(said.contains("1: cancelled"), "{said}");
    let listed = cluster.json(0, &["snapshot", "jobs"])?;
    let all = listed["jobs"].as_array().context("no jobs")?;
    let called_off = |listed: &Value| listed["id"] == begun["job"] && listed["state"] == "cancelled";
    ensure!(all.iter().any(called_off), "{listed}");
    let said = refused(cluster, &["snapshot", "cancel", "1"])?;
    ensure!(said.contains("was not cancelled"), "{said}");
    let said = refused(cluster, &["snapshot", "watch", "999"])?;
    ensure!(said.contains("snapshot job 999 is not known"), "{said}");
    Ok(())
}

fn assert_shown(cluster: &Cluster, first: u64, last: u64) -> Result<()> {
    let shown = cluster.json(0, &["snapshot", "show", "latest"])?;
    let partitions = shown["partitions"].as_array().context("no partitions")?;
    ensure!(shown["id"] == last && partitions.len() == 2, "{shown}");
    ensure!(shown["labels"]["why"] == "test", "{shown}");
    let (first, last) = (first.to_string(), last.to_string());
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

/// Whoever types the time that is shown for a set finds that set.
fn assert_found_by_time(cluster: &Cluster, shown: &str, set: u64) -> Result<()> {
    let repository = cluster.repository();
    let look = ["restore", "--dry-run", "--from", &repository, "--at"];
    let found = cluster.json(0, &[&look[..], &[shown]].concat())?;
    ensure!(found["from"]["set"] == set, "{shown}: {found}");
    let said = refused(cluster, &[&look[..], &["2000-01-01"]].concat())?;
    ensure!(said.contains("as old as that"), "{said}");
    Ok(())
}

/// Everything in a folder was written long ago.
fn age(folder: &Path) -> Result<()> {
    for path in files(folder)? {
        if path.is_dir() {
            age(&path)?;
            continue;
        }
        let object = File::options().write(true).open(path)?;
        object.set_modified(UNIX_EPOCH + Duration::from_secs(1))?;
    }
    Ok(())
}

/// All that is there is old, and the schedule keeps the last one only.
fn assert_kept_while_pinned(cluster: &Cluster, [first, second, third]: [u64; 3]) -> Result<()> {
    age(&folder(cluster)?)?;
    cluster.json(0, &["snapshot", "schedule", "--keep", "1"])?;
    let number = first.to_string();
    let pinned = cluster.json(0, &["snapshot", "pin", &number])?;
    ensure!(pinned["pinned"] == true, "{pinned}");
    let would_go = || cluster.json(0, &["snapshot", "prune", "--dry-run"]);
    for removed in [would_go()?, cluster.json(0, &["snapshot", "prune"])?] {
        ensure!(numbers(&removed["sets"]) == [second], "{removed}");
        let gone = removed["snapshots"].as_u64().context("no number")?;
        ensure!(
            (gone > 0) != (removed["dry_run"] == true),
            "what only that set named: {removed}"
        );
    }
    ensure!(sets(cluster)? == [first, third]);
    let unpinned = cluster.json(0, &["snapshot", "unpin", &number])?;
    ensure!(unpinned["pinned"] == false, "{unpinned}");
    let removed = would_go()?;
    ensure!(numbers(&removed["sets"]) == [first], "{removed}");
    Ok(())
}

/// One bit of an object is another than it was: whoever needs it is told which, nothing comes of it, and what is there stays.
async fn assert_damage_is_named(cluster: &Cluster, object: &Path, before: u64, set: u64) -> Result<()> {
    let mut content = fs::read(object)?;
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(object, content)?;
    let name = object.file_name().context("no name")?.to_string_lossy();
    let there = everything(cluster).await?;
    let restore = ["restore", "--namespace", "default", "--as", "back"];
    let said = refused(cluster, &restore)?;
    ensure!(
        said.contains(&*name) && said.contains(&format!("set {before} before it may be whole")),
        "{name}: {said}"
    );
    let listed = cluster.holdfast(0, &["namespaces"])?;
    ensure!(!listed.contains("back"), "{listed}");
    ensure!(everything(cluster).await? == there, "something was changed");
    let said = refused(cluster, &["snapshot", "verify"])?;
    ensure!(
        said.contains(&*name) && said.contains(&format!("set {set} is damaged in partitions 1")),
        "{name}: {said}"
    );
    let before = before.to_string();
    let restored = cluster.json(0, &[&restore[..], &["--set", &before]].concat())?;
    ensure!(restored["keys_restored"] == 1, "{restored}");
    Ok(())
}

/// A set that is gone, and one of which something cannot be read: nobody says in what they differ from others.
fn assert_not_compared(cluster: &Cluster, there: u64, gone: u64) -> Result<()> {
    let (there, gone) = (there.to_string(), gone.to_string());
    let said = refused(cluster, &["snapshot", "diff", &gone, "latest"])?;
    ensure!(
        said.contains(&format!("set {gone}: it is not there")) && said.contains("holdfast snapshot list"),
        "{said}"
    );
    let shown = cluster.json(0, &["snapshot", "show", &there])?;
    let partitions = shown["partitions"].as_array().context("no partitions")?;
    let snapshot = partitions.iter().find(|one| one["partition"] == 1);
    let name = snapshot.and_then(|one| one["manifest"].as_str());
    let (_, name) = name.and_then(|name| name.split_once('/')).context("no name")?;
    let manifest = folder(cluster)?.join("partitions/1/manifests").join(name);
    let mut content = fs::read(&manifest)?;
    content[MANIFEST_AT] ^= 1;
    fs::write(&manifest, content)?;
    let said = refused(cluster, &["snapshot", "diff", &there, "latest"])?;
    ensure!(
        said.contains(&format!("set {there} is damaged")) && said.contains(name),
        "{said}"
    );
    Ok(())
}
