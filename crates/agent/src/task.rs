//! A task that is tied to the lifetime of its handle.

use tokio::task::JoinHandle;

/// A spawned task that is aborted on drop.
pub struct ScopedTask(JoinHandle<()>);

impl ScopedTask {
    /// Spawns `work` on the current runtime.
    pub fn spawn(work: impl Future<Output = ()> + Send + 'static) -> ScopedTask {
        ScopedTask(tokio::spawn(work))
    }
}

impl Drop for ScopedTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}
