//! Nodes whose permits are held at some number: what more of them bring where each request takes its time, and where
//! the disk does.

use std::time::Duration;

use anyhow::Context;
use client::{PartitionId, v1};

use super::copy::{copy, warm};
use super::{Taken, client_of, folder, keep_in, megabytes, memory, one_each, row, take, unschedule};
use crate::bucket::Bucket;
use crate::load::VALUE_BYTES;
use crate::measure::{Keys, each, median, write_keys};
use crate::plot::{Line, Plot, Scale};
use crate::report::{Row, Section, Target, medians};
use crate::system::{NODES, Setup, System};
use crate::{Options, say};

const PERMITS: [usize; 5] = [1, 2, 4, 8, 16];
/// Copying is held against snapshots with at least as many permits as it has threads.
const AS_COPYING: usize = 4;
/// What each request to the repository takes longer.
const DELAY: Duration = Duration::from_millis(20);
const SMALL_PARTITIONS: u32 = 256;
/// Of the job on three nodes.
const DAILY_PARTITIONS: u32 = 64;
/// Of a small partition: about 50 KB.
pub(super) const SMALL: Keys = Keys {
    count: 70,
    every: 1,
    value_bytes: VALUE_BYTES,
};
pub(super) const LARGE_PARTITIONS: usize = 16;
/// Bytes of a value in large partitions. Files are what counts there.
const LARGE_VALUE_BYTES: usize = 64 * 1024;
const LARGE_MB: u64 = 64;
/// Two more, for `memory`.
pub(super) const MEMORY_MB: [u64; 2] = [16, 512];

/// Jobs with one number of permits, one for each round.
struct Point {
    permits: usize,
    jobs: Vec<Taken>,
}

/// 256 small partitions, far from their repository.
pub async fn small(options: &Options) -> anyhow::Result<Section> {
    say(format!(
        "snapshots: {SMALL_PARTITIONS} small partitions, {DELAY:?} for each request"
    ));
    let mut system = System::found(options, &Setup::of(1, SMALL_PARTITIONS)).await?;
    unschedule(&system).await?;
    let namespaces = one_each(&system).await?;
    write_keys(&system, &namespaces, SMALL).await?;
    let bucket = Bucket::start(options, DELAY).await?;
    let mut points = Vec::new();
    for permits in PERMITS {
        let mut setup = held_at(SMALL_PARTITIONS, permits);
        bucket.give(&mut setup, &format!("permits-{permits}"))?;
        system.restart(options, &setup).await?;
        // The first one opens the repository.
        take(&system, &[PartitionId::META]).await?;
        points.push(Point::of(options, &system, permits, &[]).await?);
    }
    system.stop().await?;
    let note = format!(
        "One node with {SMALL_PARTITIONS} partitions of about 50 KB, and an S3 server on this machine; each request to that waits {} ms. \
         Then three nodes with {DAILY_PARTITIONS} such partitions: with 16 permits each, and with all permits set to 1, that of the cluster too. \
         A job about the whole cluster takes the meta partition as well, and ends with a set: two more requests, one after the other. \
         One that names its partitions makes no set.",
        DELAY.as_millis()
    );
    let mut section = section(
        "Small partitions, a far repository",
        "benchmarks.far.svg",
        note,
        &points,
    );
    section.rows.push(faster(&points, ""));
    section.rows.extend(against_serial(options, &bucket).await?);
    Ok(section)
}

/// Three nodes, side by side and one partition after the other.
async fn against_serial(options: &Options, bucket: &Bucket) -> anyhow::Result<Vec<Row>> {
    let mut system = System::found(options, &Setup::of(NODES, DAILY_PARTITIONS)).await?;
    unschedule(&system).await?;
    let namespaces = one_each(&system).await?;
    write_keys(&system, &namespaces, SMALL).await?;
    let all: Vec<PartitionId> = namespaces.iter().map(|namespace| namespace.partition).collect();
    let (mut whole, mut named) = (Vec::new(), Vec::new());
    // 0: no bound.
    for (permits, at_once) in [(1, 1), (16, 0)] {
        let mut setup = Setup {
            nodes: NODES,
            ..held_at(DAILY_PARTITIONS, permits)
        };
        bucket.give(&mut setup, &format!("three-{permits}"))?;
        system.restart(options, &setup).await?;
        client_of(&system)?
            .set_snapshot_limits(v1::SnapshotLimits { at_once })
            .await?;
        take(&system, &[]).await?;
        whole.push(Point::of(options, &system, permits, &[]).await?);
        named.push(Point::of(options, &system, permits, &all).await?);
    }
    system.stop().await?;
    let mut rows = Vec::new();
    for (remark, points) in [(", three nodes", whole), (", three nodes, no set", named)] {
        rows.extend(points.iter().map(|point| point.row(remark)));
        rows.push(faster(&points, remark));
    }
    Ok(rows)
}

fn faster(points: &[Point], remark: &str) -> Row {
    let times = points[0].seconds() / points[points.len() - 1].seconds();
    row(
        format!("16 permits, times faster than 1{remark}"),
        "",
        times,
        Target::AtLeast(12.0),
    )
}

/// 16 partitions of 64 MB, and a folder of the same disk.
pub async fn large(options: &Options) -> anyhow::Result<Section> {
    say(format!(
        "snapshots: {LARGE_PARTITIONS} partitions of {LARGE_MB} MB"
    ));
    let partitions = (LARGE_PARTITIONS + MEMORY_MB.len()) as u32;
    let mut system = System::found(options, &Setup::of(1, partitions)).await?;
    unschedule(&system).await?;
    let namespaces = one_each(&system).await?;
    let (large, others) = namespaces.split_at(LARGE_PARTITIONS);
    write_keys(&system, large, of_size(LARGE_MB)).await?;
    for (namespace, size_mb) in others.iter().zip(MEMORY_MB) {
        write_keys(&system, std::slice::from_ref(namespace), of_size(size_mb)).await?;
    }
    let large: Vec<PartitionId> = large.iter().map(|namespace| namespace.partition).collect();
    let copies = folder(&system, "copies");
    let repository = folder(&system, "repository");
    let (mut points, mut of_copying) = (Vec::new(), Vec::new());
    for permits in PERMITS {
        let mut setup = held_at(partitions, permits);
        keep_in(&mut setup, &repository);
        let mut jobs = Vec::new();
        for _ in 0..options.rounds {
            // So no file's hash is known.
            system.restart(options, &setup).await?;
            warm(&system.folder.join("node-1/data/partitions"))?;
            let taken = take(&system, &large).await?;
            if permits >= AS_COPYING {
                let copied = copy(&repository, &copies).await?;
                say(format!(
                    "    {:.2} s; copied in {:.2} s",
                    taken.seconds, copied.seconds
                ));
                of_copying.push(taken.sent_bytes as f64 / taken.seconds / copied.rate() * 100.0);
            }
            std::fs::remove_dir_all(&repository).context("remove snapshots")?;
            jobs.push(taken);
        }
        points.push(Point::told(permits, jobs));
    }
    let note = format!(
        "One node with {LARGE_PARTITIONS} partitions of {LARGE_MB} MB, and a folder of the same disk. Copies are made by four threads, and synced. \
         Both find the files in memory."
    );
    let mut section = section(
        "Large partitions, a folder",
        "benchmarks.large.svg",
        note,
        &points,
    );
    let measure = format!("{AS_COPYING} and more permits, of the speed of copying");
    section
        .rows
        .push(medians(&measure, "%", &of_copying, &[], Target::AtLeast(70.0)));
    section.rows.extend(memory::run(options, system).await?);
    Ok(section)
}

/// One node that has just so many permits of each kind, whatever else goes on.
pub(super) fn held_at(partitions: u32, permits: usize) -> Setup {
    let mut setup = Setup::of(1, partitions);
    let keys = ["exports_max", "exports_min", "uploads_max", "uploads_min"];
    setup.settings = keys.map(|key| format!("snapshots.{key}={permits}")).into();
    setup
}

/// Keys whose partition has so many MB of files: each value is there twice.
pub(super) fn of_size(size_mb: u64) -> Keys {
    Keys {
        count: size_mb * 1_000_000 / 2 / LARGE_VALUE_BYTES as u64,
        every: 1,
        value_bytes: LARGE_VALUE_BYTES,
    }
}

impl Point {
    async fn of(
        options: &Options,
        system: &System,
        permits: usize,
        partitions: &[PartitionId],
    ) -> anyhow::Result<Point> {
        let mut jobs = Vec::new();
        for _ in 0..options.rounds {
            jobs.push(take(system, partitions).await?);
        }
        Ok(Point::told(permits, jobs))
    }

    fn told(permits: usize, jobs: Vec<Taken>) -> Point {
        say(format!(
            "  permits {permits}: {:.2?} s",
            each(&jobs, |job| job.seconds)
        ));
        Point { permits, jobs }
    }

    fn row(&self, remark: &str) -> Row {
        let sent = median(each(&self.jobs, |job| megabytes(job.sent_bytes)));
        let measure = format!("permits {}, {sent:.0} MB sent{remark}", self.permits);
        medians(
            &measure,
            "s",
            &each(&self.jobs, |job| job.seconds),
            &[],
            Target::None,
        )
    }

    fn seconds(&self) -> f64 {
        median(each(&self.jobs, |job| job.seconds))
    }
}

/// Time and bytes against permits.
fn section(title: &str, file: &'static str, note: String, points: &[Point]) -> Section {
    let line = Line {
        name: "a full snapshot".to_owned(),
        points: points
            .iter()
            .map(|point| (point.permits as f64, point.seconds()))
            .collect(),
    };
    Section {
        title: title.to_owned(),
        note,
        rows: points.iter().map(|point| point.row("")).collect(),
        plot: Some(Plot {
            file,
            title: title.to_owned(),
            across: "export and upload permits",
            scale: Scale::Doubling,
            up: "seconds",
            lines: vec![line],
        }),
    }
}
