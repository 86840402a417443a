//! Snapshots of a typical cluster of three nodes and 64 partitions: first with small partitions, then with a
//! million keys, and finally under load.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep, sleep_until};

use super::copy::{copy, warm};
use super::{
    ClientImpact, half_peak, megabytes, namespace_per_partition, row, scratch_dir, take_snapshot, unschedule,
    use_local_repository,
};
use crate::bucket::Bucket;
use crate::load::VALUE_BYTES;
use crate::measure::{Keys, Namespace, each, largest, median, write_keys};
use crate::report::{Row, Section, medians};
use crate::system::{NODES, Setup, System};
use crate::{Options, progress};

const PARTITIONS: u32 = 64;
/// Keys of a small partition: about 50 KB.
const SMALL_PARTITION_KEYS: u64 = 70;
/// Idle time after which a node has raised its snapshot concurrency to the maximum.
const PERMIT_RAMP_UP: Duration = Duration::from_secs(17);
/// Every n-th key is changed before an incremental snapshot.
const CHANGED_KEY_STRIDE: u64 = 100;
/// Number of incremental snapshots. Each flushes one SST file per partition, and this many trigger a
/// compaction that rewrites all files.
const CHANGES: usize = 16;
const NOTE: &str = "Three nodes with 64 partitions, first of 70 keys each. The full snapshot goes to a directory on the same disk \
    as the Raft logs. Sizes are those of the partitions' files. \
    Before each incremental snapshot, 1 % of the keys change, and its figure is the share of the bytes that it \
    uploads. The plain copy uses four threads and syncs its files, as snapshots \
    do. The copy and the restore both read from the page cache. In the measurement under load, the written \
    namespace retains 50,000 revisions, so its history is compacted continuously, and puts arrive at half the rate \
    that the cluster sustains including that work. Command: `make bench ONLY=snapshots`.";
/// Delay between a restart and the next measurement.
const SETTLE: Duration = Duration::from_secs(2);

/// Runs the benchmark, which takes several minutes.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    progress(format!(
        "snapshots: {PARTITIONS} small partitions, to an S3 server"
    ));
    let bucket = Bucket::start(options).await?;
    let mut setup = Setup::new(NODES, PARTITIONS);
    bucket.configure(&mut setup, "small")?;
    let started = Instant::now();
    let mut system = System::start_holdfast(options, &setup).await?;
    unschedule(&system).await?;
    let namespaces = namespace_per_partition(&system).await?;
    write_keys(&system, &namespaces, keys(SMALL_PARTITION_KEYS, 1)).await?;
    sleep_until(started + PERMIT_RAMP_UP).await;
    let mut rows = small(options, &system).await?;

    let keys_each = options.keys.div_ceil(namespaces.len() as u64);
    progress(format!(
        "snapshots: {} keys in {PARTITIONS} partitions",
        options.keys
    ));
    write_keys(&system, &namespaces, keys(keys_each, 1)).await?;
    let repository = scratch_dir(&system, "repository");
    let mut setup = Setup::new(NODES, PARTITIONS);
    use_local_repository(&mut setup, &repository);
    system.restart(options, &setup).await?;
    take_snapshot(&system, &[]).await?;
    rows.push(restore(options, &system, &repository).await?);
    rows.extend(after_changes(&system, &namespaces, keys_each).await?);

    let rate = half_peak(&system).await?;
    let mut rounds = Vec::new();
    let mut sent = Vec::new();
    for _ in 0..options.rounds {
        std::fs::remove_dir_all(&repository).context("remove snapshots")?;
        system.restart(options, &setup).await?;
        sleep(SETTLE).await;
        let snapshot = take_snapshot(&system, &[]);
        let (full, impact) =
            ClientImpact::measure(&system, rate, &rounds, snapshot, async { Ok(()) }).await?;
        rounds.push(impact);
        sent.push(megabytes(full.sent_bytes));
    }
    rows.push(row("full snapshot, size", "MB", median(sent)));
    rows.extend(ClientImpact::rows(&rounds, "full snapshot", rate));
    system.stop().await?;
    Ok(Section {
        title: "Snapshot and restore".to_owned(),
        note: NOTE.to_owned(),
        rows,
    })
}

fn keys(count: u64, every: u64) -> Keys {
    Keys {
        count,
        every,
        value_bytes: VALUE_BYTES,
    }
}

async fn small(options: &Options, system: &System) -> anyhow::Result<Vec<Row>> {
    let mut all = Vec::new();
    // The first snapshot opens the repository and is not measured.
    take_snapshot(system, &[]).await?;
    for _ in 0..options.rounds {
        let job = take_snapshot(system, &[]).await?;
        progress(format!(
            "  {:.2} s, {:.1} MB",
            job.seconds,
            megabytes(job.sent_bytes)
        ));
        all.push(job);
    }
    let seconds = each(&all, |job| job.seconds);
    let measure = format!("{PARTITIONS} small partitions, local S3");
    Ok(vec![medians(&measure, "s", &seconds, &[])])
}

/// Repeatedly changes some keys of each namespace and measures how much the next snapshot uploads.
async fn after_changes(system: &System, namespaces: &[Namespace], count: u64) -> anyhow::Result<[Row; 3]> {
    let mut percent = Vec::new();
    for _ in 0..CHANGES {
        write_keys(system, namespaces, keys(count, CHANGED_KEY_STRIDE)).await?;
        let next = take_snapshot(system, &[]).await?;
        percent.push(next.sent_bytes as f64 / (next.sent_bytes + next.reused_bytes) as f64 * 100.0);
    }
    progress(format!("  sent {percent:.1?} %"));
    let mean = percent.iter().sum::<f64>() / CHANGES as f64;
    Ok([
        row("incremental snapshot, first", "%", percent[0]),
        row(format!("incremental snapshot, mean of {CHANGES}"), "%", mean),
        row("incremental snapshot, largest", "%", largest(&percent)),
    ])
}

/// Restores the latest snapshot set and compares the time with a plain copy of the restored files.
async fn restore(options: &Options, system: &System, repository: &Path) -> anyhow::Result<Row> {
    let restored = scratch_dir(system, "restored");
    let copies = scratch_dir(system, "copies");
    let mut speeds = Vec::new();
    for _ in 0..options.rounds {
        warm(repository)?;
        let started = Instant::now();
        let command = tokio::process::Command::new(&options.holdfast)
            .args(["restore", "--set", "latest", "--from"])
            .arg(repository)
            .arg("--data-dir")
            .arg(&restored)
            .stdin(Stdio::null())
            .output();
        let output = command.await.context("run holdfast restore")?;
        let seconds = started.elapsed().as_secs_f64();
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "holdfast restore failed: {stderr}");
        let copied = copy(&restored, &copies).await?;
        progress(format!(
            "  restored {:.0} MB in {seconds:.2} s, copied in {:.2} s",
            megabytes(copied.bytes),
            copied.seconds
        ));
        speeds.push(copied.seconds / seconds * 100.0);
        std::fs::remove_dir_all(&restored).context("remove the restored data")?;
    }
    let measure = "restore, speed relative to a copy";
    Ok(medians(measure, "%", &speeds, &[]))
}
