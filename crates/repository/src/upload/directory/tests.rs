//! Tests for uploads to a real directory, including a hung disk.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use env::{Blocking, Env};
use machine::View;
use parking_lot::Mutex;
use storage::{AppliedPosition, CheckpointFile};

use super::*;
use crate::config::Config;
use crate::error::Cause;
use crate::repository::Repository;
use crate::scheduler::Scheduler;
use crate::testing::{CLUSTER, Files, env, publish, upload, verify};
use crate::upload::Upload;

fn config(dir: &Path) -> Config {
    Config {
        url: format!("file://{}", dir.display()),
        request_ms: 5000,
        retry_budget_ms: 0,
        part_bytes: 1000,
        inline_bytes: 0,
        ..Config::default()
    }
}

/// Returns an environment with a blocking thread pool, as in production.
fn pool() -> Env {
    Env {
        blocking: Blocking::Pool,
        ..env(1)
    }
}

#[tokio::test]
async fn uploaded_files_can_be_downloaded() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = Config {
        request_ms: 60_000,
        ..config(dir.path())
    };
    let repository = Repository::prepare(&config, CLUSTER, &pool()).await;
    let repository = repository.expect("a repository");
    let scheduler = Scheduler::new(&config, 0);
    for (index, throttled) in [(5, false), (6, true)] {
        scheduler.duty_cycle.set_throttled(throttled);
        let content = Bytes::from(vec![index as u8; 4500]);
        let upload = upload(1, index, &[("1.sst", content), ("2.sst", Bytes::new())]);
        let done = publish(&repository, &upload, &scheduler)
            .await
            .expect("published");
        assert_eq!(done.sent_bytes, 4500);
        let verified = verify(&repository, done.id, None).await;
        assert_eq!((verified.bytes, verified.errors.len()), (4500, 0));
    }
}

/// A checkpoint whose reads hang once its file has been hashed.
struct Hanging {
    files: Files,
    reads: AtomicUsize,
    hangs: Arc<Mutex<()>>,
}

impl Checkpoint for Hanging {
    fn applied(&self) -> AppliedPosition {
        self.files.applied()
    }

    fn view(&self) -> Box<dyn View + Send + '_> {
        self.files.view()
    }

    fn list(&self) -> io::Result<Vec<CheckpointFile>> {
        self.files.list()
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> io::Result<Bytes> {
        if self.reads.fetch_add(1, Ordering::Relaxed) >= 2 {
            drop(self.hangs.lock());
        }
        self.files.read(name, offset, length)
    }
}

#[test]
fn hung_disk_times_out_without_blocking_runtime() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_time().build();
    let runtime = runtime.expect("a runtime");
    let config = config(dir.path());
    let repository = runtime.block_on(Repository::prepare(&config, CLUSTER, &pool()));
    let repository = repository.expect("a repository");
    let hangs = Arc::new(Mutex::new(()));
    let held = hangs.lock();
    let content = Bytes::from(vec![7; 5000]);
    let upload = Upload {
        checkpoint: Arc::new(Hanging {
            files: Files([("1.sst".to_owned(), content)].into()),
            reads: AtomicUsize::new(0),
            hangs: hangs.clone(),
        }),
        ..upload(1, 5, &[])
    };
    let (sender, receiver) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        let scheduler = Scheduler::new(&config, 0);
        let done = publish(&repository, &upload, &scheduler).await;
        sender.send(done.map(drop))
    });
    let receiver = receiver.recv_timeout(Duration::from_secs(60));
    drop(held);
    runtime.shutdown_background();
    let error = receiver.expect("the timeout fires").expect_err("the disk hangs");
    assert_eq!(
        (error.operation, error.cause),
        ("upload a part of", Cause::Timeout)
    );
}
