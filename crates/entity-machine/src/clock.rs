//! An application's clock, on which its timers, sleeps and waits are due.
//!
//! The partition clock stops while the partition has no quorum, so that no lease expires in an outage. A timer must not wait
//! for that time again. The application's clock is therefore the partition clock plus an offset, and each command first raises
//! the offset if the clock has fallen behind the cluster's time.
//!
//! Invariants:
//! - The clock never goes back.
//! - It catches up only to [`LAG_MS`] behind the cluster's time. A timer that was set while it lagged less is then not early.

use machine::record::{Space, ownership};
use machine::view::{View, ViewError};

use crate::{Usage, read};

/// How far the clock may lag. A smaller difference is jitter between two leaders.
const LAG_MS: i64 = 1000;
/// The lead over the cluster's time at which that must have stepped back, so that its origin no longer applies.
const STEP_BACK_MS: i64 = 60_000;

impl Usage {
    /// The application's clock at a reading of the partition clock.
    pub(crate) fn clock_ms(&self, partition_ms: u64) -> u64 {
        partition_ms.saturating_add(self.clock_offset_ms)
    }

    /// Adds the time that the partition clock has missed.
    pub(crate) fn catch_up(&mut self, partition_ms: u64, wall_ms: u64) {
        let origin_ms = (wall_ms as i64).saturating_sub_unsigned(self.clock_ms(partition_ms));
        let lag_ms = origin_ms.saturating_sub(*self.clock_origin_ms.get_or_insert(origin_ms));
        if lag_ms > LAG_MS {
            self.clock_offset_ms = self.clock_offset_ms.saturating_add(lag_ms.abs_diff(LAG_MS));
        } else if lag_ms < -STEP_BACK_MS {
            self.clock_origin_ms = Some(origin_ms);
        }
    }
}

/// Reads the application's clock at the last applied entry.
pub(crate) fn applied_ms(view: &dyn View, space: Space) -> Result<u64, ViewError> {
    Ok(read::usage(view, space)?.clock_ms(ownership::clock_ms(view, space.slot, 0)?))
}
