//! Cancels an invocation by giving steps a rejection as their result, so that a rerun sees it in the same place.

use std::collections::BTreeSet;

use super::edit::{Edit, Rejection};
use crate::{Cancellation, Outcome, Step, StepKind, StepRef};
use machine::record::encode;

impl Edit<'_, '_, '_> {
    /// Asks a running or parked invocation to end. `depth` bounds the callees to which that is passed on.
    pub(super) fn request_cancellation(
        &mut self,
        name: &str,
        id: u64,
        depth: usize,
    ) -> Result<(), Rejection> {
        let open = self.invocation(name, id)?;
        // A repeated request must not cut the compensation short.
        if open.cancellation() == Cancellation::None {
            open.set_cancellation(Cancellation::Requested);
            open.cancelled_before = open.next_step;
        }
        self.deliver_cancellation(name, id, depth)
    }

    /// Ends the steps that a suspended invocation awaits, and cancels its callees. A handler in memory would not notice a
    /// change to a step that has begun, so it gets the cancellation with its next one, or when it is suspended.
    pub(super) fn deliver_cancellation(
        &mut self,
        name: &str,
        id: u64,
        depth: usize,
    ) -> Result<(), Rejection> {
        let clock_ms = self.clock_ms;
        let open = self.invocation(name, id)?;
        let is_requested = open.cancellation() == Cancellation::Requested;
        let end = if is_requested {
            u32::MAX
        } else {
            open.cancelled_before
        };
        let awaited: BTreeSet<u32> = open.awaited.iter().copied().collect();
        let calls: BTreeSet<u32> = open.waits.iter().map(|wait| wait.step).collect();
        for &number in awaited.union(&calls).filter(|number| **number < end) {
            let is_open = |step: &Step| step.result.is_none() && (!step.is_timed() || step.due_ms > clock_ms);
            let Some(step) = self
                .step(id, number)?
                .filter(|step| step.is_cancellable && is_open(step))
            else {
                continue;
            };
            let open = self.invocation(name, id)?;
            if step.callee == 0 && awaited.contains(&number) {
                open.set_cancellation(Cancellation::Delivered);
                let link = StepRef {
                    entity: name.to_owned(),
                    invocation: id,
                    number,
                    is_retried: false,
                };
                self.record_result(&link, encode(&Outcome::cancelled()))?;
            } else if step.callee != 0 && depth > 0 && is_requested {
                if open.cancellation() == Cancellation::Requested {
                    open.set_cancellation(Cancellation::Forwarded);
                }
                if step.kind() == StepKind::Child {
                    self.cancel_child(&step.target, step.callee, depth - 1)?;
                } else {
                    self.request_cancellation(&step.target, step.callee, depth - 1)?;
                }
            }
        }
        Ok(())
    }
}
