//! Expires leases whose deadline has passed.
//!
//! All replicas must delete a lease's keys at the same revision, so expiry cannot depend on a local timer.
//! Deadlines are replicated and use the partition clock. The leader reads the overdue leases from its applied
//! state and proposes an expiry command for each.
//!
//! A renewal can commit between that read and the command, so the state machine checks the deadline again.
//! This also makes duplicate proposals harmless. See `docs/design/leases.md`.

use machine::command::{Body, LeaseExpire};
use machine::record::{Space, lease};
use machine::{Command, View, ViewError};
use node::Renewals;
use types::limits::LEASES_PER_EXPIRY;

use super::internal_command;

/// Returns an expiry command for each overdue lease, up to [`LEASES_PER_EXPIRY`].
pub(crate) fn expiries(view: &dyn View, clock_ms: u64) -> Result<Vec<Command>, ViewError> {
    let due = lease::expired(view, clock_ms, LEASES_PER_EXPIRY)?;
    let expire = |due: lease::DeadlineEntry| {
        internal_command(
            due.space,
            Body::LeaseExpire(LeaseExpire {
                id: due.id,
                generation: due.generation,
                renewed: None,
            }),
        )
    };
    Ok(due.into_iter().map(expire).collect())
}

/// Adds what the leader remembers of each lease to the expiries among `commands`. It must be called in every round,
/// because a new leader takes the time of the first call for that of its predecessor's last renewals.
pub(crate) fn add_last_renewals(renewals: &Renewals, replica: &raft::Replica, commands: &mut [Command]) {
    let mut expiries = Vec::new();
    for command in commands {
        if let Some(Body::LeaseExpire(expiry)) = &mut command.body
            && let Some(space) = Space::from_wire(command.slot, command.namespace)
        {
            expiries.push((space, expiry));
        }
    }
    let last = renewals.last(
        replica,
        expiries.iter().map(|(space, expiry)| (*space, expiry.id)),
    );
    for ((_, expiry), last) in expiries.into_iter().zip(last.into_iter().flatten()) {
        expiry.renewed = Some(last);
    }
}
