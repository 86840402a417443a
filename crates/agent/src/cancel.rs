//! Cooperative cancellation, for work that runs partly on blocking threads, which cannot be aborted.

use std::io;

use tokio::sync::watch;

/// Cancels the work when it is dropped.
pub struct CancelGuard {
    _sender: watch::Sender<()>,
}

/// Tells the work whether it has been cancelled.
#[derive(Clone)]
pub struct Cancellation(watch::Receiver<()>);

impl Cancellation {
    pub fn new() -> (CancelGuard, Cancellation) {
        let (sender, receiver) = watch::channel(());
        (CancelGuard { _sender: sender }, Cancellation(receiver))
    }

    /// Fails if the work has been cancelled.
    pub fn check(&self) -> io::Result<()> {
        self.0.has_changed().map(drop).map_err(|_| cancelled())
    }

    /// Runs `work`, and drops it if it is cancelled first.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut receiver = self.0.clone();
        tokio::select! {
            biased;
            _ = receiver.changed() => Err(cancelled()),
            output = work => Ok(output),
        }
    }
}

fn cancelled() -> io::Error {
    io::Error::other("cancelled")
}
