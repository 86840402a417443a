//! Decides which steps of a journal a failed invocation tries again.

use std::collections::BTreeSet;

use super::edit::{Edit, Rejection};
use crate::{Cancellation, Retry, Step, StepKind};

impl Edit<'_, '_, '_> {
    fn journal(&mut self, name: &str, id: u64) -> Result<Vec<Step>, Rejection> {
        let numbers = 0..self.invocation(name, id)?.next_step;
        numbers
            .filter_map(|number| self.step(id, number).transpose())
            .collect()
    }

    /// Prepares the running invocation for another attempt after its handler has failed. One whose steps have changed
    /// nothing becomes a message again, so that it does not hold the entity during the backoff.
    pub(super) fn rewind(&mut self, name: &str, id: u64) -> Result<(), Rejection> {
        let journal = self.journal(name, id)?;
        let open = self.invocation(name, id)?;
        let is_message = !open.is_call && !open.is_continued && open.cancellation() == Cancellation::None;
        if !open.is_durable {
            let failures: Vec<u32> = journal
                .iter()
                .filter(|step| step.is_failure())
                .map(|step| step.number)
                .collect();
            open.optional_from = open
                .optional_from
                .into_iter()
                .chain(failures.first().copied())
                .min();
            failures
                .into_iter()
                .for_each(|number| self.remove_step(id, number));
        }
        if is_message && !journal.iter().any(Step::has_effect) {
            journal.iter().for_each(|step| self.remove_step(id, step.number));
            let entity = self.entity(name)?;
            if let Some(mut message) = entity.running.take() {
                message.invocation = None;
                entity.insert_first(message);
            }
        }
        Ok(())
    }

    /// Lets a parked invocation continue, with new tries for the step that it failed at.
    pub(super) fn retry_invocation(&mut self, name: &str, id: u64, retry: Retry) -> Result<(), Rejection> {
        let journal = self.journal(name, id)?;
        let first = journal
            .iter()
            .rposition(Step::has_effect)
            .map_or(0, |last| last + 1);
        let failed = &journal[first..];
        let handled = last_handled_failure(failed).filter(|_| self.store.has_signals);
        for step in failed.iter().rev().take_while(|step| Some(step.number) > handled) {
            self.remove_step(id, step.number);
        }
        self.invocation(name, id)?.set_retry(retry);
        Ok(())
    }
}

/// Among steps without a known effect, returns the last failure after which the handler has begun other work, such as its
/// compensation. That work may have had an effect although it has failed, so the handler must not go back before it.
fn last_handled_failure(steps: &[Step]) -> Option<u32> {
    let mut tried = BTreeSet::new();
    let mut given_up = BTreeSet::new();
    let mut seen = None;
    let mut handled = None;
    for step in steps {
        let returned = step.follows.iter().filter(|number| given_up.contains(*number));
        seen = returned.copied().max().max(seen);
        if matches!(step.kind(), StepKind::Call | StepKind::Run) {
            if tried.insert((&step.target, &step.method, step.digest)) {
                handled = seen;
            }
            given_up.extend(step.is_last_try.then_some(step.number));
        }
    }
    handled
}
