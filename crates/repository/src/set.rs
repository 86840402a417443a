//! Publishes a set, following the protocol in [`crate::intent`].
//!
//! The protocol's requests are sequential and can dominate a small job. The first two may therefore be made
//! while the partitions are still being snapshotted, and the last is not awaited. See
//! `docs/design/snapshots.md`.
//!
//! An intent must never be deleted while a request to publish its set may be in flight.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use tokio::runtime::Handle;
use types::{PartitionId, limits};

use crate::encryption;
use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::intent::{CondemnedObjects, IntentHandle};
use crate::manifest::{Intent, SetManifest};
use crate::names::{self, MarkerId, MarkerOwner, SetId, SnapshotId};
use crate::repository::{ListedObject, Repository};

/// Listing budget of `find_missing`, in objects per snapshot that it looks for.
const LISTED_PER_SNAPSHOT: usize = 8;

/// A set's intent, and the condemned lists read after writing it. Dropping it unused deletes the intent.
pub struct SetIntent {
    id: SetId,
    intent: Intent,
    condemned: CondemnedObjects,
    /// `None` once publishing has started.
    handle: Option<IntentHandle>,
    /// The runtime that deletes the intent, since the drop can happen on any thread.
    runtime: Handle,
}

impl Drop for SetIntent {
    fn drop(&mut self) {
        if let Some(claim) = self.handle.take() {
            self.runtime.spawn(claim.delete());
        }
    }
}

impl Repository {
    /// Writes an early intent: set `number` will reference snapshots of these partitions, at these log
    /// indexes or later. Use the result soon, because it is not renewed until publishing starts.
    pub async fn write_early_set_intent(
        &self,
        number: u64,
        from: BTreeMap<PartitionId, u64>,
    ) -> Result<SetIntent, Error> {
        let from = from.into_iter().map(|(partition, index)| (partition.0, index));
        self.write_set_intent(Intent {
            number,
            from: from.collect(),
            ..Intent::default()
        })
        .await
    }

    /// Publishes a set, or returns the existing one with the same number and snapshots. An early intent saves two
    /// requests if it still matches the set. Transient errors and [`Cause::Revoked`] are worth another attempt.
    pub async fn publish_set(
        &self,
        set: &SetManifest,
        set_intent: Option<SetIntent>,
    ) -> Result<SetId, Error> {
        let fits = |set_intent: &SetIntent| {
            set_intent.id.number == set.number
                && set.ids().all(|id| set_intent.intent.protects(&id))
                && self.find_condemned(set, &set_intent.condemned).is_none()
        };
        let mut set_intent = match set_intent.filter(fits) {
            Some(set_intent) => set_intent,
            None => {
                let exact = Intent {
                    number: set.number,
                    snapshots: set.snapshots.clone(),
                    ..Intent::default()
                };
                self.write_set_intent(exact).await?
            }
        };
        let claim = set_intent.handle.take().expect("a set intent is used only once");
        let id = claim
            .renew_during(self.publish_with_intent(set, &set_intent))
            .await?;
        tokio::spawn(claim.delete());
        Ok(id)
    }

    async fn write_set_intent(&self, intent: Intent) -> Result<SetIntent, Error> {
        let number = intent.number;
        let attempt = self.env.rng.nonzero();
        let owner = MarkerOwner::Sets;
        let claim = self.write_intent(MarkerId { owner, attempt }, &intent).await?;
        let mut set_intent = SetIntent {
            id: SetId { number, attempt },
            intent,
            condemned: CondemnedObjects::default(),
            handle: Some(claim),
            runtime: Handle::current(),
        };
        set_intent.condemned = self.read_condemned(|owner| owner != MarkerOwner::Sets).await?;
        Ok(set_intent)
    }

    async fn publish_with_intent(&self, set: &SetManifest, set_intent: &SetIntent) -> Result<SetId, Error> {
        let ids: Vec<SnapshotId> = set.ids().collect();
        // The two checks are independent, so they run concurrently.
        let (existing, missing) = futures::join!(self.find_set(set.number), self.find_missing(&ids));
        if let Some((id, found)) = existing? {
            if found.ids().eq(set.ids()) {
                return Ok(id);
            }
            let text = "another history of this cluster has published a set with that number";
            return Err(Error::new("publish set", set.number, Cause::Invalid(text.into())));
        }
        if let Some(id) = self.find_condemned(set, &set_intent.condemned) {
            return Err(Error::new("reference snapshot", id, Cause::PendingDeletion));
        }
        if let Some(id) = missing? {
            return Err(Error::new("reference snapshot", id, Cause::Missing));
        }
        let path = self.names.set(&set_intent.id);
        let set = SetManifest {
            key_ids: self.key_ids(&ids).await?,
            ..set.clone()
        };
        self.publish("publish set", &path, envelope::encode(Kind::Set, &set, &[]))
            .await?;
        Ok(set_intent.id)
    }

    /// Returns [`SetManifest::key_ids`] for a new set of these snapshots. Other nodes have taken them, and their
    /// configuration may differ.
    async fn key_ids(&self, ids: &[SnapshotId]) -> Result<Vec<String>, Error> {
        let Some(own) = self.keys.primary() else {
            return Ok(Vec::new());
        };
        let read = |id: SnapshotId| async move {
            let head = self
                .get_first("read snapshot", &self.names.manifest(&id), encryption::KEY_ID_END)
                .await?;
            let text = "it is not encrypted; set `snapshots.encrypt` on all controllers";
            let plaintext = || Error::new("reference snapshot", id, Cause::Invalid(text.into()));
            encryption::key_id(&head)
                .map(|key| key.to_string())
                .ok_or_else(plaintext)
        };
        let reads = stream::iter(ids.iter().copied().map(read).collect::<Vec<_>>());
        let reads = reads.buffer_unordered(limits::SNAPSHOT_CONCURRENT_REQUESTS);
        let mut keys: BTreeSet<String> = reads.try_collect().await?;
        keys.insert(own.id().to_string());
        Ok(keys.into_iter().collect())
    }

    /// Returns a snapshot of the set that a sweep may be deleting.
    fn find_condemned(&self, set: &SetManifest, condemned: &CondemnedObjects) -> Option<SnapshotId> {
        set.ids()
            .find(|id| condemned.contains(self.names.manifest(id).as_ref()))
    }

    /// Returns a readable set with this number, if there is one.
    async fn find_set(&self, number: u64) -> Result<Option<(SetId, SetManifest)>, Error> {
        for listed in self.list_flat(&self.names.sets()).await? {
            let Some(id) = names::parse_id::<SetId>(&listed.path).filter(|id| id.number == number) else {
                continue;
            };
            match self.set(id).await {
                Ok(set) => return Ok(Some((id, set))),
                Err(error) if error.cause.is_transient() => return Err(error),
                Err(_) => {}
            }
        }
        Ok(None)
    }

    /// Returns one of `ids` that does not exist. To avoid a request per snapshot, a large set is first
    /// matched against one bounded listing, and only the rest are read individually.
    async fn find_missing(&self, ids: &[SnapshotId]) -> Result<Option<SnapshotId>, Error> {
        let named = ids.iter().map(|id| (self.names.manifest(id), *id));
        let mut unconfirmed: BTreeMap<Path, SnapshotId> = named.collect();
        if ids.len() > limits::SNAPSHOT_CONCURRENT_REQUESTS {
            let limit = ids.len() * LISTED_PER_SNAPSHOT;
            let listed = self.list_up_to(&self.names.partitions(), limit).await?;
            // An object of a tombstone's size must be read to tell what it is.
            let larger_than_tombstone =
                |entry: &&ListedObject| entry.size_bytes > envelope::HEADER_BYTES as u64;
            for entry in listed.iter().filter(larger_than_tombstone) {
                unconfirmed.remove(&entry.path);
            }
        }
        let existing = self.manifests(unconfirmed.values().copied().collect()).await?;
        let missing = |id: &SnapshotId| !existing.iter().any(|(found, _)| found == id);
        Ok(unconfirmed.into_values().find(missing))
    }
}

#[cfg(test)]
mod tests;
