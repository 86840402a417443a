//! Tests of encrypted snapshots and backups, in a bucket and in a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use types::PartitionId;

use super::*;
use crate::envelope::{self, Kind};
use crate::testing::{CLUSTER, download, env, publish, upload};
use crate::{
    BackupManifest, BackupName, Config, Manifest, PartId, PartReader, PartWriter, QueuePosition, Scheduler,
    SetManifest, SetMember, Sink, SnapshotId, UploadResult,
};

const MARKER: &[u8] = b"plaintext";

#[derive(Default)]
struct Files(BTreeMap<String, Vec<u8>>);

impl Sink for Files {
    fn write(&mut self, name: &str, _: u64, data: &[u8]) -> io::Result<()> {
        self.0.entry(name.to_owned()).or_default().extend_from_slice(data);
        Ok(())
    }
}

/// An inline file, one that has one part, and two with several parts, of which one ends with a full segment.
fn files() -> [(&'static str, Bytes); 4] {
    let content = |bytes: usize| Bytes::from(MARKER.repeat(bytes / MARKER.len() + 1)).slice(..bytes);
    let large = 5 * SEGMENT_BYTES;
    [
        ("STATE", 30_000),
        ("1.sst", 70_000),
        ("2.sst", large),
        ("3.sst", large + 1),
    ]
    .map(|(name, bytes)| (name, content(bytes)))
}

fn config() -> Config {
    Config {
        part_bytes: 100_000,
        grace_ms: 0,
        // The tests use the meta partition, whose budget is a multiple of this.
        inline_bytes: 12 * 1024,
        ..Config::default()
    }
}

fn bucket() -> Repository {
    Repository::with_store(Arc::new(InMemory::new()), &config(), CLUSTER, &env(1))
}

fn encrypting(repository: &Repository, lines: &[&str]) -> Repository {
    repository
        .clone()
        .with_keys(Keys::Encrypt(Keyring::parse(&lines.concat()).unwrap()))
}

async fn take(repository: &Repository, index: u64) -> UploadResult {
    publish(
        repository,
        &upload(0, index, &files()),
        &Scheduler::new(&config(), 0),
    )
    .await
    .unwrap()
}

async fn check(repository: &Repository, id: SnapshotId) -> Result<(), Cause> {
    let mut download = download(repository, id).await.map_err(|error| error.cause)?;
    let (Files(found), result) = download.run(Files::default()).await;
    result.map_err(|error| error.cause)?;
    assert!(files().iter().all(|(name, content)| found[*name] == *content));
    Ok(())
}

async fn objects(repository: &Repository) -> BTreeMap<Path, Bytes> {
    let mut objects = BTreeMap::new();
    for listed in repository.list(&Path::default()).await.unwrap() {
        let object = repository.get("read", &listed.path).await.unwrap();
        objects.insert(listed.path, object);
    }
    objects
}

async fn assert_no_plaintext(repository: &Repository) {
    for (path, object) in objects(repository).await {
        assert!(
            !object.windows(MARKER.len()).any(|window| window == MARKER),
            "{path}"
        );
        let reveals =
            |(_, content): &(&str, Bytes)| path.as_ref().contains(&crate::Hash::of(content).to_string());
        assert!(!files().iter().any(reveals), "{path}");
    }
}

fn set_of(taken: &UploadResult) -> SetManifest {
    SetManifest {
        cluster: CLUSTER.0,
        number: taken.id.index,
        snapshots: vec![SetMember::new(&taken.id, 0)],
        map: MARKER.into(),
        ..SetManifest::default()
    }
}

#[tokio::test(start_paused = true)]
async fn snapshots_reveal_nothing_and_stay_incremental() {
    let dir = tempfile::tempdir().unwrap();
    let url = url::Url::from_file_path(dir.path()).unwrap().to_string();
    let directory = Repository::prepare(&Config { url, ..config() }, CLUSTER, &env(1))
        .await
        .unwrap();
    for repository in [bucket(), directory] {
        let repository = encrypting(&repository, &[&Keyring::generate_line()]);
        assert_eq!(take(&repository, 1).await.reused_bytes, 0);
        let second = take(&repository, 2).await;
        assert_eq!(second.sent_bytes, 30_000, "only the inline file is sent again");
        repository.publish_set(&set_of(&second), None).await.unwrap();
        assert_eq!(check(&repository, second.id).await, Ok(()));
        assert_no_plaintext(&repository).await;
    }
}

#[tokio::test(start_paused = true)]
async fn snapshots_share_files_only_with_the_same_key_and_sweeps_stop_at_a_missing_one() {
    let plain = bucket();
    let old_key = Keyring::generate_line();
    let new_key = Keyring::generate_line();
    let old = encrypting(&plain, &[&old_key]);
    let rotated = encrypting(&plain, &[&new_key, &old_key]);
    let taken = [
        take(&plain, 1).await,
        take(&old, 2).await,
        take(&rotated, 3).await,
    ];
    for one in &taken {
        assert_eq!((one.reused_bytes, check(&rotated, one.id).await), (0, Ok(())));
    }
    let retired = encrypting(&plain, &[&new_key]);
    let old_id = old.keys.primary().unwrap().id();
    assert_eq!(check(&retired, taken[2].id).await, Ok(()));
    let before = objects(&plain).await;
    for repository in [&retired, &plain] {
        assert_eq!(
            check(repository, taken[1].id).await,
            Err(Cause::MissingKey(old_id))
        );
        let report = repository.sweep(&BTreeSet::new()).await.unwrap();
        assert!(matches!(report.errors[0].cause, Cause::MissingKey(_)));
    }
    let after = objects(&plain).await;
    assert!(
        before
            .iter()
            .all(|(path, object)| after.get(path) == Some(object))
    );
    // This is what a build without encryption does with a manifest.
    let decoded = envelope::decode::<Manifest>(Kind::Manifest, &after[&plain.names.manifest(&taken[1].id)]);
    assert!(matches!(decoded, Err(Cause::Format { .. })));

    let mixed = rotated.publish_set(&set_of(&taken[0]), None).await.unwrap_err();
    assert!(mixed.to_string().contains("snapshots.encrypt"), "{mixed}");
    let id = rotated.publish_set(&set_of(&taken[1]), None).await.unwrap();
    let key_ids = rotated.set(id).await.unwrap().key_ids;
    assert!(key_ids.len() == 2 && key_ids.contains(&old_id.to_string()));
    assert!(plain.sweep(&BTreeSet::new()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn modified_truncated_swapped_and_forged_objects_are_corrupt() {
    let plain = bucket();
    let repository = encrypting(&plain, &[&Keyring::generate_line()]);
    let id = take(&repository, 1).await.id;
    let intact = objects(&repository).await;
    assert_eq!(intact.len(), 4);
    for (path, object) in &intact {
        let mut flipped = object.to_vec();
        flipped[object.len() / 2] ^= 1;
        let mut swapped = object.to_vec();
        swapped.rotate_left(
            object
                .len()
                .min(keyring::encrypted_bytes(SEGMENT_BYTES as u64) as usize)
                % object.len(),
        );
        let others = intact.values().filter(|other| *other != object).cloned();
        let modified = others.chain([flipped.into(), swapped.into(), object.slice(..object.len() - 1)]);
        for modified in modified.filter(|modified| modified != object) {
            repository.store.put(path, modified.into()).await.unwrap();
            assert!(
                matches!(check(&repository, id).await, Err(Cause::Corrupt(_))),
                "{path}"
            );
        }
        repository.store.put(path, object.clone().into()).await.unwrap();
    }
    let moved = SnapshotId { attempt: 7, ..id };
    let manifest = intact[&plain.names.manifest(&id)].clone();
    plain
        .store
        .put(&plain.names.manifest(&moved), manifest.into())
        .await
        .unwrap();
    assert!(matches!(check(&repository, moved).await, Err(Cause::Corrupt(_))));
    let forged = take(&plain, 2).await.id;
    assert_eq!(plain.snapshot_ids(PartitionId(0)).await.unwrap().len(), 3);
    assert!(matches!(
        check(&repository.requiring_encryption(true), forged).await,
        Err(Cause::Corrupt(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn backups_are_encrypted_and_include_no_plaintext_part() {
    let plain = bucket();
    let scheduler = Scheduler::new(&config(), 0);
    let position = QueuePosition::FIRST;
    let repository = encrypting(&plain, &[&Keyring::generate_line()]);
    let part = PartId::new("db", 0).unwrap();
    let data = MARKER.repeat(20_000);
    let back_up = async |writing: &Repository, name: &BackupName| {
        let mut writer = PartWriter::new(writing, &scheduler, position, name, part.clone());
        writer.write(&data).await.unwrap();
        writer.commit().await.unwrap();
        let manifest = BackupManifest {
            spec: MARKER.into(),
            ..BackupManifest::default()
        };
        repository
            .publish_backup(name, manifest, &BTreeSet::from([part.clone()]))
            .await
    };
    let name: BackupName = "a/b/20260301T120000Z-7".parse().unwrap();
    assert!(back_up(&repository, &name).await.unwrap());
    assert_no_plaintext(&repository).await;
    assert!(matches!(
        plain.backup(&name).await.unwrap_err().cause,
        Cause::MissingKey(_)
    ));
    assert!(plain.incomplete_backups(name.source()).await.unwrap().is_empty());
    let stored = repository.backup(&name).await.unwrap().unwrap().parts.remove(0);
    let mut reader = PartReader::new(&repository, &scheduler, position, &name, stored);
    assert!(reader.next().await.unwrap().unwrap() == data);
    assert_eq!(reader.next().await.unwrap(), None);
    let mixed = back_up(&plain, &"a/b/20260301T120000Z-8".parse().unwrap())
        .await
        .unwrap_err();
    assert!(mixed.to_string().contains("not encrypted"), "{mixed}");
}
