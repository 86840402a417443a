//! Tells the files that a template was set up with from those that its instances wrote later.
//!
//! The first can be made again, so they are collected with the template. The others are the user's data: they stay where
//! they are, and later templates get symbolic links to them.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, fchmod, openat, statat, unlinkat};
use xxhash_rust::xxh3::xxh3_64;

use crate::volume;

/// Python's compiled modules. Instances write them, but they derive from the template's code.
const BYTECODE: &str = "__pycache__";
/// Files below this many directories are not collected.
const MAX_DEPTH: usize = 128;
/// The stamp of a directory, whose time changes with its content.
const DIRECTORY: u64 = 0;

/// The content of a template's directory at the end of its setup.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Manifest {
    /// A hash of each entry's size and modification time, by a hash of its relative path.
    #[prost(btree_map = "fixed64, fixed64", tag = "1")]
    stamps: BTreeMap<u64, u64>,
}

fn key(relative: &Path) -> u64 {
    xxh3_64(relative.as_os_str().as_bytes())
}

fn stamp(bytes: impl Into<i128>, seconds: impl Into<i128>, nanoseconds: impl Into<i128>) -> u64 {
    xxh3_64(
        [bytes.into(), seconds.into(), nanoseconds.into()]
            .map(i128::to_le_bytes)
            .as_flattened(),
    )
}

impl Manifest {
    /// Lists a directory. An empty directory at its top is left out, because it is a place for the instances' data.
    pub fn scan(root: &Path) -> Manifest {
        let mut stamps = BTreeMap::new();
        volume::walk(root, |path, metadata| {
            let relative = path.strip_prefix(root).unwrap_or(path);
            if !metadata.is_dir() {
                stamps.insert(
                    key(relative),
                    stamp(metadata.size(), metadata.mtime(), metadata.mtime_nsec()),
                );
            } else if path.parent() != Some(root)
                || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some())
            {
                stamps.insert(key(relative), DIRECTORY);
            }
        });
        Manifest { stamps }
    }

    /// Links into `target` what has been added at the top of `source`, unless `target` has something of that name.
    pub fn link_additions(&self, source: &Path, target: &Path) -> io::Result<()> {
        for entry in fs::read_dir(source).into_iter().flatten().flatten() {
            let name = entry.file_name();
            if name == BYTECODE || self.stamps.contains_key(&key(Path::new(&name))) {
                continue;
            }
            let path = entry.path();
            let original = if path.is_symlink() {
                inherited_link(&path)
            } else {
                Some(path)
            };
            let Some(original) = original.filter(|original| original.exists()) else {
                continue;
            };
            let link = target.join(&name);
            // This succeeds only for an empty directory.
            let _ = fs::remove_dir(&link);
            match symlink(original, link) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Removes the listed files that are unchanged, and the listed directories that are then empty. It skips what it
    /// cannot remove.
    pub fn remove_files(&self, root: &Path) {
        for entry in fs::read_dir(root).into_iter().flatten().flatten() {
            if inherited_link(&entry.path()).is_some() {
                let _ = fs::remove_file(entry.path());
            }
        }
        let _ = self.remove_below(CWD, root.as_os_str(), Path::new(""));
    }

    /// Works with descriptors, because other instances of the same user could concurrently replace a directory by a link.
    fn remove_below(&self, parent: BorrowedFd<'_>, name: &OsStr, relative: &Path) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let dir = openat(parent, name, flags, Mode::empty())?;
        // Some programs make their directories read-only, such as Go with its module cache.
        let _ = fchmod(
            &dir,
            Mode::from_raw_mode(rustix::fs::fstat(&dir)?.st_mode) | Mode::RWXU,
        );
        let entries: Vec<_> = Dir::read_from(&dir)?.collect::<Result<_, _>>()?;
        let names = entries
            .iter()
            .map(|entry| OsStr::from_bytes(entry.file_name().to_bytes()));
        for name in names.filter(|name| *name != "." && *name != "..") {
            let path = relative.join(name);
            let Ok(stat) = statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW) else {
                continue;
            };
            let is_derived = path.iter().any(|name| name == BYTECODE);
            let is_installed = |stamp| is_derived || self.stamps.get(&key(&path)) == Some(&stamp);
            if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
                if is_installed(stamp(stat.st_size, stat.st_mtime, stat.st_mtime_nsec)) {
                    let _ = unlinkat(&dir, name, AtFlags::empty());
                }
            } else if is_installed(DIRECTORY) && path.iter().count() < MAX_DEPTH {
                let _ = self.remove_below(dir.as_fd(), name, &path);
                let _ = unlinkat(&dir, name, AtFlags::REMOVEDIR);
            }
        }
        Ok(())
    }
}

/// Returns the target of a link like those that [`Manifest::link_additions`] makes: an absolute one to an entry of the
/// same name. Any other link may point at the code of its own template.
fn inherited_link(path: &Path) -> Option<PathBuf> {
    let target = fs::read_link(path).ok()?;
    let is_outside = target.is_absolute() && !target.starts_with(path.parent()?);
    (is_outside && target.file_name() == path.file_name()).then_some(target)
}
