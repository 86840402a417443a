//! Carries extended attributes and ACLs in a tar stream, as the pax records of libarchive.

use std::fs::File;
use std::io::{self, Read, Write};

use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fsetxattr};
use rustix::io::Errno;
use tar::{Builder, Entry};

const KEY_PREFIX: &str = "LIBARCHIVE.xattr.";
/// Linux's limit on a value, and on a file's list of names.
const MAX_BYTES: usize = 64 * 1024;

/// The names and values of a file's attributes.
pub(super) type Attributes = Vec<(String, Vec<u8>)>;

/// Other attributes describe the host, or give a program capabilities. A pax key cannot have the two characters.
fn is_kept(name: &str) -> bool {
    (name.starts_with("user.") || name.starts_with("system.posix_acl_")) && !name.contains(['=', '\n'])
}

/// Appends the attributes of the file whose entry follows.
pub(super) fn append(builder: &mut Builder<impl Write>, file: &File) -> io::Result<()> {
    let mut buffer = vec![0; MAX_BYTES];
    let length = match flistxattr(file, &mut buffer[..]) {
        Err(Errno::NOTSUP) => return Ok(()),
        listed => listed?,
    };
    let names = String::from_utf8_lossy(&buffer[..length]).into_owned();
    let mut records = Vec::new();
    for name in names.split('\0').filter(|name| is_kept(name)) {
        let length = match fgetxattr(file, name, &mut buffer[..]) {
            Err(Errno::NODATA) => continue,
            read => read?,
        };
        records.push((
            format!("{KEY_PREFIX}{name}"),
            BASE64_STANDARD.encode(&buffer[..length]),
        ));
    }
    records.sort();
    builder.append_pax_extensions(
        records
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_bytes())),
    )
}

pub(super) fn read(entry: &mut Entry<'_, impl Read>) -> io::Result<Attributes> {
    let mut attributes = Vec::new();
    for record in entry.pax_extensions()?.into_iter().flatten() {
        let record = record?;
        let name = record.key().ok().and_then(|key| key.strip_prefix(KEY_PREFIX));
        if let Some(name) = name.filter(|name| is_kept(name)) {
            let value = BASE64_STANDARD
                .decode(record.value_bytes())
                .map_err(io::Error::other)?;
            attributes.push((name.to_owned(), value));
        }
    }
    Ok(attributes)
}

pub(super) fn set(file: &File, attributes: &Attributes) -> io::Result<()> {
    for (name, value) in attributes {
        fsetxattr(file, name.as_str(), value, XattrFlags::empty())
            .map_err(|error| io::Error::other(format!("cannot set the attribute {name}: {error}")))?;
    }
    Ok(())
}
