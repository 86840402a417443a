//! Filling a key space from a snapshot. Of each key there is the newest pair only, as after a compaction: the history before
//! counts as compacted.
//!
//! ```text
//! nothing in it --Begin--> being restored --Fill, Fill, ...--> --Publish--> open
//!                              `--GiveUp--> steps of compaction --> nothing in it
//! ```
//! Must never: change a key space that is open, but for taking one in which there is nothing.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use types::limits;

use super::{Context, Stop, deletion, lease, refusal, refusal_at};
use crate::command::{Restore, RestoreBegin, RestoreFill, RestoreStep, RestoredLease};
use crate::outcome::{Done, Effect, Empty, Events, Refusal, RefusalKind, StepDone};
use crate::record::key::{self, Kind};
use crate::record::kv::{Namespace, Pair, Restored, Version};
use crate::record::lease::Lease;
use crate::record::{Space, decode, encode};
use crate::restore::REVISIONS;
use crate::view::{View, ViewError};

/// Refuses what clients ask of a key space that is being restored, or that is gone.
pub(crate) fn check_open(numbers: &Namespace) -> Result<(), Refusal> {
    if numbers.deleted {
        return Err(deletion::refused());
    }
    match numbers.restoring() {
        None => Ok(()),
        Some(restored) => Err(refusal_at(
            RefusalKind::Restoring,
            "this namespace is being restored from a snapshot, and not open yet",
            restored.token as i64,
        )),
    }
}

/// The command.
pub(super) fn restore(context: &mut Context<'_>, space: Space, request: &Restore) -> Result<Done, Stop> {
    let step = request
        .step
        .as_ref()
        .expect("checked before anything is executed");
    let numbers = context.numbers(space)?.clone();
    let known = numbers
        .restored
        .filter(|known| known.token == request.token && known.token != 0);
    let next = known.map_or(0, |known| known.steps);
    match (known, step) {
        (Some(known), RestoreStep::GiveUp(_)) if !known.published => give_up(context, space, numbers, known),
        (_, RestoreStep::GiveUp(_)) => {}
        (Some(_), _) if request.number < next => {}
        (Some(known), _) if request.number == next && !known.published => {
            take(context, space, numbers, known, step)?;
        }
        (None, RestoreStep::Begin(_)) if request.number == next && request.token != 0 => {
            let restored = Restored {
                token: request.token,
                ..Restored::default()
            };
            take(context, space, numbers, restored, step)?;
        }
        _ => {
            let text = "this restore was given up, or another one has taken its place";
            return Err(refusal(RefusalKind::Stale, text).into());
        }
    }
    Ok(Done::Empty(Empty {}))
}

fn give_up(context: &mut Context<'_>, space: Space, mut numbers: Namespace, known: Restored) {
    numbers.restored = Some(Restored { token: 0, ..known });
    numbers.compaction_pending = true;
    context.set_numbers(space, numbers);
    context.push_effect(Effect::Compaction {
        namespace: space.namespace.0,
    });
}

/// Does the next step.
fn take(
    context: &mut Context<'_>,
    space: Space,
    mut numbers: Namespace,
    mut restored: Restored,
    step: &RestoreStep,
) -> Result<(), Stop> {
    match step {
        RestoreStep::Begin(request) => begin(&mut numbers, request)?,
        RestoreStep::Fill(request) => {
            check(context, space, &numbers, request)?;
            fill(context, space, &mut numbers, request)?;
        }
        RestoreStep::Publish(_) => {
            restored.published = true;
            // Who has watched since before the beginning is sent to history, and told that it is compacted.
            context.push_events(Events {
                namespace: space.namespace.0,
                revision: numbers.revision,
                events: Vec::new(),
                cut: true,
            });
        }
        RestoreStep::GiveUp(_) => unreachable!("it is no step among the others"),
    }
    restored.steps += 1;
    restored.used_ms = context.clock_ms();
    numbers.restored = Some(restored);
    context.set_numbers(space, numbers);
    Ok(())
}

fn begin(numbers: &mut Namespace, request: &RestoreBegin) -> Result<(), Refusal> {
    check_open(numbers)?;
    if numbers.total_bytes > 0 || numbers.leases > 0 {
        let text = "this namespace has keys, leases or a history already: restore under another name";
        return Err(refusal(RefusalKind::AlreadyExists, text));
    }
    if !(1..i64::MAX / 2).contains(&request.revision) {
        let text = format!("{} is no revision", request.revision);
        return Err(refusal(RefusalKind::Invalid, text));
    }
    // Beyond what anybody has seen here or there, with room for what comes.
    numbers.revision = numbers.revision.max(request.revision) + REVISIONS as i64;
    numbers.compact_revision = numbers.revision;
    numbers.compaction_pending = false;
    (numbers.cursor_revision, numbers.cursor_sub) = (numbers.revision, 0);
    Ok(())
}

/// Refuses, before anything is changed, what would not agree with itself or with what is there.
fn check(
    context: &Context<'_>,
    space: Space,
    numbers: &Namespace,
    request: &RestoreFill,
) -> Result<(), Stop> {
    let invalid = |text: String| Err(Stop::from(refusal(RefusalKind::Invalid, text)));
    let granted = 1..=limits::LEASE_TTL_MAX_S;
    if let Some(lease) = request
        .leases
        .iter()
        .find(|lease| lease.id == 0 || !granted.contains(&lease.ttl_s))
    {
        return invalid(format!("{lease:?} cannot be restored"));
    }
    let leases: BTreeSet<i64> = request.leases.iter().map(|lease| lease.id).collect();
    let (mut before, mut places) = (Bytes::new(), BTreeSet::new());
    for pair in &request.pairs {
        let (kv, place) = (&pair.kv, (pair.kv.mod_revision, pair.sub));
        let sound = kv.key > before
            && kv.key.len() <= limits::KEY_BYTES
            && !pair.delete
            && pair.previous.is_none()
            && (1..=numbers.revision).contains(&kv.mod_revision)
            && places.insert(place)
            && context.overlay.get(&key::head(space, &kv.key))?.is_none()
            && context.overlay.get(&key::log(space, place.0, place.1))?.is_none();
        let held = kv.lease == 0
            || leases.contains(&kv.lease)
            || context.overlay.get(&key::lease(space, kv.lease))?.is_some();
        if !sound || !held {
            return invalid(format!("key {:?} cannot be restored at {place:?}", kv.key));
        }
        before = kv.key.clone();
    }
    Ok(())
}

fn fill(
    context: &Context<'_>,
    space: Space,
    numbers: &mut Namespace,
    request: &RestoreFill,
) -> Result<(), ViewError> {
    for RestoredLease {
        id,
        ttl_s,
        remaining_ms,
    } in request.leases.iter().copied()
    {
        match lease::read(context, space, id)? {
            Some(old) => lease::forget_deadline(context, space, &old)?,
            None => numbers.leases += 1,
        }
        let restored = Lease {
            id,
            ttl_s,
            deadline_ms: context.clock_ms().saturating_add(remaining_ms),
            generation: 1,
        };
        lease::write(context, space, &restored)?;
    }
    for pair in &request.pairs {
        for (key, value) in records(space, pair) {
            context.overlay.insert(key, value)?;
        }
        numbers.keys += 1;
        numbers.live_bytes += pair.size_bytes();
        numbers.total_bytes += pair.size_bytes();
    }
    Ok(())
}

/// All records of a key of which there is only this pair.
fn records(space: Space, pair: &Pair) -> Vec<(Bytes, Bytes)> {
    let (kv, encoded) = (&pair.kv, encode(pair));
    let version = Version {
        sub: pair.sub,
        delete: false,
    };
    let mut records = vec![
        (key::head(space, &kv.key), encoded.clone()),
        (key::version(space, &kv.key, kv.mod_revision), encode(&version)),
        (key::log(space, kv.mod_revision, pair.sub), encoded),
    ];
    if kv.lease != 0 {
        records.push((key::attachment(space, kv.lease, &kv.key), Bytes::new()));
    }
    records
}

/// A step of compaction where a restore was given up: keys go first, then leases, and with the last of them the restore.
pub(super) fn clear(
    context: &mut Context<'_>,
    space: Space,
    mut numbers: Namespace,
    limit: usize,
) -> Result<Done, Stop> {
    let pairs: Vec<Pair> = some(context, space, Kind::Head, limit)?;
    for pair in &pairs {
        for (key, value) in records(space, pair) {
            context.overlay.remove_known(key, value)?;
        }
        numbers.keys -= 1;
        numbers.live_bytes -= pair.size_bytes();
        numbers.total_bytes -= pair.size_bytes();
    }
    let leases: Vec<Lease> = match pairs.is_empty() {
        true => some(context, space, Kind::Lease, limit)?,
        false => Vec::new(),
    };
    for lease in &leases {
        lease::forget_deadline(context, space, lease)?;
        context.overlay.remove(key::lease(space, lease.id))?;
        numbers.leases -= 1;
    }
    let removed = (pairs.len() + leases.len()) as u64;
    if removed == 0 {
        numbers.restored = None;
        numbers.compaction_pending = false;
    }
    context.set_numbers(space, numbers);
    Ok(Done::Step(StepDone {
        remaining: removed > 0,
        removed,
    }))
}

/// The first records of a family: so many, or fewer if they are large.
fn some<M: prost::Message + Default>(
    context: &Context<'_>,
    space: Space,
    kind: Kind,
    limit: usize,
) -> Result<Vec<M>, ViewError> {
    let (from, to) = key::family(space, kind);
    let (mut met, mut met_bytes) = (Vec::new(), 0);
    context.overlay.scan(&from, &to, false, &mut |_, value| {
        met.push(decode("a record", Bytes::copy_from_slice(value)));
        met_bytes += value.len() as u64;
        match met.len() >= limit || met_bytes >= limits::COMPACT_STEP_BYTES {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    })?;
    met.into_iter().collect()
}
