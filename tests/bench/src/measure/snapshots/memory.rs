//! A node's memory use during a snapshot, by partition size.

use std::time::Duration;

use holdfast_client::PartitionId;

use super::permits::{self, LARGE_PARTITIONS, MEMORY_MB};
use super::{megabytes, row, scratch_dir, take_snapshot, use_local_repository};
use crate::measure::median;
use crate::process;
use crate::report::Row;
use crate::system::System;
use crate::{Options, progress};

/// Number of file parts in memory at a time. Even the small partition has more parts than this.
const PERMITS: usize = 1;
/// Delay after a restart, until temporary startup allocations are released.
const SETTLE: Duration = Duration::from_secs(1);

/// Measures memory use and then stops the cluster, whose last partitions must have the sizes in `MEMORY_MB`.
pub(super) async fn run(options: &Options, mut system: System) -> anyhow::Result<Vec<Row>> {
    progress("snapshots: memory");
    let mut peaks = MEMORY_MB.map(|_| Vec::new());
    for _ in 0..options.rounds {
        for (number, peaks) in peaks.iter_mut().enumerate() {
            peaks.push(peak(options, &mut system, number).await?);
        }
        progress(format!("  {peaks:.1?} MB above the baseline"));
    }
    system.stop().await?;
    let [small, large] = peaks.map(median);
    let label = |size_mb: u64| format!("memory for a snapshot of {size_mb} MB, {PERMITS} permit");
    let further = (MEMORY_MB[1] - MEMORY_MB[0]) as f64;
    let grown = (large - small) / further * 100.0;
    Ok(vec![
        row(label(MEMORY_MB[0]), "MB", small),
        row(label(MEMORY_MB[1]), "MB", large),
        row(
            format!("extra memory relative to the {further} MB size difference"),
            "%",
            grown,
        ),
    ])
}

/// Peak increase in resident memory, in MB, while a freshly started node snapshots one partition.
async fn peak(options: &Options, system: &mut System, number: usize) -> anyhow::Result<f64> {
    let partitions = LARGE_PARTITIONS + MEMORY_MB.len();
    let partition = PartitionId((LARGE_PARTITIONS + 1 + number) as u32);
    let repository = scratch_dir(system, "memory");
    let mut setup = permits::fixed_permits(partitions as u32, PERMITS);
    use_local_repository(&mut setup, &repository);
    system.restart(options, &setup).await?;
    // The first snapshot opens the repository and is not measured.
    take_snapshot(system, &[PartitionId::META]).await?;
    tokio::time::sleep(SETTLE).await;
    let node = system.pids[0];
    process::reset_peak(node)?;
    let before = process::resident_bytes(node)?;
    take_snapshot(system, &[partition]).await?;
    let peak = process::peak_bytes(node)?;
    std::fs::remove_dir_all(&repository)?;
    Ok(megabytes(peak.saturating_sub(before)))
}
