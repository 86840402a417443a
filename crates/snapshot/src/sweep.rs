//! Removes what nobody keeps and what nothing names, in the order of [`crate::claim`]. Removes only names of its own form,
//! older than the grace, and nothing of a partition of which any manifest cannot be read. Any number may sweep at once.
//!
//! One sweep removes either what names something or what is named, never both: whoever has just read a set or a manifest
//! has until the next sweep to fetch what it names.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use types::planted::{self, Planted};
use types::{PartitionId, limits};

use crate::error::{Cause, Error};
use crate::hash::Hash;
use crate::manifest::{Condemned, Intent, Manifest, SetManifest};
use crate::names::{self, FileId, MarkId, Owner, SetId, SnapshotId};
use crate::repository::{Listed, Repository};
use crate::retention::Kept;
use crate::seal::{self, Kind};

/// What a sweep did.
#[derive(Debug, Default)]
pub struct Swept {
    /// Sets that were removed.
    pub sets: usize,
    /// Snapshots of partitions that were removed.
    pub snapshots: usize,
    /// Data files that were removed.
    pub files: usize,
    /// Their bytes.
    pub bytes: u64,
    /// Why some partitions were left as they are.
    pub left: Vec<Error>,
}

impl Repository {
    /// Removes what it can, once, for all partitions of this cluster. `awaited` stays, too: a set will name it that waits for
    /// other partitions.
    pub async fn sweep(&self, awaited: &BTreeSet<SnapshotId>) -> Result<Swept, Error> {
        let mut sweep = Sweep {
            repository: self,
            now_ms: self.now_ms().await?,
            awaited,
            sets: BTreeMap::new(),
            swept: Swept::default(),
        };
        sweep.silent_attempts().await?;
        sweep.sets().await?;
        for partition in self.partitions().await? {
            if let Err(error) = sweep.partition(partition).await {
                sweep.swept.left.push(error);
            }
        }
        self.remove_unfinished(sweep.now_ms).await?;
        Ok(sweep.swept)
    }
}

/// What must stay.
#[derive(Default)]
struct Protected {
    /// Content that attempts under way will name.
    hashes: BTreeSet<Hash>,
    /// Files that snapshots name.
    files: BTreeSet<FileId>,
    /// Snapshots that sets name, or will.
    snapshots: BTreeSet<SnapshotId>,
}

/// What is to go, of one partition.
#[derive(Default)]
struct Going {
    snapshots: BTreeSet<SnapshotId>,
    files: BTreeMap<FileId, u64>,
}

/// What other sweeps condemned and have not taken back, by the object that says so: they go on, or died.
type Left = BTreeMap<Path, Vec<Path>>;

struct Sweep<'a> {
    repository: &'a Repository,
    now_ms: u64,
    awaited: &'a BTreeSet<SnapshotId>,
    /// All sets that were there since it began.
    sets: BTreeMap<SetId, SetManifest>,
    swept: Swept,
}

impl Sweep<'_> {
    fn age_ms(&self, listed: &Listed) -> u64 {
        self.now_ms.saturating_sub(listed.modified_ms)
    }

    fn is_young(&self, listed: &Listed) -> bool {
        self.age_ms(listed) < self.repository.config.grace_ms
    }

    /// Declares attempts dead that have said nothing for too long.
    async fn silent_attempts(&self) -> Result<(), Error> {
        for listed in self.repository.list(&self.repository.names.intents()).await? {
            let Some(id) = names::last::<MarkId>(&listed.path) else {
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

    /// Reads the sets that are not known yet. The error is that one cannot be read: then nobody knows what it names.
    async fn read_sets(&mut self) -> Result<Vec<Listed>, Error> {
        let listed = self
            .repository
            .list_published(&self.repository.names.sets())
            .await?;
        for one in listed.iter().filter(|one| !one.void) {
            let Some(id) = names::last::<SetId>(&one.path) else {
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
        match planted::is(Planted::PinIgnored) {
            true => Ok(Vec::new()),
            false => self.repository.pins().await,
        }
    }

    async fn sets(&mut self) -> Result<(), Error> {
        let repository = self.repository;
        let listed = self.read_sets().await?;
        let left = self.left(Owner::Sets).await?;
        let pins = self.pins().await?;
        let kept = listed.iter().filter_map(|one| {
            let id = names::last(&one.path)?;
            self.sets.contains_key(&id).then(|| Kept {
                id,
                age_ms: self.age_ms(one),
                held: pins.contains(&id) || self.is_young(one),
            })
        });
        let mut going: BTreeSet<SetId> = repository
            .config
            .retention
            .surplus(kept.collect())
            .into_iter()
            .collect();
        let unfinished = left.values().flatten().filter_map(names::last::<SetId>);
        going.extend(unfinished.filter(|id| self.sets.contains_key(id)));
        if !going.is_empty() {
            let names = |going: &BTreeSet<SetId>| going.iter().map(|id| repository.names.set(id)).collect();
            let mark = self.condemn(Owner::Sets, names(&going)).await?;
            // Who pins looks for what is condemned only after the pin is there.
            let pins = self.pins().await?;
            going.retain(|id| !pins.contains(id));
            self.bury(names(&going)).await?;
            self.swept.sets += going.len();
            repository.remove(&mark).await?;
        }
        for pin in pins {
            let gone = !self.sets.contains_key(&pin) && repository.set(pin).await.is_err_and(is_missing);
            if gone {
                repository.unpin(pin).await?;
            }
        }
        self.forget_voids(&listed).await?;
        self.forget(left, &repository.names.sets()).await
    }

    async fn partition(&mut self, partition: PartitionId) -> Result<(), Error> {
        let repository = self.repository;
        let manifests = repository
            .list_published(&repository.names.manifests(partition))
            .await?;
        let there = manifests.iter().filter(|one| !one.void);
        let ids = there.filter_map(|one| names::snapshot(partition, &one.path));
        let known: BTreeMap<SnapshotId, Manifest> =
            repository.manifests(ids.collect()).await?.into_iter().collect();
        let files = repository.list(&repository.names.files(partition)).await?;
        let left = self.left(Owner::Partition(partition)).await?;
        let unfinished: BTreeSet<&Path> = left.values().flatten().collect();
        let going = Going {
            snapshots: self.unwanted(partition, &manifests, &known, &unfinished),
            files: self.unnamed(&files, &known, &unfinished),
        };
        if !going.snapshots.is_empty() || !going.files.is_empty() {
            self.remove_unprotected(partition, going, &known).await?;
        }
        self.forget_voids(&manifests).await?;
        self.forget(left, &repository.names.partition(partition)).await
    }

    /// Snapshots that retention does not keep, and those that another sweep had begun to remove.
    fn unwanted(
        &self,
        partition: PartitionId,
        listed: &[Listed],
        known: &BTreeMap<SnapshotId, Manifest>,
        unfinished: &BTreeSet<&Path>,
    ) -> BTreeSet<SnapshotId> {
        let mut held = self.awaited.clone();
        held.extend(self.sets.values().flat_map(SetManifest::ids));
        let named = |one: &Listed| names::snapshot(partition, &one.path).filter(|id| known.contains_key(id));
        let kept = listed.iter().filter_map(|one| {
            let id = named(one)?;
            Some(Kept {
                id,
                age_ms: self.age_ms(one),
                held: held.contains(&id) || self.is_young(one),
            })
        });
        let surplus = self.repository.config.retention.surplus(kept.collect());
        let unfinished = listed.iter().filter(|one| unfinished.contains(&one.path));
        let unfinished = unfinished.filter_map(named).filter(|id| !held.contains(id));
        surplus.into_iter().chain(unfinished).collect()
    }

    /// Files that no known snapshot names, with their sizes.
    fn unnamed(
        &self,
        files: &[Listed],
        known: &BTreeMap<SnapshotId, Manifest>,
        unfinished: &BTreeSet<&Path>,
    ) -> BTreeMap<FileId, u64> {
        let named: BTreeSet<FileId> = known.values().flat_map(Manifest::stored).collect();
        let old = |one: &&Listed| !self.is_young(one) || unfinished.contains(&one.path);
        let ids = files.iter().filter(old).filter_map(|one| {
            let id = names::last::<FileId>(&one.path)?;
            (!named.contains(&id)).then_some((id, one.size_bytes))
        });
        ids.take(limits::SNAPSHOT_SWEPT).collect()
    }

    /// The four steps of who removes.
    async fn remove_unprotected(
        &mut self,
        partition: PartitionId,
        mut going: Going,
        known: &BTreeMap<SnapshotId, Manifest>,
    ) -> Result<(), Error> {
        let repository = self.repository;
        let snapshots = |going: &Going| -> Vec<Path> {
            let ids = going.snapshots.iter();
            ids.map(|id| repository.names.manifest(id)).collect()
        };
        let files = |going: &Going| -> Vec<Path> {
            let ids = going.files.keys();
            ids.map(|id| repository.names.file(partition, id)).collect()
        };
        let names = [snapshots(&going), files(&going)].concat();
        let mark = self.condemn(Owner::Partition(partition), names).await?;
        let protected = self.protected(partition, known).await?;
        going.snapshots.retain(|id| !protected.snapshots.contains(id));
        let stays = |id: &FileId| protected.files.contains(id) || protected.hashes.contains(&id.hash);
        going.files.retain(|id, _| !stays(id));
        self.bury(snapshots(&going)).await?;
        self.remove(files(&going)).await?;
        self.swept.snapshots += going.snapshots.len();
        self.swept.files += going.files.len();
        self.swept.bytes += going.files.values().sum::<u64>();
        repository.remove(&mark).await
    }

    /// The second and the third step: first the intents, then what is published. Of that, what is not known is read.
    async fn protected(
        &mut self,
        partition: PartitionId,
        known: &BTreeMap<SnapshotId, Manifest>,
    ) -> Result<Protected, Error> {
        let repository = self.repository;
        let mut protected = Protected::default();
        for listed in repository.list(&repository.names.intents()).await? {
            let owner = names::last::<MarkId>(&listed.path).map(|id| id.owner);
            if owner != Some(Owner::Sets) && owner != Some(Owner::Partition(partition)) {
                continue;
            }
            if let Some(intent) = repository.intent(&listed.path).await? {
                let hashes = intent.hashes.iter();
                protected
                    .hashes
                    .extend(hashes.filter_map(|hash| Hash::from_slice(hash)));
                protected
                    .snapshots
                    .extend(known.keys().filter(|id| intent.names(id)));
            }
        }
        self.read_sets().await?;
        protected
            .snapshots
            .extend(self.sets.values().flat_map(SetManifest::ids));
        let listed = repository
            .list_published(&repository.names.manifests(partition))
            .await?;
        let there = listed.iter().filter(|one| !one.void);
        let ids = there.filter_map(|one| names::snapshot(partition, &one.path));
        let new = repository
            .manifests(ids.filter(|id| !known.contains_key(id)).collect())
            .await?;
        let all = known.values().chain(new.iter().map(|(_, manifest)| manifest));
        protected.files.extend(all.flat_map(Manifest::stored));
        Ok(protected)
    }

    /// The first step.
    async fn condemn(&self, owner: Owner, names: Vec<Path>) -> Result<Path, Error> {
        let attempt = self.repository.env.rng.nonzero();
        let path = self.repository.names.condemnation(&MarkId { owner, attempt });
        let names = names.iter().map(Path::to_string).collect();
        let object = seal::seal(Kind::Condemned, &Condemned { names }, &[]);
        self.repository.put("condemn", &path, object).await?;
        Ok(path)
    }

    /// Removes what was published: a void takes its place.
    async fn bury(&self, paths: Vec<Path>) -> Result<(), Error> {
        let burials: Vec<_> = paths.iter().map(|path| self.repository.bury(path)).collect();
        let burials = stream::iter(burials).buffer_unordered(limits::SNAPSHOT_LOOKS);
        burials.try_collect().await
    }

    async fn remove(&self, paths: Vec<Path>) -> Result<(), Error> {
        let removals: Vec<_> = paths.iter().map(|path| self.repository.remove(path)).collect();
        let removals = stream::iter(removals).buffer_unordered(limits::SNAPSHOT_LOOKS);
        removals.try_collect().await
    }

    async fn left(&self, owner: Owner) -> Result<Left, Error> {
        let mut left = Left::new();
        for listed in self.repository.list(&self.repository.names.condemned()).await? {
            if names::last::<MarkId>(&listed.path).map(|id| id.owner) != Some(owner) {
                continue;
            }
            match self.repository.condemnation(&listed.path).await {
                Ok(condemned) => {
                    let names = condemned.names.into_iter().map(Path::from);
                    left.insert(listed.path, names.collect());
                }
                Err(error) if error.cause == Cause::Missing => {}
                Err(error) => return Err(error),
            }
        }
        Ok(left)
    }

    /// Takes condemnations of others back once all they name is gone: whoever is still at them removes nothing any more.
    async fn forget(&self, left: Left, folder: &Path) -> Result<(), Error> {
        if left.is_empty() {
            return Ok(());
        }
        let listed = self.repository.list_published(folder).await?;
        let there = listed.iter().filter(|one| !one.void);
        let there: BTreeSet<&Path> = there.map(|one| &one.path).collect();
        for (mark, names) in &left {
            if !names.iter().any(|name| there.contains(name)) {
                self.repository.remove(mark).await?;
            }
        }
        Ok(())
    }

    /// Removes voids, once no request can be left that would publish there.
    async fn forget_voids(&self, listed: &[Listed]) -> Result<(), Error> {
        let old = |one: &&Listed| one.void && self.age_ms(one) >= limits::SNAPSHOT_VOID_MS;
        let old = listed.iter().filter(old).map(|one| one.path.clone());
        self.remove(old.collect()).await
    }
}

impl Repository {
    /// `None`: it is gone meanwhile.
    async fn intent(&self, path: &Path) -> Result<Option<Intent>, Error> {
        let object = match self.get("read intent", path).await {
            Err(error) if error.cause == Cause::Missing => return Ok(None),
            object => object?,
        };
        let read = seal::open(Kind::Intent, &object);
        let (intent, _) = read.map_err(|cause| Error::new("read intent", path, cause))?;
        Ok(Some(intent))
    }
}

fn is_missing(error: Error) -> bool {
    error.cause == Cause::Missing
}

#[cfg(test)]
pub(crate) mod tests;
