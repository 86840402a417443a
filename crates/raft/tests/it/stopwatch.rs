//! A stopwatch for assertions on elapsed time, which must not fail because the test process was paused.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

const TICK_INTERVAL: Duration = Duration::from_millis(10);
/// The longest gap between two ticks that counts as running time. Any excess is a pause.
const MAX_TICK_GAP: Duration = Duration::from_millis(250);

/// Measures the time during which the runtime was running. Waiting for a timer or a peer counts.
pub struct Stopwatch {
    started: Instant,
    ticks: Arc<Mutex<Ticks>>,
}

struct Ticks {
    last: Instant,
    running: Duration,
}

impl Ticks {
    /// Accounts for the time up to `now`, and returns the total running time.
    fn advance(&mut self, now: Instant) -> Duration {
        self.running += (now - self.last).min(MAX_TICK_GAP);
        self.last = now;
        self.running
    }
}

impl Stopwatch {
    pub fn start() -> Stopwatch {
        let started = Instant::now();
        let ticks = Arc::new(Mutex::new(Ticks {
            last: started,
            running: Duration::ZERO,
        }));
        let weak = Arc::downgrade(&ticks);
        tokio::spawn(async move {
            let mut ticker = interval(TICK_INTERVAL);
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                ticker.tick().await;
                let Some(ticks) = weak.upgrade() else { return };
                ticks.lock().advance(Instant::now());
            }
        });
        Stopwatch { started, ticks }
    }

    /// The time since the start, excluding pauses.
    pub fn elapsed(&self) -> Duration {
        self.ticks.lock().advance(Instant::now())
    }

    /// The total length of the pauses since the start.
    pub fn paused(&self) -> Duration {
        let now = Instant::now();
        now - self.started - self.ticks.lock().advance(now)
    }
}
