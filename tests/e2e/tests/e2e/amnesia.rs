//! A controller whose disk is damaged or old has every write that it acknowledged, or says why it does not serve.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, until};
use etcd_client::GetOptions;

use crate::identity::copy_directory;

const TIMEOUT: Duration = Duration::from_secs(90);
const KEYS: usize = 30;

/// Writes each key with a log write of its own.
pub(crate) async fn put_keys(cluster: &Cluster, position: usize, keys: std::ops::Range<usize>) -> Result<()> {
    let mut client = cluster.retrying_client(position).await?;
    for n in keys {
        client.put(format!("k/{n}"), "value", None).await?;
    }
    Ok(())
}

/// One linearizable read.
pub(crate) async fn count_keys(cluster: &Cluster, position: usize) -> Result<usize> {
    let mut client = cluster.client(position).await?;
    let found = client.get("k/", Some(GetOptions::new().with_prefix())).await?;
    Ok(found.kvs().len())
}

pub(crate) async fn assert_has_keys(cluster: &Cluster, position: usize, expected: usize) -> Result<()> {
    let found = until("the node serves", TIMEOUT, || async {
        count_keys(cluster, position).await.map(Some)
    })
    .await?;
    assert_eq!(found, expected, "node {}", position + 1);
    Ok(())
}

pub(crate) async fn wait_healthy(cluster: &Cluster) -> Result<()> {
    until("the cluster is healthy", TIMEOUT, || async {
        cluster.holdfast(0, &["status", "--check"]).map(Some)
    })
    .await
    .map(drop)
}

async fn wait_not_ready(cluster: &Cluster, position: usize, reason: &str) -> Result<()> {
    until(reason, TIMEOUT, || async {
        let (status, text) = e2e::http::get(&cluster.nodes[position].http, "/readyz")?;
        ensure!(status == 503 && text.contains(reason), "{status} {text}");
        Ok(Some(()))
    })
    .await
}

pub(crate) fn files_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_in(&path)?);
        } else {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

fn write_ahead_file(data: &Path) -> Result<PathBuf> {
    let mut files = files_in(&data.join("log"))?.into_iter();
    files
        .rfind(|path| path.extension().is_some_and(|end| end == "log"))
        .context("no write-ahead file")
}

/// The offsets of the records in the last block of a write-ahead file.
pub(crate) fn last_records(bytes: &[u8]) -> Vec<usize> {
    let next =
        |at: &usize| Some(at + 7 + usize::from(u16::from_le_bytes(*bytes.get(at + 4..)?.first_chunk()?)));
    let starts = std::iter::successors(Some(bytes.len().saturating_sub(1) / 32_768 * 32_768), next);
    starts.take_while(|at| at + 7 <= bytes.len()).collect()
}

fn flip_record_header(data: &Path, byte: usize, mask: u8) -> Result<()> {
    let file = write_ahead_file(data)?;
    let mut bytes = fs::read(&file)?;
    let records = last_records(&bytes);
    bytes[records[records.len() / 2] + byte] ^= mask;
    Ok(fs::write(file, bytes)?)
}

pub(crate) fn replace_directory(dir: &Path, copy: &Path) -> Result<()> {
    fs::remove_dir_all(dir)?;
    copy_directory(copy, dir)
}

#[tokio::test(flavor = "multi_thread")]
async fn lone_controller_exits_on_a_flipped_length_or_kind() -> Result<()> {
    let mut cluster = Cluster::start_single(&[], 1).await?;
    put_keys(&cluster, 0, 0..KEYS).await?;
    cluster.kill(0)?;
    let data = cluster.nodes[0].data.clone();
    for (byte, mask) in [(5, 64), (6, 4)] {
        flip_record_header(&data, byte, mask)?;
        let before = cluster.log(0)?.len();
        cluster.start_node(0)?;
        assert_eq!(cluster.wait_exit(0, TIMEOUT).await?, Some(1));
        let text = cluster.log_since(0, before)?;
        assert!(
            text.contains("is damaged at byte") && text.contains("holdfast recover"),
            "{text}"
        );
        // The headers after a wrong length cannot be found, so restore the bit at its offset.
        let at = text
            .split("at byte ")
            .nth(1)
            .and_then(|rest| rest.split(' ').next());
        let (file, at): (_, usize) = (write_ahead_file(&data)?, at.context("no offset")?.parse()?);
        let mut bytes = fs::read(&file)?;
        bytes[at + byte] ^= mask;
        fs::write(file, bytes)?;
    }
    cluster.start_node(0)?;
    assert_has_keys(&cluster, 0, KEYS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lone_controller_drops_a_torn_write_and_says_so() -> Result<()> {
    let mut cluster = Cluster::start_single(&[], 1).await?;
    put_keys(&cluster, 0, 0..KEYS).await?;
    cluster.kill(0)?;
    tear(&cluster.nodes[0].data)?;
    cluster.start_node(0)?;
    assert_has_keys(&cluster, 0, KEYS).await?;
    assert!(cluster.log(0)?.contains("dropping the last log write"));
    Ok(())
}

/// Appends the beginning of a record.
fn tear(data: &Path) -> Result<()> {
    let file = write_ahead_file(data)?;
    Ok(fs::write(
        &file,
        [
            &fs::read(&file)?[..],
            &[9, 9, 9, 9, 200, 0, 1, 9, 9, 9, 9, 9, 9, 9, 9],
        ]
        .concat(),
    )?)
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_rebuild_a_controller_whose_log_is_damaged() -> Result<()> {
    let damages: [fn(&Path) -> Result<()>; 3] = [
        |data| flip_record_header(data, 5, 64),
        |data| Ok(fs::remove_dir_all(data.join("log"))?),
        |data| Ok(fs::write(write_ahead_file(data)?, [])?),
    ];
    let mut cluster = Cluster::start(3, 1).await?;
    for (position, damage) in damages.into_iter().enumerate() {
        put_keys(&cluster, position, position * KEYS..(position + 1) * KEYS).await?;
        cluster.stop(position).await?;
        let data = cluster.nodes[position].data.clone();
        damage(&data)?;
        cluster.start_node(position)?;
        until("the damaged stores are replaced", TIMEOUT, || async {
            let was_moved = cluster.log(position)?.contains("moved the damaged stores");
            Ok((was_moved && !data.join("damaged").exists()).then_some(()))
        })
        .await?;
        wait_healthy(&cluster).await?;
        assert_has_keys(&cluster, position, (position + 1) * KEYS).await?;
    }
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_log_stays_in_place_until_the_others_have_a_quorum() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    put_keys(&cluster, 2, 0..KEYS).await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let data = cluster.nodes[2].data.clone();
    flip_record_header(&data, 5, 64)?;
    let before = files_in(&data.join("partitions"))?;
    cluster.start_node(2)?;
    wait_not_ready(&cluster, 2, "the log is damaged").await?;
    assert_eq!(files_in(&data.join("partitions"))?, before);
    cluster.start_node(1)?;
    wait_healthy(&cluster).await?;
    assert_has_keys(&cluster, 2, KEYS).await
}

/// Leaves a cluster with the first node down, which alone has all keys: the third was down, and the second has returned from
/// an earlier copy.
async fn roll_back_the_second(settings: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::start_with(settings, Vec::new(), 1).await?;
    put_keys(&cluster, 2, 0..1).await?;
    cluster.kill(2)?;
    put_keys(&cluster, 1, 0..1).await?;
    let image = cluster.dir.path().join("image");
    cluster.signal(1, libc::SIGSTOP)?;
    copy_directory(&cluster.nodes[1].data, &image)?;
    cluster.signal(1, libc::SIGCONT)?;
    put_keys(&cluster, 0, 1..KEYS).await?;
    cluster.kill(0)?;
    cluster.kill(1)?;
    replace_directory(&cluster.nodes[1].data, &image)?;
    cluster.start_node(1)?;
    cluster.start_node(2)?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_disk_loses_nothing_if_the_missing_voter_returns_in_time() -> Result<()> {
    let mut cluster = roll_back_the_second(&["raft.cold_start_wait_ms=600000"]).await?;
    wait_not_ready(&cluster, 2, "s for node 1 before they vote").await?;
    assert!(count_keys(&cluster, 2).await.is_err());
    cluster.start_node(0)?;
    for position in 0..3 {
        assert_has_keys(&cluster, position, KEYS).await?;
    }
    wait_healthy(&cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn fork_fails_the_status_and_keeps_its_data() -> Result<()> {
    let mut cluster = roll_back_the_second(&["raft.cold_start_wait_ms=0"]).await?;
    assert_has_keys(&cluster, 2, 1).await?;
    cluster.start_node(0)?;
    until("the fork is reported", TIMEOUT, || async {
        if let Ok(found) = count_keys(&cluster, 0).await {
            assert_eq!(found, 1, "two linearizable reads disagree");
        }
        let check = cluster.command(2, &["status", "--check"])?.output()?;
        let text = String::from_utf8([check.stdout, check.stderr].concat())?;
        ensure!(text.contains("of partition 1 has forked"), "{text}");
        assert!(!check.status.success());
        Ok((!files_in(&cluster.nodes[0].data.join("quarantine"))?.is_empty()).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_writes_on_every_controller_need_no_operator() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.cold_start_wait_ms=0"], Vec::new(), 1).await?;
    put_keys(&cluster, 0, 0..KEYS).await?;
    for position in 0..3 {
        cluster.kill(position)?;
        tear(&cluster.nodes[position].data)?;
    }
    cluster.start_node(1)?;
    cluster.start_node(2)?;
    wait_not_ready(&cluster, 2, "do not vote until node 1 is back").await?;
    cluster.start_node(0)?;
    assert_has_keys(&cluster, 2, KEYS).await?;
    let is_forgotten = || {
        cluster
            .nodes
            .iter()
            .all(|node| !node.data.join("log/LOST-TAIL").exists())
    };
    until("the torn writes are forgotten", TIMEOUT, || async {
        Ok(is_forgotten().then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_stopped_controller_waits_like_any_other() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.cold_start_wait_ms=600000"], Vec::new(), 1).await?;
    put_keys(&cluster, 0, 0..1).await?;
    cluster.stop(2).await?;
    cluster.stop(1).await?;
    let image = cluster.dir.path().join("image");
    copy_directory(&cluster.nodes[1].data, &image)?;
    cluster.start_node(1)?;
    put_keys(&cluster, 0, 1..KEYS).await?;
    cluster.kill(0)?;
    cluster.kill(1)?;
    replace_directory(&cluster.nodes[1].data, &image)?;
    cluster.start_node(1)?;
    cluster.start_node(2)?;
    wait_not_ready(&cluster, 2, "s for node 1 before they vote").await?;
    cluster.start_node(0)?;
    assert_has_keys(&cluster, 2, KEYS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_controllers_do_not_wait_for_one_that_has_lost_its_log() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.cold_start_wait_ms=600000"], Vec::new(), 1).await?;
    put_keys(&cluster, 0, 0..KEYS).await?;
    for position in 0..3 {
        cluster.kill(position)?;
    }
    fs::remove_dir_all(cluster.nodes[2].data.join("log"))?;
    for position in 0..3 {
        cluster.start_node(position)?;
    }
    assert_has_keys(&cluster, 2, KEYS).await?;
    wait_healthy(&cluster).await
}
