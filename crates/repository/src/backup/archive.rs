//! The continuous archive of a group: files whose names sort in the order of the database's log.
//!
//! A file is one object, which is created once and never changed. A base backup names the first file that it needs, so
//! restores and retention select files by name alone, and never by a time that an upload may have delayed. Buckets list in
//! the order of names, so neither reads the other's part of the listing. A directory has no order, and is read whole.

use std::future::ready;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectStoreExt;
use object_store::path::Path;
use types::{ClusterId, limits};

use super::name::check_name;
use super::{BackupSource, PartId};
use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::repository::{ListedObject, Repository, local_directory};

/// Number of expired files that are listed and deleted at a time.
const TRIM_BATCH: usize = 5000;

/// Identifies the archive of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archive {
    /// Its service.
    pub source: BackupSource,
    /// The id of the service's key space. It distinguishes services that had the same name.
    pub space: u32,
    /// Its group.
    pub part: PartId,
    /// Tells the archives of a service apart that has been restored in place. 0 for its first, and higher for each later one.
    pub generation: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ArchivedFile {
    #[prost(bytes = "bytes", tag = "1")]
    content: Bytes,
}

impl Archive {
    /// Checks the name of a file.
    pub fn check_name(name: &str) -> Result<(), String> {
        check_name("file", name)?;
        if name.starts_with('.') {
            return Err("a file name must not start with a dot".to_owned());
        }
        Ok(())
    }

    fn directory(&self) -> String {
        match self.generation {
            0 => self.part.to_string(),
            generation => format!("{}_{generation}", self.part),
        }
    }

    fn path(&self, cluster: ClusterId, name: &str) -> Path {
        self.source.path(
            cluster,
            &format!("archive/{}/{}/{name}", self.space, self.directory()),
        )
    }

    /// An object that is written again after each file, so that the archive's end is known without a listing.
    fn end(&self, cluster: ClusterId) -> Path {
        self.source.path(
            cluster,
            &format!("archive/{}/ends/{}", self.space, self.directory()),
        )
    }
}

impl Repository {
    /// Whether the archive has a file.
    pub async fn is_archived(&self, archive: &Archive, name: &str) -> Result<bool, Error> {
        match self
            .get_first("find archived file", &archive.path(self.cluster(), name), 1)
            .await
        {
            Err(error) if error.cause == Cause::Missing => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Stores a file, unless the archive has one of that name.
    pub async fn archive_file(&self, archive: &Archive, name: &str, content: Bytes) -> Result<(), Error> {
        self.create_archived(archive.path(self.cluster(), name), content)
            .await
    }

    /// Records that the archive reaches until now. Once it is called, it must follow every file.
    pub async fn mark_archive_end(&self, archive: &Archive) -> Result<(), Error> {
        self.put(
            "archive",
            &archive.end(self.cluster()),
            Bytes::from_static(b"holdfast"),
        )
        .await
    }

    /// When the archive's newest file was stored, in Unix milliseconds. 0 if it has none from the name `from` on.
    pub async fn archive_end_ms(&self, archive: &Archive, from: &str) -> Result<u64, Error> {
        let path = archive.end(self.cluster());
        match self
            .request_with_retry("find the end of", &path, || self.store.head(&path))
            .await
        {
            Err(error) if error.cause == Cause::Missing => {
                let files = self.archived_files(archive, from).await?;
                Ok(files
                    .into_iter()
                    .map(|(_, stored_ms)| stored_ms)
                    .max()
                    .unwrap_or(0))
            }
            found => Ok(ListedObject::from(found?).modified_ms),
        }
    }

    async fn create_archived(&self, path: Path, content: Bytes) -> Result<(), Error> {
        let object = envelope::encode(Kind::Archived, &ArchivedFile { content }, &[]);
        let object = self.encrypt(&path, object).await?;
        self.create("archive", &path, object).await.map(drop)
    }

    /// Reads and verifies a file.
    pub async fn archived_file(&self, archive: &Archive, name: &str) -> Result<Bytes, Error> {
        self.read_archived(archive.path(self.cluster(), name)).await
    }

    async fn read_archived(&self, path: Path) -> Result<Bytes, Error> {
        let file: Option<ArchivedFile> = self
            .read_record("read archived file", Kind::Archived, &path)
            .await?;
        let missing = || Error::new("read archived file", &path, Cause::Missing);
        file.map(|file| file.content).ok_or_else(missing)
    }

    /// Lists the files from the name `from` on, in the order of their names, each with the time at which it was stored.
    pub async fn archived_files(&self, archive: &Archive, from: &str) -> Result<Vec<(String, u64)>, Error> {
        let prefix = archive.path(self.cluster(), "");
        let first = archive.path(self.cluster(), from);
        // The offset is exclusive.
        let shorter = from.floor_char_boundary(from.len().saturating_sub(1));
        let offset = archive.path(self.cluster(), &from[..shorter]);
        let list = || {
            let found = self.store.list_with_offset(Some(&prefix), &offset);
            let needed = found.try_filter(|object| ready(object.location >= first));
            let needed = needed.take(limits::SNAPSHOT_LIST_OBJECTS + 1);
            needed.map_ok(ListedObject::from).try_collect::<Vec<_>>()
        };
        let listed = self.request_with_retry("list", &prefix, list).await?;
        if listed.len() > limits::SNAPSHOT_LIST_OBJECTS {
            let text = format!(
                "more than {} files follow {from}; restore a later backup",
                limits::SNAPSHOT_LIST_OBJECTS
            );
            return Err(Error::new("list", &prefix, Cause::Invalid(text)));
        }
        let named = listed
            .iter()
            .filter_map(|object| Some((object.path.filename()?.to_owned(), object.modified_ms)));
        let mut files: Vec<(String, u64)> = named.collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Deletes the files whose names are lower than `from`.
    pub async fn trim_archive(&self, archive: &Archive, from: &str) -> Result<(), Error> {
        let prefix = archive.path(self.cluster(), "");
        let first = archive.path(self.cluster(), from);
        let is_ordered = local_directory(&self.config.url).is_none();
        let list = || {
            let found = self.store.list(Some(&prefix)).map_ok(|object| object.location);
            let found = found.try_take_while(|path| ready(Ok(!is_ordered || *path < first)));
            let expired = found.try_filter(|path| ready(*path < first));
            expired.take(TRIM_BATCH).try_collect::<Vec<_>>()
        };
        loop {
            let expired = self.request_with_retry("list", &prefix, list).await?;
            let is_last = expired.len() < TRIM_BATCH;
            self.remove_all(expired).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Records that the service in the key space `space` has had an encoded specification since `since_ms`. Idempotent.
    pub async fn archive_spec(
        &self,
        source: &BackupSource,
        space: u32,
        since_ms: u64,
        spec: Bytes,
    ) -> Result<(), Error> {
        let path = source.path(self.cluster(), &format!("archive/{space}/specs/{since_ms:020}"));
        self.create_archived(path, spec).await
    }

    /// The last specification that was recorded for a time up to `wall_ms`.
    pub async fn archived_spec(
        &self,
        source: &BackupSource,
        space: u32,
        wall_ms: u64,
    ) -> Result<Option<Bytes>, Error> {
        let prefix = source.path(self.cluster(), &format!("archive/{space}/specs"));
        let dated = |object: ListedObject| Some((object.path.filename()?.parse::<u64>().ok()?, object.path));
        let listed = self.list(&prefix).await?.into_iter().filter_map(dated);
        match listed.filter(|(since_ms, _)| *since_ms <= wall_ms).max() {
            Some((_, path)) => self.read_archived(path).await.map(Some),
            None => Ok(None),
        }
    }

    /// Lists the key spaces that have had an archive under the service's name.
    pub async fn archive_spaces(&self, source: &BackupSource) -> Result<Vec<u32>, Error> {
        self.list_prefixes(Some(source.path(self.cluster(), "archive")))
            .await
    }

    /// Deletes the archives of a service's generations before `first`.
    pub async fn purge_generations(
        &self,
        source: &BackupSource,
        space: u32,
        first: u64,
    ) -> Result<(), Error> {
        let root = format!("archive/{space}");
        let directories: Vec<String> = self
            .list_prefixes(Some(source.path(self.cluster(), &root)))
            .await?;
        // The names of components have no underscore, and the other directories have no dot.
        for directory in directories.iter().filter(|directory| directory.contains('.')) {
            let generation = directory
                .split_once('_')
                .map_or(Ok(0), |(_, number)| number.parse());
            if generation.is_ok_and(|generation: u64| generation < first) {
                self.remove_tree(source.path(self.cluster(), &format!("{root}/{directory}")))
                    .await?;
            }
        }
        Ok(())
    }

    /// Deletes the archives of all groups of one service.
    pub async fn purge_archives(&self, source: &BackupSource, space: u32) -> Result<(), Error> {
        self.remove_tree(source.path(self.cluster(), &format!("archive/{space}")))
            .await
    }
}
