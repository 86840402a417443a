//! The keys of an application's index, response, step and overflow records.

use bytes::Bytes;
use types::entity::ENTITY_RESPONSE_RETENTION_MS;

use super::Entity;
use crate::responses::Stored;
use machine::record::Space;
use machine::record::key::{self, Kind};
use machine::view::ViewError;

/// The indexes over entities. Only [`Index::Due`] and [`Index::Unpark`] use the time in its keys.
#[derive(Clone, Copy)]
pub(crate) enum Index {
    Due = 1,
    KeepActive = 2,
    Parked = 3,
    Running = 4,
    /// By the parent's name and then the child's.
    Child = 5,
    Cascade = 6,
    /// The entities with a parked timer that is retried without an operator.
    Unpark = 7,
}

/// A key with the given parts as its family key.
pub(crate) fn join(space: Space, kind: Kind, parts: &[&[u8]]) -> Bytes {
    let mut key = key::start(space, kind, parts.iter().map(|part| part.len()).sum());
    parts.iter().for_each(|part| key.extend_from_slice(part));
    key.into()
}

pub(crate) fn index(space: Space, index: Index, time_ms: u64, name: &[u8]) -> Bytes {
    let parts: [&[u8]; 3] = [&[index as u8], &time_ms.to_be_bytes(), name];
    join(space, Kind::EntityIndex, &parts)
}

pub(crate) fn child(space: Space, parent: &str, child: &[u8]) -> Bytes {
    index(space, Index::Child, 0, &[parent.as_bytes(), &[0], child].concat())
}

/// Returns the time and the name in the key of an index record.
pub(crate) fn split_index(index_key: &[u8]) -> Result<(u64, &str), ViewError> {
    let time_ms = key::number_at(index_key, key::PREFIX_BYTES + 1)?;
    Ok((time_ms, name(&index_key[key::PREFIX_BYTES + 9..])?))
}

pub(crate) fn name(bytes: &[u8]) -> Result<&str, ViewError> {
    str::from_utf8(bytes).map_err(|_| ViewError::new(format!("entity name {bytes:02x?} is not UTF-8")))
}

/// The unit in which responses expire.
pub(crate) fn period(clock_ms: u64) -> u64 {
    clock_ms / ENTITY_RESPONSE_RETENTION_MS
}

/// Identifies a request among those of all entities. A name contains no control character.
pub(crate) fn request_hash(name: &str, what: Stored, request_id: &str) -> [u8; 16] {
    let text = [name.as_bytes(), &[what as u8], request_id.as_bytes()].concat();
    xxhash_rust::xxh3::xxh3_128(&text).to_be_bytes()
}

pub(crate) fn response(space: Space, period: u64, hash: &[u8]) -> Bytes {
    join(space, Kind::EntityResponse, &[&period.to_be_bytes(), hash])
}

pub(crate) fn step(space: Space, invocation: u64, number: u32) -> Bytes {
    join(
        space,
        Kind::EntityStep,
        &[&invocation.to_be_bytes(), &number.to_be_bytes()],
    )
}

pub(crate) fn overflow(space: Space, name: &str, due_ms: u64, id: u64) -> Bytes {
    let parts: [&[u8]; 4] = [name.as_bytes(), &[0], &due_ms.to_be_bytes(), &id.to_be_bytes()];
    join(space, Kind::EntityOverflow, &parts)
}

/// Returns the name in the family key of an overflow record.
pub(crate) fn overflow_name(family_key: &[u8]) -> Result<&str, ViewError> {
    name(family_key.split(|byte| *byte == 0).next().unwrap_or_default())
}

impl Entity {
    /// The keys of its index records.
    pub fn index_keys(&self, space: Space, name: &str) -> Vec<Bytes> {
        let unpark_times = self.parked.iter().map(|message| message.unpark_ms);
        let unpark_ms = unpark_times.filter(|time_ms| *time_ms != 0).min().unwrap_or(0);
        let entries = [
            (unpark_ms != 0, Index::Unpark, unpark_ms),
            (self.wake_ms != 0, Index::Due, self.wake_ms),
            (self.keep_active, Index::KeepActive, 0),
            (!self.parked.is_empty(), Index::Parked, 0),
            (self.running.is_some(), Index::Running, 0),
            (self.cascade.is_some(), Index::Cascade, 0),
        ];
        let present = entries.into_iter().filter(|(is_present, ..)| *is_present);
        present
            .map(|(_, kind, time_ms)| index(space, kind, time_ms, name.as_bytes()))
            .chain(
                self.is_listed_child
                    .then(|| child(space, &self.parent, name.as_bytes())),
            )
            .collect()
    }
}
