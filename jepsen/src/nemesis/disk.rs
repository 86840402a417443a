//! Makes a node's disk slow, failing, corrupting or full. A failed sync or a corrupt record terminates the
//! process, which is restarted when the disk heals.

use std::time::Duration;

use anyhow::Result;
use tokio::time::Instant;

use super::{ActiveFault, Nemesis, target};
use crate::cluster::Cluster;
use crate::controller::RESERVE_BYTES;
use crate::disk::faults::{DiskFaultCounts, DiskFaults, FailingOp};
use workload::random::RandomStream;

/// The kinds of disk fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskNemesis {
    /// Syncs are delayed.
    Slow,
    /// Reads, writes or syncs fail with EIO.
    Failing,
    /// Reads return flipped bits.
    Flipping,
    /// There is no space left.
    Full,
}

impl Nemesis for DiskNemesis {
    fn name(&self) -> &'static str {
        match self {
            DiskNemesis::Slow => "slow-disk",
            DiskNemesis::Failing => "eio",
            DiskNemesis::Flipping => "flip",
            DiskNemesis::Full => "full",
        }
    }

    fn description(&self) -> &'static str {
        match self {
            DiskNemesis::Slow => "each sync on a node takes 20 to 1000 ms",
            DiskNemesis::Failing => "some or all reads, writes or syncs on a node fail with EIO",
            DiskNemesis::Flipping => "kills and restarts a node, whose reads then return flipped bits",
            DiskNemesis::Full => "a node's disk is full or nearly full",
        }
    }

    /// A node discards a replica that it finds corrupt and receives it again from its peers.
    fn loses_replicas(&self) -> bool {
        matches!(self, DiskNemesis::Flipping)
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let mut candidates = cluster.active();
        candidates.retain(|at| !cluster.controllers[*at].disk_faulty);
        let Some(victim) = target(cluster, rng, &candidates) else {
            return Ok(None);
        };
        let controller = &mut cluster.controllers[victim];
        controller.disk_faulty = true;
        if self.may_crash_process() {
            controller.crash_window.begin();
        }
        let before = controller.disk.with_faults(|faults| faults.count);
        let mut text = format!("{} of [{}]", self.name(), victim + 1);
        match self {
            DiskNemesis::Slow => {
                let each = Duration::from_millis(*rng.pick(&[20, 100, 500, 1000]));
                controller.disk.with_faults(|faults| faults.sync_delay = each);
                text += &format!(": {each:?} per sync");
            }
            DiskNemesis::Failing => {
                let fails = *rng.pick(&[
                    FailingOp::Read,
                    FailingOp::Write,
                    FailingOp::Sync,
                    FailingOp::Sync,
                ]);
                let one_in = *rng.pick(&[1, 10, 50]);
                controller
                    .disk
                    .with_faults(|faults| faults.fails = Some((fails, one_in)));
                text += &format!(": {fails:?}, one in {one_in}");
            }
            DiskNemesis::Flipping => {
                let one_in = *rng.pick(&[3, 20, 100]);
                controller.disk.with_faults(|faults| faults.flip_one_in = one_in);
                // A running process serves reads from its caches. Restart it so that it reads from disk.
                controller.kill()?;
                controller.start()?;
                text += &format!(": one read in {one_in}");
            }
            DiskNemesis::Full => {
                let spare = *rng.pick(&[0, 64 << 10, 1 << 20, 32 << 20]);
                controller.disk.fill(spare)?;
                text += &format!(": {spare} bytes left");
            }
        }
        let kind = *self;
        Ok(ActiveFault::new(rng.between(1000, 8000), text, move |cluster| {
            kind.heal(cluster, victim, before)
        }))
    }
}

impl DiskNemesis {
    /// A slow disk must not crash the process. The other faults may.
    fn may_crash_process(self) -> bool {
        !matches!(self, DiskNemesis::Slow)
    }

    fn heal(self, cluster: &mut Cluster, victim: usize, before: DiskFaultCounts) -> Result<Option<String>> {
        let controller = &mut cluster.controllers[victim];
        let free = controller.disk.free()?;
        controller.disk.remove_ballast()?;
        let after = controller.disk.with_faults(|faults: &mut DiskFaults| {
            faults.fails = None;
            faults.sync_delay = Duration::ZERO;
            faults.flip_one_in = 0;
            faults.count
        });
        controller.disk_faulty = false;
        if self.may_crash_process() {
            controller.crash_window.heal(Instant::now());
        }
        // The process may have crashed because of the fault, or be about to.
        let exit_note = match controller.reap()? {
            Some(status) => format!(", the process exited: {status}"),
            None if !controller.is_running() => ", the process had exited".into(),
            None => String::new(),
        };
        if controller.held_down == 0 && !controller.stopping {
            controller.start()?;
        }
        let effects = match self {
            DiskNemesis::Slow => after.slow - before.slow,
            DiskNemesis::Failing => after.failed - before.failed,
            DiskNemesis::Flipping => after.flipped - before.flipped,
            // The controller rejects writes at its reserve, so the disk may never return ENOSPC.
            DiskNemesis::Full if free < RESERVE_BYTES => {
                return Ok(Some(format!("{free} bytes were free{exit_note}")));
            }
            DiskNemesis::Full => 0,
        };
        Ok((effects > 0).then(|| format!("{effects} requests{exit_note}")))
    }
}
