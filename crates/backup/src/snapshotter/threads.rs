//! A dedicated low-priority runtime for snapshots, so that a hung repository or CPU-heavy hashing never
//! delays client requests.
//!
//! Its threads get a smaller share of a busy CPU than others, but always a share. Under `SCHED_IDLE` or nice
//! 19, any busy process on the host would starve them, and an unprivileged thread cannot raise its priority
//! again.

use std::io;

use env::Blocking;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Size of the pool for blocking file I/O, and so the most threads that a hung repository can hold.
const MAX_BLOCKING_THREADS: usize = 64;
/// How much nicer the runtime's threads are than the process. Each gets a third of a normal thread's CPU time.
const NICE_INCREMENT: i32 = 5;

/// The snapshot runtime. Dropping it shuts its threads down without waiting for them.
pub(super) struct SnapshotRuntime {
    handle: Handle,
    /// The runtime that serves clients.
    serving: Handle,
    /// `None` in a simulation, which runs everything on one thread.
    runtime: Option<Runtime>,
    cpu_permits: Semaphore,
}

impl SnapshotRuntime {
    pub(super) fn start(blocking: Blocking) -> io::Result<SnapshotRuntime> {
        if blocking == Blocking::Inline {
            return Ok(SnapshotRuntime {
                handle: Handle::current(),
                serving: Handle::current(),
                runtime: None,
                cpu_permits: Semaphore::new(1),
            });
        }
        // Computed once, because a new thread inherits the value of the one that spawns it.
        let nice = rustix::process::getpriority_process(None)? + NICE_INCREMENT;
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .thread_name("snapshots")
            .on_thread_start(move || lower_thread_priority(nice))
            .enable_all()
            .build()?;
        Ok(SnapshotRuntime {
            handle: runtime.handle().clone(),
            serving: Handle::current(),
            runtime: Some(runtime),
            cpu_permits: Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)),
        })
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Acquires a permit for CPU-bound work, of which there is one per CPU. With more concurrency, all tasks
    /// would finish late together, leaving nothing to upload until then.
    pub(super) async fn acquire_cpu(&self) -> SemaphorePermit<'_> {
        self.cpu_permits
            .acquire()
            .await
            .expect("the semaphore is never closed")
    }

    /// Runs short blocking work on the serving runtime. This avoids priority inversion: the work holds locks
    /// that client requests need, and a low-priority thread would release them later.
    pub(super) async fn run_at_normal_priority<T: Send + 'static>(
        &self,
        blocking: Blocking,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let done = self.serving.spawn(blocking.run(work));
        done.await.map_err(io::Error::other).flatten()
    }
}

impl Drop for SnapshotRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Lowers the calling thread's priority. On Linux, both the policy and the nice value are per thread. Under
/// `SCHED_BATCH`, a thread that wakes up does not preempt one that is serving a client.
fn lower_thread_priority(nice: i32) {
    let parameters = libc::sched_param { sched_priority: 0 };
    #[expect(unsafe_code, reason = "the standard library cannot set priorities")]
    // SAFETY: the call only reads `parameters`, which outlives it.
    let is_batch = unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &parameters) } == 0;
    let is_niced = rustix::process::setpriority_process(None, nice).is_ok();
    if !is_batch || !is_niced {
        tracing::debug!(
            is_batch,
            is_niced,
            "failed to lower the priority of a snapshot thread"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use super::*;

    #[tokio::test]
    async fn threads_are_separate_and_shutdown_does_not_wait() {
        let test_thread = std::thread::current().id();
        let inline = SnapshotRuntime::start(Blocking::Inline).unwrap();
        let task_thread = inline.handle().spawn(async { std::thread::current().id() });
        assert_eq!(
            task_thread.await.unwrap(),
            test_thread,
            "a simulation has one thread"
        );
        let threads = SnapshotRuntime::start(Blocking::Pool).unwrap();
        let task_thread = threads.handle().spawn(async { std::thread::current().id() });
        assert_ne!(task_thread.await.unwrap(), test_thread);
        #[expect(unsafe_code, reason = "the standard library cannot read priorities")]
        // SAFETY: the call takes no pointers.
        let policy = || unsafe { libc::sched_getscheduler(0) };
        let normal = threads.run_at_normal_priority(Blocking::Pool, policy).await;
        assert_eq!(normal.unwrap(), libc::SCHED_OTHER);
        let lowered = threads.handle().spawn_blocking(policy);
        assert_eq!(lowered.await.unwrap(), libc::SCHED_BATCH);
        let (release, hung) = std::sync::mpsc::channel::<()>();
        threads.handle().spawn_blocking(move || hung.recv());
        drop(threads);
        drop(release);
    }

    #[expect(unsafe_code, reason = "sched_setaffinity(2)")]
    fn pin_to_current_cpu() {
        // SAFETY: the calls access only `cpus`, which outlives them and for which zeroes are valid.
        unsafe {
            let mut cpus: libc::cpu_set_t = std::mem::zeroed();
            libc::CPU_SET(libc::sched_getcpu() as usize, &mut cpus);
            assert_eq!(libc::sched_setaffinity(0, size_of_val(&cpus), &cpus), 0);
        }
    }

    /// Both threads count on one CPU, so the counts compare their shares whatever else the machine runs.
    #[tokio::test]
    async fn busy_thread_does_not_starve_snapshot_threads() {
        const STEPS: u64 = 2_000_000;
        // The runtime's threads inherit the affinity.
        pin_to_current_cpu();
        let threads = SnapshotRuntime::start(Blocking::Pool).unwrap();
        let count = |steps: &AtomicU64, limit: u64, stop: &AtomicBool| {
            while !stop.load(Ordering::Relaxed) && steps.fetch_add(1, Ordering::Relaxed) < limit {}
        };
        let finished = Arc::new(AtomicBool::new(false));
        let flag = finished.clone();
        threads.handle().spawn_blocking(move || {
            count(&AtomicU64::new(0), STEPS, &flag);
            flag.store(true, Ordering::Relaxed);
        });
        count(&AtomicU64::new(0), 40 * STEPS, &finished);
        assert!(
            finished.load(Ordering::Relaxed),
            "it got less than 1/40 of the CPU"
        );
    }
}
