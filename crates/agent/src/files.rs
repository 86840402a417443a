//! Small checksummed files that are replaced atomically, even across a power failure.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use holdfast_file::WriteOptions;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

/// Length of the checksum at the start of each file.
const HASH_BYTES: usize = 8;
const CORRUPT_EXTENSION: &str = "corrupt";

/// Failure to read or write one of the agent's files.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// An I/O operation failed.
    #[error("cannot {operation} {}", path.display())]
    Io {
        /// The operation, as a verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying cause.
        source: io::Error,
    },
    /// The file fails its checksum or cannot be decoded.
    #[error("{} is corrupt", .0.display())]
    Corrupt(PathBuf),
}

/// Returns a function that adds the operation and the path to an I/O error.
pub fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError + use<> {
    let path = path.to_owned();
    move |source| FileError::Io {
        operation,
        path,
        source,
    }
}

/// Atomically and durably writes a message to `path`.
pub fn write(path: &Path, message: &impl Message) -> Result<(), FileError> {
    holdfast_file::replace(path, sealed(message), WriteOptions::default()).map_err(io_error("write", path))
}

/// Atomically writes a message that need not survive a power failure.
pub fn write_unsynced(path: &Path, message: &impl Message) -> io::Result<()> {
    let options = WriteOptions {
        skip_sync: true,
        ..WriteOptions::default()
    };
    holdfast_file::replace(path, sealed(message), options)
}

fn sealed(message: &impl Message) -> Vec<u8> {
    let body = message.encode_to_vec();
    [&xxh3_64(&body).to_le_bytes()[..], &body].concat()
}

/// Reads a message. Returns `None` if the file does not exist.
pub fn read<M: Message + Default>(path: &Path) -> Result<Option<M>, FileError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("read", path)(error)),
    };
    let corrupt = || FileError::Corrupt(path.to_owned());
    let (hash, body) = bytes.split_first_chunk::<HASH_BYTES>().ok_or_else(corrupt)?;
    if u64::from_le_bytes(*hash) != xxh3_64(body) {
        return Err(corrupt());
    }
    M::decode(body).map(Some).map_err(|_| corrupt())
}

/// Like [`read`], but a file that cannot be read counts as missing, so that it harms only what it describes. A corrupt one
/// is kept under another name.
pub fn read_or_set_aside<M: Message + Default>(path: &Path) -> Option<M> {
    read(path).unwrap_or_else(|error| {
        if matches!(error, FileError::Corrupt(_)) {
            let _ = fs::rename(path, path.with_extension(CORRUPT_EXTENSION));
        }
        let error = holdfast_client::chain(&error);
        tracing::error!(
            error,
            "ignoring a record; running instances are adopted, and a controller resends their assignments"
        );
        None
    })
}

/// Reads all readable messages in a directory, with their file names. Creates the directory if it is missing.
pub fn read_all<M: Message + Default>(dir: &Path) -> Result<Vec<(String, M)>, FileError> {
    fs::create_dir_all(dir).map_err(io_error("create", dir))?;
    let mut all = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error("read", dir))? {
        let path = entry.map_err(io_error("read", dir))?.path();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if path.extension().is_none()
            && let Some(message) = read_or_set_aside(&path)
        {
            all.push((name.to_owned(), message));
        }
    }
    Ok(all)
}

/// Durably removes a file if it exists.
pub fn remove(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(io_error("remove", path)(error)),
    }
}

fn sync_parent(path: &Path) -> Result<(), FileError> {
    let dir = path.parent().unwrap_or(path);
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(io_error("sync", dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::Port;

    #[test]
    fn file_is_intact_or_reported_as_corrupt() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("7");
        let port = |port| Port {
            name: "http".into(),
            port,
        };
        assert!(
            read::<Port>(&path)
                .expect("a missing file is not an error")
                .is_none()
        );
        write(&path, &port(1)).expect("written");
        write(&path, &port(2)).expect("written");
        fs::write(dir.path().join("8.new"), "half").expect("written");
        assert_eq!(
            read_all::<Port>(dir.path()).expect("read"),
            [("7".to_owned(), port(2))]
        );
        let intact = fs::read(&path).expect("read");
        for length in 0..intact.len() {
            fs::write(&path, &intact[..length]).expect("written");
            assert!(
                matches!(read::<Port>(&path), Err(FileError::Corrupt(_))),
                "truncated to {length}"
            );
        }
        remove(&path).expect("removed");
        remove(&path).expect("removal is idempotent");
        assert!(read_all::<Port>(dir.path()).expect("read").is_empty());
    }
}
