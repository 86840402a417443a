//! Three nodes with 64 partitions, as they are used every day: small ones first, then a million keys, under load.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep, sleep_until};

use super::copy::{copy, warm};
use super::{Noticed, Taken, folder, half_peak, keep_in, megabytes, one_each, row, take, unschedule};
use crate::bucket::Bucket;
use crate::load::VALUE_BYTES;
use crate::measure::{Keys, Namespace, largest, median, write_keys};
use crate::report::{Row, Section, Target, medians};
use crate::system::{NODES, Setup, System};
use crate::{Options, say};

const PARTITIONS: u32 = 64;
/// Keys of a small partition: about 50 KB.
const SMALL: u64 = 70;
/// After so long with little to do, a node gives snapshots all the permits that it has.
const ALL_PERMITS: Duration = Duration::from_secs(17);
/// Of the keys, each so many is changed before the second snapshot.
const CHANGED: u64 = 100;
/// Each snapshot of a changed partition flushes a table, and so many of them make a compaction, after which all files are new.
const CHANGES: usize = 16;
const NOTE: &str = "Three nodes with 64 partitions. The full snapshot goes into a folder of the disk that their logs are on. Bytes \
                    are those of the partitions' files, where each value stands twice: as it is now, and in the history. Copies are \
                    made by four threads, and synced, as snapshots are. Both they and the restore find the files in memory. Beside \
                    puts, their key space keeps 50,000 revisions, so that history is being removed all the time; the peak is what \
                    the cluster keeps up with that.";
/// After a start, before anything is measured.
const SETTLE: Duration = Duration::from_secs(2);

/// Measures it, within some minutes.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    say(format!(
        "snapshots: {PARTITIONS} small partitions, kept by an S3 server"
    ));
    let bucket = Bucket::start(options, Duration::ZERO).await?;
    let mut setup = Setup::of(NODES, PARTITIONS);
    bucket.give(&mut setup, "small")?;
    let started = Instant::now();
    let mut system = System::found(options, &setup).await?;
    unschedule(&system).await?;
    let namespaces = one_each(&system).await?;
    write_keys(&system, &namespaces, keys(SMALL, 1)).await?;
    sleep_until(started + ALL_PERMITS).await;
    let mut rows = small(options, &system).await?;

    let each = options.keys.div_ceil(namespaces.len() as u64);
    say(format!(
        "snapshots: {} keys in {PARTITIONS} partitions",
        options.keys
    ));
    write_keys(&system, &namespaces, keys(each, 1)).await?;
    let repository = folder(&system, "repository");
    let mut setup = Setup::of(NODES, PARTITIONS);
    keep_in(&mut setup, &repository);
    system.restart(options, &setup).await?;
    take(&system, &[]).await?;
    rows.push(restore(options, &system, &repository).await?);
    rows.extend(after_changes(&system, &namespaces, each).await?);

    let rate = half_peak(&system).await?;
    let (mut rounds, mut sent) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        std::fs::remove_dir_all(&repository).context("remove snapshots")?;
        system.restart(options, &setup).await?;
        sleep(SETTLE).await;
        let (full, noticed) = Noticed::of(&system, rate, &rounds, take(&system, &[])).await?;
        rounds.push(noticed);
        sent.push(megabytes(full.sent_bytes));
    }
    let work = format!("a full snapshot of {:.0} MB", median(sent));
    rows.extend(Noticed::rows(&rounds, &work, rate));
    system.stop().await?;
    Ok(Section {
        title: "Snapshots".to_owned(),
        note: NOTE.to_owned(),
        rows,
        plot: None,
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
    // The first one opens the repository.
    take(system, &[]).await?;
    for _ in 0..options.rounds {
        let taken = take(system, &[]).await?;
        say(format!(
            "  {:.2} s, {:.1} MB",
            taken.seconds,
            megabytes(taken.sent_bytes)
        ));
        all.push(taken);
    }
    let middle = |pick: fn(&Taken) -> f64| median(all.iter().map(pick).collect());
    let each = middle(|taken| taken.sent_bytes as f64) / f64::from(PARTITIONS) / 1e3;
    let measure = format!("{PARTITIONS} partitions of {each:.0} KB, S3 on this machine");
    Ok(vec![row(
        measure,
        "s",
        middle(|taken| taken.seconds),
        Target::AtMost(0.8),
    )])
}

/// Changes some keys of each namespace, again and again, and sees what the next snapshot sends.
async fn after_changes(system: &System, namespaces: &[Namespace], count: u64) -> anyhow::Result<[Row; 3]> {
    let mut percent = Vec::new();
    for _ in 0..CHANGES {
        write_keys(system, namespaces, keys(count, CHANGED)).await?;
        let next = take(system, &[]).await?;
        percent.push(next.sent_bytes as f64 / (next.sent_bytes + next.reused_bytes) as f64 * 100.0);
    }
    say(format!("  sent {percent:.1?} %"));
    let mean = percent.iter().sum::<f64>() / CHANGES as f64;
    Ok([
        row(
            "after 1 % of the keys changed, sent of all bytes",
            "%",
            percent[0],
            Target::AtMost(15.0),
        ),
        row(
            format!("the same {CHANGES} times, on average"),
            "%",
            mean,
            Target::AtMost(15.0),
        ),
        row("and at most", "%", largest(&percent), Target::None),
    ])
}

/// Restores the latest set, and copies what came of it.
async fn restore(options: &Options, system: &System, repository: &Path) -> anyhow::Result<Row> {
    let (restored, copies) = (folder(system, "restored"), folder(system, "copies"));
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
        let done = command.await.context("run holdfast restore")?;
        let seconds = started.elapsed().as_secs_f64();
        let said = String::from_utf8_lossy(&done.stderr);
        ensure!(done.status.success(), "holdfast restore said: {said}");
        let copied = copy(&restored, &copies).await?;
        say(format!(
            "  restored {:.0} MB in {seconds:.2} s, copied in {:.2} s",
            megabytes(copied.bytes),
            copied.seconds
        ));
        speeds.push(copied.seconds / seconds * 100.0);
        std::fs::remove_dir_all(&restored).context("remove what was restored")?;
    }
    let measure = format!("restore of {} keys, of the speed of copying", options.keys);
    Ok(medians(&measure, "%", &speeds, &[], Target::AtLeast(60.0)))
}
