//! Verifies a snapshot without restoring it, by downloading and hashing its files. For a deeper check, open
//! the files from [`crate::Download`] and compare the state hash.

use types::limits;

use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::manifest::CondemnedList;
use crate::names::{MarkerId, MarkerOwner, SnapshotId};
use crate::permit::{Permits, QueuePosition};
use crate::repository::Repository;

/// Result of verifying a snapshot.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// Number of files checked.
    pub files: usize,
    /// Bytes read.
    pub bytes: u64,
    /// The problems found. Empty if the checked files are intact.
    pub errors: Vec<Error>,
}

impl Repository {
    /// Verifies all of a snapshot's files, or a random sample of that many. Corrupt files are condemned, so
    /// the next snapshot uploads them again. An error means that the check could not be completed.
    pub async fn verify(
        &self,
        id: SnapshotId,
        sample: Option<usize>,
        permits: &Permits,
        position: QueuePosition,
    ) -> Result<VerifyReport, Error> {
        let mut download = self.download(id, permits, position).await?;
        if let Some(sample) = sample {
            let mut remaining = download.manifest().files.len() as u64;
            let mut needed = (sample as u64).min(remaining);
            // Selection sampling: every file is equally likely, and the sample has exactly the requested
            // size.
            download.retain(|_| {
                let chosen = self.env.rng.between(0, remaining) < needed;
                remaining -= 1;
                needed -= u64::from(chosen);
                chosen
            });
        }
        let files = download.files();
        let ((), faults) = download.fetch_all((), false).await;
        if let Some(index) = faults.iter().position(|error| error.cause.is_transient()) {
            return Err(faults
                .into_iter()
                .nth(index)
                .expect("the index comes from this list"));
        }
        if faults
            .iter()
            .any(|error| matches!(error.cause, Cause::Corrupt(_)))
        {
            self.condemn_corrupt(id, download.incomplete_files()).await?;
        }
        let bytes = download.fetched_bytes();
        Ok(VerifyReport {
            files,
            bytes,
            errors: faults,
        })
    }

    /// Condemns corrupt files, so that later attempts do not reuse them. They are deleted once unreferenced.
    async fn condemn_corrupt(&self, id: SnapshotId, files: Vec<crate::FileId>) -> Result<(), Error> {
        let names = files.iter().take(limits::SNAPSHOT_SWEEP_OBJECTS);
        let names = names.map(|file| self.names.file(id.partition, file).to_string());
        let names: Vec<String> = names.collect();
        if names.is_empty() {
            return Ok(());
        }
        let owner = MarkerOwner::Partition(id.partition);
        let attempt = self.env.rng.nonzero();
        let path = self.names.condemned_list(&MarkerId { owner, attempt });
        let object = envelope::encode(Kind::Condemned, &CondemnedList { names }, &[]);
        self.put("condemn corrupt files in", &path, object).await
    }
}
