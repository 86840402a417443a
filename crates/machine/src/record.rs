//! The keys and encodings of stored records.
//!
//! Every record is a protobuf message under a key that starts with a slot and a namespace id. A slot is
//! therefore a contiguous key range that can be moved, split off or restored.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::{NamespaceId, Slot};

use crate::view::{View, ViewError};

pub mod audit;
pub mod auth;
pub mod key;
pub mod kv;
pub mod lease;
pub mod meta;
pub mod ownership;
pub mod session;
pub mod slot_set;
pub mod snapshot;
pub mod state;
pub mod versions;

/// The key prefix of a group of records: a key space, or the partition's own records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Space {
    /// The hash slot, or [`Slot::PARTITION`].
    pub slot: Slot,
    /// The namespace id; 0 for partition-wide records.
    pub namespace: NamespaceId,
}

impl Space {
    /// Records of the partition itself.
    pub const PARTITION: Space = Space {
        slot: Slot::PARTITION,
        namespace: NamespaceId(0),
    };

    /// Creates a space without validating it.
    pub fn new(slot: Slot, namespace: NamespaceId) -> Space {
        Space { slot, namespace }
    }

    /// Validates a slot and a namespace id from the wire. The partition's slot must have namespace 0, because
    /// no scan would find records stored under any other.
    pub fn from_wire(slot: u32, namespace: u32) -> Option<Space> {
        let slot = Slot(u16::try_from(slot).ok()?);
        let valid = match slot {
            Slot::PARTITION => namespace == 0,
            slot => slot.0 < types::id::SLOTS,
        };
        valid.then_some(Space {
            slot,
            namespace: NamespaceId(namespace),
        })
    }

    /// Whether the space can hold keys and leases, which requires a hash slot and a namespace.
    pub fn is_key_space(&self) -> bool {
        self.slot != Slot::PARTITION && self.namespace.0 != 0
    }
}

/// Decodes a record. `what` names it in the error.
pub fn decode<M: prost::Message + Default>(what: &str, bytes: Bytes) -> Result<M, ViewError> {
    M::decode(bytes).map_err(|error| ViewError::new(format!("cannot decode {what}: {error}")))
}

/// Reads one cluster metadata record.
fn read_one<M: prost::Message + Default>(view: &dyn View, key: Bytes) -> Result<Option<M>, ViewError> {
    view.get(&key)?
        .map(|bytes| decode("a cluster record", bytes))
        .transpose()
}

/// Reads the records with `from <= key < to`.
fn read_all<M: prost::Message + Default>(
    view: &dyn View,
    (from, to): (Bytes, Bytes),
) -> Result<Vec<M>, ViewError> {
    let mut found = Vec::new();
    view.scan(&from, &to, false, &mut |_, value| {
        found.push(decode("a record", Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    })?;
    found.into_iter().collect()
}

/// Encodes a record.
pub fn encode<M: prost::Message>(message: &M) -> Bytes {
    Bytes::from(message.encode_to_vec())
}
