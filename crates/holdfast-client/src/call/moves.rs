//! The methods that move slots between partitions.

use super::Stub;
use crate::error::Error;
use crate::{Client, v1};

impl Client {
    /// Starts to split a partition, merge one into another, or move a namespace, and returns the move. It proceeds in
    /// the background; see [`Client::slot_moves`]. A dry run only plans it. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if a partition or the namespace does not exist; `Invalid` for partition 0; `Refused` if a partition
    /// takes part in another move, or there is nothing to move.
    pub async fn move_slots(
        &self,
        operation: v1::move_slots_request::Operation,
        dry_run: bool,
    ) -> Result<v1::SlotMove, Error> {
        let request = |session| v1::MoveSlotsRequest {
            operation: Some(operation.clone()),
            dry_run,
            session,
        };
        if dry_run {
            return read!(self, "MoveSlots", move_slots, request(None));
        }
        write!(self, "MoveSlots", move_slots, request)
    }

    /// Lists the moves of slots that are in progress, and the latest finished ones. Read-only.
    pub async fn slot_moves(&self) -> Result<Vec<v1::SlotMove>, Error> {
        let response = read!(
            self,
            "ListSlotMoves",
            list_slot_moves,
            v1::ListSlotMovesRequest {}
        )?;
        Ok(response.moves)
    }

    /// Returns whether partitions are split and merged automatically, and the balancer's assessment of each. Read-only.
    pub async fn auto_partitioning(&self) -> Result<v1::AutoPartitioning, Error> {
        let message = v1::GetAutoPartitioningRequest {};
        read!(self, "GetAutoPartitioning", get_auto_partitioning, message)
    }

    /// Turns automatic splits and merges on or off. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Refused` if some nodes are not upgraded.
    pub async fn set_auto_partitioning(&self, enabled: bool) -> Result<v1::AutoPartitioning, Error> {
        let request = |session| v1::SetAutoPartitioningRequest { enabled, session };
        write!(self, "SetAutoPartitioning", set_auto_partitioning, request)
    }

    /// Ends a move, which leaves the slots where they were. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the move is not listed; `Refused` if it is done.
    pub async fn cancel_slot_move(&self, id: u64) -> Result<v1::SlotMove, Error> {
        let request = |session| v1::CancelSlotMoveRequest { id, session };
        write!(self, "CancelSlotMove", cancel_slot_move, request)
    }
}
