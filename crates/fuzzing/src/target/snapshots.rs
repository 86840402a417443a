//! What stands in a repository of snapshots, where anybody may have written it: objects of each kind, names, and a snapshot
//! that is brought back. What is not whole is refused; what is taken is what was written.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use env::{Blocking, Env, SeededRng, SystemClock, TcpNet};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use prost::Message;
use snapshot::seal::{self, Kind};
use snapshot::{
    Condemned, Config, File, FileId, Hash, Intent, Manifest, Member, Permits, Repository, Revision, SetId,
    SetManifest, Sink, SnapshotId, Turn,
};
use tokio::runtime::{Builder, Runtime};
use types::{ClusterId, PartitionId};

use crate::input::{Input, decode, part};

/// Who wrote what is read here.
const ATTEMPT: u64 = 1;

thread_local! {
    /// Requests have time limits, which need one.
    static RUNTIME: Runtime = Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime of one thread");
}

/// First byte: what is read.
pub fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    match input.byte() % 6 {
        0 => object(input.rest()),
        1 => name(input.rest()),
        2 => {
            if let Some((manifest, object)) = sealed::<Manifest>(Kind::Manifest, input) {
                bring(&manifest, object);
            }
        }
        3 => {
            if let Some((set, object)) = sealed::<SetManifest>(Kind::Set, input) {
                look(&set, object);
            }
        }
        4 => drop(sealed::<Intent>(Kind::Intent, input)),
        _ => drop(sealed::<Condemned>(Kind::Condemned, input)),
    }
}

/// Any bytes: an object of one kind at most.
fn object(bytes: &[u8]) {
    let ends = [
        seal::open::<Manifest>(Kind::Manifest, bytes).map(|(_, end)| end),
        seal::open::<SetManifest>(Kind::Set, bytes).map(|(_, end)| end),
        seal::open::<Intent>(Kind::Intent, bytes).map(|(_, end)| end),
        seal::open::<Condemned>(Kind::Condemned, bytes).map(|(_, end)| end),
    ];
    let ends: Vec<usize> = ends.into_iter().flatten().collect();
    assert!(
        ends.len() + usize::from(seal::is_void(bytes)) <= 1,
        "of two kinds"
    );
    for end in ends {
        assert!(end <= bytes.len());
        assert_eq!(seal::needed(bytes), Ok(end));
    }
}

/// A name has one spelling.
fn name(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let spelled = [
        text.parse::<SnapshotId>().map(|id| id.to_string()),
        text.parse::<SetId>().map(|id| id.to_string()),
        text.parse::<FileId>().map(|id| id.to_string()),
    ];
    for name in spelled.into_iter().flatten() {
        assert_eq!(name, text);
    }
}

/// A message, which bit of its object is flipped, and what stands behind it. Returns the message and its object.
fn sealed<M>(kind: Kind, mut input: Input<'_>) -> Option<(M, Bytes)>
where
    M: Message + Default + PartialEq + Debug,
{
    let (body, flip) = (input.part(), input.number());
    let behind = Bytes::copy_from_slice(input.rest());
    let message: M = decode(body)?;
    let object = seal::seal(kind, &message, std::slice::from_ref(&behind));
    let (read, end) = seal::open::<M>(kind, &object).expect("just written");
    assert_eq!((&read, &object[end..]), (&message, &behind[..]));
    let mut flipped = object.to_vec();
    flipped[flip as usize % end] ^= 1u8 << (flip >> 61);
    assert!(
        seal::open::<M>(kind, &flipped).is_err(),
        "a flipped bit was not noticed"
    );
    Some((message, object))
}

/// A repository that has one object.
async fn repository(cluster: u64, path: String, object: Bytes) -> Repository {
    let store = InMemory::new();
    let written = store.put(&Path::from(path), object.into()).await;
    written.expect("memory takes it");
    let env = Env {
        clock: Arc::new(SystemClock::default()),
        rng: Arc::new(SeededRng::new(1)),
        net: Arc::new(TcpNet),
        blocking: Blocking::Inline,
    };
    let store: Arc<dyn ObjectStore> = Arc::new(store);
    Repository::over(store, &Config::default(), ClusterId(cluster), &env)
}

/// The files that came.
#[derive(Default)]
struct Files(Vec<(String, Vec<u8>)>);

impl Sink for Files {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        assert_eq!(offset, 0, "what stands behind a manifest comes whole");
        self.0.push((name.to_owned(), data.to_vec()));
        Ok(())
    }
}

/// Brings a snapshot back of which only the manifest is there, with the small files behind it.
fn bring(manifest: &Manifest, object: Bytes) {
    let id = SnapshotId {
        partition: PartitionId(manifest.partition),
        index: manifest.index,
        attempt: ATTEMPT,
    };
    let (cluster, partition) = (ClusterId(manifest.cluster), id.partition);
    let path = format!(
        "{cluster}/partitions/{partition}/manifests/{:020}-{ATTEMPT:016x}",
        id.index
    );
    let brought = async {
        let repository = repository(manifest.cluster, path, object).await;
        let mut download = repository.download(id, &Permits::new(1), Turn::FIRST).await?;
        let (files, done) = download.run(Files::default()).await;
        done.map(|()| files)
    };
    let Ok(Files(files)) = RUNTIME.with(|runtime| runtime.block_on(brought)) else {
        return;
    };
    assert_eq!(files.len(), manifest.files.len());
    let bytes: usize = files.iter().map(|(_, content)| content.len()).sum();
    assert_eq!(bytes as u64, manifest.size_bytes());
    for (name, content) in files {
        let hash = Hash::of(&content);
        let named = |file: &File| file.name == name && file.content() == Ok(hash);
        assert!(manifest.files.iter().any(named), "{name} is not what was named");
    }
}

/// Reads a set from where it stands.
fn look(set: &SetManifest, object: Bytes) {
    let id = SetId {
        number: set.number,
        attempt: ATTEMPT,
    };
    let path = format!("{}/sets/{id}", ClusterId(set.cluster));
    let read = async { repository(set.cluster, path, object).await.set(id).await };
    let read = RUNTIME.with(|runtime| runtime.block_on(read));
    assert_eq!(read.ok().as_ref(), Some(set));
}

fn manifest() -> Manifest {
    let file = |name: &str, content: &[u8], attempt| File {
        name: name.into(),
        size_bytes: content.len() as u64,
        hash: Hash::of(content).0.to_vec().into(),
        attempt,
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

/// One of each kind; a snapshot with its small files, and one whose file is not there.
pub fn seeds() -> Vec<Vec<u8>> {
    let sealed = |which: u8, message: &[u8], behind: &[u8]| {
        let flip = 77u64.to_le_bytes();
        [&[which][..], &part(message), &flip, behind].concat()
    };
    let (whole, mut without) = (manifest(), manifest());
    without.files[1].attempt = 3;
    let id = SnapshotId {
        partition: PartitionId(7),
        index: 12,
        attempt: 0xab,
    };
    let set = SetManifest {
        cluster: 0xc1,
        number: 3,
        snapshots: vec![Member::new(&id, 8)],
        map: "map".into(),
        labels: [("why".to_owned(), "nightly".to_owned())].into(),
        ..SetManifest::default()
    };
    let intent = Intent {
        number: 12,
        hashes: vec![Hash::of(b"abc").0.to_vec().into()],
        snapshots: vec![Member::new(&id, 8)],
        from: [(1, 12)].into(),
    };
    let condemned = Condemned {
        names: vec!["00000000000000c1/sets/00000000000000000003-00000000000000ab".into()],
    };
    let object = seal::seal(Kind::Manifest, &whole, &["abcdefgh".into()]);
    let void = seal::seal(Kind::Void, &(), &[]);
    let file = format!("{}-00000000000000ab", Hash::of(b"abc"));
    vec![
        [&[0][..], &object].concat(),
        [&[0][..], &void].concat(),
        [&[1][..], id.to_string().as_bytes()].concat(),
        [&[1][..], file.as_bytes()].concat(),
        sealed(2, &whole.encode_to_vec(), b"abcdefgh"),
        sealed(2, &without.encode_to_vec(), b"abc"),
        sealed(3, &set.encode_to_vec(), b""),
        sealed(4, &intent.encode_to_vec(), b""),
        sealed(5, &condemned.encode_to_vec(), b""),
    ]
}
