//! Tests uploads over a slow link.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::aimd::LoadSample;
use crate::config::Config;
use crate::scheduler::Scheduler;
use crate::testing::{CLUSTER, FaultyStore, SharedLink, World, env, publish, upload};

/// A scaled-down version of 8 MiB parts on a shared 2 MB/s link, where sixteen concurrent parts take twice
/// the request timeout.
#[tokio::test(start_paused = true)]
async fn slow_link_reduces_upload_concurrency() {
    const PART_BYTES: usize = 80_000;
    let config = Config {
        part_bytes: PART_BYTES,
        inline_bytes: 0,
        concurrency: 16,
        ..Config::default()
    };
    let mut slow = FaultyStore::new(&World::memory().await, 1, 0);
    slow.link = Some(Arc::new(SharedLink {
        bytes_per_s: 20_000,
        busy: AtomicU64::new(0),
    }));
    let repository = Repository::with_store(Arc::new(slow), &config, CLUSTER, &env(1));
    let scheduler = Arc::new(Scheduler::new(&config, 0));
    let observed = scheduler.clone();
    let counted = repository.clone();
    let observe = move |overloaded| {
        observed.observe(&LoadSample {
            writes: 0,
            commit_us: None,
            sync_us: None,
            free_bytes: u64::MAX,
            busy: true,
            overloaded,
        });
    };
    (0..20).for_each(|_| observe(false));
    assert_eq!(scheduler.upload.stats().limit, 16);
    tokio::spawn(async move {
        let mut interval = tokio::time::interval(Duration::from_secs(1));
        let mut before = counted.counts();
        loop {
            interval.tick().await;
            let now = counted.counts();
            observe(now.overloaded_since(&before));
            before = now;
        }
    });
    let names: Vec<String> = (0..24).map(|n| format!("{n:06}.sst")).collect();
    let content = |n: usize| Bytes::from(vec![n as u8; PART_BYTES]);
    let files = names.iter().enumerate();
    let files: Vec<(&str, Bytes)> = files.map(|(n, name)| (name.as_str(), content(n))).collect();
    let done = publish(&repository, &upload(1, 5, &files), &scheduler).await;
    assert_eq!(
        done.expect("the upload succeeds despite the slow link")
            .sent_bytes,
        24 * PART_BYTES as u64
    );
}
