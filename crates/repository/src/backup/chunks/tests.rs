//! Tests of shared chunks. The generator interleaves backups, deletions and collections request by request, and abandons
//! any of them at any point.

use std::sync::Arc;
use std::time::Duration;

use keyring::Keyring;
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use proptest::prelude::*;
use tokio::time::timeout;

use super::*;
use crate::backup::BackupManifest;
use crate::testing::{CLUSTER, env};
use crate::{Config, Keys};

#[derive(Clone)]
struct Controller(Repository);

fn name(number: u64) -> BackupName {
    format!("a/b/20260301T120000Z-{number}").parse().unwrap()
}

impl Controller {
    /// Each request takes `delay_ms`, and a deletion `delete_ms`.
    fn new(store: &Arc<InMemory>, seed: u64, delay_ms: u64, delete_ms: u64) -> Controller {
        let delay = Duration::from_millis(delay_ms);
        let delays = ThrottleConfig {
            wait_get_per_call: delay,
            wait_put_per_call: delay,
            wait_list_per_call: delay,
            wait_list_with_delimiter_per_call: delay,
            wait_delete_per_call: Duration::from_millis(delete_ms),
            ..ThrottleConfig::default()
        };
        let store = Arc::new(ThrottledStore::new(store.clone(), delays));
        Controller(Repository::with_store(
            store,
            &Config::default(),
            CLUSTER,
            &env(seed),
        ))
    }

    fn alone() -> Controller {
        Controller::new(&Arc::default(), 1, 0, 0)
    }

    /// Backs up a chunk for each byte. Returns how many it had to send.
    async fn back_up(&self, number: u64, content: &[u8]) -> Result<usize, Error> {
        let name = name(number);
        let scheduler = Scheduler::new(&Config::default(), 0);
        let part = PartId::new("db", 0).unwrap();
        let mut writer =
            ChunkWriter::begin(&self.0, &scheduler, QueuePosition::FIRST, &name, part.clone()).await?;
        let chunk = |byte: &u8| NewChunk {
            hash: Hash([*byte; 32]),
            size_bytes: 1,
            compressed: Vec::from_iter(writer.known().all(|hash| hash[0] != *byte).then_some(*byte)).into(),
        };
        let chunks: Vec<NewChunk> = content.iter().map(chunk).collect();
        let sent = chunks.iter().filter(|chunk| !chunk.compressed.is_empty()).count();
        writer.write(stream::iter(chunks)).await?;
        writer.commit(String::new(), true).await?;
        self.0
            .publish_backup(&name, BackupManifest::default(), &[part].into())
            .await?;
        Ok(sent)
    }

    async fn restore(&self, number: u64) -> Result<Vec<u8>, Error> {
        let name = name(number);
        let part = self.0.backup(&name).await?.unwrap().parts.remove(0);
        let mut content = Vec::new();
        for chunk in self.0.chunk_index(&name, &part).await? {
            content.extend(self.0.chunk(name.source(), &part, chunk).await?);
        }
        Ok(content)
    }

    async fn delete(&self, number: u64) -> Result<(), Error> {
        self.0.retire_backup(&name(number)).await?;
        self.0.purge_backup(&name(number)).await
    }

    async fn collect(&self) -> Result<bool, Error> {
        self.0.collect_chunks(name(0).source()).await
    }

    async fn chunks(&self) -> Vec<Path> {
        let ids = self.0.list_chunks(name(0).source()).await.unwrap().into_keys();
        ids.map(|id| self.0.chunk_path(name(0).source(), id)).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_uploads_what_has_changed_and_outlives_its_predecessor() {
    let controller = Controller::alone();
    assert_eq!(controller.back_up(1, b"abca").await.unwrap(), 4);
    assert_eq!(controller.back_up(2, b"xabd").await.unwrap(), 2);
    assert_eq!(controller.chunks().await.len(), 5);
    controller.delete(1).await.unwrap();
    assert!(controller.collect().await.unwrap());
    assert_eq!(controller.chunks().await.len(), 4);
    assert_eq!(controller.restore(2).await.unwrap(), b"xabd");
}

#[tokio::test(start_paused = true)]
async fn damaged_and_missing_chunks_fail_a_restore_and_are_not_reused() {
    let controller = Controller::alone();
    controller.back_up(1, b"abc").await.unwrap();
    let chunks = controller.chunks().await;
    controller.0.put("write", &chunks[0], "z".into()).await.unwrap();
    controller.0.remove(&chunks[1]).await.unwrap();
    assert!(matches!(
        controller.restore(1).await.unwrap_err().cause,
        Cause::Corrupt(_)
    ));
    assert_eq!(controller.back_up(2, b"abc").await.unwrap(), 2);
    assert_eq!(controller.restore(2).await.unwrap(), b"abc");
}

#[tokio::test(start_paused = true)]
async fn no_new_backup_depends_on_a_retired_key() {
    let plain = Controller::alone();
    let [old, new] = [Keyring::generate_line(), Keyring::generate_line()];
    let with = |lines: &[&str]| {
        let keyring = Keyring::parse(&lines.join("\n")).unwrap();
        Controller(plain.0.clone().with_keys(Keys::Encrypt(keyring)))
    };
    plain.back_up(1, b"ab").await.unwrap();
    assert_eq!(with(&[&old]).back_up(2, b"ab").await.unwrap(), 2);
    assert_eq!(with(&[&new, &old]).back_up(3, b"ab").await.unwrap(), 2);
    assert_eq!(with(&[&new, &old]).restore(2).await.unwrap(), b"ab");
    assert_eq!(with(&[&new]).restore(3).await.unwrap(), b"ab");
    assert!(matches!(
        with(&[&new]).collect().await.unwrap_err().cause,
        Cause::MissingKey(_)
    ));
}

#[derive(Clone, Debug)]
enum Action {
    BackUp(Vec<u8>),
    /// Deletes the backup that began this many actions earlier, and collects garbage.
    Delete(u64),
    Collect,
}

/// An action, the time since the previous one, the delays of its controller, and when that is killed.
fn step() -> impl Strategy<Value = (Action, u64, (u64, u64), u64)> {
    let content = prop::collection::vec(0..5_u8, 1..4);
    let action = prop_oneof![
        content.prop_map(Action::BackUp),
        (1..4_u64).prop_map(Action::Delete),
        Just(Action::Collect)
    ];
    (
        action,
        0..120_u64,
        (1..20_u64, 1..200_u64),
        prop_oneof![3 => Just(1_000_000), 1 => 1..300_u64],
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    #[test]
    fn every_listed_backup_restores_whatever_is_interleaved_or_killed(steps in prop::collection::vec(step(), 2..14)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let store = Arc::default();
            let mut tasks = tokio::task::JoinSet::new();
            for (number, (action, pause_ms, (delay_ms, delete_ms), killed_ms)) in (10..).zip(steps.clone()) {
                // The earlier steps run for a while, unless they end sooner.
                let running = async { while let Some(ended) = tasks.join_next().await { drop(ended.unwrap()); } };
                let _ = timeout(Duration::from_millis(pause_ms), running).await;
                let controller = Controller::new(&store, number, delay_ms, delete_ms);
                tasks.spawn(timeout(Duration::from_millis(killed_ms), async move {
                    match action {
                        Action::BackUp(content) => drop(controller.back_up(number, &content).await),
                        Action::Delete(back) => drop((controller.delete(number - back).await, controller.collect().await)),
                        Action::Collect => drop(controller.collect().await),
                    }
                }));
            }
            tasks.join_all().await;
            let controller = Controller::new(&store, 1, 0, 0);
            for incomplete in controller.0.incomplete_backups(name(0).source()).await.unwrap() {
                controller.0.purge_backup(&incomplete).await.unwrap();
            }
            assert!(controller.collect().await.unwrap());
            let mut needed = BTreeSet::new();
            for (listed, manifest) in controller.0.backups(name(0).source()).await.unwrap() {
                let Action::BackUp(content) = &steps[listed.operation() as usize - 10].0 else { panic!("{listed} is no backup") };
                assert_eq!(&controller.restore(listed.operation()).await.unwrap(), content);
                let index = controller.0.chunk_index(&listed, &manifest.unwrap().parts[0]).await.unwrap();
                needed.extend(index.into_iter().map(|chunk| chunk.id));
            }
            assert_eq!(controller.chunks().await.len(), needed.len());
        });
    }
}
