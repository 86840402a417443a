//! Applies a partition's side of a move of slots. [`crate::transfer`] describes the protocol.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::Slot;
use types::injected_bug::{self, InjectedBug};
use types::limits;

use super::{CommandError, Context, refusal};
use crate::command::{
    TransferBegin, TransferClear, TransferCommand, TransferFill, TransferStep, TransferVerify,
};
use crate::outcome::{CommandResult, Effect, Empty, Refusal, RefusalKind, StepResult};
use crate::record::key::{self, Kind};
use crate::record::ownership::{self, Ownership, Phase, Tenure, Transfer};
use crate::record::slot_set::{SlotSet, all_slots};
use crate::transfer::RangeScan;
use crate::view::ViewError;

/// How much smaller a throttled [`TransferStep::Clear`] is.
const THROTTLED_CLEAR_DIVISOR: usize = 8;

/// The refusal of a request for a slot that the partition does not serve.
pub(crate) fn not_served(slot: Slot) -> Refusal {
    let text = format!("slot {slot} is moving to another partition");
    refusal(RefusalKind::Moved, text)
}

fn stale(text: impl Into<String>) -> CommandError {
    refusal(RefusalKind::Stale, text).into()
}

fn invalid(text: &str) -> CommandError {
    refusal(RefusalKind::Invalid, text).into()
}

/// Handles `Transfer`.
pub(super) fn transfer(
    context: &mut Context<'_>,
    command: &TransferCommand,
) -> Result<CommandResult, CommandError> {
    let epoch = command.epoch;
    let step = command.step.as_ref();
    // A refused step leaves the record unchanged, because each changes a copy.
    let mut record = context.ownership.clone();
    match step.expect("unknown commands fail before dispatch") {
        TransferStep::Send(request) => begin(context, &mut record, epoch, request, Phase::Sending)?,
        TransferStep::Receive(request) => begin(context, &mut record, epoch, request, Phase::Receiving)?,
        TransferStep::Fill(request) => fill(context, current(&mut record, epoch)?, request)?,
        TransferStep::Freeze(_) => freeze(context, &mut record, epoch)?,
        TransferStep::Verify(request) => verify(context, current(&mut record, epoch)?, request)?,
        TransferStep::Settle(has_moved) => settle(context, &mut record, epoch, *has_moved)?,
        TransferStep::Clear(request) => return Ok(CommandResult::Step(clear(context, request)?)),
    }
    context.set_ownership(record);
    Ok(CommandResult::Empty(Empty {}))
}

fn current(record: &mut Ownership, epoch: u64) -> Result<&mut Transfer, CommandError> {
    let transfer = record.transfer.as_mut().filter(|_| record.last_epoch == epoch);
    transfer.ok_or_else(|| stale(format!("attempt {epoch} is not in progress")))
}

fn begin(
    context: &Context<'_>,
    record: &mut Ownership,
    epoch: u64,
    request: &TransferBegin,
    phase: Phase,
) -> Result<(), CommandError> {
    let TransferBegin { slots, mapped } = request;
    if slots.is_empty() || !slots.is_valid() || !mapped.is_valid() {
        return Err(invalid("the slots are malformed"));
    }
    if epoch <= record.last_epoch {
        return current(record, epoch).map(drop);
    }
    if record.transfer.is_some() {
        return Err(stale("the outcome of an earlier move has not been applied yet"));
    }
    if !record.is_recorded {
        record.owned = ownership::collect(|slot| mapped.contains(slot).then(Tenure::default));
        record.is_recorded = true;
    }
    let is_source = phase == Phase::Sending;
    if !slots.iter().all(|slot| record.owned(slot).is_some() == is_source) {
        return Err(stale(format!(
            "slots {slots} are not where the move expects them"
        )));
    }
    if !is_source && record.clear_from.is_some() {
        return Err(stale("the records of an earlier move are still being removed"));
    }
    let mut transfer = Transfer {
        slots: slots.clone(),
        phase: phase as i32,
        ..Transfer::default()
    };
    // The end of the batch adds all of its changes, including those before this command.
    transfer.set_hash(context.hash_of_changes(slots).wrapping_neg());
    record.last_epoch = epoch;
    record.transfer = Some(transfer);
    Ok(())
}

fn fill(
    context: &mut Context<'_>,
    transfer: &mut Transfer,
    request: &TransferFill,
) -> Result<(), CommandError> {
    if request.number < transfer.steps {
        return Ok(());
    }
    if transfer.phase() != Phase::Receiving || request.number > transfer.steps {
        return Err(stale(format!("step {} is out of order", request.number)));
    }
    let mut records = request.records.iter();
    if !records.all(|record| transfer.slots.contains_key(&record.key)) {
        return Err(invalid("a record is outside the slots that are moving"));
    }
    for record in &request.records {
        // Copy the record, because a cache that keeps a slice would keep the whole command alive.
        let record_key = Bytes::copy_from_slice(&record.key);
        let value = record.value.as_deref().map(Bytes::copy_from_slice);
        transfer.received_bytes += (record_key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
        write(context, record_key, value)?;
    }
    transfer.steps += 1;
    Ok(())
}

/// Stores or removes any record of a slot, and keeps the partition's count of sessions.
pub(crate) fn write(
    context: &mut Context<'_>,
    record_key: Bytes,
    value: Option<Bytes>,
) -> Result<(), ViewError> {
    if is_session(&record_key) {
        let existed = context.overlay.read(&record_key)?.is_some();
        context.state.sessions += u64::from(value.is_some());
        context.state.sessions -= u64::from(existed);
    }
    match value {
        Some(value) => context.overlay.put(record_key, value),
        None => context.overlay.remove(record_key),
    }
}

fn is_session(record_key: &[u8]) -> bool {
    record_key.get(key::PREFIX_BYTES - 1) == Some(&(Kind::Session as u8))
}

fn freeze(context: &Context<'_>, record: &mut Ownership, epoch: u64) -> Result<(), CommandError> {
    let transfer = current(record, epoch)?;
    if transfer.is_incoming() {
        return Err(invalid("only the source of a move can freeze"));
    }
    if transfer.phase() == Phase::Sending {
        let stop = |slot| Tenure {
            epoch,
            offset_ms: 0,
            since_ms: context.ownership.clock_ms(slot, context.state.clock_ms),
        };
        transfer.frozen = ownership::collect(|slot| transfer.slots.contains(slot).then(|| stop(slot)));
        transfer.set_phase(Phase::Frozen);
    }
    Ok(())
}

fn verify(
    context: &mut Context<'_>,
    transfer: &mut Transfer,
    request: &TransferVerify,
) -> Result<(), CommandError> {
    let listed = Ownership {
        is_recorded: true,
        owned: request.frozen.clone(),
        ..Ownership::default()
    };
    let frozen: SlotSet = all_slots().filter(|slot| listed.owned(*slot).is_some()).collect();
    if !transfer.is_incoming() || frozen != transfer.slots {
        return Err(invalid("these slots are not being received"));
    }
    let hash = transfer
        .hash()
        .wrapping_add(context.hash_of_changes(&transfer.slots));
    if hash.to_be_bytes()[..] != request.hash[..] {
        return Err(invalid("the copied records differ from the source's"));
    }
    // A new partition has been through no restore, and all others through the same ones.
    context.state.restores = context.state.restores.max(request.restores);
    transfer.frozen = listed.owned;
    transfer.set_phase(Phase::Received);
    Ok(())
}

fn settle(
    context: &mut Context<'_>,
    record: &mut Ownership,
    epoch: u64,
    has_moved: bool,
) -> Result<(), CommandError> {
    let Ok(transfer) = current(record, epoch).map(|transfer| transfer.clone()) else {
        return Ok(());
    };
    if has_moved && transfer.frozen.is_empty() {
        return Err(invalid(
            "the slots cannot have moved, because they were not frozen",
        ));
    }
    let is_kept = transfer.is_incoming() == has_moved;
    let mut clock_ms = context.state.clock_ms;
    if injected_bug::is_enabled(InjectedBug::SlotClockJumps) && has_moved {
        clock_ms = clock_ms.wrapping_sub(60_000);
    }
    let tenure_of = |slot| {
        let tenure = context.ownership.resumed(slot, clock_ms);
        tenure.filter(|_| is_kept || !transfer.slots.contains(slot))
    };
    record.owned = ownership::collect(tenure_of);
    record.transfer = None;
    if !is_kept {
        record.clear_from = Some(Bytes::new());
    }
    context.push_effect(Effect::SlotsChanged);
    Ok(())
}

/// No slots are being received while records remain to be removed, so all that are not owned can go.
fn clear(context: &mut Context<'_>, request: &TransferClear) -> Result<StepResult, ViewError> {
    let mut record = context.ownership.clone();
    let Some(from) = &record.clear_from else {
        return Ok(StepResult::default());
    };
    let foreign: SlotSet = all_slots().filter(|slot| record.owned(*slot).is_none()).collect();
    let mut scan = RangeScan::starting_at(&foreign, from);
    let divisor = if request.is_throttled {
        THROTTLED_CLEAR_DIVISOR
    } else {
        1
    };
    let max_records = limits::COMPACT_STEP_RECORDS / divisor;
    let max_bytes = limits::COMPACT_STEP_BYTES / divisor as u64;
    let overlay = &context.overlay;
    let mut found = Vec::new();
    let mut found_bytes = 0;
    scan.advance(overlay, &mut |record_key, value| {
        found.push((
            Bytes::copy_from_slice(record_key),
            overlay.hash_of(record_key, value),
        ));
        found_bytes += (record_key.len() + value.len()) as u64;
        if found.len() >= max_records || found_bytes >= max_bytes {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    let removed = found.len() as u64;
    for (record_key, hash) in found {
        context.state.sessions -= u64::from(is_session(&record_key));
        context.overlay.remove_hashed(record_key, hash)?;
    }
    record.clear_from = scan.position().cloned();
    let remaining = record.clear_from.is_some();
    context.set_ownership(record);
    Ok(StepResult { remaining, removed })
}
