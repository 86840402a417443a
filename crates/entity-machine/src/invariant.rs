//! Checks the invariants that the crate documentation lists.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Entity, Message, Usage, keys, read};
use machine::invariant::{Violations, family};
use machine::record::key::{self, Kind, PREFIX_BYTES};
use machine::record::{Space, decode};
use machine::view::{View, ViewError};

/// The number and the size of the overflow records, by entity.
type Overflows = BTreeMap<String, (u64, u64)>;

pub(super) fn check(view: &dyn View, space: Space, violations: &mut Violations) -> Result<(), ViewError> {
    let usage = read::usage(view, space)?;
    let members = read::members(view, space)?;
    for shard in read::application(view, space)?.unwrap_or_default().shards {
        let is_known = shard.owner == 0 || members.iter().any(|member| member.id == shard.owner);
        violations.require(is_known, || format!("{space:?}: {shard:?} is owned by no member"));
    }
    let mut counted = Usage {
        entities: 0,
        bytes: 0,
        messages: 0,
        parked: 0,
        invocations: 0,
        backlog_bytes: 0,
        cascades: 0,
        ..usage.clone()
    };
    let mut derived = BTreeSet::new();
    let mut overflows = Overflows::new();
    let mut journals = BTreeSet::new();
    for (name, value) in family(view, space, Kind::Entity)? {
        counted.bytes += (PREFIX_BYTES + name.len() + value.len()) as u64;
        let name = keys::name(&name)?;
        let entity = decode::<Entity>("an entity record", value)?;
        counted.entities += 1;
        counted.messages += entity.pending();
        counted.parked += entity.parked.len() as u64;
        counted.invocations += u64::from(entity.running.is_some());
        counted.cascades += u64::from(entity.cascade.is_some());
        counted.backlog_bytes += entity.backlog_bytes;
        derived.extend(
            entity
                .index_keys(space, name)
                .iter()
                .map(|key| key.slice(PREFIX_BYTES..)),
        );
        overflows.extend(
            entity
                .overflow
                .map(|overflow| (name.to_owned(), (overflow.count, overflow.bytes))),
        );
        let invocations = entity.unfinished().filter(|message| message.invocation.is_some());
        journals.extend(invocations.map(|message| message.id));
        violations.require(is_consistent(&entity, &usage), || {
            format!("{space:?}: entity {name} is inconsistent: {entity:?}")
        });
    }
    for (key, value) in family(view, space, Kind::EntityResponse)? {
        counted.bytes += (PREFIX_BYTES + key.len() + value.len()) as u64;
        violations.require(key >= usage.swept, || {
            format!("{space:?}: a response was not swept")
        });
    }
    for (key, value) in family(view, space, Kind::EntityHistory)? {
        counted.bytes += (PREFIX_BYTES + key.len() + value.len()) as u64;
    }
    let mut stored_journals: BTreeSet<u64> = BTreeSet::new();
    for (key, value) in family(view, space, Kind::EntityStep)? {
        counted.bytes += (PREFIX_BYTES + key.len() + value.len()) as u64;
        stored_journals.insert(key::number_at(&key, 0)?);
    }
    let mut stored_overflows = Overflows::new();
    for (key, value) in family(view, space, Kind::EntityOverflow)? {
        counted.bytes += (PREFIX_BYTES + key.len() + value.len()) as u64;
        let (count, bytes) = stored_overflows
            .entry(keys::overflow_name(&key)?.to_owned())
            .or_default();
        *count += 1;
        *bytes += decode::<Message>("a message record", value)?.size();
    }
    violations.require(stored_journals.is_subset(&journals), || {
        format!("{space:?}: steps {stored_journals:?} do not match the invocations {journals:?}")
    });
    violations.require(overflows == stored_overflows, || {
        format!("{space:?}: overflows {stored_overflows:?} do not match the entities' {overflows:?}")
    });
    violations.require(counted == usage, || {
        format!("{space:?}: {usage:?} does not match the records: {counted:?}")
    });
    let stored = family(view, space, Kind::EntityIndex)?;
    violations.require(stored.iter().map(|(key, _)| key).eq(&derived), || {
        format!("{space:?}: the entity index does not match the entities")
    });
    Ok(())
}

fn is_consistent(entity: &Entity, usage: &Usage) -> bool {
    let mut all = entity.messages.iter().chain(entity.unfinished());
    entity.messages.is_sorted_by_key(|message| message.due_ms)
        && entity.due_ms().is_some() == (entity.wake_ms != 0)
        && (entity.state.is_none() || entity.version != 0)
        && entity.version <= usage.sequence
        && all.all(|message| message.id <= usage.sequence)
        && entity.running.iter().all(|running| running.invocation.is_some())
        && entity.messages.iter().all(|message| message.invocation.is_none())
        && (entity.overflow.is_none() || entity.messages.iter().any(|message| !message.is_timer()))
}
