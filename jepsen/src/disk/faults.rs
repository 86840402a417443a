//! The faults that a disk currently injects, and counters of their effects.

use std::time::Duration;

use workload::random::RandomStream;

/// The kind of request that fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailingOp {
    /// Reads.
    Read,
    /// Writes.
    Write,
    /// Syncs of files and directories.
    Sync,
}

/// Counters of requests affected by faults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskFaultCounts {
    /// Requests that got EIO.
    pub failed: u64,
    /// Syncs that were delayed.
    pub slow: u64,
    /// Reads that returned a flipped bit.
    pub flipped: u64,
    /// Requests that failed with ENOSPC.
    pub full: u64,
}

/// Fault settings and counters of a disk.
#[derive(Debug)]
pub struct DiskFaults {
    /// The power is off, so all modifications fail.
    pub powered_off: bool,
    /// `(kind, n)`: one in `n` requests of this kind fails.
    pub fails: Option<(FailingOp, u64)>,
    /// Delay added to each sync.
    pub sync_delay: Duration,
    /// One in this many reads has a bit flipped. Zero disables flips.
    pub flip_one_in: u64,
    /// Effects so far.
    pub count: DiskFaultCounts,
    rng: RandomStream,
}

impl DiskFaults {
    /// Creates the state of a healthy disk.
    pub fn new(seed: u64, node: u64) -> DiskFaults {
        DiskFaults {
            powered_off: false,
            fails: None,
            sync_delay: Duration::ZERO,
            flip_one_in: 0,
            count: DiskFaultCounts::default(),
            rng: RandomStream::named(seed, &format!("disk {node}")),
        }
    }

    /// Decides whether a request fails, and counts it if so.
    pub fn should_fail(&mut self, kind: FailingOp) -> bool {
        let failed = match self.fails {
            Some((fails, one_in)) => fails == kind && self.rng.once_in(one_in),
            None => false,
        };
        self.count.failed += u64::from(failed);
        failed
    }

    /// Returns the delay for a sync, and counts it if it is not zero.
    pub fn next_sync_delay(&mut self) -> Duration {
        self.count.slow += u64::from(!self.sync_delay.is_zero());
        self.sync_delay
    }

    /// Flips a random bit in `bytes` at the configured rate.
    pub fn flip(&mut self, bytes: &mut [u8]) {
        if self.flip_one_in > 0 && !bytes.is_empty() && self.rng.once_in(self.flip_one_in) {
            let bit = self.rng.below(bytes.len() as u64 * 8);
            bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
            self.count.flipped += 1;
        }
    }
}
