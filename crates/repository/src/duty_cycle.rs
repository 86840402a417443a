//! Duty cycle for CPU- and disk-heavy snapshot work while clients are writing.
//!
//! A client write passes through many threads and waits for the disk, so any concurrent work delays it. A low
//! thread priority is not enough, because the preempted thread may hold a kernel or allocator lock. Work
//! therefore runs one unit at a time, and each unit is followed by a pause in which queued writes are served.
//! The budget is a fraction of time, so it needs no setting for the disk's speed.
//!
//! Never wait for the network inside a unit of work.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use env::Blocking;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

/// Length of the pause after a unit of work, as a multiple of that unit's duration.
const PAUSE_FACTOR: u32 = 7;
/// Maximum pause. A unit that took long has mostly been waiting behind client I/O.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// A node's duty cycle, shared by all partitions.
#[derive(Default)]
pub struct DutyCycle {
    throttled: AtomicBool,
    /// When the next unit may start. The running unit holds this lock.
    next: Mutex<Option<Instant>>,
}

/// Guard for a running unit of work. Dropping it starts the pause.
pub(crate) struct WorkGuard<'a> {
    next: MutexGuard<'a, Option<Instant>>,
    started: Instant,
}

impl Drop for WorkGuard<'_> {
    fn drop(&mut self) {
        *self.next = Some(Instant::now() + MAX_PAUSE.min(self.started.elapsed() * PAUSE_FACTOR));
    }
}

impl DutyCycle {
    /// Enables throttling while clients are writing, or disables it.
    pub fn set_throttled(&self, throttled: bool) {
        self.throttled.store(throttled, Ordering::Relaxed);
    }

    /// Whether throttling is enabled. Code that writes to a disk shared with clients then uses smaller
    /// chunks.
    pub fn is_throttled(&self) -> bool {
        self.throttled.load(Ordering::Relaxed)
    }

    /// Runs blocking `work` as one unit. Fails if it panics.
    pub async fn run<T: Send + 'static>(
        &self,
        blocking: Blocking,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        self.run_async(blocking.run(work)).await
    }

    /// Runs a future as one unit, for work that executes on another thread.
    pub async fn run_async<T>(&self, work: impl Future<Output = T>) -> T {
        let _guard = self.acquire().await;
        work.await
    }

    /// Waits until the next unit may start. Returns `None` immediately if throttling is disabled.
    pub(crate) async fn acquire(&self) -> Option<WorkGuard<'_>> {
        if !self.is_throttled() {
            return None;
        }
        let next = self.next.lock().await;
        if let Some(pause_end) = next.filter(|pause_end| *pause_end > Instant::now()) {
            sleep_until(pause_end).await;
        }
        let started = Instant::now();
        Some(WorkGuard { next, started })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn units_run_serially_when_throttled() {
        let duty_cycle = DutyCycle::default();
        duty_cycle.set_throttled(true);
        let busy = Arc::new(AtomicBool::new(false));
        let units = (0..64).map(|_| {
            let busy = busy.clone();
            duty_cycle.run(Blocking::Pool, move || {
                let is_exclusive = !busy.swap(true, Ordering::SeqCst);
                std::thread::yield_now();
                busy.store(false, Ordering::SeqCst);
                is_exclusive
            })
        });
        for is_exclusive in futures::future::join_all(units).await {
            assert!(is_exclusive.expect("no panic"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pause_follows_each_unit_when_throttled() {
        let short = Duration::from_millis(10);
        let long = Duration::from_secs(10);
        for (throttled, unit, pause) in [
            (true, short, short * PAUSE_FACTOR),
            (true, long, MAX_PAUSE),
            (false, short, Duration::ZERO),
        ] {
            let duty_cycle = DutyCycle::default();
            duty_cycle.set_throttled(throttled);
            duty_cycle.run_async(tokio::time::advance(unit)).await;
            let ended = Instant::now();
            assert_eq!(duty_cycle.run_async(async { ended.elapsed() }).await, pause);
        }
    }

    #[tokio::test]
    async fn units_run_concurrently_when_not_throttled() {
        let duty_cycle = DutyCycle::default();
        let both = Arc::new(std::sync::Barrier::new(2));
        let rendezvous = || {
            let both = both.clone();
            duty_cycle.run(Blocking::Pool, move || both.wait().is_leader())
        };
        let (one, other) = futures::join!(rendezvous(), rendezvous());
        assert!(one.expect("no panic") != other.expect("no panic"));
    }
}
