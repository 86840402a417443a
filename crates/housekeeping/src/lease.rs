//! Expires leases whose deadline has passed.
//!
//! All replicas must delete a lease's keys at the same revision, so expiry cannot depend on a local timer.
//! Deadlines are replicated and use the partition clock. The leader reads the overdue leases from its applied
//! state and proposes an expiry command for each.
//!
//! A renewal can commit between that read and the command, so the state machine checks the deadline again.
//! This also makes duplicate proposals harmless. See `docs/design/leases.md`.

use machine::command::{Body, LeaseExpire};
use machine::record::lease;
use machine::{Command, View, ViewError};
use types::limits::LEASES_PER_EXPIRY;

use crate::internal_command;

/// Returns an expiry command for each overdue lease, up to [`LEASES_PER_EXPIRY`].
pub(crate) fn expiries(view: &dyn View, clock_ms: u64) -> Result<Vec<Command>, ViewError> {
    let due = lease::expired(view, clock_ms, LEASES_PER_EXPIRY)?;
    let expire = |due: lease::DeadlineEntry| {
        internal_command(
            due.space,
            Body::LeaseExpire(LeaseExpire {
                id: due.id,
                generation: due.generation,
            }),
        )
    };
    Ok(due.into_iter().map(expire).collect())
}
