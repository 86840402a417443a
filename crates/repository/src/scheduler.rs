//! Admission control for one node's snapshot work, so that it does not slow down client requests.
//!
//! There are two semaphores (see `permit`): `export` for reading and hashing checkpoints, which uses disk and
//! CPU, and `upload` for transfers, which use the network. Their limits follow foreground latency (see
//! `aimd`). Even one hashing thread delays writes, so while clients are writing, CPU- and disk-heavy work
//! also runs on a duty cycle (see `duty_cycle`).
//!
//! Never hold a permit of one kind while waiting for the other kind.
//!
//! A third semaphore, `backup`, follows the limit of `export`. It is separate because its permits are held
//! while a user's hook runs, which must not delay snapshots. Its holders may wait for `upload`.

use parking_lot::Mutex;

use crate::aimd::{AimdLimiter, LoadSample};
use crate::config::Config;
use crate::duty_cycle::DutyCycle;
use crate::permit::Permits;

/// Client writes per sample at which the duty cycle is enabled. Below this rate, no client is waiting on
/// back-to-back writes.
const THROTTLE_MIN_WRITES: u64 = 10;

/// A node's snapshot permits and duty cycle, shared by all partitions.
pub struct Scheduler {
    /// One permit per partition whose checkpoint is being read.
    pub export: Permits,
    /// One permit per file or part being transferred.
    pub upload: Permits,
    /// One permit per part of a service's backup that is being dumped or downloaded.
    pub backup: Permits,
    /// Throttles CPU- and disk-heavy work.
    pub duty_cycle: DutyCycle,
    min_free_bytes: u64,
    limiters: Mutex<(AimdLimiter, AimdLimiter)>,
}

impl Scheduler {
    /// Starts with the minimum number of permits. See [`Scheduler::min_free_bytes`] for the disk threshold.
    pub fn new(config: &Config, min_free_bytes: u64) -> Scheduler {
        Scheduler {
            export: Permits::new(config.export.min),
            upload: Permits::new(config.upload.min),
            backup: Permits::new(config.export.min),
            duty_cycle: DutyCycle::default(),
            min_free_bytes,
            // Uploads need no disk threshold, because the caller aborts the attempt when space runs low.
            limiters: Mutex::new((
                AimdLimiter::new(config.export, min_free_bytes),
                AimdLimiter::new(config.upload, 0),
            )),
        }
    }

    /// Free space on the data disk below which snapshots are not started and running ones are aborted. A
    /// checkpoint pins files that would otherwise be deleted.
    pub fn min_free_bytes(&self) -> u64 {
        self.min_free_bytes
    }

    /// Adjusts the limits to a load sample. Call this about once per second.
    pub fn observe(&self, load: &LoadSample) {
        let (export, upload) = {
            let mut limiters = self.limiters.lock();
            // An overloaded repository is no reason to read checkpoints more slowly.
            let export_load = LoadSample {
                overloaded: false,
                ..*load
            };
            (limiters.0.observe(&export_load), limiters.1.observe(load))
        };
        self.duty_cycle.set_throttled(load.writes >= THROTTLE_MIN_WRITES);
        self.export.resize(export);
        self.upload.resize(upload);
        // Backups use no space on the data disk, so they continue when that is low.
        self.backup.resize(export.max(1));
    }

    /// Whether any permit is in use. This is the value for [`LoadSample::busy`].
    pub fn is_busy(&self) -> bool {
        self.export.stats().in_use + self.upload.stats().in_use > 0
    }
}
