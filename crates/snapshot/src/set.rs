//! Publishes a set, in the order of [`crate::claim`]. Each request waits for the one before, so the first two may be made while
//! the partitions are still being taken, and nobody waits for the last (docs/rfc/0063).
//!
//! Must never: take an intent back while a request to publish may be on its way.

use std::collections::BTreeMap;

use object_store::path::Path;
use tokio::runtime::Handle;
use types::{PartitionId, limits};

use crate::claim::{Claim, Leaving};
use crate::error::{Cause, Error};
use crate::manifest::{Intent, SetManifest};
use crate::names::{self, MarkId, Owner, SetId, SnapshotId};
use crate::repository::{Listed, Repository};
use crate::seal::{self, Kind};

/// Objects that are listed for each snapshot that is looked for.
const BESIDE: usize = 8;

/// The intent of a set, and what was condemned when that was there. It is taken back if it is dropped unused.
pub struct Announced {
    id: SetId,
    intent: Intent,
    condemned: Leaving,
    /// `None` once it is used.
    claim: Option<Claim>,
    /// Where requests are made, whoever drops it.
    runtime: Handle,
}

impl Drop for Announced {
    fn drop(&mut self) {
        if let Some(claim) = self.claim.take() {
            self.runtime.spawn(claim.end());
        }
    }
}

impl Repository {
    /// Tells sweeps that set `number` will name snapshots of these partitions, at these log indexes or later. Builds before
    /// [`types::epoch::SETS_ANNOUNCED_SINCE`] do not understand that. To be used soon: it is not renewed meanwhile.
    pub async fn announce_set(
        &self,
        number: u64,
        from: BTreeMap<PartitionId, u64>,
    ) -> Result<Announced, Error> {
        let from = from.into_iter().map(|(partition, index)| (partition.0, index));
        self.announce(Intent {
            number,
            from: from.collect(),
            ..Intent::default()
        })
        .await
    }

    /// Publishes a set of snapshots that belong together. If one of that number is there already, that is it. What was
    /// `announced` saves two requests if it has come true. An error of a cause that passes, or `Revoked`, is worth another try.
    pub async fn publish_set(&self, set: &SetManifest, announced: Option<Announced>) -> Result<SetId, Error> {
        let fits = |announced: &Announced| {
            announced.id.number == set.number
                && set.ids().all(|id| announced.intent.names(&id))
                && self.leaving(set, &announced.condemned).is_none()
        };
        let mut announced = match announced.filter(fits) {
            Some(announced) => announced,
            None => {
                let exact = Intent {
                    number: set.number,
                    snapshots: set.snapshots.clone(),
                    ..Intent::default()
                };
                self.announce(exact).await?
            }
        };
        let claim = announced.claim.take().expect("it is used once");
        let id = claim.during(self.publish_announced(set, &announced)).await?;
        tokio::spawn(claim.end());
        Ok(id)
    }

    async fn announce(&self, intent: Intent) -> Result<Announced, Error> {
        let (number, attempt) = (intent.number, self.env.rng.nonzero());
        let owner = Owner::Sets;
        let claim = self.claim(MarkId { owner, attempt }, &intent).await?;
        let mut announced = Announced {
            id: SetId { number, attempt },
            intent,
            condemned: Leaving::default(),
            claim: Some(claim),
            runtime: Handle::current(),
        };
        announced.condemned = self.condemned(|owner| owner != Owner::Sets).await?;
        Ok(announced)
    }

    async fn publish_announced(&self, set: &SetManifest, announced: &Announced) -> Result<SetId, Error> {
        let ids: Vec<SnapshotId> = set.ids().collect();
        // Each waits for its answer; neither needs the other's.
        let (before, absent) = futures::join!(self.set_of(set.number), self.absent(&ids));
        if let Some(found) = before? {
            return Ok(found);
        }
        if let Some(id) = self.leaving(set, &announced.condemned) {
            return Err(Error::new("name in a set snapshot", id, Cause::Leaving));
        }
        if let Some(id) = absent? {
            return Err(Error::new("name in a set snapshot", id, Cause::Missing));
        }
        let path = self.names.set(&announced.id);
        self.publish("publish set", &path, seal::seal(Kind::Set, set, &[]))
            .await?;
        Ok(announced.id)
    }

    /// One of its snapshots that a sweep may be removing.
    fn leaving(&self, set: &SetManifest, condemned: &Leaving) -> Option<SnapshotId> {
        set.ids()
            .find(|id| condemned.contains(self.names.manifest(id).as_ref()))
    }

    /// A readable set of that number.
    async fn set_of(&self, number: u64) -> Result<Option<SetId>, Error> {
        for path in self.list_flat(&self.names.sets()).await? {
            match names::last::<SetId>(&path) {
                Some(id) if id.number == number && self.set(id).await.is_ok() => return Ok(Some(id)),
                _ => {}
            }
        }
        Ok(None)
    }

    /// One of these snapshots that is not there. A look at each would be a request for each: of many, most are seen in one
    /// listing, unless there is far more beside them.
    async fn absent(&self, ids: &[SnapshotId]) -> Result<Option<SnapshotId>, Error> {
        let named = ids.iter().map(|id| (self.names.manifest(id), *id));
        let mut unseen: BTreeMap<Path, SnapshotId> = named.collect();
        if ids.len() > limits::SNAPSHOT_LOOKS {
            let most = ids.len() * BESIDE;
            let listed = self.list_some(&self.names.partitions(), most).await?;
            // What is as small as a void is looked at.
            let more = |one: &&Listed| one.size_bytes > seal::HEADER_BYTES as u64;
            for one in listed.iter().filter(more) {
                unseen.remove(&one.path);
            }
        }
        let there = self.manifests(unseen.values().copied().collect()).await?;
        let absent = |id: &SnapshotId| !there.iter().any(|(found, _)| found == id);
        Ok(unseen.into_values().find(absent))
    }
}

#[cfg(test)]
mod tests;
