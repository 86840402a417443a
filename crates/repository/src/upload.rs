//! One attempt to upload and publish a snapshot, following the protocol in [`crate::intent`].
//!
//! The snapshot becomes visible atomically when its manifest is created, after all its files. Files that are
//! already in the repository are reused, so a retry uploads only what the failed attempt did not. A snapshot
//! whose files are all inline needs no intent and takes a single request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use storage::Checkpoint;
use types::PartitionId;
use types::injected_bug::{self, InjectedBug};

use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::export::{BlockingRunner, Exported, export};
use crate::hash::HashCache;
use crate::manifest::{File, Intent, Manifest};
use crate::names::{MarkerId, MarkerOwner, SnapshotId};
use crate::permit::{Permit, QueuePosition};
use crate::repository::Repository;
use crate::scheduler::Scheduler;
use crate::stage::{Stage, timed};

mod directory;
mod multipart;
mod reuse;
mod send;

use reuse::{Content, content};
use send::FileUploader;

/// Rounds of listing and uploading before the attempt concludes that something else is deleting its files.
const MAX_UPLOAD_ROUNDS: usize = 4;

/// A progress event of an upload. Values are increments, which the listener accumulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// A file or part waited this many milliseconds for a permit.
    Waited(u64),
    /// This many bytes of the checkpoint were hashed, or found in the hash cache.
    Read(u64),
    /// This many bytes are already in the repository.
    Reused(u64),
    /// This many bytes were uploaded.
    Sent(u64),
    /// A stage ended after this many milliseconds.
    StageEnded(Stage, u64),
}

/// Callback for [`Progress`] events. It must not block.
pub type ProgressListener = Arc<dyn Fn(Progress) + Send + Sync>;

/// A snapshot to upload.
#[derive(Clone)]
pub struct Upload {
    /// The partition's frozen state.
    pub checkpoint: Arc<dyn Checkpoint>,
    /// The manifest to publish. The upload fills in `files`.
    pub manifest: Manifest,
    /// The upload's position in the permit queues.
    pub position: QueuePosition,
    /// Hashes of this replica's files, cached between snapshots.
    pub hashes: Arc<HashCache>,
    /// Receives progress events.
    pub listener: ProgressListener,
}

/// Result of a successful upload.
#[derive(Debug, Clone, PartialEq)]
pub struct UploadResult {
    /// The snapshot's id.
    pub id: SnapshotId,
    /// The published manifest, including `files`.
    pub manifest: Manifest,
    /// Bytes uploaded.
    pub sent_bytes: u64,
    /// Bytes that were already in the repository.
    pub reused_bytes: u64,
}

impl Repository {
    /// Uploads and publishes a snapshot. Transient errors and [`Cause::Revoked`] are worth another attempt.
    ///
    /// `export_permit` comes from [`Scheduler::export`] and is best acquired before the checkpoint is
    /// created. It is released as soon as the checkpoint has been hashed.
    pub async fn upload(
        &self,
        upload: &Upload,
        export_permit: Permit,
        scheduler: &Scheduler,
    ) -> Result<UploadResult, Error> {
        let partition = PartitionId(upload.manifest.partition);
        if upload.manifest.cluster != self.cluster().0 {
            let cluster = types::ClusterId(upload.manifest.cluster);
            return Err(Error::new("upload partition", partition, Cause::Foreign(cluster)));
        }
        let index = upload.manifest.index;
        let attempt = self.env.rng.nonzero();
        let id = SnapshotId {
            partition,
            index,
            attempt,
        };
        let export = self.export(upload, export_permit, scheduler);
        let mut exported = timed(&upload.listener, Stage::Hashing, export).await?;
        let inline_bytes = exported.inline.iter().map(|content| content.len() as u64).sum();
        let mut uploaded = UploadResult {
            id,
            manifest: upload.manifest.clone(),
            sent_bytes: inline_bytes,
            reused_bytes: 0,
        };
        uploaded.manifest.files = std::mem::take(&mut exported.files);
        if exported.large.is_empty() {
            self.publish_snapshot(upload, scheduler, &uploaded, &exported.inline)
                .await?;
        } else {
            let hashes = exported.large.iter().map(|file_index| {
                let file = &mut uploaded.manifest.files[*file_index];
                file.keyed_hash = self.keys.keyed_hash(&file.hash);
                file.object_hash().clone()
            });
            let intent = Intent {
                number: index,
                hashes: hashes.collect(),
                ..Intent::default()
            };
            let owner = MarkerOwner::Partition(partition);
            let claim = self.write_intent(MarkerId { owner, attempt }, &intent).await?;
            let work = async {
                if injected_bug::is_enabled(InjectedBug::PublishedEarly) {
                    for file_index in &exported.large {
                        uploaded.manifest.files[*file_index].attempt = attempt;
                    }
                    self.publish_snapshot(upload, scheduler, &uploaded, &exported.inline)
                        .await?;
                }
                let uploading = self.upload_missing(upload, scheduler, &exported, &mut uploaded);
                timed(&upload.listener, Stage::Uploading, uploading).await?;
                self.publish_snapshot(upload, scheduler, &uploaded, &exported.inline)
                    .await
            };
            claim.renew_during(work).await?;
            claim.delete().await;
        }
        (upload.listener)(Progress::Sent(inline_bytes));
        Ok(uploaded)
    }

    async fn export(
        &self,
        upload: &Upload,
        export_permit: Permit,
        scheduler: &Scheduler,
    ) -> Result<Exported, Error> {
        let inline_budget = self
            .config
            .inline_bytes_of(PartitionId(upload.manifest.partition));
        let read = |bytes| (upload.listener)(Progress::Read(bytes));
        let exported = export(
            &upload.checkpoint,
            &upload.hashes,
            inline_budget,
            self.runner(scheduler),
            &read,
        )
        .await?;
        drop(export_permit);
        Ok(exported)
    }

    fn runner<'a>(&self, scheduler: &'a Scheduler) -> BlockingRunner<'a> {
        BlockingRunner {
            blocking: self.env.blocking,
            duty_cycle: &scheduler.duty_cycle,
        }
    }

    async fn publish_snapshot(
        &self,
        upload: &Upload,
        scheduler: &Scheduler,
        uploaded: &UploadResult,
        inline: &[Bytes],
    ) -> Result<(), Error> {
        let permit = scheduler.upload.acquire(upload.position).await;
        let object = envelope::encode(Kind::Manifest, &uploaded.manifest, inline);
        let path = self.names.manifest(&uploaded.id);
        let publishing = self.publish("publish snapshot", &path, object);
        let published = timed(&upload.listener, Stage::Publishing, publishing).await;
        if injected_bug::is_enabled(InjectedBug::PermitLost) && uploaded.id.index.is_multiple_of(4) {
            std::mem::forget(permit);
        }
        published
    }

    /// Uploads the missing non-inline files and records each file's object in the manifest. It succeeds only
    /// after a listing has shown all of them.
    async fn upload_missing(
        &self,
        upload: &Upload,
        scheduler: &Scheduler,
        exported: &Exported,
        uploaded: &mut UploadResult,
    ) -> Result<(), Error> {
        let partition = uploaded.id.partition;
        let large = &exported.large;
        let sender = FileUploader {
            repository: self,
            upload,
            scheduler,
            partition,
            attempt: uploaded.id.attempt,
            checksums: &exported.checksums,
        };
        // Reading once after writing the intent is enough: any later sweep will see the intent.
        let condemned = self
            .read_condemned(|owner| owner == MarkerOwner::Partition(partition))
            .await?;
        let files = &mut uploaded.manifest.files;
        let needed = large.iter().filter_map(|index| content(&files[*index])).collect();
        let mut existing = self.list_files(partition).await?;
        let reusable = self
            .reusable_files(partition, &needed, &existing, &condemned)
            .await?;
        for round in 0..MAX_UPLOAD_ROUNDS {
            let attempts: BTreeMap<Content, u64> = existing
                .iter()
                .filter(|(id, _)| id.attempt == sender.attempt || reusable.contains(id))
                .map(|(id, size)| ((id.hash, *size), id.attempt))
                .collect();
            let mut missing = Vec::new();
            for index in large {
                let file = &mut files[*index];
                match content(file).and_then(|content| attempts.get(&content)) {
                    Some(attempt) => file.attempt = *attempt,
                    None => missing.push(file.clone()),
                }
            }
            if round == 0 {
                let all: u64 = large.iter().map(|index| files[*index].size_bytes).sum();
                uploaded.reused_bytes = all - size(&missing);
                (upload.listener)(Progress::Reused(uploaded.reused_bytes));
            }
            if missing.is_empty() {
                return Ok(());
            }
            uploaded.sent_bytes += size(&missing);
            let sending: Vec<_> = missing.iter().map(|file| sender.send(file)).collect();
            let sending = stream::iter(sending).buffer_unordered(self.config.concurrency);
            sending.try_collect::<()>().await?;
            existing = self.list_files(partition).await?;
        }
        let text = "uploaded files keep disappearing; check for another process that deletes them";
        let prefix = self.names.files(partition);
        Err(Error::new("upload to", prefix, Cause::Corrupt(text.into())))
    }
}

fn size(files: &[File]) -> u64 {
    files.iter().map(|file| file.size_bytes).sum()
}

#[cfg(test)]
mod tests;
