//! The protocol that lets publishers and garbage collection (the *sweep*) run concurrently.
//!
//! A new snapshot reuses data files that a sweep may be deleting at the same moment. An object store has no
//! locks, and leases are unsafe because any process can pause indefinitely. Safety therefore rests only on
//! the order of requests and on create-if-absent:
//!
//! ```text
//! publisher                                        sweep
//!   1  writes an intent: what it will reference      1  writes a condemned list: what it will delete
//!   2  reads the condemned lists                     2  reads the intents
//!   3  finds the files that it can reuse             3  reads the manifests
//!   4  uploads the rest under new names              4  deletes what neither references
//!   5  creates its manifest, if absent               5  deletes its condemned list
//!   6  deletes its intent
//! ```
//!
//! Each side writes before it reads. Either the sweep's step 2 sees the intent, or the publisher's step 2
//! sees the condemned list and uploads the file again. If the intent is already gone, the sweep's step 3 sees
//! the manifest. If the condemned list is already gone, the file has been deleted. The publisher's step 3 notices
//! that even if a delayed request has brought the file back; see `upload/reuse.rs`. An intent may cover more than
//! is eventually referenced, so a set's intent can be written before its snapshots are taken.
//!
//! A crashed publisher leaves its intent behind. Once that expires, a sweep revokes the attempt by creating a
//! *tombstone* under the name of its manifest. Both use create-if-absent, so exactly one of them wins, and
//! only then is the intent deleted. Time decides when this happens, never whether it is safe.
//!
//! A manifest that retention removes is also replaced by a tombstone. Otherwise a delayed duplicate of its
//! create request could bring it back after its files are gone. Tombstones are deleted once no such request
//! can still be in flight.
//!
//! Invariant: every object that a readable manifest references exists. Checked in `sweep/tests.rs`, with
//! crashes at every step.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use object_store::path::Path;

use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::manifest::{CondemnedList, Intent};
use crate::names::{self, MarkerId, MarkerOwner, SetId, SnapshotId};
use crate::repository::Repository;

/// The union of the condemned lists that a publisher has read.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CondemnedObjects {
    /// Set if a list was unreadable, in which case every object is treated as condemned.
    all: bool,
    names: BTreeSet<String>,
}

impl CondemnedObjects {
    /// Whether a sweep may be deleting the object.
    pub fn contains(&self, name: &str) -> bool {
        self.all || self.names.contains(name)
    }
}

/// Handle to an intent in the repository. Dropping it leaves the intent in place until it expires, so that a
/// retry can reuse the files that a failed attempt uploaded.
pub(crate) struct IntentHandle {
    repository: Repository,
    path: Path,
    object: Bytes,
}

impl IntentHandle {
    /// Runs `work` while renewing the intent four times per TTL.
    pub async fn renew_during<T>(&self, work: impl Future<Output = T>) -> T {
        let interval = Duration::from_millis(self.repository.config.intent_ttl_ms / 4);
        let renew = async {
            loop {
                tokio::time::sleep(interval).await;
                let written = self
                    .repository
                    .put("renew intent", &self.path, self.object.clone());
                if let Err(error) = written.await {
                    tracing::warn!(%error, "failed to renew a snapshot intent; the attempt may be revoked");
                }
            }
        };
        let renew = pin!(async {
            let never: Infallible = renew.await;
            never
        });
        match select(pin!(work), renew).await {
            Either::Left((output, _)) => output,
            Either::Right((never, _)) => match never {},
        }
    }

    /// Deletes the intent. Call this only once the manifest is published, or if it will never be attempted.
    pub async fn delete(self) {
        if let Err(error) = self.repository.remove(&self.path).await {
            tracing::warn!(%error, "failed to delete a snapshot intent; garbage collection will remove it");
        }
    }
}

impl Repository {
    /// Publisher step 1: writes the intent.
    pub(crate) async fn write_intent(&self, id: MarkerId, intent: &Intent) -> Result<IntentHandle, Error> {
        let path = self.names.intent(&id);
        let object = envelope::encode(Kind::Intent, intent, &[]);
        self.put("write intent", &path, object.clone()).await?;
        Ok(IntentHandle {
            repository: self.clone(),
            path,
            object,
        })
    }

    /// Publisher step 2: reads the condemned lists whose scope matches the filter.
    pub(crate) async fn read_condemned(
        &self,
        in_scope: impl Fn(MarkerOwner) -> bool,
    ) -> Result<CondemnedObjects, Error> {
        let mut objects = CondemnedObjects::default();
        for listed in self.list_flat(&self.names.condemned_lists()).await? {
            let path = listed.path;
            if !names::parse_id::<MarkerId>(&path).is_some_and(|id| in_scope(id.owner)) {
                continue;
            }
            match self.read_condemned_list(&path).await {
                Ok(condemned) => objects.names.extend(condemned.names),
                // That sweep has finished, so each object it listed is either deleted or safe.
                Err(error) if error.cause == Cause::Missing => {}
                Err(error) if error.cause.is_transient() => return Err(error),
                Err(_) => objects.all = true,
            }
        }
        Ok(objects)
    }

    pub(crate) async fn read_condemned_list(&self, path: &Path) -> Result<CondemnedList, Error> {
        let object = self.get("read condemned list", path).await?;
        let read = envelope::decode(Kind::Condemned, &object);
        let (condemned, _) = read.map_err(|cause| Error::new("read condemned list", path, cause))?;
        Ok(condemned)
    }

    /// Publisher step 5: creates the manifest. Fails with [`Cause::Revoked`] if a tombstone got there first.
    pub(crate) async fn publish(
        &self,
        operation: &'static str,
        path: &Path,
        object: Bytes,
    ) -> Result<(), Error> {
        let object = self.encrypt(path, object).await?;
        match self.create(operation, path, object).await? {
            None => Ok(()),
            Some(found) if envelope::is_tombstone(&found) => Err(Error::new(operation, path, Cause::Revoked)),
            Some(_) => {
                let cause = Cause::Corrupt("a different object already has this name".into());
                Err(Error::new(operation, path, cause))
            }
        }
    }

    /// Ensures that an attempt can never publish, unless it already has, and deletes its intent.
    pub(crate) async fn revoke(&self, id: &MarkerId, intent: &Intent) -> Result<(), Error> {
        let number = intent.number;
        let attempt = id.attempt;
        let target = match id.owner {
            MarkerOwner::Partition(partition) => self.names.manifest(&SnapshotId {
                partition,
                index: number,
                attempt,
            }),
            MarkerOwner::Sets => self.names.set(&SetId { number, attempt }),
        };
        self.create_tombstone(&target).await?;
        self.remove(&self.names.intent(id)).await
    }
}
