//! Functions that read an application's records.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::limits;

use super::{
    Application, Entity, EntityOptions, Import, ImportedRecord, Journal, Member, Message, NamedEntity, Step,
    Usage, keys,
};
use crate::record::rebase;
use machine::record::key::{self, Kind};
use machine::record::{Space, decode, ownership};
use machine::view::{View, ViewError};

/// Number of overflow records that one command or query examines.
pub(crate) const OVERFLOW_SCAN: usize = 4096;
/// Number of due entities that [`delays`] examines.
const DELAYS_SCAN: usize = 1000;

fn one<M: prost::Message + Default>(view: &dyn View, key: Bytes) -> Result<Option<M>, ViewError> {
    let bytes = view.get(&key)?;
    bytes.map(|bytes| decode("an entity record", bytes)).transpose()
}

/// Reads the assignment of shards; `None` if no member has ever joined.
pub fn application(view: &dyn View, space: Space) -> Result<Option<Application>, ViewError> {
    one(view, key::single(space, Kind::EntityApplication))
}

/// Reads the counters.
pub fn usage(view: &dyn View, space: Space) -> Result<Usage, ViewError> {
    Ok(one(view, key::single(space, Kind::EntityUsage))?.unwrap_or_default())
}

/// Returns the size at which an application's records cannot grow.
pub fn quota_bytes(view: &dyn View, space: Space, usage: &Usage) -> Result<u64, ViewError> {
    match usage.quota_bytes {
        0 => Ok(machine::record::kv::namespace(view, space)?.quota_bytes()),
        bytes => Ok(bytes),
    }
}

/// Reads a member.
pub fn member(view: &dyn View, space: Space, id: u64) -> Result<Option<Member>, ViewError> {
    one(view, key::number(space, Kind::EntityMember, id))
}

/// Reads all members, sorted by id.
pub fn members(view: &dyn View, space: Space) -> Result<Vec<Member>, ViewError> {
    let (from, to) = key::family(space, Kind::EntityMember);
    let mut members = Vec::new();
    visit(view, &from, &to, |_, value| {
        members.push(decode("a member record", Bytes::copy_from_slice(value))?);
        Ok(true)
    })?;
    Ok(members)
}

/// Reads an entity.
pub fn entity(view: &dyn View, space: Space, name: &str) -> Result<Option<Entity>, ViewError> {
    one(view, key::named(space, Kind::Entity, name))
}

pub(crate) fn step(
    view: &dyn View,
    space: Space,
    invocation: u64,
    number: u32,
) -> Result<Option<Step>, ViewError> {
    one(view, keys::step(space, invocation, number))
}

/// Reads an invocation's steps from `first` on, until they exceed `max_bytes`.
pub(crate) fn journal(
    view: &dyn View,
    space: Space,
    invocation: u64,
    first: u32,
    max_bytes: usize,
) -> Result<Journal, ViewError> {
    let mut journal = Journal {
        invocation,
        ..Journal::default()
    };
    let mut bytes = 0;
    let from = keys::step(space, invocation, first);
    visit(
        view,
        &from,
        &keys::step(space, invocation, u32::MAX),
        |_, value| {
            let step: Step = decode("a step record", Bytes::copy_from_slice(value))?;
            if bytes > max_bytes {
                journal.next_page = step.number;
                return Ok(false);
            }
            bytes += value.len();
            journal.steps.push(step);
            Ok(true)
        },
    )?;
    Ok(journal)
}

/// Consecutive messages of an overflow.
#[derive(Default)]
pub(crate) struct OverflowPage {
    pub messages: Vec<Message>,
    /// The family key of the next one.
    pub next: Option<Bytes>,
}

/// Reads up to `limit` messages of an entity's overflow from the family key `from` on, or fewer if they are large.
pub(crate) fn overflow(
    view: &dyn View,
    space: Space,
    name: &str,
    entity: &Entity,
    from: &[u8],
    limit: usize,
) -> Result<OverflowPage, ViewError> {
    let mut page = OverflowPage::default();
    let Some(overflow) = entity.overflow else {
        return Ok(page);
    };
    let first = keys::overflow(space, name, overflow.first_due_ms, overflow.first_id);
    let from = keys::join(space, Kind::EntityOverflow, &[from]).max(first);
    let mut bytes = 0;
    let rest = visit(
        view,
        &from,
        &keys::overflow(space, name, u64::MAX, u64::MAX),
        |_, value| {
            let fits = page.messages.len() < limit && bytes < types::entity::ENTITY_MAILBOX_BYTES;
            if fits {
                bytes += value.len();
                page.messages
                    .push(decode("a message record", Bytes::copy_from_slice(value))?);
            }
            Ok(fits)
        },
    )?;
    page.next = rest.map(|key| key.slice(key::PREFIX_BYTES..));
    Ok(page)
}

/// How long an application's work has been waiting, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delays {
    /// The longest time for which the first message of a mailbox has been due.
    pub message_ms: u64,
    /// The longest time for which an invocation that neither sleeps nor waits for another has made no step.
    pub invocation_ms: u64,
}

/// Reads the delays of the entities that have been due longest.
pub fn delays(view: &dyn View, space: Space) -> Result<Delays, ViewError> {
    let clock_ms = crate::clock::applied_ms(view, space)?;
    let at = |time_ms| keys::index(space, keys::Index::Due, time_ms, b"");
    let mut names = Vec::new();
    // An entity that waits for a retry is due within this time.
    let until_ms = clock_ms.saturating_add(types::entity::ENTITY_RETRY_MAX_MS + 1);
    visit(view, &at(0), &at(until_ms), |key, _| {
        names.push(keys::split_index(key)?.1.to_owned());
        Ok(names.len() < DELAYS_SCAN)
    })?;
    let mut delays = Delays::default();
    for name in names {
        let entity = entity(view, space, &name)?.unwrap_or_default();
        if let Some(open) = entity.running.and_then(|running| running.invocation) {
            delays.invocation_ms = delays
                .invocation_ms
                .max(clock_ms.saturating_sub(open.progress_ms));
        } else if let Some(first) = entity.messages.first() {
            delays.message_ms = delays.message_ms.max(clock_ms.saturating_sub(first.due_ms));
        }
    }
    Ok(delays)
}

/// Reads the `[entities]` table of a version of the service.
pub(crate) fn options(
    view: &dyn View,
    space: Space,
    version: u64,
) -> Result<Option<EntityOptions>, ViewError> {
    Ok(service_machine::read::version(view, space, version)?.and_then(|version| version.spec.entities))
}

/// Returns the command that follows `previous` in copying all entities to another key space, until one is the last.
/// Members and the history are not copied.
pub fn export(view: &dyn View, space: Space, previous: Option<&Import>) -> Result<Import, ViewError> {
    let usage = usage(view, space)?;
    let partition_ms = ownership::clock_ms(view, space.slot, 0)?;
    let clock_ms = usage.clock_ms(partition_ms);
    let mut import = Import {
        request_retention_ms: usage.longest_retention_ms(),
        number: previous.map_or(0, |previous| previous.number + 1),
        sequence: usage.sequence,
        schemas: usage.schemas,
        ..Import::default()
    };
    let last_entity = previous.and_then(|previous| previous.entities.last());
    let last_entity = last_entity.map_or("", |entity| &entity.name);
    let prefix = &key::single(space, Kind::Entity)[..key::PREFIX_BYTES - 1];
    let after = match previous.and_then(|previous| previous.records.last()) {
        Some(record) => [prefix, &record.key, &[0]].concat().into(),
        None => keys::join(space, Kind::Entity, &[last_entity.as_bytes(), &[0]]),
    };
    let mut bytes = 0;
    for kind in [
        Kind::Entity,
        Kind::EntityResponse,
        Kind::EntityStep,
        Kind::EntityOverflow,
    ] {
        let (mut from, to) = key::family(space, kind);
        if kind == Kind::EntityResponse {
            from = keys::response(space, keys::period(partition_ms).saturating_sub(1), &[]);
        }
        let rest = visit(view, &from.max(after.clone()), &to, |key, value| {
            let is_first = bytes == 0;
            bytes += key.len() + value.len();
            if bytes > limits::RESTORE_STEP_BYTES && !is_first {
                return Ok(false);
            }
            add_to_import(&mut import, kind, key, Bytes::copy_from_slice(value), clock_ms)?;
            Ok(true)
        })?;
        if rest.is_some() {
            return Ok(import);
        }
    }
    import.is_last = true;
    Ok(import)
}

/// Adds a record, with its times relative to `clock_ms`.
fn add_to_import(
    import: &mut Import,
    kind: Kind,
    key: &[u8],
    value: Bytes,
    clock_ms: u64,
) -> Result<(), ViewError> {
    if matches!(kind, Kind::Entity) {
        let mut record: Entity = decode("an entity record", value)?;
        record.rebase(clock_ms, 0);
        import
            .entities
            .push(NamedEntity::new(keys::name(&key[key::PREFIX_BYTES..])?, record));
        return Ok(());
    }
    let mut record = ImportedRecord {
        key: Bytes::copy_from_slice(&key[key::PREFIX_BYTES - 1..]),
        ..ImportedRecord::default()
    };
    if matches!(kind, Kind::EntityResponse) {
        record.response = Some(value);
    } else if matches!(kind, Kind::EntityStep) {
        let step = record.step.insert(decode("a step record", value)?);
        step.due_ms = rebase(step.due_ms, clock_ms, 0);
    } else {
        record
            .message
            .insert(decode("a message record", value)?)
            .rebase(clock_ms, 0);
    }
    import.records.push(record);
    Ok(())
}

/// Visits the records from `from` up to `to` until `accept` returns false. Returns the key of that record.
pub(crate) fn visit(
    view: &dyn View,
    from: &[u8],
    to: &[u8],
    mut accept: impl FnMut(&[u8], &[u8]) -> Result<bool, ViewError>,
) -> Result<Option<Bytes>, ViewError> {
    let mut rest = Ok(None);
    if from < to {
        view.scan(from, to, false, &mut |key, value| {
            rest = accept(key, value).map(|accepted| (!accepted).then(|| Bytes::copy_from_slice(key)));
            match rest {
                Ok(None) => ControlFlow::Continue(()),
                _ => ControlFlow::Break(()),
            }
        })?;
    }
    rest
}
