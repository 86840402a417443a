//! The format of the identity files: a header line, `key value` lines, and a checksum line.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use storage::Disk;
use xxhash_rust::xxh3::xxh3_64;

use super::{FORMAT, IdentityError};

/// The contents of one file.
#[derive(Debug)]
pub(super) struct Record {
    path: PathBuf,
    kind: String,
    lines: Vec<(String, String)>,
}

impl Record {
    pub(super) fn new(kind: &str) -> Record {
        Record {
            path: PathBuf::new(),
            kind: kind.to_owned(),
            lines: Vec::new(),
        }
    }

    pub(super) fn set(&mut self, key: &str, value: impl Display) {
        self.lines.push((key.to_owned(), value.to_string()));
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.lines.iter().any(|(name, _)| name == key)
    }

    pub(super) fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.lines
            .iter()
            .filter(move |(name, _)| name == key)
            .map(|(_, value)| value.as_str())
    }

    pub(super) fn number(&self, key: &str, radix: u32) -> Result<u64, IdentityError> {
        let value = self
            .all(key)
            .next()
            .and_then(|value| u64::from_str_radix(value, radix).ok());
        value.ok_or_else(|| corrupt(&self.path, &format!("'{key}' is missing or not a number")))
    }

    /// Like [`Record::number`], for a narrower integer type.
    pub(super) fn number_as<T: TryFrom<u64>>(&self, key: &str, radix: u32) -> Result<T, IdentityError> {
        let number = self.number(key, radix)?;
        T::try_from(number).map_err(|_| self.corrupt(&format!("'{key}' is too large: {number}")))
    }

    /// Returns a corruption error for this file.
    pub(super) fn corrupt(&self, text: &str) -> IdentityError {
        corrupt(&self.path, text)
    }

    /// Reads and verifies a file. Returns `None` if it does not exist.
    pub(super) fn read(disk: &dyn Disk, name: &str) -> Result<Option<Record>, IdentityError> {
        let path = &disk.path().join(name);
        let text = match disk.read(name) {
            Ok(Some(bytes)) => String::from_utf8(bytes).map_err(|_| corrupt(path, "not valid UTF-8"))?,
            Ok(None) => return Ok(None),
            Err(source) => {
                return Err(IdentityError::Io {
                    operation: "read",
                    path: path.to_owned(),
                    source,
                });
            }
        };
        let head = text.lines().next().unwrap_or_default();
        let format = head
            .strip_prefix("holdfast ")
            .and_then(|rest| rest.rsplit_once(' '));
        let Some((kind, format)) = format.and_then(|(kind, n)| Some((kind, n.parse::<u64>().ok()?))) else {
            return Err(corrupt(path, "invalid header line"));
        };
        // Every format must keep this checksum, or a flipped bit in the version would look like another format.
        let Some((body, checksum)) = text.trim_end().rsplit_once("\nchecksum ") else {
            return Err(corrupt(
                path,
                "the checksum is missing; the file may be truncated",
            ));
        };
        if u64::from_str_radix(checksum, 16).ok() != Some(xxh3_64(format!("{body}\n").as_bytes())) {
            return Err(corrupt(path, "checksum does not match"));
        }
        if format != FORMAT {
            return Err(IdentityError::Version {
                path: path.to_owned(),
                found: format,
            });
        }
        if kind != name {
            return Err(corrupt(
                path,
                &format!("its header identifies it as the {kind:?} file"),
            ));
        }
        let lines = body.lines().skip(1).filter_map(|line| line.split_once(' '));
        let lines = lines
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        Ok(Some(Record {
            path: path.to_owned(),
            kind: kind.to_owned(),
            lines,
        }))
    }

    /// Atomically replaces a file.
    pub(super) fn write(&self, disk: &dyn Disk, name: &str) -> Result<(), IdentityError> {
        let mut body = format!("holdfast {} {FORMAT}\n", self.kind);
        for (key, value) in &self.lines {
            body.push_str(&format!("{key} {value}\n"));
        }
        let text = format!("{body}checksum {:016x}\n", xxh3_64(body.as_bytes()));
        disk.replace(name, text.as_bytes())
            .map_err(|source| IdentityError::Io {
                operation: "write",
                path: disk.path().join(name),
                source,
            })
    }
}

fn corrupt(path: &Path, text: &str) -> IdentityError {
    IdentityError::Corrupt {
        path: path.to_owned(),
        text: text.to_owned(),
    }
}
