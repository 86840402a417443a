//! Holds requests back while the cluster sheds load, because even a rejection costs a controller CPU time.
//!
//! Each operation has a [`Window`] of its own, so that rejected puts hold back neither reads nor lease renewals. It has
//! no limit until a request is rejected with a retry hint, and again from [`MEMORY`] after the last such rejection.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_api::Window;
use tokio::time::Instant;

/// How long a rejection limits its operation.
const MEMORY: Duration = Duration::from_secs(1);
/// The detail of the error for a request that was held back.
pub(crate) const HELD_BACK: &str = "not sent, because the cluster is rejecting such requests for overload";

/// The windows of one client, by operation.
#[derive(Default)]
pub(crate) struct Throttle(Mutex<HashMap<String, Arc<Mutex<State>>>>);

struct State {
    window: Window,
    limited_until: Option<Instant>,
}

/// The slot of one request. Dropping it releases the slot.
pub(crate) struct Permit(Arc<Mutex<State>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Throttle {
    /// Returns `None` if the request must not be sent now.
    pub(crate) fn try_acquire(&self, operation: &str) -> Option<Permit> {
        let mut operations = lock(&self.0);
        if !operations.contains_key(operation) {
            let state = State {
                window: Window::new(usize::MAX),
                limited_until: None,
            };
            operations.insert(operation.to_owned(), Arc::new(Mutex::new(state)));
        }
        let shared = &operations[operation];
        let mut state = lock(shared);
        if state
            .limited_until
            .take_if(|until| *until <= Instant::now())
            .is_some()
        {
            state.window.set_limit(usize::MAX);
        }
        state.window.try_acquire().then(|| Permit(shared.clone()))
    }
}

impl Permit {
    /// Records the response. `is_shed` says whether it was a rejection with a retry hint.
    pub(crate) fn responded(self, is_shed: bool) {
        let mut state = lock(&self.0);
        if !is_shed {
            return state.window.accepted();
        }
        let now = Instant::now();
        if state.limited_until.replace(now + MEMORY).is_none() {
            let in_flight = state.window.in_flight();
            state.window.set_limit(in_flight);
        }
        state.window.rejected(now.into_std());
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        lock(&self.0).window.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(throttle: &Throttle, operation: &str) -> Vec<Permit> {
        std::iter::from_fn(|| throttle.try_acquire(operation))
            .take(1000)
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_operation_is_limited_only_while_it_is_rejected() {
        let throttle = Throttle::default();
        fill(&throttle, "Put")
            .into_iter()
            .for_each(|permit| permit.responded(true));
        assert_eq!(fill(&throttle, "Put").len(), 875);
        assert_eq!(fill(&throttle, "Range").len(), 1000);
        tokio::time::advance(MEMORY).await;
        assert_eq!(fill(&throttle, "Put").len(), 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_concurrent_requests_are_never_held_back() {
        let throttle = Throttle::default();
        for _ in 0..10 {
            throttle.try_acquire("Put").expect("a slot").responded(true);
            tokio::time::advance(MEMORY / 10).await;
        }
        assert_eq!(fill(&throttle, "Put").len(), Window::MIN_LIMIT);
    }
}
