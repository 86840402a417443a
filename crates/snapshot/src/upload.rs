//! One attempt to publish a snapshot. Tried again after a failure, it finds what was sent and sends the rest. Nobody sees
//! anything of it until its manifest is there, which is the last thing it writes. The order of its requests is that of
//! [`crate::claim`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use storage::Checkpoint;
use types::PartitionId;
use types::planted::{self, Planted};

use crate::claim::Leaving;
use crate::error::{Cause, Error};
use crate::export::{Apart, Exported, export};
use crate::hash::{Hash, HashCache};
use crate::manifest::{File, Intent, Manifest};
use crate::names::{self, FileId, MarkId, Owner, SnapshotId};
use crate::permit::{Permit, Turn};
use crate::repository::Repository;
use crate::scheduler::Scheduler;
use crate::seal::{self, Kind};
use crate::stage::{Stage, timed};

mod folder;
mod send;

use send::Sender;

/// Times that missing files are sent before the attempt is given up: somebody else removes them.
const ROUNDS: usize = 4;

/// What an upload tells while it goes on. Sums are up to whoever listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// A file, or a part of one, waited so long for a permit, in milliseconds.
    Waited(u64),
    /// So many bytes more of the checkpoint were read, or known from before.
    Read(u64),
    /// So many bytes are there already.
    Reused(u64),
    /// So many bytes more were sent.
    Sent(u64),
    /// A part of the work is over, after so many milliseconds.
    Took(Stage, u64),
}

/// Whoever listens to [`Progress`]. Must not block.
pub type Listener = Arc<dyn Fn(Progress) + Send + Sync>;

/// What is to be published.
#[derive(Clone)]
pub struct Upload {
    /// The frozen state.
    pub checkpoint: Arc<dyn Checkpoint>,
    /// All that is to be said about it; `files` is filled in.
    pub manifest: Manifest,
    /// Its place in the queues for permits.
    pub turn: Turn,
    /// Hashes of this replica's files, kept from one snapshot to the next.
    pub hashes: Arc<HashCache>,
    /// Told how it goes on.
    pub listener: Listener,
}

/// What was published.
#[derive(Debug, Clone, PartialEq)]
pub struct Uploaded {
    /// Its name.
    pub id: SnapshotId,
    /// Its manifest, files included.
    pub manifest: Manifest,
    /// Bytes that were sent for it.
    pub sent_bytes: u64,
    /// Bytes that were there already.
    pub reused_bytes: u64,
}

impl Repository {
    /// Publishes a snapshot. `reading` is of [`Scheduler::export`], best taken before the checkpoint is, and given back as
    /// soon as that is read. An error of a cause that passes, or `Revoked`, is worth another try.
    pub async fn upload(
        &self,
        upload: &Upload,
        reading: Permit,
        scheduler: &Scheduler,
    ) -> Result<Uploaded, Error> {
        let partition = PartitionId(upload.manifest.partition);
        if upload.manifest.cluster != self.cluster().0 {
            let cluster = types::ClusterId(upload.manifest.cluster);
            return Err(Error::new("upload", partition, Cause::Foreign(cluster)));
        }
        let (index, attempt) = (upload.manifest.index, self.env.rng.nonzero());
        let id = SnapshotId {
            partition,
            index,
            attempt,
        };
        let export = self.export(upload, reading, scheduler);
        let mut exported = timed(&upload.listener, Stage::Hashing, export).await?;
        let inline_bytes = exported.inline.iter().map(|content| content.len() as u64).sum();
        let mut done = Uploaded {
            id,
            manifest: upload.manifest.clone(),
            sent_bytes: inline_bytes,
            reused_bytes: 0,
        };
        done.manifest.files = std::mem::take(&mut exported.files);
        if exported.large.is_empty() {
            self.publish_snapshot(upload, scheduler, &done, &exported.inline)
                .await?;
        } else {
            let hashes = exported
                .large
                .iter()
                .map(|at| done.manifest.files[*at].hash.clone());
            let intent = Intent {
                number: index,
                hashes: hashes.collect(),
                ..Intent::default()
            };
            let owner = Owner::Partition(partition);
            let claim = self.claim(MarkId { owner, attempt }, &intent).await?;
            let work = async {
                if planted::is(Planted::PublishedEarly) {
                    for at in &exported.large {
                        done.manifest.files[*at].attempt = attempt;
                    }
                    self.publish_snapshot(upload, scheduler, &done, &exported.inline)
                        .await?;
                }
                let bringing = self.bring(upload, scheduler, &exported, &mut done);
                timed(&upload.listener, Stage::Sending, bringing).await?;
                self.publish_snapshot(upload, scheduler, &done, &exported.inline)
                    .await
            };
            claim.during(work).await?;
            claim.end().await;
        }
        (upload.listener)(Progress::Sent(inline_bytes));
        Ok(done)
    }

    async fn export(
        &self,
        upload: &Upload,
        reading: Permit,
        scheduler: &Scheduler,
    ) -> Result<Exported, Error> {
        let room = self.config.inline_bytes;
        let read = |bytes| (upload.listener)(Progress::Read(bytes));
        let exported = export(
            &upload.checkpoint,
            &upload.hashes,
            room,
            self.apart(scheduler),
            &read,
        )
        .await?;
        drop(reading);
        Ok(exported)
    }

    fn apart<'a>(&self, scheduler: &'a Scheduler) -> Apart<'a> {
        Apart {
            blocking: self.env.blocking,
            pace: &scheduler.pace,
        }
    }

    async fn publish_snapshot(
        &self,
        upload: &Upload,
        scheduler: &Scheduler,
        done: &Uploaded,
        inline: &[Bytes],
    ) -> Result<(), Error> {
        let permit = scheduler.upload.acquire(upload.turn).await;
        let object = seal::seal(Kind::Manifest, &done.manifest, inline);
        let path = self.names.manifest(&done.id);
        let publishing = self.publish("publish snapshot", &path, object);
        let published = timed(&upload.listener, Stage::Publishing, publishing).await;
        if planted::is(Planted::PermitLost) && done.id.index.is_multiple_of(4) {
            std::mem::forget(permit);
        }
        published
    }

    /// Sees to it that all large files are there, and names their objects. Ends with a look, never with sending.
    async fn bring(
        &self,
        upload: &Upload,
        scheduler: &Scheduler,
        exported: &Exported,
        done: &mut Uploaded,
    ) -> Result<(), Error> {
        let (partition, large) = (done.id.partition, &exported.large);
        let sender = Sender {
            repository: self,
            upload,
            scheduler,
            partition,
            attempt: done.id.attempt,
            checksums: &exported.checksums,
        };
        // Once, after the intent: whoever condemns anything later sees that.
        let condemned = self
            .condemned(|owner| owner == Owner::Partition(partition))
            .await?;
        for round in 0..ROUNDS {
            let there = self.files_there(&done.id, &condemned).await?;
            let files = &mut done.manifest.files;
            let mut missing = Vec::new();
            for at in large {
                let file = &mut files[*at];
                let found = file
                    .content()
                    .ok()
                    .and_then(|hash| there.get(&(hash, file.size_bytes)));
                match found {
                    Some(attempt) => file.attempt = *attempt,
                    None => missing.push(file.clone()),
                }
            }
            if round == 0 {
                let all: u64 = large.iter().map(|at| files[*at].size_bytes).sum();
                done.reused_bytes = all - size(&missing);
                (upload.listener)(Progress::Reused(done.reused_bytes));
            }
            if missing.is_empty() {
                return Ok(());
            }
            done.sent_bytes += size(&missing);
            let sending: Vec<_> = missing.iter().map(|file| sender.send(file)).collect();
            let sending = stream::iter(sending).buffer_unordered(self.config.side_by_side);
            sending.try_collect::<()>().await?;
        }
        let text = "somebody removes its files while they are sent";
        let folder = self.names.files(partition);
        Err(Error::new("upload to", folder, Cause::Damaged(text.into())))
    }

    /// Data files that an attempt may name: by content and size, who sent them. Its own are younger than anything that was
    /// condemned when it began.
    async fn files_there(
        &self,
        own: &SnapshotId,
        condemned: &Leaving,
    ) -> Result<BTreeMap<(Hash, u64), u64>, Error> {
        let listed = self.list(&self.names.files(own.partition)).await?;
        let there = listed.iter().filter_map(|one| {
            let FileId { hash, attempt } = names::last(&one.path)?;
            let stays = attempt == own.attempt || !condemned.contains(one.path.as_ref());
            stays.then_some(((hash, one.size_bytes), attempt))
        });
        Ok(there.collect())
    }
}

fn size(files: &[File]) -> u64 {
    files.iter().map(|file| file.size_bytes).sum()
}

#[cfg(test)]
mod tests;
