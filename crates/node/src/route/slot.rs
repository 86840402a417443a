//! Follows a slot to its partition, also while it moves.
//!
//! A partition refuses the requests of a slot that it does not serve, without executing them. They are retried where
//! the map then says, so a client notices only a pause.

use std::time::Duration;

use machine::outcome::RefusalKind;
use machine::record::meta::Location;
use tokio::time::{Instant, timeout};
use types::injected_bug::{self, InjectedBug};
use types::{PartitionId, Slot};

use crate::core::Core;
use crate::error::ServerError;

/// Delay before a refused request is retried, unless the map changes first. The map does not show when the target has
/// begun to serve.
const MOVE_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The delay doubles up to this.
const MAX_MOVE_RETRY_DELAY: Duration = Duration::from_millis(40);

impl Core {
    /// The location of a slot in the local map, which may be stale. [`Slot::PARTITION`] stands for the meta partition.
    pub fn locate(&self, slot: Slot) -> Location {
        if slot == Slot::PARTITION {
            return Location {
                partition: PartitionId::META,
                epoch: 0,
            };
        }
        self.map_index.read().map.locate(slot)
    }

    /// A term of the partition at `location`, as it is reported to the slot's clients. It never falls when the slot moves.
    pub fn client_term(&self, location: Location, term: u64) -> u64 {
        Core::reported(location).continuous_term(term)
    }

    /// Like [`Core::client_term`], for a log index.
    pub fn client_index(&self, location: Location, index: u64) -> u64 {
        Core::reported(location).continuous_index(index)
    }

    fn reported(location: Location) -> Location {
        if injected_bug::is_enabled(InjectedBug::TermRestarts) {
            return Location { epoch: 0, ..location };
        }
        location
    }

    /// Completes once the local map has another location for `slot`.
    pub async fn slot_moved(&self, slot: Slot, from: Location) {
        let mut changes = self.map_changed();
        while self.locate(slot) == from {
            // The sender lives as long as this node.
            let _ = changes.changed().await;
        }
    }

    /// Calls `request` with the location of `slot` until a partition accepts it. `partition` is for a request to a
    /// partition as a whole.
    pub async fn follow_slot<T, F>(
        &self,
        partition: PartitionId,
        slot: u32,
        mut request: impl FnMut(Location) -> F,
    ) -> Result<T, ServerError>
    where
        F: Future<Output = Result<T, ServerError>>,
    {
        let slot = u16::try_from(slot).map_or(Slot::PARTITION, Slot);
        let mut deadline = None;
        let mut delay = MOVE_RETRY_DELAY;
        loop {
            let mut location = Location { partition, epoch: 0 };
            if slot != Slot::PARTITION {
                let index = self.map_index.read();
                if index.map.cluster.is_some() {
                    location = index.map.locate(slot);
                }
            }
            match request(location).await {
                Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Moved => {}
                Err(ServerError::UnknownPartition { .. })
                    if slot != Slot::PARTITION && self.locate(slot) != location => {}
                result => return result,
            }
            let deadline = *deadline.get_or_insert_with(|| self.request_deadline());
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ServerError::Unavailable {
                    text: format!("slot {slot} is moving, and no partition serves it yet"),
                });
            }
            let moved = Box::pin(self.slot_moved(slot, location));
            delay = match timeout(remaining.min(delay), moved).await {
                Ok(()) => MOVE_RETRY_DELAY,
                Err(_) => (2 * delay).min(MAX_MOVE_RETRY_DELAY),
            };
        }
    }
}
