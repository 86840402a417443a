//! Turns a tar stream into a volume on the host. All functions block.
//!
//! The stream may come from a Pod, so it is not trusted: nothing is written outside the staging directory, and no program gets
//! privileges. Blocks of zeros become holes, so a sparse file needs no more space than it did.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tar::{Archive, Entry, EntryType, Header};

use super::xattrs::{self, Attributes};
use crate::backup::MESSAGE_BYTES;
use crate::exec::user::User;
use crate::volume::{self, DATA, IMAGE_VOLUMES};

/// The directory in which a restore is unpacked, where no instance can reach it.
const STAGING: &str = "restoring";
/// The bits that would run a restored program as its owner or group.
const SET_ID_BITS: u32 = 0o6000;
static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// Unpacks a stream beside the volume. Its files get `owner`, where `Some(None)` is the agent's user, or else keep their own.
pub(super) fn unpack(home: &Path, input: impl Read, owner: Option<Option<&User>>) -> io::Result<()> {
    let staging = home.join(STAGING);
    volume::erase(&staging)?;
    fs::create_dir_all(&staging)?;
    crate::privacy::set_mode(&staging, 0o700)?;
    let mut unpacker = Unpacker {
        staging: staging.canonicalize()?,
        keeps_owners: owner.is_none() && rustix::process::geteuid().is_root(),
        directories: Vec::new(),
    };
    let mut archive = Archive::new(io::BufReader::with_capacity(MESSAGE_BYTES, input));
    archive.set_preserve_ownerships(unpacker.keeps_owners);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let unpacked = unpacker.unpack(&mut entry, &name);
        unpacked.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", name.display())))?;
    }
    for (path, header, attributes) in unpacker.directories.iter().rev() {
        unpacker.set_metadata(&File::open(path)?, header, attributes)?;
    }
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    let mut changed = Ok(());
    if let Some(Some(user)) = owner {
        volume::walk(&staging.join(DATA), |path, _| {
            if changed.is_ok() {
                changed = user.chown(path);
            }
        });
    }
    changed
}

struct Unpacker {
    staging: PathBuf,
    keeps_owners: bool,
    /// They get their metadata last, because one may be read-only, or pass an ACL on to new files.
    directories: Vec<(PathBuf, Header, Attributes)>,
}

impl Unpacker {
    fn unpack(&mut self, entry: &mut Entry<'_, impl Read>, name: &Path) -> io::Result<()> {
        let attributes = xattrs::read(entry)?;
        match entry.header().entry_type() {
            EntryType::Symlink | EntryType::Link => drop(entry.unpack_in(&self.staging)?),
            EntryType::Directory => {
                let path = self.locate(name)?;
                fs::create_dir(&path)?;
                self.directories.push((path, entry.header().clone(), attributes));
            }
            EntryType::Regular | EntryType::GNUSparse => {
                let path = self.locate(name)?;
                // A file that changed during the backup has several entries.
                let file = File::create_new(&path)
                    .or_else(|_| fs::remove_file(&path).and_then(|()| File::create_new(&path)))?;
                write_with_holes(entry, &file)?;
                self.set_metadata(&file, entry.header(), &attributes)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// The path of an entry, whose directory must exist within the staging directory.
    fn locate(&self, name: &Path) -> io::Result<PathBuf> {
        let outside = || io::Error::other("it lies outside the volume");
        let (parent, file) = name.parent().zip(name.file_name()).ok_or_else(outside)?;
        let parent = self.staging.join(parent).canonicalize()?;
        parent
            .starts_with(&self.staging)
            .then(|| parent.join(file))
            .ok_or_else(outside)
    }

    fn set_metadata(&self, file: &File, header: &Header, attributes: &Attributes) -> io::Result<()> {
        xattrs::set(file, attributes)?;
        if self.keeps_owners {
            fchown(file, header.uid()?.try_into().ok(), header.gid()?.try_into().ok())?;
        }
        let cleared = if header.entry_type().is_dir() {
            0
        } else {
            SET_ID_BITS
        };
        file.set_permissions(Permissions::from_mode(header.mode()? & !cleared))?;
        let modified = UNIX_EPOCH.checked_add(Duration::from_secs(header.mtime()?));
        file.set_modified(modified.unwrap_or(UNIX_EPOCH))
    }
}

fn write_with_holes(content: &mut impl Read, file: &File) -> io::Result<()> {
    let mut offset = 0;
    let mut block = Vec::with_capacity(ZEROS.len());
    while content.take(ZEROS.len() as u64).read_to_end(&mut block)? > 0 {
        if block != ZEROS[..block.len()] {
            file.write_all_at(&block, offset)?;
        }
        offset += block.len() as u64;
        block.clear();
    }
    file.set_len(offset)
}

/// Makes what [`unpack`] has written the volume.
pub(super) fn install(home: &Path) -> io::Result<()> {
    let staging = home.join(STAGING);
    for name in [DATA, IMAGE_VOLUMES] {
        volume::erase(&home.join(name))?;
        if fs::symlink_metadata(staging.join(name)).is_ok_and(|metadata| metadata.is_dir()) {
            fs::rename(staging.join(name), home.join(name))?;
        }
    }
    volume::erase(&staging)?;
    Ok(rustix::fs::syncfs(File::open(home)?)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::super::pack::pack;
    use super::*;

    #[test]
    fn a_volume_returns_with_its_files_and_nothing_behind_its_links() {
        let directory = tempfile::tempdir().unwrap();
        let [old, new, secret] = ["old", "new", "secret"].map(|name| directory.path().join(name));
        let long = format!("data/{}/ü ber", "a".repeat(200));
        fs::create_dir_all(old.join(&long).with_file_name("empty")).unwrap();
        fs::write(old.join(&long), "content").unwrap();
        fs::set_permissions(old.join(&long), PermissionsExt::from_mode(0o4750)).unwrap();
        fs::write(&secret, "confidential").unwrap();
        symlink(&secret, old.join("data/link")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(old.join("data/socket")).unwrap();
        let mut stream = Vec::new();
        pack(&old, &mut stream).unwrap();
        assert!(!String::from_utf8_lossy(&stream).contains("confidential"));

        unpack(&new, &stream[..], None)
            .and_then(|()| install(&new))
            .unwrap();
        assert_eq!(fs::read(new.join(&long)).unwrap(), b"content");
        assert_eq!(fs::metadata(new.join(&long)).unwrap().mode() & 0o7777, 0o750);
        assert!(new.join(&long).with_file_name("empty").is_dir());
        assert_eq!(fs::read_link(new.join("data/link")).unwrap(), secret);
        assert!(pack(&secret, io::sink()).is_err());
    }

    #[test]
    fn hard_links_holes_attributes_and_a_directory_s_group_bit_return() {
        let directory = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| directory.path().join(name));
        fs::create_dir_all(old.join("data/shared")).unwrap();
        fs::set_permissions(old.join("data/shared"), Permissions::from_mode(0o2775)).unwrap();
        let sparse = File::create(old.join("data/shared/a")).unwrap();
        sparse.write_all_at(b"middle", 5 << 20).unwrap();
        sparse.set_len(9 << 20).unwrap();
        xattrs::set(&sparse, &vec![("user.type".to_owned(), b"two\nlines".to_vec())]).unwrap();
        fs::hard_link(old.join("data/shared/a"), old.join("data/z")).unwrap();
        let mut stream = Vec::new();
        pack(&old, &mut stream).unwrap();

        unpack(&new, &stream[..], None).unwrap();
        install(&new).unwrap();
        let file = new.join("data/z");
        assert!(fs::read(&file).unwrap() == fs::read(old.join("data/z")).unwrap());
        let metadata = fs::metadata(&file).unwrap();
        assert!(metadata.nlink() == 2 && metadata.blocks() < 1000, "{metadata:?}");
        let mut value = [0; 9];
        rustix::fs::getxattr(&file, "user.type", &mut value[..]).unwrap();
        assert_eq!(&value, b"two\nlines");
        assert_eq!(
            fs::metadata(new.join("data/shared")).unwrap().mode() & 0o7777,
            0o2775
        );
    }

    #[test]
    fn no_entry_is_written_through_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let mut builder = tar::Builder::new(Vec::new());
        let mut header = Header::new_gnu();
        header.set_metadata(&fs::metadata(directory.path()).unwrap());
        header.set_entry_type(EntryType::Symlink);
        builder
            .append_link(&mut header.clone(), "data", directory.path())
            .unwrap();
        header.set_entry_type(EntryType::Regular);
        builder
            .append_data(&mut header, "data/escaped", io::empty())
            .unwrap();
        let stream = builder.into_inner().unwrap();
        assert!(unpack(&directory.path().join("home"), &stream[..], None).is_err());
        assert!(!directory.path().join("escaped").exists());
    }
}
