//! Runs blocking work, such as disk reads and long scans.

use std::io;

/// Where blocking work runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocking {
    /// On tokio's blocking thread pool, so that the threads that handle heartbeats are not delayed.
    Pool,
    /// On the calling thread. The simulator uses this: it has one thread, and virtual time does not advance
    /// during the work.
    Inline,
}

impl Blocking {
    /// Runs `work`. Returns an error if it panics on the pool.
    pub async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        match self {
            Blocking::Pool => match tokio::task::spawn_blocking(work).await {
                Ok(result) => Ok(result),
                // The runtime is shutting down and will drop this task too.
                Err(stopped) if stopped.is_cancelled() => std::future::pending().await,
                Err(panicked) => Err(io::Error::other(panicked)),
            },
            Blocking::Inline => {
                tokio::task::yield_now().await;
                Ok(work())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pool_uses_another_thread_and_inline_does_not() {
        let caller = std::thread::current().id();
        let thread_id = || std::thread::current().id();
        assert_ne!(Blocking::Pool.run(thread_id).await.unwrap(), caller);
        assert_eq!(Blocking::Inline.run(thread_id).await.unwrap(), caller);
        let error = Blocking::Pool.run(|| panic!("on purpose")).await.unwrap_err();
        assert!(error.to_string().contains("on purpose"), "{error}");
    }
}
