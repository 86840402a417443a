//! Snapshot time at fixed concurrency limits (permits), with a high-latency repository and with a disk-bound
//! one.

use anyhow::Context;
use holdfast_client::{PartitionId, v1};

use super::copy::{copy, warm};
use super::{
    SnapshotResult, client_of, memory, namespace_per_partition, row, scratch_dir, take_snapshot, unschedule,
    use_local_repository,
};
use crate::distant_bucket::{DELAY, DistantBucket};
use crate::load::VALUE_BYTES;
use crate::measure::{Keys, each, median, write_keys};
use crate::report::{Row, Section, medians};
use crate::system::{NODES, Setup, System};
use crate::{Options, progress};

const PERMITS: [usize; 5] = [1, 2, 4, 8, 16];
/// Only snapshots with at least as many permits as the plain copy has threads are compared with it.
const MIN_PERMITS_FOR_COPY: usize = 4;
const SMALL_PARTITIONS: u32 = 256;
/// Number of partitions in the three-node measurement.
const THREE_NODE_PARTITIONS: u32 = 64;
/// Contents of a small partition: about 50 KB.
const SMALL: Keys = Keys {
    count: 70,
    every: 1,
    value_bytes: VALUE_BYTES,
};
pub(super) const LARGE_PARTITIONS: usize = 16;
/// Value size in large partitions, where only the total file size matters.
const LARGE_VALUE_BYTES: usize = 64 * 1024;
const LARGE_MB: u64 = 64;
/// Sizes of two additional partitions for the `memory` benchmark.
pub(super) const MEMORY_MB: [u64; 2] = [16, 512];

/// The jobs at one number of permits, one per round.
struct Point {
    permits: usize,
    jobs: Vec<SnapshotResult>,
}

/// Measures 256 small partitions with a high-latency repository.
pub async fn small(options: &Options) -> anyhow::Result<Section> {
    progress(format!(
        "snapshots: {SMALL_PARTITIONS} small partitions, {DELAY:?} per request"
    ));
    let mut system = System::start_holdfast(options, &Setup::new(1, SMALL_PARTITIONS)).await?;
    unschedule(&system).await?;
    let namespaces = namespace_per_partition(&system).await?;
    write_keys(&system, &namespaces, SMALL).await?;
    let bucket = DistantBucket::start().await?;
    let mut points = Vec::new();
    for permits in PERMITS {
        let mut setup = fixed_permits(SMALL_PARTITIONS, permits);
        bucket.configure(&mut setup, &format!("permits-{permits}"));
        system.restart(options, &setup).await?;
        // The first snapshot opens the repository and is not measured.
        take_snapshot(&system, &[PartitionId::META]).await?;
        points.push(Point::measure(options, &system, permits, &[]).await?);
    }
    system.stop().await?;
    let note = format!(
        "One node with {SMALL_PARTITIONS} partitions of about 50 KB, and a mock of S3 in memory that delays each \
         request by {} ms. Permits limit a node's concurrent exports and uploads. The three-node rows use \
         {THREE_NODE_PARTITIONS} such partitions and compare 16 permits per node with all limits set to 1, \
         including the cluster-wide one. A cluster-wide job also snapshots the meta partition and publishes \
         a snapshot set, which takes two more sequential requests. A job that lists its partitions \
         publishes no set. Command: `make bench ONLY=snapshots-far`.",
        DELAY.as_millis()
    );
    let mut section = section(
        "Snapshots of small partitions to a high-latency repository",
        note,
        ", one node",
        &points,
    );
    section.rows.push(speedup_row(&points, ", one node"));
    section.rows.extend(against_serial(options, &bucket).await?);
    Ok(section)
}

/// Compares parallel and serial snapshots on three nodes.
async fn against_serial(options: &Options, bucket: &DistantBucket) -> anyhow::Result<Vec<Row>> {
    let mut system = System::start_holdfast(options, &Setup::new(NODES, THREE_NODE_PARTITIONS)).await?;
    unschedule(&system).await?;
    let namespaces = namespace_per_partition(&system).await?;
    write_keys(&system, &namespaces, SMALL).await?;
    let all: Vec<PartitionId> = namespaces.iter().map(|namespace| namespace.partition).collect();
    let mut cluster_wide = Vec::new();
    let mut named = Vec::new();
    // A cluster-wide limit of 0 means unlimited.
    for (permits, at_once) in [(1, 1), (16, 0)] {
        let mut setup = Setup {
            nodes: NODES,
            ..fixed_permits(THREE_NODE_PARTITIONS, permits)
        };
        bucket.configure(&mut setup, &format!("three-{permits}"));
        system.restart(options, &setup).await?;
        client_of(&system)?
            .set_snapshot_limits(v1::SnapshotLimits { at_once })
            .await?;
        take_snapshot(&system, &[]).await?;
        cluster_wide.push(Point::measure(options, &system, permits, &[]).await?);
        named.push(Point::measure(options, &system, permits, &all).await?);
    }
    system.stop().await?;
    let mut rows = Vec::new();
    for (remark, points) in [(", three nodes", cluster_wide), (", three nodes, no set", named)] {
        rows.extend(points.iter().map(|point| point.row(remark)));
        rows.push(speedup_row(&points, remark));
    }
    Ok(rows)
}

fn speedup_row(points: &[Point], remark: &str) -> Row {
    let times = points[0].seconds() / points[points.len() - 1].seconds();
    row(format!("speedup of 16 permits{remark}"), "", times)
}

/// Measures 16 partitions of 64 MB with a repository directory on the same disk.
pub async fn large(options: &Options) -> anyhow::Result<Section> {
    progress(format!(
        "snapshots: {LARGE_PARTITIONS} partitions of {LARGE_MB} MB"
    ));
    let partitions = (LARGE_PARTITIONS + MEMORY_MB.len()) as u32;
    let mut system = System::start_holdfast(options, &Setup::new(1, partitions)).await?;
    unschedule(&system).await?;
    let namespaces = namespace_per_partition(&system).await?;
    let (large, others) = namespaces.split_at(LARGE_PARTITIONS);
    write_keys(&system, large, of_size(LARGE_MB)).await?;
    for (namespace, size_mb) in others.iter().zip(MEMORY_MB) {
        write_keys(&system, std::slice::from_ref(namespace), of_size(size_mb)).await?;
    }
    let large: Vec<PartitionId> = large.iter().map(|namespace| namespace.partition).collect();
    let copies = scratch_dir(&system, "copies");
    let repository = scratch_dir(&system, "repository");
    let mut points = Vec::new();
    let mut relative_speeds = Vec::new();
    for permits in PERMITS {
        let mut setup = fixed_permits(partitions, permits);
        use_local_repository(&mut setup, &repository);
        let mut jobs = Vec::new();
        for _ in 0..options.rounds {
            // Restart to clear the cached file hashes.
            system.restart(options, &setup).await?;
            warm(&system.dir.join("node-1/data/partitions"))?;
            let job = take_snapshot(&system, &large).await?;
            if permits >= MIN_PERMITS_FOR_COPY {
                let copied = copy(&repository, &copies).await?;
                progress(format!(
                    "    {:.2} s; copied in {:.2} s",
                    job.seconds, copied.seconds
                ));
                relative_speeds.push(job.sent_bytes as f64 / job.seconds / copied.rate() * 100.0);
            }
            std::fs::remove_dir_all(&repository).context("remove snapshots")?;
            jobs.push(job);
        }
        points.push(Point::from_jobs(permits, jobs));
    }
    let note = format!(
        "One node with {LARGE_PARTITIONS} partitions of {LARGE_MB} MB, and a repository directory on the \
         same disk. The plain copy uses four threads and syncs its files, and is compared with {MIN_PERMITS_FOR_COPY} or more \
         permits. Both read from the page cache. \
         Command: `make bench ONLY=snapshots-large`."
    );
    let mut section = section(
        "Snapshots of large partitions to a local directory",
        note,
        ", large partitions",
        &points,
    );
    section.rows.push(medians(
        "large partitions, speed relative to a copy",
        "%",
        &relative_speeds,
        &[],
    ));
    section.rows.extend(memory::run(options, system).await?);
    Ok(section)
}

/// A single node whose export and upload permits are fixed regardless of load.
pub(super) fn fixed_permits(partitions: u32, permits: usize) -> Setup {
    let mut setup = Setup::new(1, partitions);
    let keys = ["exports_max", "exports_min", "uploads_max", "uploads_min"];
    setup.settings = keys.map(|key| format!("snapshots.{key}={permits}")).into();
    setup
}

/// Keys that give a partition `size_mb` of files. Values of this size are stored once.
pub(super) fn of_size(size_mb: u64) -> Keys {
    Keys {
        count: size_mb * 1_000_000 / LARGE_VALUE_BYTES as u64,
        every: 1,
        value_bytes: LARGE_VALUE_BYTES,
    }
}

impl Point {
    async fn measure(
        options: &Options,
        system: &System,
        permits: usize,
        partitions: &[PartitionId],
    ) -> anyhow::Result<Point> {
        let mut jobs = Vec::new();
        for _ in 0..options.rounds {
            jobs.push(take_snapshot(system, partitions).await?);
        }
        Ok(Point::from_jobs(permits, jobs))
    }

    fn from_jobs(permits: usize, jobs: Vec<SnapshotResult>) -> Point {
        progress(format!(
            "  permits {permits}: {:.2?} s",
            each(&jobs, |job| job.seconds)
        ));
        Point { permits, jobs }
    }

    fn row(&self, remark: &str) -> Row {
        let measure = format!("permits {}{remark}", self.permits);
        medians(&measure, "s", &each(&self.jobs, |job| job.seconds), &[])
    }

    fn seconds(&self) -> f64 {
        median(each(&self.jobs, |job| job.seconds))
    }
}

/// Builds the table of snapshot time by number of permits.
fn section(title: &str, note: String, remark: &str, points: &[Point]) -> Section {
    Section {
        title: title.to_owned(),
        note,
        rows: points.iter().map(|point| point.row(remark)).collect(),
    }
}
