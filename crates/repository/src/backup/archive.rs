//! The continuous archive of a group: files whose names sort in the order of the database's log.
//!
//! A file is one object, which is created once and never changed. A base backup names the first file that it needs, so
//! restores and retention select files by name alone, and never by a time that an upload may have delayed.

use bytes::Bytes;
use object_store::path::Path;
use types::ClusterId;

use super::name::check_name;
use super::{BackupSource, PartId};
use crate::envelope::{self, Kind};
use crate::error::{Cause, Error};
use crate::repository::Repository;

/// Identifies the archive of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archive {
    /// Its service.
    pub source: BackupSource,
    /// The id of the service's key space. It distinguishes services that had the same name.
    pub space: u32,
    /// Its group.
    pub part: PartId,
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

    fn path(&self, cluster: ClusterId, name: &str) -> Path {
        self.source
            .path(cluster, &format!("archive/{}/{}/{name}", self.space, self.part))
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
        let path = archive.path(self.cluster(), name);
        let object = envelope::encode(Kind::Archived, &ArchivedFile { content }, &[]);
        let object = self.encrypt(&path, object).await?;
        self.create("archive", &path, object).await.map(drop)
    }

    /// Reads and verifies a file.
    pub async fn archived_file(&self, archive: &Archive, name: &str) -> Result<Bytes, Error> {
        let path = archive.path(self.cluster(), name);
        let file: Option<ArchivedFile> = self
            .read_record("read archived file", Kind::Archived, &path)
            .await?;
        let missing = || Error::new("read archived file", &path, Cause::Missing);
        file.map(|file| file.content).ok_or_else(missing)
    }

    /// Lists the files in the order of their names, each with the time at which it was stored.
    pub async fn archived_files(&self, archive: &Archive) -> Result<Vec<(String, u64)>, Error> {
        let listed = self.list(&archive.path(self.cluster(), "")).await?;
        let named = listed
            .iter()
            .filter_map(|object| Some((object.path.filename()?.to_owned(), object.modified_ms)));
        let mut files: Vec<(String, u64)> = named.collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Deletes the files whose names are lower than `from`.
    pub async fn trim_archive(&self, archive: &Archive, from: &str) -> Result<(), Error> {
        let files = self.archived_files(archive).await?;
        let expired = files.iter().take_while(|(name, _)| name.as_str() < from);
        self.remove_all(
            expired
                .map(|(name, _)| archive.path(self.cluster(), name))
                .collect(),
        )
        .await
    }

    /// Lists the key spaces that have had an archive under the service's name.
    pub async fn archive_spaces(&self, source: &BackupSource) -> Result<Vec<u32>, Error> {
        self.list_prefixes(Some(source.path(self.cluster(), "archive")))
            .await
    }

    /// Deletes the archives of all groups of one service.
    pub async fn purge_archives(&self, source: &BackupSource, space: u32) -> Result<(), Error> {
        self.remove_tree(source.path(self.cluster(), &format!("archive/{space}")))
            .await
    }
}
