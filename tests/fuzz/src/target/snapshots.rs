//! Fuzzes the contents of a snapshot repository, which are untrusted: objects of each kind, their names, and
//! snapshot downloads. Corrupt data must be rejected, and accepted data must equal what was written.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use env::{Blocking, Env, SeededRng, SystemClock, TcpNet};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use prost::Message;
use repository::envelope::{self, Kind};
use repository::{
    CondemnedList, Config, File, FileId, Hash, Intent, Manifest, Permits, QueuePosition, Repository,
    Revision, SetId, SetManifest, SetMember, Sink, SnapshotId,
};
use tokio::runtime::{Builder, Runtime};
use types::{ClusterId, PartitionId};

use crate::input::{Input, decode, part};

/// The attempt id in the paths of the fuzzed objects.
const ATTEMPT: u64 = 1;

thread_local! {
    /// Repository requests have timeouts, which need a Tokio runtime.
    static RUNTIME: Runtime = Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("build a runtime");
}

/// The first byte selects what to parse.
pub fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    match input.byte() % 6 {
        0 => object(input.rest()),
        1 => name(input.rest()),
        2 => {
            if let Some((manifest, object)) = sealed::<Manifest>(Kind::Manifest, input) {
                check_download(&manifest, object);
            }
        }
        3 => {
            if let Some((set, object)) = sealed::<SetManifest>(Kind::Set, input) {
                check_set(&set, object);
            }
        }
        4 => drop(sealed::<Intent>(Kind::Intent, input)),
        _ => drop(sealed::<CondemnedList>(Kind::Condemned, input)),
    }
}

/// Asserts that arbitrary bytes parse as at most one kind of object.
fn object(bytes: &[u8]) {
    let ends = [
        envelope::decode::<Manifest>(Kind::Manifest, bytes).map(|(_, end)| end),
        envelope::decode::<SetManifest>(Kind::Set, bytes).map(|(_, end)| end),
        envelope::decode::<Intent>(Kind::Intent, bytes).map(|(_, end)| end),
        envelope::decode::<CondemnedList>(Kind::Condemned, bytes).map(|(_, end)| end),
    ];
    let ends: Vec<usize> = ends.into_iter().flatten().collect();
    assert!(
        ends.len() + usize::from(envelope::is_tombstone(bytes)) <= 1,
        "the object parses as two kinds"
    );
    for end in ends {
        assert!(end <= bytes.len());
        assert_eq!(envelope::message_end(bytes), Ok(end));
    }
}

/// Asserts that a name that parses is in canonical form.
fn name(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let formatted = [
        text.parse::<SnapshotId>().map(|id| id.to_string()),
        text.parse::<SetId>().map(|id| id.to_string()),
        text.parse::<FileId>().map(|id| id.to_string()),
    ];
    for name in formatted.into_iter().flatten() {
        assert_eq!(name, text);
    }
}

/// Seals a fuzzed message with trailing data, and asserts that it round-trips and that a flipped bit is
/// detected. Returns the message and the sealed object.
fn sealed<M>(kind: Kind, mut input: Input<'_>) -> Option<(M, Bytes)>
where
    M: Message + Default + PartialEq + Debug,
{
    let body = input.part();
    let flip = input.number();
    let trailer = Bytes::copy_from_slice(input.rest());
    let message: M = decode(body)?;
    let object = envelope::encode(kind, &message, std::slice::from_ref(&trailer));
    let (read, end) = envelope::decode::<M>(kind, &object).expect("just written");
    assert_eq!((&read, &object[end..]), (&message, &trailer[..]));
    let mut flipped = object.to_vec();
    flipped[flip as usize % end] ^= 1u8 << (flip >> 61);
    assert!(
        envelope::decode::<M>(kind, &flipped).is_err(),
        "a flipped bit was not detected"
    );
    Some((message, object))
}

/// Creates an in-memory repository with one object.
async fn repository(cluster: u64, path: String, object: Bytes) -> Repository {
    let store = InMemory::new();
    let written = store.put(&Path::from(path), object.into()).await;
    written.expect("put into the in-memory store");
    let env = Env {
        clock: Arc::new(SystemClock::default()),
        rng: Arc::new(SeededRng::new(1)),
        net: Arc::new(TcpNet),
        blocking: Blocking::Inline,
    };
    let store: Arc<dyn ObjectStore> = Arc::new(store);
    Repository::with_store(store, &Config::default(), ClusterId(cluster), &env)
}

/// Collects the downloaded files.
#[derive(Default)]
struct Files(Vec<(String, Vec<u8>)>);

impl Sink for Files {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        assert_eq!(offset, 0, "inline files arrive in one write");
        self.0.push((name.to_owned(), data.to_vec()));
        Ok(())
    }
}

/// Downloads a snapshot from a repository that has only the manifest and its inline files.
fn check_download(manifest: &Manifest, object: Bytes) {
    let id = SnapshotId {
        partition: PartitionId(manifest.partition),
        index: manifest.index,
        attempt: ATTEMPT,
    };
    let cluster = ClusterId(manifest.cluster);
    let partition = id.partition;
    let path = format!(
        "{cluster}/partitions/{partition}/manifests/{:020}-{ATTEMPT:016x}",
        id.index
    );
    let fetch = async {
        let repository = repository(manifest.cluster, path, object).await;
        let mut download = repository
            .download(id, &Permits::new(1), QueuePosition::FIRST)
            .await?;
        let (files, result) = download.run(Files::default()).await;
        result.map(|()| files)
    };
    let Ok(Files(files)) = RUNTIME.with(|runtime| runtime.block_on(fetch)) else {
        return;
    };
    assert_eq!(files.len(), manifest.files.len());
    let bytes: usize = files.iter().map(|(_, content)| content.len()).sum();
    assert_eq!(bytes as u64, manifest.size_bytes());
    for (name, content) in files {
        let hash = Hash::of(&content);
        let named = |file: &File| file.name == name && file.content_hash() == Ok(hash);
        assert!(
            manifest.files.iter().any(named),
            "{name} differs from the manifest"
        );
    }
}

/// Asserts that a set manifest reads back from its path in the repository.
fn check_set(set: &SetManifest, object: Bytes) {
    let id = SetId {
        number: set.number,
        attempt: ATTEMPT,
    };
    let path = format!("{}/sets/{id}", ClusterId(set.cluster));
    let read = async { repository(set.cluster, path, object).await.set(id).await };
    let read = RUNTIME.with(|runtime| runtime.block_on(read));
    // A plaintext set that claims to be encrypted is rejected.
    assert_eq!(read.ok().as_ref(), set.key_ids.is_empty().then_some(set));
}

fn manifest() -> Manifest {
    let file = |name: &str, content: &[u8], attempt| File {
        name: name.into(),
        size_bytes: content.len() as u64,
        hash: Hash::of(content).0.to_vec().into(),
        attempt,
        ..File::default()
    };
    Manifest {
        cluster: 0xc1,
        partition: 7,
        slots: vec![1, 2, 4095],
        index: 12,
        log_id: "log id".into(),
        membership: "members".into(),
        state_hash: "hash".into(),
        revisions: vec![Revision {
            namespace: 1,
            revision: 9,
            compacted: 3,
        }],
        clock_ms: 1_000,
        node: 2,
        replica: 5,
        cluster_version: 1,
        files: vec![file("CURRENT", b"abc", 0), file("STATE", b"defgh", 0)],
        ..Manifest::default()
    }
}

/// Seeds: each kind of object, a snapshot with inline files, and one with a missing file.
pub fn seeds() -> Vec<Vec<u8>> {
    let sealed = |selector: u8, message: &[u8], trailer: &[u8]| {
        let flip = 77u64.to_le_bytes();
        [&[selector][..], &part(message), &flip, trailer].concat()
    };
    let complete = manifest();
    let mut incomplete = manifest();
    incomplete.files[1].attempt = 3;
    let id = SnapshotId {
        partition: PartitionId(7),
        index: 12,
        attempt: 0xab,
    };
    let set = SetManifest {
        cluster: 0xc1,
        number: 3,
        snapshots: vec![SetMember::new(&id, 8)],
        map: "map".into(),
        labels: [("why".to_owned(), "nightly".to_owned())].into(),
        ..SetManifest::default()
    };
    let intent = Intent {
        number: 12,
        hashes: vec![Hash::of(b"abc").0.to_vec().into()],
        snapshots: vec![SetMember::new(&id, 8)],
        from: [(1, 12)].into(),
    };
    let condemned = CondemnedList {
        names: vec!["00000000000000c1/sets/00000000000000000003-00000000000000ab".into()],
    };
    let object = envelope::encode(Kind::Manifest, &complete, &["abcdefgh".into()]);
    let void = envelope::encode(Kind::Tombstone, &(), &[]);
    let file = format!("{}-00000000000000ab", Hash::of(b"abc"));
    vec![
        [&[0][..], &object].concat(),
        [&[0][..], &void].concat(),
        [&[1][..], id.to_string().as_bytes()].concat(),
        [&[1][..], file.as_bytes()].concat(),
        sealed(2, &complete.encode_to_vec(), b"abcdefgh"),
        sealed(2, &incomplete.encode_to_vec(), b"abc"),
        sealed(3, &set.encode_to_vec(), b""),
        sealed(4, &intent.encode_to_vec(), b""),
        sealed(5, &condemned.encode_to_vec(), b""),
    ]
}
