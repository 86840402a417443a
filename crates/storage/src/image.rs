//! A partition's full state in memory, and its single-file encoding.
//!
//! The in-memory store keeps its state as an image. Both stores use an image to copy a small partition
//! without flushing or writing to disk (docs/design/snapshots.md).
//!
//! ```text
//! STATE = checksum | applied position | key | value | key | value ...
//! ```
//!
//! Each part after the checksum is prefixed with its length as a little-endian `u32`. The applied position
//! includes the format version.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use machine::view::Visit;
use machine::{Change, View, ViewError};

use crate::{AppliedPosition, Checkpoint, CheckpointFile, corrupt, invalid_input, seal};

/// Name of the only file in an image checkpoint.
pub(crate) const FILE: &str = "STATE";
/// Encoded size of a record in addition to its key and value.
pub(crate) const RECORD_OVERHEAD_BYTES: usize = 8;

/// All records of a partition and the applied position they correspond to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Image {
    pub applied: Option<AppliedPosition>,
    pub records: BTreeMap<Bytes, Bytes>,
}

impl Image {
    pub fn commit(&mut self, changes: &[Change], applied: &AppliedPosition) {
        for change in changes {
            match &change.value {
                Some(value) => self.records.insert(change.key.clone(), value.clone()),
                None => self.records.remove(&change.key),
            };
        }
        self.applied = Some(applied.clone());
    }

    /// Encodes the image as a single-file checkpoint.
    pub fn into_checkpoint(self: Arc<Image>) -> io::Result<Arc<dyn Checkpoint>> {
        let empty_error = || invalid_input("cannot create checkpoint: nothing has been committed");
        Ok(Arc::new(ImageCheckpoint {
            applied: self.applied.clone().ok_or_else(empty_error)?,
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
        put(&seal::encode_applied(&self.applied.clone().unwrap_or_default()));
        for (key, value) in &self.records {
            put(key);
            put(value);
        }
        seal::sealed(&out)
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Image> {
        let corrupt_error = || corrupt("checkpoint image is incomplete or corrupt");
        let mut rest = seal::unseal(bytes).ok_or_else(corrupt_error)?;
        let mut parts = Vec::new();
        while let Some((length, tail)) = rest.split_first_chunk::<4>() {
            let (part, tail) = tail
                .split_at_checked(u32::from_le_bytes(*length) as usize)
                .ok_or_else(corrupt_error)?;
            parts.push(Bytes::copy_from_slice(part));
            rest = tail;
        }
        let (applied, records) = parts.split_first().ok_or_else(corrupt_error)?;
        Ok(Image {
            applied: Some(seal::parse_applied("checkpoint's applied position", applied)?),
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

struct ImageCheckpoint {
    applied: AppliedPosition,
    file: Bytes,
    image: Arc<Image>,
}

impl Checkpoint for ImageCheckpoint {
    fn applied(&self) -> AppliedPosition {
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
                format!("checkpoint has no file {name:?}"),
            ));
        }
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(self.file.len());
        Ok(self
            .file
            .slice(from..self.file.len().min(from.saturating_add(len))))
    }
}

impl View for &ImageCheckpoint {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.image.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.image.scan(from, to, reverse, visit)
    }
}
