//! The commands with which two data partitions hand over slots. See [`crate::transfer`].

use bytes::Bytes;

use crate::outcome::Empty;
use crate::record::ownership::OwnedSlots;
use crate::record::slot_set::SlotSet;

/// One step of one attempt. Every step is idempotent.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TransferCommand {
    /// The attempt. [`TransferStep::Clear`] has none.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(oneof = "TransferStep", tags = "2, 3, 4, 5, 6, 7, 8")]
    pub step: Option<TransferStep>,
}

/// The kinds of step.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum TransferStep {
    /// The source starts to sum the changes to the slots.
    #[prost(message, tag = "2")]
    Send(TransferBegin),
    /// The target starts to accept their records.
    #[prost(message, tag = "3")]
    Receive(TransferBegin),
    /// The target stores some of them.
    #[prost(message, tag = "4")]
    Fill(TransferFill),
    /// The source stops serving the slots, and stops their clocks.
    #[prost(message, tag = "5")]
    Freeze(Empty),
    /// The target verifies that it has exactly the source's records.
    #[prost(message, tag = "6")]
    Verify(TransferVerify),
    /// Either side applies the meta partition's decision: whether the slots have moved.
    #[prost(bool, tag = "7")]
    Settle(bool),
    /// Removes a bounded number of records of slots that the partition does not own.
    #[prost(message, tag = "8")]
    Clear(TransferClear),
}

/// See [`TransferStep::Send`] and [`TransferStep::Receive`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct TransferBegin {
    /// The slots to move.
    #[prost(message, required, tag = "1")]
    pub slots: SlotSet,
    /// The partition's slots in the cluster map, in case it has no ownership record yet.
    #[prost(message, required, tag = "2")]
    pub mapped: SlotSet,
}

/// See [`TransferStep::Fill`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct TransferFill {
    /// The number of earlier steps of this kind.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(message, repeated, tag = "2")]
    pub records: Vec<RawRecord>,
}

/// A stored record, byte for byte.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RawRecord {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// `None` if the source has removed it.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
}

/// See [`TransferStep::Verify`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct TransferVerify {
    /// The hash of the source's frozen records, big-endian.
    #[prost(bytes = "bytes", tag = "1")]
    pub hash: Bytes,
    /// The source's [`Transfer::frozen`](crate::record::ownership::Transfer::frozen).
    #[prost(message, repeated, tag = "2")]
    pub frozen: Vec<OwnedSlots>,
    /// The source's [`State::restores`](crate::record::state::State::restores), which its sessions refer to.
    #[prost(uint64, tag = "3")]
    pub restores: u64,
}

/// See [`TransferStep::Clear`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TransferClear {
    /// Whether the step is small, because clients' requests wait while it is applied.
    #[prost(bool, tag = "1")]
    pub is_throttled: bool,
}
