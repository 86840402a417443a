//! Writes a volume on the host as a tar stream. All functions block.
//!
//! The instance keeps running during a backup, and may have fewer privileges than the agent. Every file is therefore opened
//! through its open directory and without following a link, so that no rename can make the agent read anything else. Entries are
//! sorted, so an unchanged volume yields the same stream.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use tar::{Builder, EntryType, Header};

use super::xattrs;
use crate::backup::hook_file::{open_without_links, path_of};
use crate::volume::{DATA, IMAGE_VOLUMES};

/// How often a file is read while it keeps changing. Its last copy in the stream wins.
const READ_ATTEMPTS: usize = 3;
/// Deeper directories fail a backup, because each level keeps a file open.
const MAX_DEPTH: usize = 200;

pub(super) fn pack(home: &Path, output: impl Write) -> io::Result<()> {
    let mut packer = Packer {
        builder: Builder::new(output),
        linked: BTreeMap::new(),
    };
    // Without it, a lost disk would yield an empty backup.
    fs::symlink_metadata(home.join(DATA))?;
    for name in [DATA, IMAGE_VOLUMES] {
        packer.append(&home.join(name), Path::new(name))?;
    }
    packer.builder.finish()
}

struct Packer<W: Write> {
    builder: Builder<W>,
    /// The first name of each file that has several, by device, inode and version. A deleted file's inode can be used again.
    linked: BTreeMap<(u64, u64, FileVersion), PathBuf>,
}

/// The size and the time of the last change.
type FileVersion = (u64, i64, i64);

fn version(metadata: &Metadata) -> FileVersion {
    (metadata.len(), metadata.ctime(), metadata.ctime_nsec())
}

impl<W: Write> Packer<W> {
    /// Appends what is at `path` under `name`. Leaves out sockets, pipes and devices, and files that are deleted during the walk.
    fn append(&mut self, path: &Path, name: &Path) -> io::Result<()> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", name.display()));
        let opened = fs::symlink_metadata(path).and_then(|metadata| {
            if metadata.is_symlink() {
                self.builder
                    .append_link(&mut header(&metadata), name, fs::read_link(path)?)?;
            }
            // Without `NONBLOCK`, opening would hang if the file has just been replaced by a named pipe.
            (metadata.is_file() || metadata.is_dir())
                .then(|| open_without_links(path, OFlags::NONBLOCK))
                .transpose()
        });
        let file = match opened {
            Ok(Some(file)) => file,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(named(error)),
            Ok(None) | Err(_) => return Ok(()),
        };
        let metadata = file.metadata().map_err(named)?;
        if metadata.is_file() {
            return self.append_file(file, &metadata, name).map_err(named);
        }
        if name.iter().count() > MAX_DEPTH {
            return Err(named(io::Error::other(format!(
                "it is more than {MAX_DEPTH} directories deep"
            ))));
        }
        xattrs::append(&mut self.builder, &file).map_err(named)?;
        self.builder
            .append_data(&mut header(&metadata), name, io::empty())?;
        let directory = path_of(&file);
        let entries = fs::read_dir(&directory)
            .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
        let mut entries: Vec<_> = entries.map_err(named)?;
        entries.sort();
        entries
            .iter()
            .try_for_each(|entry| self.append(&directory.join(entry), &name.join(entry)))
    }

    fn append_file(&mut self, mut file: File, metadata: &Metadata, name: &Path) -> io::Result<()> {
        if metadata.nlink() > 1 {
            let inode = (metadata.dev(), metadata.ino(), version(metadata));
            let first = self.linked.entry(inode).or_insert_with(|| name.to_owned());
            if first != name {
                let mut link = header(metadata);
                link.set_entry_type(EntryType::Link);
                link.set_size(0);
                return self.builder.append_link(&mut link, name, first);
            }
        }
        for _ in 0..READ_ATTEMPTS {
            let before = file.metadata()?;
            file.rewind()?;
            xattrs::append(&mut self.builder, &file)?;
            // The entry must have the size in its header, even if the file shrinks.
            let content = (&file).chain(io::repeat(0)).take(before.len());
            self.builder.append_data(&mut header(&before), name, content)?;
            if version(&file.metadata()?) == version(&before) {
                break;
            }
        }
        Ok(())
    }
}

fn header(metadata: &Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata(metadata);
    header
}
