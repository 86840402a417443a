//! Wakes the agent as soon as an instance's main process exits, so that a failover does not wait for the next poll.
//!
//! This is only a hint. The regular poll still finds an exit that has no watcher, as on a kernel without `pidfd_open`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;
use tokio::time::sleep;

/// Maximum number of watched processes. Each takes a file descriptor.
const MAX_WATCHED: usize = 256;
/// Maximum number of wake-ups per exit. A poll may be in flight already, or only kill the instance's other processes.
const MAX_WAKE_UPS: u32 = 32;
/// The pause after the first wake-up. Each further one is that much longer.
const WAKE_UP_INTERVAL: Duration = Duration::from_millis(30);

/// Watches the main processes of the running instances.
#[derive(Default)]
pub(super) struct ExitWatcher {
    watched: Arc<Mutex<BTreeSet<i32>>>,
    pub(super) exited: Arc<Notify>,
}

impl ExitWatcher {
    /// Starts to watch those of the `running` processes that are new, and forgets all others.
    pub(super) fn update(&self, running: &BTreeSet<i32>) {
        let mut watched = self.watched.lock();
        watched.retain(|pid| running.contains(pid));
        for pid in running {
            if watched.len() < MAX_WATCHED && watched.insert(*pid) {
                tokio::spawn(notify_on_exit(*pid, self.watched.clone(), self.exited.clone()));
            }
        }
    }
}

/// Wakes the agent from the exit of `pid` until a poll has found its instance ended.
async fn notify_on_exit(pid: i32, watched: Arc<Mutex<BTreeSet<i32>>>, exited: Arc<Notify>) -> Option<()> {
    wait_for_exit(pid).await?;
    for wake_ups in 1..=MAX_WAKE_UPS {
        exited.notify_one();
        sleep(WAKE_UP_INTERVAL * wake_ups).await;
        if !watched.lock().contains(&pid) {
            break;
        }
    }
    Some(())
}

/// Returns `None` if the process cannot be watched.
#[expect(unsafe_code, reason = "tokio has no safe way to wait for a pidfd")]
async fn wait_for_exit(pid: i32) -> Option<()> {
    let process = match pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Some(()),
        process => process.ok()?,
    };
    // SAFETY: an `OwnedFd` keeps its one descriptor open until the `AsyncFd` drops it.
    let process = unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }.ok()?;
    process.readable().await.ok()?.retain_ready();
    Some(())
}
