//! The time by which credentials are issued and deleted.
//!
//! A controller that has just started, or is cut off, has only its own clock, which may be wrong by years. Refusing a
//! request by that clock ends with its correction, but a replaced certificate or a deleted token would stay. Such steps
//! therefore depend on whether the time is *confirmed*.

use node::Core;

/// The longest that the clock of a cluster's only controller must run without a jump to count as confirmed.
const MAX_SETTLE_MS: u64 = 3_600_000;
/// With short-lived certificates, that wait is their lifetime divided by this, so that it delays no renewal for long.
const SETTLES_PER_LIFETIME: u64 = 30;

/// The current time, and whether to rely on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Milliseconds since the Unix epoch.
    pub ms: u64,
    /// Whether the clocks of a majority of the controllers agree on it.
    pub is_confirmed: bool,
}

impl Now {
    /// The cluster's time, as a running controller knows it.
    pub fn of(core: &Core) -> Now {
        let time = core.raft().clock().witnessed();
        let lifetime_ms = core.tls().config().lifetime().as_millis() as u64;
        let is_confirmed = match core.map().members().count() {
            0 => false,
            1 => time.steady_ms >= MAX_SETTLE_MS.min(lifetime_ms / SETTLES_PER_LIFETIME),
            members => 2 * time.agreeing > members,
        };
        Now {
            ms: time.time_ms,
            is_confirmed,
        }
    }

    /// The time of one clock.
    pub fn unconfirmed(ms: u64) -> Now {
        Now {
            ms,
            is_confirmed: false,
        }
    }

    /// Whether an earlier time has certainly passed.
    pub(crate) fn is_surely_after(self, time_ms: u64) -> bool {
        self.is_confirmed && time_ms < self.ms
    }
}
