//! Garbage collection: deletes the sets and snapshots that retention does not keep, and unreferenced files.
//!
//! A sweep runs concurrently with uploads, restores and any number of other sweeps, and can crash at any
//! point. It revokes expired intents, collects sets, each partition and then the log archive. All but the last follow
//! the protocol in [`crate::intent`]: condemn the candidates, recheck what protects them, and delete the
//! rest. A later sweep completes the condemned lists that a crashed one left behind.
//!
//! A sweep follows these rules:
//!
//! - It deletes only objects whose names parse as repository names, and selects only those older than the
//!   grace period.
//! - It skips a partition that has an unreadable manifest, since that could reference any of its files.
//! - It never deletes both a set or manifest and the objects that it references. A reader that has just read
//!   one therefore has until the next sweep to download them.
//!
//! Invariant: every object that a readable manifest references exists. Checked in `sweep/tests.rs`.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use types::injected_bug::{self, InjectedBug};
use types::{PartitionId, limits};

use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::hash::Hash;
use crate::manifest::{CondemnedList, Intent, Manifest, SetManifest};
use crate::names::{self, FileId, MarkerId, MarkerOwner, SetId, SnapshotId};
use crate::repository::{ListedObject, Repository};
use crate::retention::RetentionCandidate;

/// Result of a sweep.
#[derive(Debug, Default)]
pub struct SweepReport {
    /// Number of sets deleted.
    pub sets: usize,
    /// Number of partition snapshots deleted.
    pub snapshots: usize,
    /// Number of data files and segments of the log archive deleted.
    pub files: usize,
    /// Total size of the deleted data files.
    pub bytes: u64,
    /// One error for each partition that could not be swept.
    pub errors: Vec<Error>,
}

impl Repository {
    /// Runs one garbage collection pass over this cluster's objects. `reserved` protects the snapshots that a
    /// running job has taken for its set while it waits for other partitions.
    pub async fn sweep(&self, reserved: &BTreeSet<SnapshotId>) -> Result<SweepReport, Error> {
        self.sweep_with_retired(reserved, &BTreeSet::new()).await
    }

    /// Like [`Repository::sweep`], but keeps the snapshots of `retired` partitions only for the sets that have them.
    /// No newer ones would ever replace them.
    pub async fn sweep_with_retired(
        &self,
        reserved: &BTreeSet<SnapshotId>,
        retired: &BTreeSet<PartitionId>,
    ) -> Result<SweepReport, Error> {
        let mut sweep = Sweep {
            retired,
            repository: self,
            now_ms: self.now_ms().await?,
            reserved,
            sets: BTreeMap::new(),
            only_pinned: BTreeSet::new(),
            report: SweepReport::default(),
        };
        sweep.revoke_expired_intents().await?;
        sweep.sets().await?;
        for partition in self.partitions().await? {
            if let Err(error) = sweep.sweep_partition(partition).await {
                sweep.report.errors.push(error);
            }
        }
        if let Err(error) = sweep.sweep_log_archive().await {
            sweep.report.errors.push(error);
        }
        self.remove_temp_files(sweep.now_ms).await?;
        Ok(sweep.report)
    }
}

/// Objects that must not be deleted.
#[derive(Default)]
struct Protected {
    /// Content hashes that attempts in flight will reference.
    hashes: BTreeSet<Hash>,
    /// Files that manifests reference.
    files: BTreeSet<FileId>,
    /// Snapshots that sets reference or will reference.
    snapshots: BTreeSet<SnapshotId>,
}

/// A partition's candidates for deletion.
#[derive(Default)]
struct DeletionCandidates {
    snapshots: BTreeSet<SnapshotId>,
    files: BTreeMap<FileId, u64>,
}

/// The condemned lists of other sweeps, running or crashed, keyed by the path of each list.
type CondemnedLists = BTreeMap<Path, Vec<Path>>;

struct Sweep<'a> {
    repository: &'a Repository,
    now_ms: u64,
    reserved: &'a BTreeSet<SnapshotId>,
    retired: &'a BTreeSet<PartitionId>,
    /// Every set seen since the sweep began, including those it has deleted.
    sets: BTreeMap<SetId, SetManifest>,
    /// The sets that only a pin keeps. The log archive is not kept for them.
    only_pinned: BTreeSet<SetId>,
    report: SweepReport,
}

impl Sweep<'_> {
    fn age_ms(&self, listed: &ListedObject) -> u64 {
        self.now_ms.saturating_sub(listed.modified_ms)
    }

    fn is_within_grace_period(&self, listed: &ListedObject) -> bool {
        self.age_ms(listed) < self.repository.config.grace_ms
    }

    /// Revokes the attempts whose intents have expired.
    async fn revoke_expired_intents(&self) -> Result<(), Error> {
        for listed in self.repository.list(&self.repository.names.intents()).await? {
            let Some(id) = names::parse_id::<MarkerId>(&listed.path) else {
                continue;
            };
            if self.age_ms(&listed) < self.repository.config.intent_ttl_ms {
                continue;
            }
            if let Some(intent) = self.repository.intent(&listed.path).await? {
                self.repository.revoke(&id, &intent).await?;
            }
        }
        Ok(())
    }

    /// Lists the sets and reads the new ones. Fails if one is unreadable, since it could reference any
    /// snapshot.
    async fn read_sets(&mut self) -> Result<Vec<ListedObject>, Error> {
        let listed = self
            .repository
            .list_published(&self.repository.names.sets())
            .await?;
        for entry in listed.iter().filter(|entry| !entry.is_tombstone) {
            let Some(id) = names::parse_id::<SetId>(&entry.path) else {
                continue;
            };
            if self.sets.contains_key(&id) {
                continue;
            }
            match self.repository.set(id).await {
                Ok(set) => drop(self.sets.insert(id, set)),
                Err(error) if error.cause == Cause::Missing => {}
                Err(error) => return Err(error),
            }
        }
        Ok(listed)
    }

    async fn pins(&self) -> Result<Vec<SetId>, Error> {
        if injected_bug::is_enabled(InjectedBug::PinIgnored) {
            return Ok(Vec::new());
        }
        self.repository.pins().await
    }

    async fn sets(&mut self) -> Result<(), Error> {
        let repository = self.repository;
        let listed = self.read_sets().await?;
        let pending_lists = self.read_condemned_lists(MarkerOwner::Sets).await?;
        let pins = self.pins().await?;
        let candidates = listed.iter().filter_map(|entry| {
            let id = names::parse_id(&entry.path)?;
            self.sets.contains_key(&id).then(|| RetentionCandidate {
                id,
                age_ms: self.age_ms(entry),
                exempt: self.is_within_grace_period(entry),
            })
        });
        let is_partial = |id: &SetId| self.sets[id].is_partial();
        let expired = repository
            .config
            .retention
            .expired_sets(candidates.collect(), is_partial);
        let (only_pinned, mut to_delete): (BTreeSet<SetId>, BTreeSet<SetId>) =
            expired.into_iter().partition(|id| pins.contains(id));
        self.only_pinned = only_pinned;
        let unfinished = pending_lists
            .values()
            .flatten()
            .filter_map(names::parse_id::<SetId>);
        to_delete.extend(unfinished.filter(|id| self.sets.contains_key(id)));
        if !to_delete.is_empty() {
            let names =
                |to_delete: &BTreeSet<SetId>| to_delete.iter().map(|id| repository.names.set(id)).collect();
            let marker = self.condemn(MarkerOwner::Sets, names(&to_delete)).await?;
            // Reread the pins. Pinning writes before it reads the condemned lists, so one side sees the
            // other.
            let pins = self.pins().await?;
            to_delete.retain(|id| !pins.contains(id));
            self.replace_with_tombstones(names(&to_delete)).await?;
            self.report.sets += to_delete.len();
            repository.remove(&marker).await?;
        }
        for pin in pins {
            let is_deleted =
                !self.sets.contains_key(&pin) && repository.set(pin).await.is_err_and(is_missing);
            if is_deleted {
                repository.unpin(pin).await?;
            }
        }
        self.remove_old_tombstones(&listed).await?;
        self.remove_finished_lists(pending_lists, &repository.names.sets())
            .await
    }

    /// Deletes the archived log before all sets. Nothing can come to need it, because later sets are further ahead.
    async fn sweep_log_archive(&mut self) -> Result<(), Error> {
        let sets = self.sets.iter().filter(|(id, _)| !self.only_pinned.contains(id));
        let sets: Vec<&SetManifest> = sets.map(|(_, set)| set).collect();
        let deleted = self.repository.trim_log_archive(&sets).await?;
        self.report.files += deleted.len();
        self.report.bytes += deleted.iter().map(|segment| segment.size_bytes).sum::<u64>();
        Ok(())
    }

    async fn sweep_partition(&mut self, partition: PartitionId) -> Result<(), Error> {
        let repository = self.repository;
        let manifests = repository
            .list_published(&repository.names.manifests(partition))
            .await?;
        let live = manifests.iter().filter(|entry| !entry.is_tombstone);
        let ids = live.filter_map(|entry| names::parse_snapshot_id(partition, &entry.path));
        let known: BTreeMap<SnapshotId, Manifest> =
            repository.manifests(ids.collect()).await?.into_iter().collect();
        let files = repository.list(&repository.names.files(partition)).await?;
        let pending_lists = self
            .read_condemned_lists(MarkerOwner::Partition(partition))
            .await?;
        let unfinished: BTreeSet<&Path> = pending_lists.values().flatten().collect();
        let to_delete = DeletionCandidates {
            snapshots: self.expired_snapshots(partition, &manifests, &known, &unfinished),
            files: self.unreferenced_files(&files, &known, &unfinished),
        };
        if !to_delete.snapshots.is_empty() || !to_delete.files.is_empty() {
            self.remove_unprotected(partition, to_delete, &known).await?;
        }
        self.remove_old_tombstones(&manifests).await?;
        self.remove_finished_lists(pending_lists, &repository.names.partition(partition))
            .await
    }

    /// Returns the snapshots that retention does not keep, and those that another sweep began to delete.
    fn expired_snapshots(
        &self,
        partition: PartitionId,
        listed: &[ListedObject],
        known: &BTreeMap<SnapshotId, Manifest>,
        unfinished: &BTreeSet<&Path>,
    ) -> BTreeSet<SnapshotId> {
        let mut held = self.reserved.clone();
        held.extend(self.sets.values().flat_map(SetManifest::ids));
        let referenced = |entry: &ListedObject| {
            names::parse_snapshot_id(partition, &entry.path).filter(|id| known.contains_key(id))
        };
        let candidates = listed.iter().filter_map(|entry| {
            let id = referenced(entry)?;
            Some(RetentionCandidate {
                id,
                age_ms: self.age_ms(entry),
                exempt: held.contains(&id) || self.is_within_grace_period(entry),
            })
        });
        let surplus: Vec<SnapshotId> = if self.retired.contains(&partition) {
            candidates
                .filter(|candidate| !candidate.exempt)
                .map(|candidate| candidate.id)
                .collect()
        } else {
            self.repository.config.retention.expired(candidates.collect())
        };
        let unfinished = listed.iter().filter(|entry| unfinished.contains(&entry.path));
        let unfinished = unfinished.filter_map(referenced).filter(|id| !held.contains(id));
        surplus.into_iter().chain(unfinished).collect()
    }

    /// Returns the files that no known manifest references, with their sizes.
    fn unreferenced_files(
        &self,
        files: &[ListedObject],
        known: &BTreeMap<SnapshotId, Manifest>,
        unfinished: &BTreeSet<&Path>,
    ) -> BTreeMap<FileId, u64> {
        let referenced: BTreeSet<FileId> = known.values().flat_map(Manifest::stored).collect();
        let old =
            |entry: &&ListedObject| !self.is_within_grace_period(entry) || unfinished.contains(&entry.path);
        let ids = files.iter().filter(old).filter_map(|entry| {
            let id = names::parse_id::<FileId>(&entry.path)?;
            (!referenced.contains(&id)).then_some((id, entry.size_bytes))
        });
        ids.take(limits::SNAPSHOT_SWEEP_OBJECTS).collect()
    }

    /// Runs the sweep's side of the protocol for one partition's candidates.
    async fn remove_unprotected(
        &mut self,
        partition: PartitionId,
        mut to_delete: DeletionCandidates,
        known: &BTreeMap<SnapshotId, Manifest>,
    ) -> Result<(), Error> {
        let repository = self.repository;
        let snapshots = |to_delete: &DeletionCandidates| -> Vec<Path> {
            let ids = to_delete.snapshots.iter();
            ids.map(|id| repository.names.manifest(id)).collect()
        };
        let files = |to_delete: &DeletionCandidates| -> Vec<Path> {
            let ids = to_delete.files.keys();
            ids.map(|id| repository.names.file(partition, id)).collect()
        };
        let names = [snapshots(&to_delete), files(&to_delete)].concat();
        let marker = self.condemn(MarkerOwner::Partition(partition), names).await?;
        let protected = self.protected(partition, known).await?;
        to_delete.snapshots.retain(|id| !protected.snapshots.contains(id));
        let is_protected = |id: &FileId| protected.files.contains(id) || protected.hashes.contains(&id.hash);
        to_delete.files.retain(|id, _| !is_protected(id));
        self.replace_with_tombstones(snapshots(&to_delete)).await?;
        self.remove(files(&to_delete)).await?;
        self.report.snapshots += to_delete.snapshots.len();
        self.report.files += to_delete.files.len();
        self.report.bytes += to_delete.files.values().sum::<u64>();
        repository.remove(&marker).await
    }

    /// Sweep steps 2 and 3: reads the intents, and only then the sets and manifests that are not known yet.
    async fn protected(
        &mut self,
        partition: PartitionId,
        known: &BTreeMap<SnapshotId, Manifest>,
    ) -> Result<Protected, Error> {
        let repository = self.repository;
        let mut protected = Protected::default();
        for listed in repository.list(&repository.names.intents()).await? {
            let owner = names::parse_id::<MarkerId>(&listed.path).map(|id| id.owner);
            if owner != Some(MarkerOwner::Sets) && owner != Some(MarkerOwner::Partition(partition)) {
                continue;
            }
            if let Some(intent) = repository.intent(&listed.path).await? {
                let hashes = intent.hashes.iter();
                protected
                    .hashes
                    .extend(hashes.filter_map(|hash| Hash::from_slice(hash)));
                protected
                    .snapshots
                    .extend(known.keys().filter(|id| intent.protects(id)));
            }
        }
        self.read_sets().await?;
        protected
            .snapshots
            .extend(self.sets.values().flat_map(SetManifest::ids));
        let listed = repository
            .list_published(&repository.names.manifests(partition))
            .await?;
        let live = listed.iter().filter(|entry| !entry.is_tombstone);
        let ids = live.filter_map(|entry| names::parse_snapshot_id(partition, &entry.path));
        let new = repository
            .manifests(ids.filter(|id| !known.contains_key(id)).collect())
            .await?;
        let all = known.values().chain(new.iter().map(|(_, manifest)| manifest));
        protected.files.extend(all.flat_map(Manifest::stored));
        Ok(protected)
    }

    /// Sweep step 1: writes the condemned list.
    async fn condemn(&self, owner: MarkerOwner, names: Vec<Path>) -> Result<Path, Error> {
        let attempt = self.repository.env.rng.nonzero();
        let path = self.repository.names.condemned_list(&MarkerId { owner, attempt });
        let names = names.iter().map(Path::to_string).collect();
        let object = envelope::encode(Kind::Condemned, &CondemnedList { names }, &[]);
        self.repository.put("write condemned list", &path, object).await?;
        Ok(path)
    }

    /// Deletes published sets or manifests by replacing them with tombstones.
    async fn replace_with_tombstones(&self, paths: Vec<Path>) -> Result<(), Error> {
        let writes: Vec<_> = paths
            .iter()
            .map(|path| self.repository.replace_with_tombstone(path))
            .collect();
        let writes = stream::iter(writes).buffer_unordered(limits::SNAPSHOT_CONCURRENT_REQUESTS);
        writes.try_collect().await
    }

    async fn remove(&self, paths: Vec<Path>) -> Result<(), Error> {
        let removals: Vec<_> = paths.iter().map(|path| self.repository.remove(path)).collect();
        let removals = stream::iter(removals).buffer_unordered(limits::SNAPSHOT_CONCURRENT_REQUESTS);
        removals.try_collect().await
    }

    async fn read_condemned_lists(&self, owner: MarkerOwner) -> Result<CondemnedLists, Error> {
        let mut pending_lists = CondemnedLists::new();
        for listed in self
            .repository
            .list(&self.repository.names.condemned_lists())
            .await?
        {
            if names::parse_id::<MarkerId>(&listed.path).map(|id| id.owner) != Some(owner) {
                continue;
            }
            match self.repository.read_condemned_list(&listed.path).await {
                Ok(condemned) => {
                    let names = condemned.names.into_iter().map(Path::from);
                    pending_lists.insert(listed.path, names.collect());
                }
                Err(error) if error.cause == Cause::Missing => {}
                Err(error) => return Err(error),
            }
        }
        Ok(pending_lists)
    }

    /// Deletes another sweep's condemned list once all its objects are gone. If that sweep is still running,
    /// it has nothing left to delete.
    async fn remove_finished_lists(&self, pending_lists: CondemnedLists, prefix: &Path) -> Result<(), Error> {
        if pending_lists.is_empty() {
            return Ok(());
        }
        let listed = self.repository.list_published(prefix).await?;
        let live = listed.iter().filter(|entry| !entry.is_tombstone);
        let live: BTreeSet<&Path> = live.map(|entry| &entry.path).collect();
        for (marker, names) in &pending_lists {
            if !names.iter().any(|name| live.contains(name)) {
                self.repository.remove(marker).await?;
            }
        }
        Ok(())
    }

    /// Deletes the tombstones that are older than any delayed create request can be.
    async fn remove_old_tombstones(&self, listed: &[ListedObject]) -> Result<(), Error> {
        let old =
            |entry: &&ListedObject| entry.is_tombstone && self.age_ms(entry) >= limits::SNAPSHOT_TOMBSTONE_MS;
        let old = listed.iter().filter(old).map(|entry| entry.path.clone());
        self.remove(old.collect()).await
    }
}

impl Repository {
    /// Reads an intent. Returns `None` if it has been deleted since it was listed.
    async fn intent(&self, path: &Path) -> Result<Option<Intent>, Error> {
        let object = match self.get("read intent", path).await {
            Err(error) if error.cause == Cause::Missing => return Ok(None),
            object => object?,
        };
        let read = envelope::decode(Kind::Intent, &object);
        let (intent, _) = read.map_err(|cause| Error::new("read intent", path, cause))?;
        Ok(Some(intent))
    }
}

fn is_missing(error: Error) -> bool {
    error.cause == Cause::Missing
}

#[cfg(test)]
pub(crate) mod tests;
