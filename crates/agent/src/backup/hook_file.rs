//! Files in a directory that belongs to a hook's user, who may have fewer privileges than the agent. The agent therefore
//! follows no link in it, and uploads no file of another user.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// The capacity of a pipe, which is the most that Linux allows by default.
const PIPE_BYTES: usize = 1024 * 1024;

/// The file that a hook writes or reads. It is removed on drop, unless it is kept.
pub struct HookFile {
    /// Kept open, so that replacing the directory by a link does not redirect `path`.
    directory: File,
    path: PathBuf,
    pub display_path: PathBuf,
    is_kept: bool,
}

impl HookFile {
    pub fn new(path: &Path) -> io::Result<HookFile> {
        let (parent, name) = path
            .parent()
            .zip(path.file_name())
            .ok_or(io::ErrorKind::InvalidInput)?;
        let directory = open_without_links(parent, OFlags::DIRECTORY)?;
        Ok(HookFile {
            path: path_of(&directory).join(name),
            directory,
            display_path: path.to_owned(),
            is_kept: false,
        })
    }

    /// Like [`HookFile::new`], for a file that outlasts this handle.
    pub fn kept(path: &Path) -> io::Result<HookFile> {
        let mut file = HookFile::new(path)?;
        file.is_kept = true;
        Ok(file)
    }

    /// Returns the user and group that own the directory, unless that user is the agent's.
    fn other_owner(&self) -> io::Result<Option<(u32, u32)>> {
        let directory = self.directory.metadata()?;
        let is_other = directory.uid() != rustix::process::geteuid().as_raw();
        Ok(is_other.then_some((directory.uid(), directory.gid())))
    }

    /// Opens what a `dump` hook wrote.
    pub fn open(&self) -> io::Result<File> {
        if !fs::symlink_metadata(&self.path)?.is_file() {
            return Err(io::Error::other("the hook must write a regular file"));
        }
        // Without `NONBLOCK`, opening would hang if the file has just been replaced by a named pipe.
        let file = open_without_links(&self.path, OFlags::NONBLOCK)?;
        let metadata = file.metadata()?;
        if !metadata.is_file()
            || self
                .other_owner()?
                .is_some_and(|(user, _)| user != metadata.uid())
        {
            return Err(io::Error::other("the file does not belong to the hook's user"));
        }
        Ok(file)
    }

    /// Creates an empty file for a `load` hook.
    pub fn create(&self) -> io::Result<File> {
        self.remove()?;
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&self.path)?;
        if let Some((user, group)) = self.other_owner()? {
            fchown(&file, Some(user), Some(group))?;
        }
        Ok(file)
    }

    /// Like [`HookFile::create`], for a named pipe. The result is open for both reading and writing, so neither side of a hook sees the
    /// pipe's end before it is closed.
    pub fn create_pipe(&self) -> io::Result<File> {
        self.remove()?;
        rustix::fs::mkfifoat(rustix::fs::CWD, &self.path, Mode::RUSR | Mode::WUSR)?;
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
        let pipe = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(flags)
            .open(&self.path)?;
        if !pipe.metadata()?.file_type().is_fifo() {
            return Err(io::Error::other("the pipe has been replaced"));
        }
        if let Some((user, group)) = self.other_owner()? {
            fchown(&pipe, Some(user), Some(group))?;
        }
        // It only saves context switches, and the kernel may refuse it.
        let _ = rustix::pipe::fcntl_setpipe_size(&pipe, PIPE_BYTES);
        Ok(pipe)
    }

    /// Whether a hook has left the pipe in place.
    pub fn is_pipe(&self) -> bool {
        fs::symlink_metadata(&self.path).is_ok_and(|metadata| metadata.file_type().is_fifo())
    }

    /// Gives the file another name in its directory.
    pub fn rename(&self, name: &str) -> io::Result<()> {
        fs::rename(&self.path, self.path.with_file_name(name))
    }

    pub fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::IsADirectory => fs::remove_dir_all(&self.path),
            removed => removed,
        }
    }
}

impl Drop for HookFile {
    fn drop(&mut self) {
        if !self.is_kept
            && let Err(error) = self.remove()
        {
            tracing::warn!(path = %self.display_path.display(), %error, "failed to remove a backup file");
        }
    }
}

/// A path that leads to an open file, whatever has happened to its name.
pub fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Lists a directory of the hook's user. A missing one is empty.
pub fn list(directory: &Path) -> io::Result<Vec<String>> {
    let directory = match open_without_links(directory, OFlags::DIRECTORY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let entries = fs::read_dir(path_of(&directory))?;
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

pub(super) fn open_without_links(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = (flags | OFlags::NOFOLLOW).bits() as i32;
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn links_left_by_a_hook_are_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("dump");
        let other = directory.path().join("other");
        fs::write(&other, "kept").unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        let file = HookFile::new(&path).unwrap();
        assert!(file.open().unwrap_err().to_string().contains("regular file"));
        file.create().unwrap().write_all(b"loaded").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"loaded");
        drop(file);
        assert!(!path.exists());
        assert_eq!(fs::read(&other).unwrap(), b"kept");
    }
}
