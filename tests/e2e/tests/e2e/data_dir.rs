//! Data directories that are corrupt or written by a newer version are reported and never served, and no data
//! is lost.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::load::random_bytes;
use e2e::{Cluster, native, until, until_conclusive};
use etcd_client::{Client, Error, GetOptions, Txn, TxnOp};
use holdfast_client::NewNamespace;
use tonic::Code;
use xxhash_rust::xxh3::xxh3_64;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster whose third node has 500 keys.
async fn start_with_keys() -> Result<(Cluster, Client)> {
    let cluster = Cluster::start(3, 1).await?;
    let client = cluster.retrying_client(0).await?;
    put_all(&client).await?;
    // The writes were acknowledged by a majority, which need not include the third node.
    cluster.assert_replicas_equal().await?;
    Ok((cluster, client))
}

/// A cluster whose third node is stopped, with 500 keys in its SST files.
async fn stopped_with_tables() -> Result<(Cluster, Client)> {
    let (mut cluster, client) = start_with_keys().await?;
    cluster.stop(2).await?;
    Ok((cluster, client))
}

/// An incompressible value.
fn value(n: usize) -> Vec<u8> {
    random_bytes(n as u64, 2000)
}

async fn put_all(client: &Client) -> Result<()> {
    e2e::etcd::put_all(client, (0..500).map(|n| (format!("k{n}"), value(n)))).await
}

/// Waits until the third node has logged the corrupt directory and rebuilt the replica from its peers.
async fn wait_rebuilt(cluster: &Cluster, since: usize, corrupt_dir: &Path) -> Result<()> {
    until("the corrupt directory is logged", TIMEOUT, || async {
        let text = cluster.log_since(2, since)?;
        Ok(text.contains(&corrupt_dir.display().to_string()).then_some(()))
    })
    .await?;
    until("the corrupt directory is removed", TIMEOUT, || async {
        Ok((!corrupt_dir.exists()).then_some(()))
    })
    .await?;
    cluster.wait_ready(3).await?;
    cluster.assert_replicas_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_table_is_detected_at_startup_and_rebuilt() -> Result<()> {
    let (mut cluster, _) = stopped_with_tables().await?;
    let corrupt_dir = corrupt_tables(&partition(&cluster, 2, 1), truncate)?;
    let before = cluster.log(2)?.len();
    cluster.start_node(2)?;
    wait_rebuilt(&cluster, before, &corrupt_dir).await
}

#[tokio::test(flavor = "multi_thread")]
async fn corruption_found_by_a_write_is_rebuilt() -> Result<()> {
    let (mut cluster, client) = stopped_with_tables().await?;
    let corrupt_dir = corrupt_tables(&partition(&cluster, 2, 1), flip_bytes)?;
    let before = cluster.log(2)?.len();
    cluster.start_node(2)?;
    cluster.wait_ready(3).await?;
    // A write reads the value that it replaces.
    put_all(&client).await?;
    wait_rebuilt(&cluster, before, &corrupt_dir).await
}

/// A read alone is enough to trigger the rebuild.
#[tokio::test(flavor = "multi_thread")]
async fn corruption_found_by_a_read_is_reported_and_rebuilt() -> Result<()> {
    let (mut cluster, _) = start_with_keys().await?;
    // A replica that becomes the leader can find the corruption before a client does.
    until_conclusive("a read finds the corruption", async || {
        cluster.stop(2).await?;
        let corrupt_dir = corrupt_tables(&partition(&cluster, 2, 1), flip_later_bytes)?;
        let before = cluster.log(2)?.len();
        cluster.start_node(2)?;
        cluster.wait_ready(3).await?;
        // The node forwards reads to the leader until its own replica is serving.
        let errors = until_conclusive("the node finds the corruption", async || {
            let errors = read_all(&cluster, 2).await?;
            Ok((errors > 0 || !corrupt_dir.exists()).then_some(errors))
        })
        .await?;
        wait_rebuilt(&cluster, before, &corrupt_dir).await?;
        Ok((errors > 0).then_some(()))
    })
    .await?;
    ensure!(read_all(&cluster, 2).await? == 0, "the replica is still corrupt");
    Ok(())
}

/// Without reads or writes, the background scrub finds the corruption.
#[tokio::test(flavor = "multi_thread")]
async fn corruption_found_by_the_scrub_is_rebuilt() -> Result<()> {
    let (mut cluster, _) = stopped_with_tables().await?;
    let corrupt_dir = corrupt_tables(&partition(&cluster, 2, 1), flip_later_bytes)?;
    cluster.nodes[2].extra_args = ["--set", "limits.scrub_ms=1000"].map(String::from).into();
    let before = cluster.log(2)?.len();
    cluster.start_node(2)?;
    cluster.wait_ready(3).await?;
    wait_rebuilt(&cluster, before, &corrupt_dir).await?;
    ensure!(read_all(&cluster, 2).await? == 0, "the replica is still corrupt");
    Ok(())
}

/// Reads every key from a node's local state. Each read must return the correct value or `DataLoss`. Returns
/// the number of `DataLoss` errors.
async fn read_all(cluster: &Cluster, position: usize) -> Result<usize> {
    // The replica is briefly unavailable while it is replaced.
    let client = cluster.retrying_client(position).await?;
    let mut errors = 0;
    for n in 0..500 {
        // The replacement serves earlier revisions while it applies its log. All keys exist from revision 501.
        let read = until("the replica has applied the writes", TIMEOUT, || async {
            let stale = GetOptions::new().with_serializable();
            let read = client.clone().get(format!("k{n}"), Some(stale)).await;
            let header = read.as_ref().ok().and_then(|found| found.header());
            Ok(header
                .is_none_or(|header| header.revision() > 500)
                .then_some(read))
        });
        match read.await? {
            Ok(found) => ensure!(found.kvs()[0].value() == value(n), "k{n} has a corrupt value"),
            Err(Error::GRpcStatus(status)) if status.code() == Code::DataLoss => errors += 1,
            Err(other) => bail!("k{n}: {other:?}"),
        }
    }
    Ok(errors)
}

/// The meta partition's tables are corrupted while the node runs. It notices at the next command and gets a
/// new replica without a restart.
#[tokio::test(flavor = "multi_thread")]
async fn meta_replica_corrupted_at_runtime_is_replaced() -> Result<()> {
    let (mut cluster, mut client) = stopped_with_tables().await?;
    let small = |what: &str| ["--set".to_owned(), format!("storage.{what}_bytes={}", 8 << 20)];
    cluster.nodes[2].extra_args = ["cache", "write_buffers"].map(small).concat();
    let before = cluster.log(2)?.len();
    cluster.start_node(2)?;
    cluster.wait_ready(3).await?;
    let corrupt_dir = corrupt_tables(&partition(&cluster, 2, 0), flip_bytes)?;
    fill_block_cache(&mut client, &mut cluster.retrying_client(2).await?).await?;
    // Each replica reads its state to check whether the namespace already exists.
    native::client(&cluster)?
        .put_namespace(NewNamespace::named("new"))
        .await?;
    wait_rebuilt(&cluster, before, &corrupt_dir).await
}

/// Writes 30 MB and reads them through `reader`, which displaces everything else from its node's block cache. The bytes
/// are in the keys, because large values go to blob files, which have a cache of their own.
async fn fill_block_cache(writer: &mut Client, reader: &mut Client) -> Result<()> {
    const KEYS_PER_BATCH: usize = 100;
    let prefixes: Vec<String> = (0..150).map(|batch| format!("large/{batch}/")).collect();
    for prefix in &prefixes {
        let put = |n| TxnOp::put([prefix.as_bytes(), &value(n)].concat(), "", None);
        let puts: Vec<TxnOp> = (0..KEYS_PER_BATCH).map(put).collect();
        writer.txn(Txn::new().and_then(puts)).await?;
    }
    // The cache protects blocks that had a hit from those that are read only once.
    for prefix in prefixes.iter().flat_map(|prefix| [prefix, prefix]) {
        let options = GetOptions::new().with_prefix();
        let found = reader.get(prefix.as_str(), Some(options)).await?;
        ensure!(found.kvs().len() == KEYS_PER_BATCH, "{prefix} is incomplete");
    }
    Ok(())
}

/// The directory that holds a node's replicas of a partition.
fn partition(cluster: &Cluster, position: usize, partition: u32) -> PathBuf {
    storage::partitions_path(&cluster.nodes[position].data).join(partition.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_replica_is_kept_when_corrupt() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    put_all(&cluster.client(0).await?).await?;
    cluster.stop(0).await?;
    let tables = partition(&cluster, 0, 1);
    let backup = cluster.dir.path().join("aside");
    copy(&tables, &backup)?;
    let corrupt_dir = corrupt_tables(&tables, truncate)?;
    let before = cluster.log(0)?.len();
    // The write below waits for a leader until this timeout.
    cluster.nodes[0]
        .extra_args
        .push("--set=limits.request_timeout_ms=1000".to_owned());
    cluster.start_node(0)?;
    until(
        "the node logs that it keeps the corrupt replica",
        TIMEOUT,
        || async {
            let text = cluster.log_since(0, before)?;
            let named = text.contains(&corrupt_dir.display().to_string());
            Ok((named && text.contains("keeping the corrupt replica")).then_some(()))
        },
    )
    .await?;
    let mut client = cluster.client(0).await?;
    ensure!(
        client.put("k0", "x", None).await.is_err(),
        "a corrupt replica accepted a write"
    );
    cluster.stop(0).await?;
    // Restoring the corrupt files manually brings all the data back.
    for file in std::fs::read_dir(&corrupt_dir)? {
        let file = file?;
        let original = backup
            .join(corrupt_dir.file_name().context("no name")?)
            .join(file.file_name());
        if original.exists() {
            std::fs::copy(original, file.path())?;
        }
    }
    cluster.nodes[0].extra_args.pop();
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    let all = GetOptions::new().with_all_keys().with_count_only();
    let found = cluster.client(0).await?.get("", Some(all)).await?;
    let text = format_args!("found {} of 500 keys", found.count());
    assert!(found.count() == 500, "{text}");
    Ok(())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status()?;
    ensure!(status.success(), "cp failed");
    Ok(())
}

/// Truncates a file to half its length.
fn truncate(file: &Path) -> Result<()> {
    let half = std::fs::metadata(file)?.len() / 2;
    Ok(std::fs::File::options().write(true).open(file)?.set_len(half)?)
}

/// Corrupts every SST file of a partition and returns the directory that holds them.
fn corrupt_tables(partition: &Path, damage: impl Fn(&Path) -> Result<()>) -> Result<PathBuf> {
    let mut corrupt_dir = None;
    for replica in std::fs::read_dir(partition)? {
        let replica = replica?.path();
        if !replica.is_dir() {
            continue;
        }
        for file in std::fs::read_dir(&replica)? {
            let file = file?.path();
            if file.extension().is_some_and(|e| e == "sst") {
                damage(&file)?;
                corrupt_dir = Some(replica.clone());
            }
        }
    }
    corrupt_dir.context("no table to corrupt")
}

/// Flips bytes throughout a file, except at its end, where a table keeps the metadata that is read on open.
fn flip_bytes(file: &Path) -> Result<()> {
    flip_from(file, 0)
}

/// Like `flip_bytes`, but also spares the first third, so that the replica opens and client data is corrupt.
fn flip_later_bytes(file: &Path) -> Result<()> {
    flip_from(file, std::fs::metadata(file)?.len() as usize / 3)
}

fn flip_from(file: &Path, start: usize) -> Result<()> {
    let mut bytes = std::fs::read(file)?;
    let end = bytes.len() / 10 * 9;
    bytes[start..end]
        .iter_mut()
        .step_by(1000)
        .for_each(|byte| *byte ^= 0xff);
    Ok(std::fs::write(file, bytes)?)
}

/// Starts a node that is expected to exit, and returns its exit code and new log output.
async fn start_and_wait_exit(cluster: &mut Cluster, position: usize) -> Result<(Option<i32>, String)> {
    let before = cluster.log(position)?.len();
    cluster.start_node(position)?;
    let status = cluster.wait_exit(position, TIMEOUT).await?;
    Ok((status, cluster.log_since(position, before)?))
}

/// Increments the format version of a file that consists of a checksum, a format byte and a payload.
fn with_newer_format(bytes: &[u8]) -> Result<Vec<u8>> {
    let (_, content) = bytes.split_first_chunk::<8>().context("too short")?;
    let (format, rest) = content.split_first().context("no format")?;
    let newer = [&[format + 1], rest].concat();
    Ok([&xxh3_64(&newer).to_le_bytes()[..], &newer].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_format_is_rejected_and_left_intact() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster.retrying_client(0).await?.put("k", "v", None).await?;
    cluster.stop(2).await?;
    let data = cluster.nodes[2].data.clone();
    let body = "holdfast identity 2\n";
    let newer = format!("{body}checksum {:016x}\n", xxh3_64(body.as_bytes()));
    check_newer(&mut cluster, &data.join("identity"), newer.as_bytes()).await?;
    let marker = std::fs::read_dir(data.join("partitions").join("1"))?
        .filter_map(|file| Some(file.ok()?.path()))
        .find(|path| path.extension().is_some_and(|e| e == "current"))
        .context("no marker")?;
    let newer = with_newer_format(&std::fs::read(&marker)?)?;
    check_newer(&mut cluster, &marker, &newer).await?;
    // A newer format is not treated as corruption, so nothing was deleted.
    cluster.start_node(2)?;
    cluster.wait_ready(3).await?;
    cluster.assert_replicas_equal().await
}

/// Checks that node 3 refuses to start with `newer` in `file` and says why. Then restores the file.
async fn check_newer(cluster: &mut Cluster, file: &Path, newer: &[u8]) -> Result<()> {
    let content = std::fs::read(file)?;
    ensure!(content != newer, "{} was not changed", file.display());
    std::fs::write(file, newer)?;
    let (status, text) = start_and_wait_exit(cluster, 2).await?;
    ensure!(status == Some(1), "exit status {status:?}:\n{text}");
    let sentence = format!("{} has format 2, this build reads 1", file.display());
    ensure!(text.contains(&sentence), "does not say that {sentence}:\n{text}");
    Ok(std::fs::write(file, content)?)
}
