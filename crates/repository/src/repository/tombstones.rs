//! Writes and detects tombstones (see `intent`).
//!
//! A listing shows only sizes, and a truncated manifest can have exactly the size of a tombstone. Mistaking
//! it for one would delete the files it references, so every object of that size is read. The result is
//! cached, because a tombstone never changes and its name is never reused.

use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use types::limits;

use super::{ListedObject, Repository};
use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};

impl Repository {
    /// Lists the objects under a prefix, sorted by path, and marks the tombstones among them.
    pub(crate) async fn list_published(&self, prefix: &Path) -> Result<Vec<ListedObject>, Error> {
        let mut listed = self.list(prefix).await?;
        let small = |entry: &&mut ListedObject| entry.size_bytes == envelope::HEADER_BYTES as u64;
        let unknown: Vec<Path> = {
            let known = self.tombstones.lock();
            let small = listed.iter_mut().filter(small);
            let unknown = small.filter(|entry| !known.contains(&entry.path));
            unknown.map(|entry| entry.path.clone()).collect()
        };
        let checks: Vec<_> = unknown.iter().map(|path| self.check_tombstone(path)).collect();
        let checks = stream::iter(checks).buffer_unordered(limits::SNAPSHOT_CONCURRENT_REQUESTS);
        checks.try_collect::<()>().await?;
        let known = self.tombstones.lock();
        for entry in listed.iter_mut().filter(small) {
            entry.is_tombstone = known.contains(&entry.path);
        }
        Ok(listed)
    }

    async fn check_tombstone(&self, path: &Path) -> Result<(), Error> {
        match self.get("read possible tombstone", path).await {
            Ok(object) if !envelope::is_tombstone(&object) => {}
            Ok(_) => self.cache_tombstone(path),
            // Only tombstones are ever deleted outright, so this was one.
            Err(error) if error.cause == Cause::Missing => self.cache_tombstone(path),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn cache_tombstone(&self, path: &Path) {
        let mut known = self.tombstones.lock();
        if known.len() >= limits::SNAPSHOT_LIST_OBJECTS {
            // Bound the cache. Tombstones that still exist will be read again.
            known.clear();
        }
        known.insert(path.clone());
    }

    /// Replaces a published manifest with a tombstone.
    pub(crate) async fn replace_with_tombstone(&self, path: &Path) -> Result<(), Error> {
        let tombstone = envelope::encode(Kind::Tombstone, &(), &[]);
        self.put("write tombstone", path, tombstone).await?;
        self.cache_tombstone(path);
        Ok(())
    }

    /// Creates a tombstone, unless something has already been published under the name.
    pub(crate) async fn create_tombstone(&self, path: &Path) -> Result<(), Error> {
        let tombstone = envelope::encode(Kind::Tombstone, &(), &[]);
        if self.create("create tombstone", path, tombstone).await?.is_none() {
            self.cache_tombstone(path);
        }
        Ok(())
    }
}
