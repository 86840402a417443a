//! Work that keeps a processor or the disk busy, one piece at a time while clients write. Their writes go through many threads,
//! and wait for the disk: each piece beside them takes some of that, also at the lowest priority, since whoever holds a lock
//! of the kernel's or the allocator's may be the one that is kept waiting. A rest follows each piece, in which what has queued up
//! behind it is served: that is the budget of snapshots, a part of the time, whatever the disk does in it.
//!
//! Must never: be held while waiting for a network.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use env::Blocking;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

/// After a piece, clients have the machine for so many times as long as it took.
const REST: u32 = 7;
/// And no longer than this: a piece that took long has mostly waited for them.
const REST_MOST: Duration = Duration::from_millis(100);

/// One a node, for all partitions.
#[derive(Default)]
pub struct Pace {
    gentle: AtomicBool,
    /// When the next piece may begin. Locked by the one that is under way.
    next: Mutex<Option<Instant>>,
}

/// A piece is under way.
pub(crate) struct Piece<'a> {
    next: MutexGuard<'a, Option<Instant>>,
    begun: Instant,
}

impl Drop for Piece<'_> {
    fn drop(&mut self) {
        *self.next = Some(Instant::now() + REST_MOST.min(self.begun.elapsed() * REST));
    }
}

impl Pace {
    /// Whether clients write.
    pub fn set_gentle(&self, gentle: bool) {
        self.gentle.store(gentle, Ordering::Relaxed);
    }

    /// The same, for who writes to a disk that they wait for.
    pub fn is_gentle(&self) -> bool {
        self.gentle.load(Ordering::Relaxed)
    }

    /// Does a piece of work that blocks, when it is its turn. The error is that it panicked.
    pub async fn run<T: Send + 'static>(
        &self,
        blocking: Blocking,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        self.during(blocking.run(work)).await
    }

    /// The same for work that runs elsewhere.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let _turn = self.turn().await;
        work.await
    }

    /// Waits until it is somebody's turn, which ends when this is dropped.
    pub(crate) async fn turn(&self) -> Option<Piece<'_>> {
        if !self.is_gentle() {
            return None;
        }
        let next = self.next.lock().await;
        if let Some(rested) = next.filter(|rested| *rested > Instant::now()) {
            sleep_until(rested).await;
        }
        let begun = Instant::now();
        Some(Piece { next, begun })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn one_at_a_time_while_clients_write() {
        let pace = Pace::default();
        pace.set_gentle(true);
        let busy = Arc::new(AtomicBool::new(false));
        let pieces = (0..64).map(|_| {
            let busy = busy.clone();
            pace.run(Blocking::Pool, move || {
                let alone = !busy.swap(true, Ordering::SeqCst);
                std::thread::yield_now();
                busy.store(false, Ordering::SeqCst);
                alone
            })
        });
        for alone in futures::future::join_all(pieces).await {
            assert!(alone.expect("no panic"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_rest_follows_each_piece_while_clients_write() {
        let (short, long) = (Duration::from_millis(10), Duration::from_secs(10));
        for (gentle, piece, rest) in [
            (true, short, short * REST),
            (true, long, REST_MOST),
            (false, short, Duration::ZERO),
        ] {
            let pace = Pace::default();
            pace.set_gentle(gentle);
            pace.during(tokio::time::advance(piece)).await;
            let ended = Instant::now();
            assert_eq!(pace.during(async { ended.elapsed() }).await, rest);
        }
    }

    #[tokio::test]
    async fn side_by_side_while_nobody_does() {
        let pace = Pace::default();
        let both = Arc::new(std::sync::Barrier::new(2));
        let meet = || {
            let both = both.clone();
            pace.run(Blocking::Pool, move || both.wait().is_leader())
        };
        let (one, other) = futures::join!(meet(), meet());
        assert!(one.expect("no panic") != other.expect("no panic"));
    }
}
