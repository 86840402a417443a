//! The records of access control, stored in partition 0: roles, bindings, tokens, etcd users and secrets.
//!
//! The state machine treats them as opaque entries under one revision. Crate `auth` decides a change from the
//! entries at some revision, and [`Update`] commits it only if that is still the current one. The permission for a
//! change is therefore checked against the very state that it modifies.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::key::{self, Kind};
use super::{Space, decode, read_all, read_one};
use crate::view::{View, ViewError};

/// Identifies an [`Entry`]. Entries are stored in the order of these fields.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct EntryKey {
    /// The type of the value, which crate `auth` defines.
    #[prost(uint32, tag = "1")]
    pub class: u32,
    /// The id of the namespace with which the entry is deleted; 0 for a cluster-wide entry.
    #[prost(uint32, tag = "2")]
    pub namespace: u32,
    #[prost(string, tag = "3")]
    pub name: String,
}

impl EntryKey {
    pub(crate) fn encoded(&self) -> Bytes {
        let prefix = u64::from(self.class) << 32 | u64::from(self.namespace);
        let start = key::number(Space::PARTITION, Kind::AuthEntry, prefix);
        [&start, self.name.as_bytes()].concat().into()
    }
}

/// One record of access control.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    #[prost(message, required, tag = "1")]
    pub key: EntryKey,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// The singleton record that versions the entries.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct AuthState {
    /// Incremented by every change to the entries.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// Total size of the entries, in bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// See [`super::meta::Change::UpdateAuth`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Update {
    /// The revision from which the change was decided.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// Applied before `put`.
    #[prost(message, repeated, tag = "2")]
    pub delete: Vec<EntryKey>,
    #[prost(message, repeated, tag = "3")]
    pub put: Vec<Entry>,
}

/// Reads the revision and size of the entries.
pub fn state(view: &dyn View) -> Result<AuthState, ViewError> {
    Ok(read_one(view, key::single(Space::PARTITION, Kind::AuthState))?.unwrap_or_default())
}

/// Reads one entry.
pub fn entry(view: &dyn View, key: &EntryKey) -> Result<Option<Entry>, ViewError> {
    read_one(view, key.encoded())
}

/// Reads the entries of some classes, in key order.
pub fn entries(view: &dyn View, classes: std::ops::Range<u32>) -> Result<Vec<Entry>, ViewError> {
    let start = |class: u32| key::number(Space::PARTITION, Kind::AuthEntry, u64::from(class) << 32);
    read_all(view, (start(classes.start), start(classes.end)))
}

/// Reads the entries whose namespace id `select` accepts, in key order.
pub fn in_namespaces(view: &dyn View, select: impl Fn(u32) -> bool) -> Result<Vec<Entry>, ViewError> {
    let (from, to) = key::family(Space::PARTITION, Kind::AuthEntry);
    let mut found = Vec::new();
    view.scan(&from, &to, false, &mut |key, value| {
        match key::number_at(&key[key::PREFIX_BYTES..], 0) {
            Ok(prefix) if !select(prefix as u32) => {}
            Ok(_) => found.push(decode("an access control entry", Bytes::copy_from_slice(value))),
            Err(error) => found.push(Err(error)),
        }
        ControlFlow::Continue(())
    })?;
    found.into_iter().collect()
}
