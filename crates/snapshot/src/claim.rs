//! Who may publish and who may remove: the write order that keeps every readable manifest whole, stated here and nowhere
//! else. No clock and no lock decides it, only the order of requests, and objects that are created only if absent.
//!
//! ```text
//! who publishes                                  who removes
//!   1  writes its intent: what it will name        1  writes what it condemns
//!   2  reads what is condemned                     2  reads the intents
//!   3  looks what is there, and is not condemned   3  reads what is published
//!   4  sends the rest, under new names             4  removes what neither names
//!   5  publishes, only if absent                   5  takes the condemnation back
//!   6  takes its intent back
//! ```
//! Either the remover's second step sees the intent, or the publisher's second step sees the condemnation and sends the
//! file anew; where the intent is gone already, the third step sees what it published. Where the condemnation is gone
//! already, the file is, too, and the publisher's third step sees that. An intent may cover more than is named in the end:
//! that of a set can be written before its snapshots are taken.
//!
//! A publisher that died leaves its intent. After a time a sweep declares it dead: it creates a *void* where that attempt
//! would publish, only if absent, so exactly one of them wins. Only then the intent is removed. Time decides when this is
//! done, never whether it is safe.
//!
//! What was published is never just deleted either, but replaced by a void: a request to create it that was taken for lost,
//! and sent again, may arrive long after, when what it names is gone. Voids go when no such request can be left.
//!
//! Invariant: whatever a readable manifest names is there. Checked by `sweep`'s tests with crashes at every step.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use object_store::path::Path;

use crate::error::{Cause, Error};
use crate::manifest::{Condemned, Intent};
use crate::names::{self, MarkId, Owner, SetId, SnapshotId};
use crate::repository::Repository;
use crate::seal::{self, Kind};

/// Names that sweeps are removing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Leaving {
    /// One of the lists could not be read: then any name may be on it.
    all: bool,
    names: BTreeSet<String>,
}

impl Leaving {
    /// Whether an object may be going.
    pub fn contains(&self, name: &str) -> bool {
        self.all || self.names.contains(name)
    }
}

/// A published intent. It stays when it is dropped: what a failed attempt has sent is kept for the next one for a while.
pub(crate) struct Claim {
    repository: Repository,
    path: Path,
    object: Bytes,
}

impl Claim {
    /// Does the work, and says now and then that it goes on.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let every = Duration::from_millis(self.repository.config.intent_ttl_ms / 4);
        let renew = async {
            loop {
                tokio::time::sleep(every).await;
                let written = self
                    .repository
                    .put("renew intent", &self.path, self.object.clone());
                if let Err(error) = written.await {
                    tracing::warn!(%error, "a snapshot may have to begin anew");
                }
            }
        };
        let renew = pin!(async {
            let never: Infallible = renew.await;
            never
        });
        match select(pin!(work), renew).await {
            Either::Left((done, _)) => done,
            Either::Right((never, _)) => match never {},
        }
    }

    /// Takes it back, once it has published, or never will try to.
    pub async fn end(self) {
        if let Err(error) = self.repository.remove(&self.path).await {
            tracing::info!(%error, "an intent stays until a sweep");
        }
    }
}

impl Repository {
    /// The first step of who publishes.
    pub(crate) async fn claim(&self, id: MarkId, intent: &Intent) -> Result<Claim, Error> {
        let path = self.names.intent(&id);
        let object = seal::seal(Kind::Intent, intent, &[]);
        self.put("write intent", &path, object.clone()).await?;
        Ok(Claim {
            repository: self.clone(),
            path,
            object,
        })
    }

    /// The second step of who publishes: what sweeps are removing that is about these owners.
    pub(crate) async fn condemned(&self, about: impl Fn(Owner) -> bool) -> Result<Leaving, Error> {
        let mut leaving = Leaving::default();
        for path in self.list_flat(&self.names.condemned()).await? {
            if !names::last::<MarkId>(&path).is_some_and(|id| about(id.owner)) {
                continue;
            }
            match self.condemnation(&path).await {
                Ok(condemned) => leaving.names.extend(condemned.names),
                // All it named is gone, or stays.
                Err(error) if error.cause == Cause::Missing => {}
                Err(error) if error.cause.passes() => return Err(error),
                Err(_) => leaving.all = true,
            }
        }
        Ok(leaving)
    }

    pub(crate) async fn condemnation(&self, path: &Path) -> Result<Condemned, Error> {
        let object = self.get("read condemned names", path).await?;
        let read = seal::open(Kind::Condemned, &object);
        let (condemned, _) = read.map_err(|cause| Error::new("read condemned names", path, cause))?;
        Ok(condemned)
    }

    /// The fifth step of who publishes.
    pub(crate) async fn publish(&self, doing: &'static str, path: &Path, object: Bytes) -> Result<(), Error> {
        match self.create(doing, path, object).await? {
            None => Ok(()),
            Some(found) if seal::is_void(&found) => Err(Error::new(doing, path, Cause::Revoked)),
            Some(_) => {
                let cause = Cause::Damaged("something else stands there".into());
                Err(Error::new(doing, path, cause))
            }
        }
    }

    /// Declares an attempt dead, unless it has published: afterwards it never will.
    pub(crate) async fn revoke(&self, id: &MarkId, intent: &Intent) -> Result<(), Error> {
        let (number, attempt) = (intent.number, id.attempt);
        let target = match id.owner {
            Owner::Partition(partition) => self.names.manifest(&SnapshotId {
                partition,
                index: number,
                attempt,
            }),
            Owner::Sets => self.names.set(&SetId { number, attempt }),
        };
        self.forbid(&target).await?;
        self.remove(&self.names.intent(id)).await
    }
}
