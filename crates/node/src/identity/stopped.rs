//! Reads the identity of a stopped node without writing to its data directory.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;

use storage::rocks::{DirDisk, Options};
use types::ReplicaId;

use super::{DataDir, Identity, IdentityError};

/// The data directory of a stopped node. No controller can start from it until this is dropped.
#[derive(Debug)]
pub struct StoppedNode {
    /// The node's identity.
    pub identity: Identity,
    /// The replicas that were removed from the node, or discarded as corrupt.
    pub tombstones: Vec<ReplicaId>,
    data: DataDir,
}

impl StoppedNode {
    /// Returns `None` if `path` is not a data directory. Fails if a controller is running on it.
    pub fn open(path: &Path) -> Result<Option<StoppedNode>, IdentityError> {
        let lock = match File::open(path.join("LOCK")).map(|file| (file.try_lock_shared(), file)) {
            Ok((Ok(()), file)) => Some(file),
            Ok((Err(TryLockError::WouldBlock), _)) => return Err(IdentityError::InUse(path.to_owned())),
            // A copy of the directory may lack the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) | Ok((Err(TryLockError::Error(source)), _)) => {
                let path = path.to_owned();
                return Err(IdentityError::Io {
                    operation: "lock",
                    path,
                    source,
                });
            }
        };
        let data = DataDir {
            disk: Arc::new(DirDisk::new(path, Options::default())),
            tombstone_lock: parking_lot::Mutex::default(),
            _lock: Box::new(lock),
        };
        let Some(identity) = data.identity()? else {
            return Ok(None);
        };
        let tombstones = data.tombstones()?;
        Ok(Some(StoppedNode {
            identity,
            tombstones,
            data,
        }))
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        self.data.path()
    }
}
