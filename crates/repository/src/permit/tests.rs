//! Tests for permit ordering, resizing, panics and cancellation.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use env::{Rng, SeededRng};
use futures::FutureExt;
use testkit::eventually;

use super::*;

fn queue_position(priority: Priority, since_ms: u64) -> QueuePosition {
    QueuePosition {
        priority,
        since_ms,
        number: 0,
    }
}

#[tokio::test(start_paused = true)]
async fn limit_holds_despite_panics_and_cancellation() {
    let rng = SeededRng::new(4);
    let permits = Permits::new(5);
    let running = Arc::new(AtomicUsize::new(0));
    let peak = Arc::new(AtomicUsize::new(0));
    let mut tasks = Vec::new();
    for n in 0..2000 {
        let priority = if n % 3 == 0 {
            Priority::Manual
        } else {
            Priority::Scheduled
        };
        let permits = permits.clone();
        let running = running.clone();
        let peak = peak.clone();
        let work_ms = rng.between(0, 20);
        let panics = rng.between(0, 4) == 0;
        tasks.push(tokio::spawn(async move {
            let _permit = permits.acquire(queue_position(priority, n)).await;
            struct Count(Arc<AtomicUsize>);
            impl Drop for Count {
                fn drop(&mut self) {
                    self.0.fetch_sub(1, Ordering::SeqCst);
                }
            }
            peak.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            let _count = Count(running);
            // Simulate `work_ms` of work on the paused clock.
            let work = std::future::pending::<()>();
            let _ended = tokio::time::timeout(Duration::from_millis(work_ms), work).await;
            assert!(!panics, "injected panic");
        }));
    }
    for (n, task) in tasks.iter().enumerate() {
        if rng.between(0, 3) == 0 {
            task.abort();
        }
        if n % 50 == 0 {
            tokio::task::yield_now().await;
            tokio::time::advance(Duration::from_millis(3)).await;
        }
    }
    for task in tasks {
        let _ended = task.await;
    }
    assert_eq!(peak.load(Ordering::SeqCst), 5);
    let stats = permits.stats();
    assert_eq!((stats.in_use, stats.waiting), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn manual_then_oldest_first_without_starvation() {
    let permits = Permits::new(1);
    let held = permits.acquire(queue_position(Priority::Manual, 0)).await;
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let wait = |priority, since_ms| {
        let permits = permits.clone();
        let sender = sender.clone();
        tokio::spawn(async move {
            let permit = permits.acquire(queue_position(priority, since_ms)).await;
            sender.send((priority, since_ms)).expect("the receiver is alive");
            drop(permit);
        });
    };
    for since_ms in [9, 3, 6] {
        wait(Priority::Scheduled, since_ms);
    }
    for since_ms in [7, 1, 5, 2, 8, 4] {
        wait(Priority::Manual, since_ms);
    }
    eventually("all tasks are queued", || permits.stats().waiting == 9).await;
    drop(held);
    let mut order = Vec::new();
    while order.len() < 9 {
        order.push(receiver.recv().await.expect("every waiter gets a permit"));
    }
    use Priority::{Manual as M, Scheduled as S};
    let expected = [
        (M, 1),
        (M, 2),
        (M, 4),
        (M, 5),
        (S, 3),
        (M, 7),
        (M, 8),
        (S, 6),
        (S, 9),
    ];
    assert_eq!(order, expected);
}

/// Simulates two partitions of one job whose files request permits alternately.
#[tokio::test(start_paused = true)]
async fn earlier_upload_finishes_first() {
    let permits = Permits::new(1);
    let held = permits.acquire(queue_position(Priority::Scheduled, 0)).await;
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    for number in [7, 6, 7, 6] {
        let permits = permits.clone();
        let sender = sender.clone();
        let position = QueuePosition {
            number,
            ..queue_position(Priority::Scheduled, 5)
        };
        tokio::spawn(async move {
            let _permit = permits.acquire(position).await;
            sender.send(number).expect("the receiver is alive");
        });
    }
    eventually("all tasks are queued", || permits.stats().waiting == 4).await;
    drop(held);
    for expected in [6, 6, 7, 7] {
        assert_eq!(receiver.recv().await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn lowered_limit_blocks_until_permits_are_released() {
    let permits = Permits::new(3);
    let any = queue_position(Priority::Scheduled, 0);
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(permits.acquire(any).await);
    }
    permits.resize(1);
    held.truncate(1);
    assert!(permits.acquire(any).now_or_never().is_none());
    assert_eq!(permits.stats().waiting, 0, "a cancelled waiter leaves the queue");
    permits.resize(2);
    assert!(permits.acquire(any).now_or_never().is_some());
    permits.resize(0);
    held.clear();
    assert!(permits.acquire(any).now_or_never().is_none());
}
