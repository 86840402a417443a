//! Converts between a volume on the host and a tar stream. All functions block.
//!
//! The instance keeps running during a backup, and may have fewer privileges than the agent. Every file is therefore opened
//! through its open directory and without following a link, so that no rename can make the agent read anything else. Entries are
//! sorted, so an unchanged volume yields the same stream.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::OFlags;
use tar::{Archive, Builder, Header};

use crate::backup::hook_file::{open_without_links, path_of};
use crate::exec::user::User;
use crate::volume::{self, DATA, IMAGE_VOLUMES};

/// The directory in which a restore is unpacked, where no instance can reach it.
const STAGING: &str = "restoring";
/// How often a file is read while it keeps changing. Its last copy in the stream wins.
const READ_ATTEMPTS: usize = 3;
/// Deeper directories fail a backup, because each level keeps a file open.
const MAX_DEPTH: usize = 200;
/// The bits that would run a restored program as its owner or group.
const SET_ID_BITS: u32 = 0o6000;

pub(super) fn pack(home: &Path, output: impl Write) -> io::Result<()> {
    let mut builder = Builder::new(output);
    // Without it, a lost disk would yield an empty backup.
    fs::symlink_metadata(home.join(DATA))?;
    for name in [DATA, IMAGE_VOLUMES] {
        pack_entry(&mut builder, &home.join(name), Path::new(name))?;
    }
    builder.finish()
}

/// Appends what is at `path` under `name`. Leaves out sockets, pipes and devices, and files that are deleted during the walk.
fn pack_entry(builder: &mut Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", name.display()));
    let opened = fs::symlink_metadata(path).and_then(|metadata| {
        if metadata.is_symlink() {
            builder.append_link(&mut header(&metadata), name, fs::read_link(path)?)?;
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
        return pack_file(builder, file, name).map_err(named);
    }
    if name.iter().count() > MAX_DEPTH {
        return Err(named(io::Error::other(format!(
            "it is more than {MAX_DEPTH} directories deep"
        ))));
    }
    builder.append_data(&mut header(&metadata), name, io::empty())?;
    let directory = path_of(&file);
    let entries =
        fs::read_dir(&directory).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let mut entries: Vec<_> = entries.map_err(named)?;
    entries.sort();
    entries
        .iter()
        .try_for_each(|entry| pack_entry(builder, &directory.join(entry), &name.join(entry)))
}

fn pack_file(builder: &mut Builder<impl Write>, mut file: File, name: &Path) -> io::Result<()> {
    let version = |metadata: &Metadata| (metadata.len(), metadata.ctime(), metadata.ctime_nsec());
    for _ in 0..READ_ATTEMPTS {
        let before = file.metadata()?;
        file.rewind()?;
        // The entry must have the size in its header, even if the file shrinks.
        builder.append_data(
            &mut header(&before),
            name,
            (&file).chain(io::repeat(0)).take(before.len()),
        )?;
        if version(&file.metadata()?) == version(&before) {
            break;
        }
    }
    Ok(())
}

fn header(metadata: &Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata(metadata);
    header
}

/// Unpacks a stream beside the volume. Its files get `owner`, where `Some(None)` is the agent's user, or else keep their own.
pub(super) fn unpack(home: &Path, input: impl Read, owner: Option<Option<&User>>) -> io::Result<()> {
    let staging = home.join(STAGING);
    volume::erase(&staging)?;
    fs::create_dir_all(&staging)?;
    crate::privacy::set_mode(&staging, 0o700)?;
    let mut archive = Archive::new(io::BufReader::with_capacity(crate::backup::MESSAGE_BYTES, input));
    archive.set_preserve_permissions(true);
    archive.set_mask(SET_ID_BITS);
    archive.set_preserve_ownerships(owner.is_none() && rustix::process::geteuid().is_root());
    archive.unpack(&staging)?;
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
    use std::os::unix::fs::{PermissionsExt, symlink};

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
}
