//! An executor that multiplexes client connections and requests onto a single tokio task.
//!
//! If each request were its own task, heartbeats, votes and appends would queue behind thousands of them
//! under overload and trigger elections. A separate runtime for peer traffic would cost a cross-thread
//! wake-up per request. Instead, the client futures share one task, which yields after [`POLL_BUDGET`] polls
//! however many are ready. That bounds the client work that runs between two turns of any other task.
//!
//! A future that is polled after the budget is spent wakes itself and returns `Pending`, so no wake-up is
//! lost.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures::StreamExt;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::stream::FuturesUnordered;

type BoxedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Number of times that client futures are polled before the executor yields to other tasks.
const POLL_BUDGET: usize = 32;

/// A handle for spawning futures. They are dropped with the driver future that [`Executor::new`] returns.
#[derive(Clone)]
pub(super) struct Executor {
    sender: UnboundedSender<BoxedFuture>,
    budget: Arc<AtomicUsize>,
}

impl<F> hyper::rt::Executor<F> for Executor
where
    F: Future + Send + 'static,
{
    fn execute(&self, work: F) {
        let work = Budgeted {
            work,
            budget: self.budget.clone(),
        };
        // Sending fails only after the port has closed. The future is then dropped, like all the others.
        let _ = self.sender.unbounded_send(Box::pin(work));
    }
}

pin_project_lite::pin_project! {
    /// A future that makes progress only while the budget lasts.
    struct Budgeted<F> {
        #[pin]
        work: F,
        budget: Arc<AtomicUsize>,
    }
}

impl<F: Future> Future for Budgeted<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        let Some(left) = this.budget.load(Ordering::Relaxed).checked_sub(1) else {
            context.waker().wake_by_ref();
            return Poll::Pending;
        };
        this.budget.store(left, Ordering::Relaxed);
        this.work.poll(context).map(drop)
    }
}

impl Executor {
    /// Returns an executor and its driver, which completes once all futures have finished and all handles are
    /// dropped.
    pub(super) fn new() -> (Executor, impl Future<Output = ()> + Send) {
        let (sender, mut incoming) = unbounded();
        let budget = Arc::new(AtomicUsize::new(0));
        let executor = Executor {
            sender,
            budget: budget.clone(),
        };
        let mut running = FuturesUnordered::new();
        let run = poll_fn(move |context| {
            budget.store(POLL_BUDGET, Ordering::Relaxed);
            poll_within_budget(&mut incoming, &mut running, &budget, context)
        });
        (executor, run)
    }
}

/// Polls the ready futures in turn until none is ready or the budget is spent.
fn poll_within_budget(
    incoming: &mut UnboundedReceiver<BoxedFuture>,
    running: &mut FuturesUnordered<BoxedFuture>,
    budget: &AtomicUsize,
    context: &mut Context<'_>,
) -> Poll<()> {
    loop {
        let mut received = false;
        let closed = loop {
            match incoming.poll_next_unpin(context) {
                Poll::Ready(Some(work)) => {
                    running.push(work);
                    received = true;
                }
                Poll::Ready(None) => break true,
                Poll::Pending => break false,
            }
        };
        let ended = match running.poll_next_unpin(context) {
            Poll::Ready(None) if closed => return Poll::Ready(()),
            Poll::Ready(Some(())) => true,
            Poll::Ready(None) | Poll::Pending => false,
        };
        if budget.load(Ordering::Relaxed) == 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if !ended && !received {
            return Poll::Pending;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicU64;
    use std::task::Waker;

    use hyper::rt::Executor as _;
    use tokio::sync::Semaphore;

    use super::*;

    #[test]
    fn yields_even_if_futures_are_always_ready() {
        let (executor, run) = Executor::new();
        let done = Arc::new(AtomicU64::new(0));
        // Each future is always ready, like a connection that always has another request.
        for _ in 0..1000 {
            let done = done.clone();
            executor.execute(poll_fn(move |context| {
                done.fetch_add(1, Ordering::Relaxed);
                context.waker().wake_by_ref();
                Poll::<()>::Pending
            }));
        }
        let mut run = pin!(run);
        for turn in 1..=1000 {
            let polled = run.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let done = done.load(Ordering::Relaxed);
            assert!(polled.is_pending());
            assert!(done <= turn * POLL_BUDGET as u64, "{done} steps in {turn} turns");
        }
        assert!(done.load(Ordering::Relaxed) > 1000, "too few futures were polled");
    }

    #[tokio::test(start_paused = true)]
    async fn driver_completes_when_futures_finish_and_handles_are_dropped() {
        let (executor, run) = Executor::new();
        let gate = Arc::new(Semaphore::new(0));
        let count = Arc::new(AtomicU64::new(0));
        let inner = (executor.clone(), gate.clone(), count.clone());
        executor.execute(async move {
            let (executor, gate, count) = inner;
            count.fetch_add(1, Ordering::Relaxed);
            executor.execute(async move {
                gate.acquire().await.expect("open").forget();
                count.fetch_add(1, Ordering::Relaxed);
            });
        });
        drop(executor);
        let running = tokio::spawn(run);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert_eq!((count.load(Ordering::Relaxed), running.is_finished()), (1, false));
        gate.add_permits(1);
        running.await.expect("no panic");
        assert_eq!(count.load(Ordering::Relaxed), 2);
    }
}
