//! Stores a cluster's latest credentials, so that a restore of an earlier state can leave out those revoked since.
//!
//! An object is named `REVISION-KEY` after the policy revision that it shows and the key that encrypts it. Any node may write
//! one. It lists the others before it reads the policy, and deletes only those, so it never deletes a later one.

use bytes::Bytes;
use object_store::path::Path;

use crate::envelope::{self, Kind};
use crate::{Cause, Error, Repository};

/// How often a reader lists the objects, which a running cluster may replace meanwhile.
const READ_ATTEMPTS: usize = 5;

#[derive(Clone, PartialEq, prost::Message)]
struct Stored {
    /// Where the object was written, so that it cannot take another's place.
    #[prost(string, tag = "1")]
    path: String,
    #[prost(bytes = "bytes", tag = "2")]
    content: Bytes,
}

/// The credentials of the highest policy revision in a repository.
#[derive(Debug)]
pub struct StoredCredentials {
    /// That revision.
    pub revision: u64,
    /// What the writer has stored, or why it cannot be read.
    pub content: Result<Bytes, Error>,
}

impl Repository {
    fn credentials_path(&self, revision: u64) -> Path {
        let key = self
            .keys
            .primary()
            .map_or("plain".to_owned(), |key| key.id().to_string());
        self.names.path(format_args!("credentials/{revision:020}-{key}"))
    }

    /// Lists the objects with their revisions, in ascending order.
    async fn list_credentials(&self) -> Result<Vec<(u64, Path)>, Error> {
        let listed = self.list(&self.names.path(format_args!("credentials"))).await?;
        let revision = |path: &Path| path.filename()?.split_once('-')?.0.parse().ok();
        let mut objects: Vec<_> = listed
            .into_iter()
            .filter_map(|entry| Some((revision(&entry.path)?, entry.path)))
            .collect();
        objects.sort();
        Ok(objects)
    }

    /// Stores the credentials under the current key. `current` must return a policy revision and its credentials from a
    /// linearizable read. An object of a higher revision is then from an abandoned history, and is replaced too.
    pub async fn put_credentials(
        &self,
        current: impl Future<Output = Result<(u64, Bytes), Error>>,
    ) -> Result<(), Error> {
        let objects = self.list_credentials().await?;
        let (revision, content) = current.await?;
        let path = self.credentials_path(revision);
        let stored = Stored {
            path: path.to_string(),
            content,
        };
        let object = self
            .encrypt(&path, envelope::encode(Kind::Credentials, &stored, &[]))
            .await?;
        self.put("store credentials", &path, object).await?;
        // Two nodes with different keys would delete each other's objects of this revision.
        for (_, replaced) in objects.iter().filter(|(other, _)| *other != revision) {
            self.remove(replaced).await?;
        }
        Ok(())
    }

    /// Reads the latest credentials, if any are stored.
    pub async fn credentials(&self) -> Result<Option<StoredCredentials>, Error> {
        for _ in 0..READ_ATTEMPTS {
            let objects = self.list_credentials().await?;
            let Some(&(revision, _)) = objects.last() else {
                return Ok(None);
            };
            let mut failure = None;
            for (_, path) in objects.iter().filter(|(other, _)| *other == revision) {
                match self.read_credentials(path).await {
                    Ok(Some(content)) => {
                        return Ok(Some(StoredCredentials {
                            revision,
                            content: Ok(content),
                        }));
                    }
                    Ok(None) => {}
                    Err(error) if error.cause.is_transient() => return Err(error),
                    Err(error) => failure = Some(error),
                }
            }
            if let Some(error) = failure {
                return Ok(Some(StoredCredentials {
                    revision,
                    content: Err(error),
                }));
            }
        }
        Err(Error::new(
            "read",
            "the credentials, which keep changing",
            Cause::Unavailable,
        ))
    }

    async fn read_credentials(&self, path: &Path) -> Result<Option<Bytes>, Error> {
        let operation = "read credentials";
        match self
            .read_record::<Stored>(operation, Kind::Credentials, path)
            .await?
        {
            Some(stored) if stored.path != path.as_ref() => {
                let cause = Cause::Corrupt(format!("it was written as {}", stored.path));
                Err(Error::new(operation, path, cause))
            }
            found => Ok(found.map(|stored| stored.content)),
        }
    }
}
