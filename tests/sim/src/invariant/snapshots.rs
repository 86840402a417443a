//! Every published snapshot is restorable at all times: all objects that it references exist, and its state
//! hash equals that of the replicas at its log index. Permits are not leaked either: a node that is taking no
//! snapshot holds none.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use object_store::path::Path;
use repository::envelope::{self, HEADER_BYTES, Kind};
use repository::{File, FileId, Manifest, SetManifest};
use types::PartitionId;

use super::hashes::Hashes;
use super::{ClusterView, Invariant};
use crate::controller::Controller;
use crate::repository::{Repository, RepositoryLink};

/// How quickly an aborted attempt must release its permits, in milliseconds. Time with a repository request
/// in flight does not count, because replicas that fetch their state, and snapshot checks, also hold permits.
const PERMIT_RELEASE_MS: u64 = 1000;

/// A published snapshot and its state hash.
struct PublishedSnapshot {
    name: Path,
    partition: PartitionId,
    index: u64,
    hash: Bytes,
}

/// The snapshot invariant's state for one run.
pub struct Snapshots {
    repository: Arc<Repository>,
    controllers: Vec<Arc<Controller>>,
    hashes: Hashes,
    /// The repository's change count at the last check.
    checked_changes: u64,
    /// The objects that each set and each snapshot manifest references.
    references: BTreeMap<Path, Vec<Path>>,
    /// Snapshots that have not yet been compared with the replicas' state.
    unverified: Vec<PublishedSnapshot>,
    /// For each controller, how many milliseconds it has held permits without taking a snapshot.
    idle: BTreeMap<usize, u64>,
    checked_ms: u64,
}

impl Snapshots {
    /// Creates the invariant for controllers that share `repository`.
    pub fn new(repository: Arc<Repository>, controllers: Vec<Arc<Controller>>) -> Snapshots {
        Snapshots {
            repository,
            controllers,
            hashes: Hashes::default(),
            checked_changes: 0,
            references: BTreeMap::new(),
            unverified: Vec::new(),
            idle: BTreeMap::new(),
            checked_ms: 0,
        }
    }

    /// Checks that every referenced object exists.
    fn check_references(&mut self) -> Result<(), String> {
        let mut existing = self.repository.sizes();
        // A header-only object is a tombstone or placeholder, so it counts as absent.
        existing.retain(|_, size| *size != HEADER_BYTES as u64);
        self.references.retain(|name, _| existing.contains_key(name));
        for name in existing.keys() {
            if !self.references.contains_key(name)
                && let Some(names) = self.read(name)?
            {
                self.references.insert(name.clone(), names);
            }
        }
        for (name, names) in &self.references {
            if let Some(missing) = names.iter().find(|name| !existing.contains_key(*name)) {
                return Err(format!("{name} references the missing object {missing}"));
            }
        }
        Ok(())
    }

    /// Returns the objects that a manifest or set references, or `None` for other kinds of objects.
    fn read(&mut self, name: &Path) -> Result<Option<Vec<Path>>, String> {
        let unreadable = |cause| format!("cannot read {name}: {cause}");
        let object = self.repository.object(name).unwrap_or_default();
        let parts: Vec<&str> = name.as_ref().split('/').collect();
        match parts[..] {
            [cluster, "partitions", partition, "manifests", _] => {
                let (manifest, _) =
                    envelope::decode::<Manifest>(Kind::Manifest, &object).map_err(unreadable)?;
                self.unverified.push(PublishedSnapshot {
                    name: name.clone(),
                    partition: PartitionId(manifest.partition),
                    index: manifest.index,
                    hash: manifest.state_hash.clone(),
                });
                let files = manifest.files.iter().filter_map(File::stored);
                let file =
                    |file: FileId| Path::from(format!("{cluster}/partitions/{partition}/files/{file}"));
                Ok(Some(files.map(file).collect()))
            }
            [cluster, "sets", _] => {
                let (set, _) = envelope::decode::<SetManifest>(Kind::Set, &object).map_err(unreadable)?;
                let snapshots = set.ids().map(|id| id.to_string().replace('/', "/manifests/"));
                let snapshots = snapshots.map(|id| Path::from(format!("{cluster}/partitions/{id}")));
                Ok(Some(snapshots.collect()))
            }
            _ => Ok(None),
        }
    }

    /// Compares each new snapshot's hash with the replicas', once some replica is past its index.
    fn compare(&mut self) -> Result<(), String> {
        for published in std::mem::take(&mut self.unverified) {
            match self.hashes.up_to(published.partition, published.index) {
                None => self.unverified.push(published),
                Some(hash) if hash.to_be_bytes()[..] == published.hash[..] => {}
                Some(_) => {
                    let name = published.name;
                    return Err(format!("{name} differs from the replicas' state at its index"));
                }
            }
        }
        Ok(())
    }

    fn check_permits(&mut self, now_ms: u64) -> Result<(), String> {
        let passed_ms = now_ms - std::mem::replace(&mut self.checked_ms, now_ms);
        for (at, controller) in self.controllers.iter().enumerate() {
            let snapshotter = controller.snapshotter();
            if !snapshotter.is_some_and(|snapshotter| {
                snapshotter.report().is_empty() && snapshotter.scheduler().is_busy()
            }) {
                self.idle.remove(&at);
                continue;
            }
            let idle_ms = self.idle.entry(at).or_default();
            if !controller
                .repository_link
                .as_ref()
                .is_some_and(RepositoryLink::has_requests_in_flight)
            {
                *idle_ms += passed_ms;
            }
            if *idle_ms > PERMIT_RELEASE_MS {
                return Err(format!(
                    "{} holds permits but is not taking a snapshot",
                    controller.name
                ));
            }
        }
        Ok(())
    }
}

impl Invariant for Snapshots {
    fn name(&self) -> &'static str {
        "snapshots are complete and exact"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        self.hashes.check(view)?;
        let changes = self.repository.changes();
        if changes != self.checked_changes {
            self.checked_changes = changes;
            self.check_references()?;
        }
        if !view.changed.is_empty() {
            self.compare()?;
        }
        self.check_permits(view.now_ms)
    }
}
