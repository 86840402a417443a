//! Leases and the partition clock.
//!
//! All replicas must expire a lease at the same log position, so none of them may consult a local clock.
//! Instead the leader stamps each batch with the *partition clock*, and `apply` keeps the maximum. The leader
//! logs a `Tick` about once a second while leases exist. A new leader continues from the applied clock plus
//! the time since it applied that entry, capped at one second. An outage therefore does not count against
//! leases, and a leader change does not reset them.
//!
//! Expiry is a command: the leader finds overdue leases in the deadline index and proposes `LeaseExpire`. A logged
//! renewal *covers* a lease, so that leaders can acknowledge further ones from memory for half a TTL. When the logged
//! deadline has passed, `LeaseExpire` brings the time of the last of those, which replaces the cover by an exact
//! deadline. See docs/design/leases.md.
//!
//! Moving an index entry costs twice as many writes as the renewal itself. `LeaseRenew` therefore leaves the entry
//! in place while it is at least half a TTL away. If the renewals then stop, the entry comes up early, and
//! `LeaseExpire` moves it to the real deadline.
//!
//! Invariants:
//!
//! - A lease never expires before its deadline on the partition clock.
//! - A lease's index entry is never after its deadline.
//! - Only a logged renewal raises a lease's cover. No election does.
//! - A lease past its cover cannot be renewed, even if `LeaseExpire` has not been applied yet.
//! - A lease's keys are deleted in one revision, unless they exceed the command's byte budget. In that case
//!   the lease stays overdue and further `LeaseExpire` commands delete the rest.
//!
//! Do not reword the refusal messages: etcd clients match on them.

use types::injected_bug::{self, InjectedBug};
use types::limits;
use xxhash_rust::xxh3::xxh3_64;

use super::kv_write::{self, Write};
use super::{CommandError, Context, refusal};
use crate::command::{LastRenewal, LeaseExpire, LeaseGrant, LeaseIds};
use crate::outcome::{CommandResult, Empty, LeaseResult, Refusal, RefusalKind, Renewed, StepResult};
use crate::record::lease::{Deadline, Lease};
use crate::record::{Space, decode, encode, key};
use crate::view::ViewError;

/// Handles `LeaseGrant`.
pub(super) fn grant(
    context: &mut Context<'_>,
    space: Space,
    request: &LeaseGrant,
) -> Result<CommandResult, CommandError> {
    if request.ttl_s > limits::LEASE_TTL_MAX_S {
        return Err(refusal(RefusalKind::LeaseTtlTooLarge, "etcdserver: too large lease TTL").into());
    }
    let mut metadata = context.metadata(space)?.clone();
    kv_write::check_quota(&metadata, limits::LEASE_BYTES)?;
    let id = match request.id {
        0 => allocate_id(context, space, &mut metadata.lease_id_counter)?,
        id if read(context, space, id)?.is_some() => {
            return Err(refusal(RefusalKind::LeaseExists, "etcdserver: lease already exists").into());
        }
        id => id,
    };
    let ttl_s = request.ttl_s.max(limits::LEASE_TTL_MIN_S);
    let lease = Lease {
        id,
        ttl_s,
        deadline_ms: deadline(context, ttl_s),
        generation: 1,
        stale_index_ms: None,
        covered: false,
    };
    write(context, space, &lease)?;
    metadata.leases += 1;
    context.set_metadata(space, metadata);
    Ok(CommandResult::Lease(LeaseResult { id, ttl_s }))
}

/// Handles `LeaseRevoke`.
pub(super) fn revoke(
    context: &mut Context<'_>,
    space: Space,
    id: i64,
) -> Result<CommandResult, CommandError> {
    let lease = existing(context, space, id)?;
    if !delete_lease(context, space, &lease)? {
        // Keys remain. Move the deadline to now, so that the lease cannot be renewed and expiry deletes the
        // rest.
        let overdue = Lease {
            deadline_ms: lease.deadline_ms.min(context.clock_ms()),
            covered: false,
            ..lease
        };
        reindex(context, space, &lease, overdue)?;
    }
    Ok(CommandResult::Empty(Empty {}))
}

/// Handles `LeaseKeepAlive`. A lease past its cover cannot be renewed, even though its record still
/// exists.
pub(super) fn keep_alive(
    context: &mut Context<'_>,
    space: Space,
    id: i64,
) -> Result<CommandResult, CommandError> {
    let old = existing(context, space, id)?;
    if old.cover_ms() <= context.clock_ms() {
        return Err(not_found().into());
    }
    let renewed = Lease {
        deadline_ms: deadline(context, old.ttl_s),
        generation: old.generation + 1,
        ..old
    };
    reindex(context, space, &old, renewed)?;
    Ok(CommandResult::Lease(LeaseResult {
        id,
        ttl_s: renewed.ttl_s,
    }))
}

/// Handles `LeaseRenew`.
pub(super) fn renew(
    context: &Context<'_>,
    space: Space,
    request: &LeaseIds,
) -> Result<CommandResult, CommandError> {
    let clock_ms = context.clock_ms();
    let mut ttls_s = Vec::with_capacity(request.ids.len());
    for id in &request.ids {
        let Some(old) = read(context, space, *id)?.filter(|lease| lease.cover_ms() > clock_ms) else {
            ttls_s.push(0);
            continue;
        };
        let renewed = Lease {
            deadline_ms: deadline(context, old.ttl_s),
            stale_index_ms: Some(old.index_ms()),
            covered: old.covered || request.covered,
            ..old
        };
        // A restored lease may have had more time left than its TTL.
        let acceptable = clock_ms.midpoint(renewed.deadline_ms)..=renewed.deadline_ms;
        if acceptable.contains(&old.index_ms()) {
            context.overlay.put(key::lease(space, *id), encode(&renewed))?
        } else {
            reindex(context, space, &old, renewed)?
        }
        ttls_s.push(old.ttl_s);
    }
    Ok(CommandResult::Renewed(Renewed { ttls_s }))
}

/// Replaces a lease, and moves its index entry to the new deadline.
fn reindex(context: &Context<'_>, space: Space, old: &Lease, mut new: Lease) -> Result<(), ViewError> {
    new.stale_index_ms = None;
    remove_deadline(context, space, old)?;
    write(context, space, &new)
}

/// Handles `LeaseExpire`. A lease that has been renewed survives. A result with `remaining` set means that the
/// command must be repeated.
pub(super) fn expire(
    context: &mut Context<'_>,
    space: Space,
    request: &LeaseExpire,
) -> Result<CommandResult, CommandError> {
    let lease = read(context, space, request.id)?;
    let is_due =
        |lease: &Lease| lease.generation == request.generation && lease.index_ms() <= context.clock_ms();
    let Some(old) = lease.filter(is_due) else {
        return Ok(CommandResult::Empty(Empty {}));
    };
    let on_slot_clock = |last: LastRenewal| LastRenewal {
        renewed_ms: context.tenure.renewed_ms(last.renewed_ms),
        observed_ms: context.tenure.clock_ms(last.observed_ms),
        ..last
    };
    let lease = settle(old, request.renewed.map(on_slot_clock), context.state.term);
    if lease.cover_ms() > context.clock_ms() {
        reindex(context, space, &old, lease)?;
    } else if !delete_lease(context, space, &old)? {
        if lease != old {
            reindex(context, space, &old, lease)?;
        }
        return Ok(CommandResult::Step(StepResult {
            remaining: true,
            removed: 0,
        }));
    }
    Ok(CommandResult::Empty(Empty {}))
}

/// Replaces a lease's cover by its exact deadline, if no renewal from memory can have followed the leader's report.
fn settle(lease: Lease, renewed: Option<LastRenewal>, term: u64) -> Lease {
    match renewed {
        Some(last) if last.term == term && lease.deadline_ms <= last.observed_ms => Lease {
            deadline_ms: lease.end_ms(last.renewed_ms),
            covered: false,
            ..lease
        },
        _ => lease,
    }
}

fn deadline(context: &Context<'_>, ttl_s: i64) -> u64 {
    let mut ttl_ms = ttl_s.unsigned_abs().saturating_mul(1000);
    if injected_bug::is_enabled(InjectedBug::LeaseEarly) {
        ttl_ms /= 2;
    }
    context.clock_ms().saturating_add(ttl_ms)
}

pub(super) fn read(context: &Context<'_>, space: Space, id: i64) -> Result<Option<Lease>, ViewError> {
    context
        .overlay
        .read(&key::lease(space, id))?
        .map(|bytes| decode("a lease", bytes))
        .transpose()
}

fn existing(context: &Context<'_>, space: Space, id: i64) -> Result<Lease, CommandError> {
    read(context, space, id)?.ok_or_else(|| not_found().into())
}

fn not_found() -> Refusal {
    refusal(
        RefusalKind::LeaseNotFound,
        "etcdserver: requested lease not found",
    )
}

/// Allocates an unused id by hashing a monotonic counter. Ids are deterministic, but spread over the positive
/// range like etcd's.
fn allocate_id(context: &Context<'_>, space: Space, counter: &mut u64) -> Result<i64, ViewError> {
    loop {
        *counter += 1;
        let mut seed = key::single(space, key::Kind::Lease).to_vec();
        seed.extend_from_slice(&counter.to_be_bytes());
        let id = (xxh3_64(&seed) & i64::MAX as u64) as i64;
        if id != 0 && read(context, space, id)?.is_none() {
            return Ok(id);
        }
    }
}

pub(super) fn write(context: &Context<'_>, space: Space, lease: &Lease) -> Result<(), ViewError> {
    context.overlay.put(key::lease(space, lease.id), encode(lease))?;
    let index = key::deadline(space, lease.index_ms(), lease.id);
    context.overlay.insert(
        index,
        encode(&Deadline {
            generation: lease.generation,
        }),
    )
}

pub(super) fn remove_deadline(context: &Context<'_>, space: Space, lease: &Lease) -> Result<(), ViewError> {
    let index = key::deadline(space, lease.index_ms(), lease.id);
    context.overlay.remove_known(
        index,
        encode(&Deadline {
            generation: lease.generation,
        }),
    )
}

/// Deletes the attached keys in one revision, then the lease. If the keys exceed the budget, deletes as many
/// as fit and returns false.
fn delete_lease(context: &mut Context<'_>, space: Space, lease: &Lease) -> Result<bool, CommandError> {
    const KEYS: usize = (limits::WRITE_BUDGET_BYTES / limits::DELETED_KEY_BYTES) as usize;
    let keys = crate::record::lease::first_keys(&context.overlay, space, lease.id, KEYS + 1)?;
    let mut write = Write::begin(context, space)?;
    for key in keys {
        if !write.can_delete(&key) {
            write.finish();
            return Ok(false);
        }
        write.delete_attached(&key, lease.id)?;
    }
    let leases = write.metadata.leases.checked_sub(1);
    write.metadata.leases =
        leases.ok_or_else(|| ViewError::new(format!("lease count of {space:?} would underflow")))?;
    write.finish();
    remove_deadline(context, space, lease)?;
    context.overlay.remove(key::lease(space, lease.id))?;
    Ok(true)
}
