//! Tests of the invariants of backups, on an in-memory store.

use std::sync::Arc;

use object_store::memory::InMemory;

use super::*;
use crate::testing::{CLUSTER, env};
use crate::{Config, QueuePosition, Scheduler};

struct Fixture {
    repository: Repository,
    scheduler: Scheduler,
    name: BackupName,
    part: PartId,
}

impl Fixture {
    fn new() -> Fixture {
        let config = Config::default();
        Fixture {
            repository: Repository::with_store(Arc::new(InMemory::new()), &config, CLUSTER, &env(1)),
            scheduler: Scheduler::new(&config, 0),
            name: "../../20260301T120000Z-7".parse().unwrap(),
            part: PartId::new("db", 0).unwrap(),
        }
    }

    async fn write(&self, data: &[u8]) -> PartWriter<'_> {
        let position = QueuePosition::FIRST;
        let part = self.part.clone();
        let mut writer = PartWriter::new(&self.repository, &self.scheduler, position, &self.name, part);
        writer.write(data).await.unwrap();
        writer
    }

    async fn publish(&self) -> Result<bool, Cause> {
        let manifest = BackupManifest::default();
        let parts = BTreeSet::from([self.part.clone()]);
        let published = self.repository.publish_backup(&self.name, manifest, &parts).await;
        published.map_err(|error| error.cause)
    }

    async fn read(&self) -> Result<Vec<u8>, Error> {
        let part = self.repository.backup(&self.name).await?.unwrap().parts.remove(0);
        let position = QueuePosition::FIRST;
        let mut reader = PartReader::new(&self.repository, &self.scheduler, position, &self.name, part);
        let mut data = Vec::new();
        while let Some(chunk) = reader.next().await? {
            data.extend_from_slice(&chunk);
        }
        Ok(data)
    }

    async fn chunks(&self) -> Vec<ListedObject> {
        let prefix = self.name.data(CLUSTER, "chunks");
        self.repository.list(&prefix).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn late_and_abandoned_attempts_do_not_change_a_backup() {
    let fixture = Fixture::new();
    let data = vec![1; 9 << 20];
    drop(fixture.write(&data).await);
    let late = fixture.write(b"late").await;
    assert_eq!(fixture.publish().await, Err(Cause::Missing));
    fixture.write(&data).await.commit().await.unwrap();
    assert_eq!(fixture.publish().await, Ok(true));
    assert_eq!(fixture.publish().await, Ok(false));
    late.commit().await.unwrap();
    fixture.repository.trim_backup(&fixture.name).await.unwrap();
    fixture.repository.purge_backup(&fixture.name).await.unwrap();
    assert_eq!(fixture.chunks().await.len(), 2);
    assert!(fixture.read().await.unwrap() == data);
    assert_eq!(fixture.repository.clusters().await.unwrap(), []);
    let sources = fixture.repository.backup_sources(None).await.unwrap();
    assert_eq!(sources, [fixture.name.source().clone()]);
}

#[tokio::test(start_paused = true)]
async fn a_purged_backup_cannot_be_published() {
    let fixture = Fixture::new();
    fixture.write(b"data").await.commit().await.unwrap();
    fixture.repository.purge_backup(&fixture.name).await.unwrap();
    assert_eq!(fixture.chunks().await, []);
    fixture.write(b"late").await.commit().await.unwrap();
    assert_eq!(fixture.publish().await, Err(Cause::PendingDeletion));
    let incomplete = fixture.repository.incomplete_backups(fixture.name.source()).await;
    assert_eq!(incomplete.unwrap(), [fixture.name]);
}

#[tokio::test(start_paused = true)]
async fn changed_and_missing_chunks_are_corruption() {
    let fixture = Fixture::new();
    fixture.write(b"data").await.commit().await.unwrap();
    fixture.publish().await.unwrap();
    let path = fixture.chunks().await.remove(0).path;
    fixture
        .repository
        .put("write", &path, "date".into())
        .await
        .unwrap();
    assert!(matches!(
        fixture.read().await.unwrap_err().cause,
        Cause::Corrupt(_)
    ));
    fixture.repository.remove(&path).await.unwrap();
    assert!(matches!(
        fixture.read().await.unwrap_err().cause,
        Cause::Corrupt(_)
    ));
}

#[test]
fn malformed_names_are_rejected() {
    let ids = [
        "",
        "..",
        "20260301T120000Z-",
        "20260301T120000Z-+7",
        "20260301T120000Z-7/x",
    ];
    for id in ids {
        assert!(format!("a/b/{id}").parse::<BackupName>().is_err(), "{id}");
    }
    assert!("/b/20260301T120000Z-7".parse::<BackupName>().is_err());
    assert!(PartId::new("a/b", 0).is_err());
}

impl Fixture {
    async fn archive(&self, names: impl Iterator<Item = String>) -> Archive {
        let archive = Archive {
            source: self.name.source().clone(),
            space: 7,
            part: self.part.clone(),
            generation: 0,
        };
        for name in names {
            let stored = self.repository.archive_file(&archive, &name, "data".into());
            stored.await.unwrap();
        }
        archive
    }

    async fn archived(&self, archive: &Archive, from: &str) -> Vec<String> {
        let files = self.repository.archived_files(archive, from).await.unwrap();
        files.into_iter().map(|(name, _)| name).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn an_archive_is_listed_from_a_name_on() {
    let fixture = Fixture::new();
    let names = ["0", "10", "11", "11-a", "12", "2"];
    let archive = fixture.archive(names.into_iter().map(str::to_owned)).await;
    assert_eq!(fixture.archived(&archive, "11").await, names[2..]);
    assert_eq!(fixture.archived(&archive, "0").await, names);
    assert!(fixture.archived(&archive, "3").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn trimming_continues_beyond_one_batch() {
    let fixture = Fixture::new();
    let archive = fixture.archive((0..5003).map(|n| format!("{n:04}"))).await;
    fixture.repository.trim_archive(&archive, "5001").await.unwrap();
    assert_eq!(fixture.archived(&archive, "0").await, ["5001", "5002"]);
}

#[tokio::test(start_paused = true)]
async fn the_archived_spec_is_the_last_one_up_to_a_time() {
    let fixture = Fixture::new();
    let source = fixture.name.source();
    for (since_ms, spec) in [(90, "old"), (100, "new"), (100, "repeated")] {
        let stored = fixture.repository.archive_spec(source, 7, since_ms, spec.into());
        stored.await.unwrap();
    }
    let at = async |space, wall_ms| {
        fixture
            .repository
            .archived_spec(source, space, wall_ms)
            .await
            .unwrap()
    };
    assert_eq!(at(7, 89).await, None);
    assert_eq!(at(7, 99).await, Some("old".into()));
    assert_eq!(at(7, u64::MAX).await, Some("new".into()));
    assert_eq!(at(8, u64::MAX).await, None);
}
