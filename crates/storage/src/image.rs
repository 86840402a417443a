//! A whole state in memory, and as one file: what the memory store consists of, and how a small partition of either store is
//! copied without touching a disk (docs/rfc/0060).
//!
//! ```text
//! STATE = checksum | position | key | value | key | value ...      each part behind its length, four bytes, little end first
//! ```
//! The position carries the format's version.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use machine::view::Visit;
use machine::{Change, View, ViewError};

use crate::{Applied, Checkpoint, CheckpointFile, damaged, misuse, seal};

/// The one file of such a copy.
pub(crate) const FILE: &str = "STATE";
/// What that takes for a record beside its key and value.
pub(crate) const RECORD_BYTES: usize = 8;

/// All records, and the position that they belong to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Image {
    pub applied: Option<Applied>,
    pub records: BTreeMap<Bytes, Bytes>,
}

impl Image {
    pub fn commit(&mut self, changes: &[Change], applied: &Applied) {
        for change in changes {
            match &change.value {
                Some(value) => self.records.insert(change.key.clone(), value.clone()),
                None => self.records.remove(&change.key),
            };
        }
        self.applied = Some(applied.clone());
    }

    /// As a copy of one file.
    pub fn freeze(self: Arc<Image>) -> io::Result<Arc<dyn Checkpoint>> {
        let nothing = || misuse("nothing was committed yet: there is nothing to freeze");
        Ok(Arc::new(Frozen {
            applied: self.applied.clone().ok_or_else(nothing)?,
            file: self.encode().into(),
            image: self,
        }))
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put = |bytes: &[u8]| {
            out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
            out.extend_from_slice(bytes);
        };
        put(&seal::applied(&self.applied.clone().unwrap_or_default()));
        for (key, value) in &self.records {
            put(key);
            put(value);
        }
        seal::sealed(&out)
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Image> {
        let wrong = || damaged("the copy is incomplete or damaged");
        let mut rest = seal::unseal(bytes).ok_or_else(wrong)?;
        let mut parts = Vec::new();
        while let Some((length, tail)) = rest.split_first_chunk::<4>() {
            let (part, tail) = tail
                .split_at_checked(u32::from_le_bytes(*length) as usize)
                .ok_or_else(wrong)?;
            parts.push(Bytes::copy_from_slice(part));
            rest = tail;
        }
        let (applied, records) = parts.split_first().ok_or_else(wrong)?;
        Ok(Image {
            applied: Some(seal::parse_applied("the copy's position", applied)?),
            records: records
                .chunks_exact(2)
                .map(|pair| (pair[0].clone(), pair[1].clone()))
                .collect(),
        })
    }
}

impl View for Image {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Ok(self.records.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        let mut range = self
            .records
            .range::<[u8], _>((std::ops::Bound::Included(from), std::ops::Bound::Excluded(to)));
        while let Some((key, value)) = if reverse { range.next_back() } else { range.next() } {
            if let ControlFlow::Break(()) = visit(key, value) {
                break;
            }
        }
        Ok(())
    }
}

struct Frozen {
    applied: Applied,
    file: Bytes,
    image: Arc<Image>,
}

impl Checkpoint for Frozen {
    fn applied(&self) -> Applied {
        self.applied.clone()
    }

    fn view(&self) -> Box<dyn View + Send + '_> {
        Box::new(self)
    }

    fn list(&self) -> io::Result<Vec<CheckpointFile>> {
        Ok(vec![CheckpointFile {
            name: FILE.into(),
            size_bytes: self.file.len() as u64,
        }])
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> io::Result<Bytes> {
        if name != FILE {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("the checkpoint has no file {name:?}"),
            ));
        }
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(self.file.len());
        Ok(self
            .file
            .slice(from..self.file.len().min(from.saturating_add(len))))
    }
}

impl View for &Frozen {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.image.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.image.scan(from, to, reverse, visit)
    }
}
