//! Threads for snapshots alone: what hangs in a repository, or keeps a processor busy, keeps no request waiting.

use std::io;

use env::Blocking;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Threads that read files and wait for disks. A repository that hangs holds at most so many.
const BLOCKING: usize = 64;
/// Niceness of them all where they cannot be idle: whoever serves clients goes first.
const NICE: i32 = 19;

/// They end with it, without anybody waiting for them.
pub(super) struct Threads {
    handle: Handle,
    /// Those that serve.
    serving: Handle,
    /// `None` in a simulation, whose only thread does this too.
    own: Option<Runtime>,
    processors: Semaphore,
}

impl Threads {
    pub(super) fn start(blocking: Blocking) -> io::Result<Threads> {
        if blocking == Blocking::Inline {
            return Ok(Threads {
                handle: Handle::current(),
                serving: Handle::current(),
                own: None,
                processors: Semaphore::new(1),
            });
        }
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(BLOCKING)
            .thread_name("snapshots")
            .on_thread_start(give_way)
            .enable_all()
            .build()?;
        Ok(Threads {
            handle: runtime.handle().clone(),
            serving: Handle::current(),
            own: Some(runtime),
            processors: Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)),
        })
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Leave to keep one processor busy. More such work at once would only end all together, with nothing to send until then.
    pub(super) async fn processor(&self) -> SemaphorePermit<'_> {
        self.processors
            .acquire()
            .await
            .expect("the semaphore is never closed")
    }

    /// Does a short piece of work that blocks, as urgently as requests are served: it holds locks that they wait for, and a thread
    /// that gives way to all others may not come to give them back.
    pub(super) async fn urgently<T: Send + 'static>(
        &self,
        blocking: Blocking,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let done = self.serving.spawn(blocking.run(work));
        done.await.map_err(io::Error::other).flatten()
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.own.take() {
            runtime.shutdown_background();
        }
    }
}

/// On Linux, both are the thread's own. Whoever is idle to the scheduler makes room as soon as anybody else wants to run; one that
/// is only nice goes on for milliseconds, and a write goes through ten threads.
fn give_way() {
    let idle = libc::sched_param { sched_priority: 0 };
    #[expect(unsafe_code, reason = "the standard library does not know priorities")]
    // SAFETY: it only reads what it is given, which lives as long as the call.
    let done = unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &idle) };
    if done != 0
        && let Err(error) = rustix::process::setpriority_process(None, NICE)
    {
        tracing::debug!(%error, "a thread for snapshots is as urgent as others");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn they_are_others_and_may_end_while_they_hang() {
        let here = std::thread::current().id();
        let inline = Threads::start(Blocking::Inline).unwrap();
        let there = inline.handle().spawn(async { std::thread::current().id() });
        assert_eq!(there.await.unwrap(), here, "a simulation has one thread");
        let threads = Threads::start(Blocking::Pool).unwrap();
        let there = threads.handle().spawn(async { std::thread::current().id() });
        assert_ne!(there.await.unwrap(), here);
        #[expect(unsafe_code, reason = "the standard library does not know priorities")]
        // SAFETY: it takes no memory.
        let policy = || unsafe { libc::sched_getscheduler(0) };
        let usual = threads.urgently(Blocking::Pool, policy).await;
        assert_eq!(usual.unwrap(), libc::SCHED_OTHER);
        let idle = threads.handle().spawn_blocking(policy);
        assert_eq!(idle.await.unwrap(), libc::SCHED_IDLE);
        let (release, hung) = std::sync::mpsc::channel::<()>();
        threads.handle().spawn_blocking(move || hung.recv());
        drop(threads);
        drop(release);
    }
}
