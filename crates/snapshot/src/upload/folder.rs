//! Sends data files to a folder of this machine: read, checked and written in small steps, so that each is still in the
//! processor's cache when it is written. Clients' writes may wait for the same disk, and each of their syncs for all that was
//! written there before it: so while they write, parts are small, and each is synced before the next.

use std::io;
use std::path::Path;
use std::sync::Arc;

use storage::Checkpoint;
use types::limits;

use super::send::Sender;
use crate::error::Error;
use crate::export::{CACHED_BYTES, local};
use crate::folder::Draft;
use crate::hash::{Checksum, Hash};
use crate::manifest::File;
use crate::retry::Retry;

/// A file on its way.
struct Copying {
    checkpoint: Arc<dyn Checkpoint>,
    name: String,
    draft: Draft,
    checksum: Checksum,
    offset: u64,
}

/// Whose fault it is.
enum Fault {
    /// The checkpoint's.
    Here(io::Error),
    /// The repository's.
    There(io::Error),
}

impl Copying {
    /// Copies up to `end`. Blocks.
    fn go_on(mut self, end: u64, gentle: bool) -> Result<Copying, Fault> {
        while self.offset < end {
            let length = (end - self.offset).min(CACHED_BYTES as u64) as usize;
            let step = self.checkpoint.read(&self.name, self.offset, length);
            let step = step.map_err(Fault::Here)?;
            if step.len() != length {
                return Err(Fault::Here(io::ErrorKind::UnexpectedEof.into()));
            }
            self.checksum.update(&step);
            self.draft.write(&step).map_err(Fault::There)?;
            self.offset += length as u64;
        }
        match gentle {
            true => self.draft.sync().map_err(Fault::There)?,
            false => self.draft.let_go(),
        }
        Ok(self)
    }
}

impl Sender<'_> {
    /// Each part under a permit, as anywhere.
    pub(super) async fn send_to_folder(
        &self,
        root: &Path,
        file: &File,
        hash: Hash,
        path: &object_store::path::Path,
        retry: &mut Retry<'_>,
    ) -> Result<(), Error> {
        let (root, name) = (root.to_owned(), path.to_string());
        let begun = self.ask_folder("begin to send", path, move || {
            Draft::begin(&root, &name).map_err(Fault::There)
        });
        let mut copying = Copying {
            draft: begun.await?,
            checkpoint: self.upload.checkpoint.clone(),
            name: file.name.clone(),
            checksum: Checksum::new(),
            offset: 0,
        };
        while copying.offset < file.size_bytes {
            let _permit = self.permit(retry).await;
            let gentle = self.scheduler.pace.is_gentle();
            let part_bytes = match gentle {
                true => self.repository.config.part_bytes.min(limits::SNAPSHOT_STEP_BYTES),
                false => self.repository.config.part_bytes,
            };
            let end = file.size_bytes.min(copying.offset + part_bytes as u64);
            let part = self.ask_folder("send a part of", path, move || copying.go_on(end, gentle));
            copying = part.await?;
        }
        self.check(file, hash, copying.checksum.digest128())?;
        let publish = move || copying.draft.publish().map_err(Fault::There);
        self.ask_folder("finish sending", path, publish).await
    }

    /// A step that blocks, as a request: counted, and given up when it takes too long.
    async fn ask_folder<T: Send + 'static>(
        &self,
        doing: &'static str,
        path: &object_store::path::Path,
        step: impl FnOnce() -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Error> {
        let there = |error: io::Error| object_store::Error::Generic {
            store: "folder",
            source: Box::new(error),
        };
        // Before the request: what others take is no sign of trouble.
        let _turn = self.scheduler.pace.turn().await;
        let asked = async {
            match self.repository.env.blocking.run(step).await {
                Ok(Ok(done)) => Ok(Ok(done)),
                Ok(Err(Fault::Here(error))) => Ok(Err(error)),
                Ok(Err(Fault::There(error))) | Err(error) => Err(there(error)),
            }
        };
        let done = self.repository.once(doing, path, asked).await?;
        done.map_err(|error| local("read for", path.as_ref(), error))
    }
}

#[cfg(test)]
mod tests;
