//! Simulated clocks: a node's monotonic time, and a wall clock that may be off by any amount.
//!
//! Monotonic time is the turmoil host's runtime time. [`ClockSkew`] can make it run faster than on other
//! nodes, which affects timers too.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use env::Clock;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The wall-clock time at the start of a run: 2026-01-01.
pub(crate) const EPOCH_MS: i64 = 1_767_225_600_000;

/// How a node's clocks deviate from true time. It persists across restarts of the node.
#[derive(Debug, Default)]
pub struct ClockSkew {
    /// Added to the wall clock, in milliseconds.
    pub wall_offset_ms: AtomicI64,
    extra_permille: AtomicU64,
    jump_ms: AtomicU64,
    changed: Notify,
}

impl ClockSkew {
    /// Makes the node's time run faster by this many thousandths.
    pub fn set_speedup(&self, permille: u64) {
        self.extra_permille.store(permille, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Advances the node's time by this many milliseconds when it next runs.
    pub fn jump(&self, ms: u64) {
        self.jump_ms.fetch_add(ms, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Applies the speed-up and jumps to the node's runtime. Spawned at each boot.
    pub async fn drive(self: Arc<Self>) {
        let mut owed = 0;
        loop {
            match self.extra_permille.load(Ordering::Relaxed) {
                0 => self.changed.notified().await,
                _ => tokio::time::sleep(Duration::from_millis(1)).await,
            }
            owed += self.extra_permille.load(Ordering::Relaxed);
            let extra_ms = owed / 1000 + self.jump_ms.swap(0, Ordering::Relaxed);
            owed %= 1000;
            if extra_ms > 0 {
                tokio::time::advance(Duration::from_millis(extra_ms)).await;
            }
        }
    }
}

/// The clocks of one boot of a node.
pub struct SimClock {
    started: Instant,
    skew: Arc<ClockSkew>,
}

impl SimClock {
    /// Starts the clock. Must be called inside the node's runtime.
    pub fn new(skew: Arc<ClockSkew>) -> SimClock {
        SimClock {
            started: Instant::now(),
            skew,
        }
    }
}

impl Clock for SimClock {
    fn now(&self) -> Duration {
        // Outside the runtime, between two steps, the node's time is not available.
        match tokio::runtime::Handle::try_current() {
            Ok(_) => self.started.elapsed(),
            Err(_) => Duration::ZERO,
        }
    }

    fn wall_ms(&self) -> u64 {
        let elapsed = turmoil::sim_elapsed().unwrap_or_default().as_millis() as i64;
        (EPOCH_MS + elapsed + self.skew.wall_offset_ms.load(Ordering::Relaxed)).max(0) as u64
    }
}

/// The simulation's true time, unaffected by any node's skew. Clients use it to timestamp histories.
///
/// Each reading is strictly later than the previous one. Everything runs on one thread, so the timestamps
/// reflect the actual order of events.
#[derive(Debug, Default)]
pub struct TrueClock {
    /// The start of the run, or `None` to use turmoil's time.
    started: Option<Instant>,
    last_ns: AtomicU64,
}

impl TrueClock {
    /// Creates the clock for a run that uses a single runtime and started at the given instant.
    pub fn since(started: Instant) -> TrueClock {
        TrueClock {
            started: Some(started),
            last_ns: AtomicU64::new(0),
        }
    }
}

impl Clock for TrueClock {
    fn now(&self) -> Duration {
        let elapsed = match self.started {
            Some(started) => started.elapsed(),
            None => turmoil::sim_elapsed().unwrap_or_default(),
        };
        let now_ns = (elapsed.as_nanos() as u64).max(self.last_ns.load(Ordering::Relaxed) + 1);
        self.last_ns.store(now_ns, Ordering::Relaxed);
        Duration::from_nanos(now_ns)
    }

    fn wall_ms(&self) -> u64 {
        EPOCH_MS as u64 + self.now_ms()
    }
}
