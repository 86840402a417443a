//! Long-running operations, load reports and autoscaler state.
//!
//! Do not reword the timeout text in `expire`: operation records store it (see [`mod@machine::apply`]).

use types::limits;

use super::{Edit, allocated, check_size, require_found, truncate_text};
use crate::command::{Advance, Begin, Cancel, Expire, PutState};
use crate::load::{Bucket, Report};
use crate::record::LOAD;
use crate::{Family, Operation, OperationState, read};
use machine::apply::{CommandError, refusal, refusal_with_detail};
use machine::outcome::{CommandResult, Empty, RefusalKind};

impl Edit<'_, '_> {
    pub(super) fn begin(&mut self, request: &Begin) -> Result<CommandResult, CommandError> {
        self.check_epoch(request.epoch)?;
        if request.kind.is_empty() || request.token.is_empty() {
            return Err(refusal(RefusalKind::Invalid, "an operation requires a kind and a token").into());
        }
        check_size("operation data", request.data.len(), limits::OPERATION_DATA_BYTES)?;
        let operations = read::operations(&self.context.overlay, self.space)?;
        if let Some(existing) = operations.iter().find(|existing| existing.token == request.token) {
            return Ok(allocated(existing.id, existing.step));
        }
        let now_ms = self.context.clock_ms();
        let id = self.new_operation(Operation {
            kind: request.kind.clone(),
            token: request.token.clone(),
            target: request.target.clone(),
            attempt: 1,
            data: request.data.clone(),
            deadline_ms: match request.timeout_ms {
                0 => 0,
                timeout_ms => now_ms.saturating_add(timeout_ms),
            },
            ..Operation::default()
        })?;
        Ok(allocated(id, 0))
    }

    /// Writes a new operation and evicts the oldest finished ones beyond the limit.
    pub(super) fn new_operation(&mut self, mut operation: Operation) -> Result<u64, CommandError> {
        let existing = read::operations(&self.context.overlay, self.space)?;
        let (finished, open): (Vec<_>, Vec<_>) = existing
            .iter()
            .partition(|existing| existing.state().is_terminal());
        if open.len() >= limits::SERVICE_OPERATIONS_OPEN {
            let text = format!(
                "too many operations in progress: the limit is {}",
                limits::SERVICE_OPERATIONS_OPEN
            );
            return Err(refusal(RefusalKind::LimitReached, text).into());
        }
        let surplus = (finished.len() + 1).saturating_sub(limits::SERVICE_OPERATIONS);
        for old in finished.iter().take(surplus) {
            self.remove(Family::Operation.key(old.id));
        }
        self.service.last.operation += 1;
        operation.id = self.service.last.operation;
        operation.epoch = self.service.owner.as_ref().map_or(0, |owner| owner.epoch);
        operation.started_wall_ms = self.context.state.wall_ms;
        operation.text = truncate_text(&operation.text);
        self.put(Family::Operation.key(operation.id), &operation);
        Ok(operation.id)
    }

    /// Writes an operation from the owner's step. An operation with the next unallocated id is created.
    pub(super) fn put_operation(&mut self, requested: &Operation) -> Result<(), CommandError> {
        if requested.id == self.service.last.operation + 1 {
            self.new_operation(requested.clone())?;
            return Ok(());
        }
        let existing = read::operation(&self.context.overlay, self.space, requested.id);
        let existing = require_found("operation", requested.id, existing)?;
        self.update_operation(existing, requested.clone())
    }

    fn update_operation(&mut self, existing: Operation, mut next: Operation) -> Result<(), CommandError> {
        let old = existing.state();
        let new = next.state();
        if existing.is_overdue(self.context.clock_ms()) && new != OperationState::Failed {
            let text = format!("operation {} has timed out", existing.id);
            return Err(refusal(RefusalKind::IllegalTransition, text).into());
        }
        if old.is_terminal() || (old == OperationState::Cancelling && new == OperationState::Running) {
            let text = format!(
                "operation {} cannot transition from {old:?} to {new:?}",
                existing.id
            );
            return Err(refusal(RefusalKind::IllegalTransition, text).into());
        }
        check_size("operation data", next.data.len(), limits::OPERATION_DATA_BYTES)?;
        next.text = truncate_text(&next.text);
        next.epoch = self.service.owner.as_ref().map_or(0, |owner| owner.epoch);
        if new.is_terminal() {
            next.ended_wall_ms = self.context.state.wall_ms;
            self.track_drills(&next)?;
        }
        self.put(Family::Operation.key(next.id), &next);
        Ok(())
    }

    pub(super) fn advance(&mut self, request: &Advance) -> Result<CommandResult, CommandError> {
        self.check_epoch(request.epoch)?;
        let id = request.operation;
        let existing = require_found(
            "operation",
            id,
            read::operation(&self.context.overlay, self.space, id),
        )?;
        let state = request.state();
        if existing.state().is_terminal() && state == existing.state() {
            // A retry of the command that ended the operation.
            return Ok(allocated(id, existing.step));
        }
        let attempt = match request.step.checked_sub(existing.step) {
            Some(0) => existing.attempt + 1,
            Some(1) => 1,
            _ => {
                let text = format!(
                    "operation {id} cannot advance from step {} to step {}",
                    existing.step, request.step
                );
                return Err(refusal_with_detail(RefusalKind::Stale, text, existing.step as i64).into());
            }
        };
        let next = Operation {
            step: request.step,
            attempt,
            state: request.state,
            data: request.data.clone(),
            text: request.text.clone(),
            ..existing.clone()
        };
        self.update_operation(existing, next)?;
        Ok(allocated(id, request.step))
    }

    pub(super) fn cancel(&mut self, request: &Cancel) -> Result<CommandResult, CommandError> {
        let id = request.operation;
        let existing = require_found(
            "operation",
            id,
            read::operation(&self.context.overlay, self.space, id),
        )?;
        match existing.state() {
            OperationState::Running => {
                if existing.kind == crate::change::PlanKind::Update.name() {
                    self.check_cancellation(id)?;
                }
                let next = Operation {
                    state: OperationState::Cancelling as i32,
                    ..existing
                };
                self.put(Family::Operation.key(id), &next);
            }
            OperationState::Cancelling | OperationState::Cancelled => {}
            OperationState::Done | OperationState::Failed => {
                let text = format!(
                    "cannot cancel operation {id}: it has already finished ({:?})",
                    existing.state()
                );
                return Err(refusal(RefusalKind::Stale, text).into());
            }
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Fails an overdue operation. It needs no owner epoch, because the leader proposes it.
    pub(super) fn expire(&mut self, request: &Expire) -> Result<CommandResult, CommandError> {
        let existing = read::operation(&self.context.overlay, self.space, request.operation)?;
        if let Some(existing) = existing.filter(|existing| existing.is_overdue(self.context.clock_ms())) {
            let text = match existing.text.as_str() {
                "" => "timed out".to_owned(),
                text => format!("timed out: {text}"),
            };
            let failed = Operation {
                state: OperationState::Failed as i32,
                text,
                ..existing.clone()
            };
            self.update_operation(existing, failed)?;
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn report(&mut self, report: &Report) -> Result<CommandResult, CommandError> {
        if report.reporter.is_empty() || report.custom.len() > limits::LOAD_CUSTOM_METRICS {
            let text = format!(
                "a load report requires a reporter name and can have at most {} custom metrics",
                limits::LOAD_CUSTOM_METRICS
            );
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        if report.versions.len() > limits::LOAD_VERSIONS {
            let text = format!(
                "a load report can have at most {} versions",
                limits::LOAD_VERSIONS
            );
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let mut load = read::load(&self.context.overlay, self.space)?;
        let now_ms = self.context.clock_ms();
        let started_ms = now_ms - now_ms % limits::LOAD_BUCKET_MS;
        if load
            .buckets
            .last()
            .is_none_or(|last| last.started_ms < started_ms)
        {
            load.buckets.push(Bucket {
                started_ms,
                reports: Vec::new(),
            });
        }
        let surplus = load.buckets.len().saturating_sub(limits::LOAD_BUCKETS);
        load.buckets.drain(..surplus);
        let bucket = load
            .buckets
            .last_mut()
            .expect("a bucket was just added if there was none");
        let index = bucket
            .reports
            .binary_search_by(|existing| existing.reporter.cmp(&report.reporter));
        match index {
            Ok(index) => bucket.reports[index] = report.clone(),
            Err(_) if bucket.reports.len() >= limits::LOAD_REPORTERS => {
                let text = format!("too many load reporters: the limit is {}", limits::LOAD_REPORTERS);
                return Err(refusal(RefusalKind::LimitReached, text).into());
            }
            Err(index) => bucket.reports.insert(index, report.clone()),
        }
        self.put(LOAD.into(), &load);
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn put_state(&mut self, request: &PutState) -> Result<CommandResult, CommandError> {
        self.check_epoch(request.epoch)?;
        check_size("state", request.state.len(), limits::OPERATION_DATA_BYTES)?;
        let mut load = read::load(&self.context.overlay, self.space)?;
        if load.state != request.state {
            load.state = request.state.clone();
            self.put(LOAD.into(), &load);
        }
        Ok(CommandResult::Empty(Empty {}))
    }
}
