//! Limits how many steps with one name run at once, across all members.
//!
//! The steps form one queue per name, whose first entries may run. A step that must wait begins again until it may, which keeps
//! its place. An entry ends with the step's result, or lapses: after the step's timeout if it runs, and soon if it only waits.

use super::edit::Edit;
use crate::{Permit, Step};

/// How long an entry outlasts the last request of a waiting step, and the timeout of a running one.
const GRACE_MS: u64 = 5000;
/// Number of entries of all names, beyond which a step waits without a place.
const ENTRIES: usize = 4096;

impl Edit<'_, '_, '_> {
    /// Enters a step of the invocation `id` into its queue, and returns whether it may run.
    pub(super) fn take_permit(&mut self, id: u64, asked: &Step) -> bool {
        let clock_ms = self.clock_ms;
        let permits = self
            .permits
            .get_or_insert_with(|| self.store.usage.permits.clone());
        permits.retain(|permit| permit.until_ms > clock_ms);
        let is_own = |permit: &Permit| (permit.invocation, permit.step) == (id, asked.number);
        let position = permits.iter().position(is_own).unwrap_or(permits.len());
        if position >= ENTRIES {
            return false;
        }
        if position == permits.len() {
            permits.push(Permit {
                name: asked.method.clone(),
                invocation: id,
                step: asked.number,
                until_ms: 0,
            });
        }
        let ahead = permits[..position]
            .iter()
            .filter(|permit| permit.name == asked.method);
        let may_run = ahead.count() < asked.concurrency as usize;
        let timeout_ms = if may_run { asked.due_ms } else { 0 };
        permits[position].until_ms = clock_ms.saturating_add(timeout_ms).saturating_add(GRACE_MS);
        may_run
    }

    pub(super) fn release_permits(&mut self, has_ended: impl Fn(&Permit) -> bool) {
        let stored = &self.store.usage.permits;
        if self.permits.as_ref().unwrap_or(stored).iter().any(&has_ended) {
            let permits = self.permits.get_or_insert_with(|| stored.clone());
            permits.retain(|permit| !has_ended(permit));
        }
    }
}
