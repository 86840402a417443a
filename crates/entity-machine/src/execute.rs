//! Executes queries on an entity application.

use bytes::Bytes;
use prost::Message as _;
use types::entity::{ENTITY_BATCH, ENTITY_MAILBOX_MESSAGES, ENTITY_SCAN_HORIZON_MS, ENTITY_UPDATE_HANDLERS};
use types::injected_bug::{self, InjectedBug};

use super::keys::{self, Index};
use super::{
    Application, Entity, EntityQuery, EntityQueryKind, EntityQueryResult, Invocation, List, Load, LoadOne,
    Loaded, Message, NamedEntity, OpenJournals, Scan, Usage, Wake, read,
};
use crate::responses::Lookup;
use machine::apply::{CommandError, refusal};
use machine::outcome::RefusalKind;
use machine::record::key::{self, Kind, PREFIX_BYTES};
use machine::record::{Space, decode, ownership};
use machine::view::{View, ViewError};

/// Size after which a load or a listing ends its page.
const PAGE_BYTES: usize = 2 * 1024 * 1024;
/// Default and maximum number of entities in a page.
const PAGE_ENTITIES: usize = 1000;
/// Number of index records that one scan examines, including those of other members.
const SCANNED_RECORDS: usize = 8192;
/// Size after which the steps of one entity end their page, and so do the responses that were looked up.
const PART_BYTES: usize = 512 * 1024;
/// The time for which an entity with an invocation appears suspended to a member that cannot run it.
const UNSUPPORTED_SUSPENSION_MS: u64 = 1000;
/// An outcome whose payload is present and has length 0.
const EMPTY_PAYLOAD: &[u8] = &[0x0a, 0];

/// Executes a query. `leader_clock_ms` may be ahead of the applied clock.
pub(crate) fn execute(
    view: &dyn View,
    space: Space,
    leader_clock_ms: u64,
    query: &EntityQuery,
) -> Result<EntityQueryResult, CommandError> {
    let usage = read::usage(view, space)?;
    let partition_ms = ownership::clock_ms(view, space.slot, leader_clock_ms)?;
    let reader = Reader {
        view,
        space,
        application: read::application(view, space)?.unwrap_or_default(),
        applied_ms: ownership::clock_ms(view, space.slot, 0)?,
        clock_ms: usage.clock_ms(partition_ms),
    };
    let mut result = EntityQueryResult {
        clock_ms: reader.clock_ms,
        ..EntityQueryResult::default()
    };
    match &query.kind {
        Some(EntityQueryKind::Load(load)) => {
            result.loaded = reader.load(load, &usage)?;
            result.died_ms = usage.died_ms;
            return Ok(result);
        }
        Some(EntityQueryKind::Scan(scan)) => {
            reader.scan(scan, &usage, &mut result)?;
            return Ok(result);
        }
        Some(EntityQueryKind::Application(_)) => {
            let service = service_machine::read::service(view, space)?;
            let service = service.ok_or_else(|| refusal(RefusalKind::NotFound, "service not found"))?;
            result.options = read::options(view, space, service.version)?;
            result.members = read::members(view, space)?;
            result.clock_ms = partition_ms;
            result.usage = usage;
            result.quota_bytes = read::quota_bytes(view, space, &result.usage)?;
        }
        Some(EntityQueryKind::List(list)) if list.finished => {
            result.finished = crate::history::list(view, space, &list.prefix)?;
        }
        Some(EntityQueryKind::Journals(wanted)) => reader.open_journals(wanted, &mut result)?,
        Some(EntityQueryKind::List(list)) => reader.list(list, &mut result)?,
        Some(EntityQueryKind::Get(name)) => reader.get(name, &mut result)?,
        Some(EntityQueryKind::Result(request)) => {
            let name = &request.entity;
            let id = &request.request_id;
            crate::apply::validation::request(name, id)
                .map_err(|text| refusal(RefusalKind::Invalid, text))?;
            let entity = read::entity(view, space, name)?.unwrap_or_default();
            let progress = reader.lookup(name, &entity, &usage).progress(id)?;
            let unknown = || format!("{name} has not stored request {id:?}, or no longer remembers it");
            let (state, outcome) = progress.ok_or_else(|| refusal(RefusalKind::NotFound, unknown()))?;
            result.request_state = state as i32;
            result.outcome = Some(outcome);
            let request = entity.unfinished().find(|message| message.request_id == *id);
            let open = request.and_then(|message| message.invocation.as_ref());
            result.progress = open.map(|open| open.progress.clone()).unwrap_or_default();
            return Ok(result);
        }
        None => return Err(refusal(RefusalKind::Invalid, "unknown entity query").into()),
    }
    result.application = reader.application;
    Ok(result)
}

struct Reader<'a> {
    view: &'a dyn View,
    space: Space,
    application: Application,
    /// The partition clock at the last applied entry.
    applied_ms: u64,
    /// The application's clock now.
    clock_ms: u64,
}

impl Reader<'_> {
    fn lookup<'a>(&'a self, name: &'a str, entity: &'a Entity, usage: &'a Usage) -> Lookup<'a> {
        Lookup {
            view: self.view,
            space: self.space,
            usage,
            clock_ms: self.applied_ms,
            name,
            entity,
        }
    }

    fn get(&self, name: &str, result: &mut EntityQueryResult) -> Result<(), CommandError> {
        types::entity::split(name).map_err(|text| refusal(RefusalKind::Invalid, text))?;
        let not_found = || refusal(RefusalKind::NotFound, format!("entity {name} not found"));
        let record = read::entity(self.view, self.space, name)?.ok_or_else(not_found)?;
        let mut bytes = 0;
        for message in record.unfinished().filter(|message| message.invocation.is_some()) {
            if bytes < PAGE_BYTES {
                let journal = read::journal(self.view, self.space, message.id, 0, PART_BYTES)?;
                bytes += journal.encoded_len();
                result.journals.push(journal);
            }
        }
        let in_record = record
            .messages
            .iter()
            .filter(|message| !message.is_timer())
            .count();
        let more = ENTITY_MAILBOX_MESSAGES.saturating_sub(in_record);
        let overflow = read::overflow(self.view, self.space, name, &record, &[], more)?;
        let mut named = NamedEntity::new(name, record);
        named.record.messages.extend(overflow.messages);
        named.record.messages.sort_by_key(|message| message.due_ms);
        result.entities.push(named);
        Ok(())
    }

    /// Whether an update is trying the code of this version of the service.
    fn is_on_trial(&self, version: u64) -> Result<bool, ViewError> {
        let records = service_machine::read::service_records(self.view, self.space)?;
        Ok(records.is_some_and(|records| {
            let stable = records.service.status.last_good;
            stable != 0 && version > stable && !records.is_proven()
        }))
    }

    fn open_journals(&self, wanted: &OpenJournals, result: &mut EntityQueryResult) -> Result<(), ViewError> {
        if wanted.version != 0 && !self.is_on_trial(wanted.version)? {
            return Ok(());
        }
        let at = |name: &[u8]| keys::index(self.space, Index::Running, 0, name);
        let mut bytes = 0;
        read::visit(self.view, &at(wanted.first.as_bytes()), &at(&[0xff]), |key, _| {
            let (_, name) = keys::split_index(key)?;
            result.next = Bytes::copy_from_slice(name.as_bytes());
            if bytes > PART_BYTES || result.entities.len() >= PAGE_ENTITIES {
                return Ok(false);
            }
            let Entity { state, running, .. } =
                read::entity(self.view, self.space, name)?.unwrap_or_default();
            let id = running.as_ref().map_or(0, |running| running.id);
            let first_step = if name == wanted.first {
                wanted.first_step
            } else {
                0
            };
            let journal = read::journal(self.view, self.space, id, first_step, PART_BYTES)?;
            let named = NamedEntity::new(
                name,
                Entity {
                    state,
                    running,
                    ..Entity::default()
                },
            );
            bytes += named.encoded_len() + journal.encoded_len();
            let is_complete = journal.next_page == 0;
            if is_complete {
                result.next.clear();
            }
            result.entities.push(named);
            result.journals.push(journal);
            Ok(is_complete)
        })
        .map(drop)
    }

    fn load(&self, load: &Load, usage: &Usage) -> Result<Vec<Loaded>, CommandError> {
        let count = load.entities.len();
        if count > ENTITY_BATCH {
            let text = format!("a load must have at most {ENTITY_BATCH} entities, got {count}");
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let mut page = Vec::with_capacity(count);
        let mut bytes = 0;
        for request in &load.entities {
            let loaded = self.load_one(load.member, request, usage)?;
            bytes += loaded.encoded_len();
            page.push(loaded);
            if bytes > PAGE_BYTES {
                break;
            }
        }
        Ok(page)
    }

    fn load_one(&self, member: u64, request: &LoadOne, usage: &Usage) -> Result<Loaded, ViewError> {
        let Some(epoch) = self.application.epoch_of(member, &request.entity) else {
            if injected_bug::is_enabled(InjectedBug::EntityStaleRead) && request.version != 0 {
                return Ok(Loaded {
                    epoch: 1,
                    version: request.version,
                    ..Loaded::default()
                });
            }
            return Ok(Loaded::default());
        };
        let entity = read::entity(self.view, self.space, &request.entity)?.unwrap_or_default();
        let wake_in_ms = entity.due_ms().map(|due_ms| due_ms.saturating_sub(self.clock_ms));
        let is_due = request.messages && wake_in_ms == Some(0);
        let responses = self.first_responses(request, &entity, usage)?;
        let is_free = entity.running.is_none();
        let blocker = entity.blocker().map(as_waiting);
        let due = entity.messages.into_iter();
        let due = due.take_while(|message| is_due && is_free && message.due_ms <= self.clock_ms);
        let mut loaded = Loaded {
            epoch,
            version: entity.version,
            state: entity.state.filter(|_| entity.version != request.version),
            stopped: entity.stopped,
            suspended_ms: entity.resume_ms.saturating_sub(self.clock_ms),
            keep_active: entity.keep_active,
            messages: due.take(ENTITY_UPDATE_HANDLERS).collect(),
            wake_in_ms,
            responses,
            ..Loaded::default()
        };
        let is_known = |running: &Message| {
            request.journals
                && running.invocation.iter().all(|open| {
                    (request.signals || !open.has_signals) && (request.children || !open.has_posts)
                })
        };
        let running = entity.running.map(|running| Message {
            blocks: false,
            ..running
        });
        match running.or(blocker) {
            None => {}
            Some(running) if !is_known(&running) => {
                loaded.suspended_ms = UNSUPPORTED_SUSPENSION_MS;
                loaded.wake_in_ms = None;
            }
            Some(mut running) => {
                if is_due {
                    let page =
                        read::journal(self.view, self.space, running.id, request.first_step, PART_BYTES);
                    loaded.journal = Some(page?);
                } else {
                    running.payload = Bytes::new();
                }
                loaded.running = Some(running);
            }
        }
        Ok(loaded)
    }

    fn first_responses(
        &self,
        request: &LoadOne,
        entity: &Entity,
        usage: &Usage,
    ) -> Result<Vec<Bytes>, ViewError> {
        let lookup = self.lookup(&request.entity, entity, usage);
        let mut responses = Vec::new();
        let mut bytes = 0;
        for asked in request.requests.iter().take(ENTITY_UPDATE_HANDLERS) {
            if bytes > PART_BYTES {
                break;
            }
            let response = match lookup.first_response(asked)? {
                // An empty payload has an empty encoding, which would mean that the request is new.
                Some(response) if response.is_empty() => Bytes::from_static(EMPTY_PAYLOAD),
                response => response.unwrap_or_default(),
            };
            bytes += response.len();
            responses.push(response);
        }
        Ok(responses)
    }

    fn scan(&self, scan: &Scan, usage: &Usage, result: &mut EntityQueryResult) -> Result<(), ViewError> {
        let (index, until_ms) = if scan.keep_active {
            (Index::KeepActive, 1)
        } else {
            (Index::Due, self.clock_ms.saturating_add(ENTITY_SCAN_HORIZON_MS))
        };
        let at = |time_ms| keys::index(self.space, index, time_ms, b"");
        let from = keys::join(self.space, Kind::EntityIndex, &[&scan.from]).max(at(0));
        let mut first = None;
        let mut examined = 0;
        let rest = read::visit(self.view, &from, &at(until_ms), |key, _| {
            first.get_or_insert_with(|| Bytes::copy_from_slice(key));
            examined += 1;
            if examined > SCANNED_RECORDS || result.wakes.len() >= page_size(scan.limit) {
                return Ok(false);
            }
            let (time_ms, name) = keys::split_index(key)?;
            if self.application.epoch_of(scan.member, name).is_some() {
                result.wakes.push(Wake {
                    entity: name.to_owned(),
                    delay_ms: time_ms.saturating_sub(self.clock_ms),
                });
            }
            Ok(true)
        })?;
        result.next = rest.map_or_else(Bytes::new, |key| key.slice(PREFIX_BYTES..));
        if !scan.keep_active {
            // Later commits add no entry before the applied clock.
            let future = at(usage.clock_ms(self.applied_ms));
            let low_water = first.filter(|first| *first < future).unwrap_or(future);
            result.low_water = low_water.max(from).slice(PREFIX_BYTES..);
        }
        Ok(())
    }

    fn list(&self, list: &List, result: &mut EntityQueryResult) -> Result<(), ViewError> {
        let base = if list.parked {
            keys::index(self.space, Index::Parked, 0, b"")
        } else if list.running {
            keys::index(self.space, Index::Running, 0, b"")
        } else {
            key::single(self.space, Kind::Entity)
        };
        let key = |name: &str, suffix: &[u8]| [&base, name.as_bytes(), suffix].concat();
        let from = key(&list.prefix, &[]).max(key(&list.after, &[0]));
        let mut bytes = 0;
        // UTF-8 never contains 0xff.
        let rest = read::visit(self.view, &from, &key(&list.prefix, &[0xff]), |key, value| {
            if bytes > PAGE_BYTES || result.entities.len() >= page_size(list.limit) {
                return Ok(false);
            }
            let name = keys::name(&key[base.len()..])?;
            let record = if list.parked || list.running {
                read::entity(self.view, self.space, name)?.unwrap_or_default()
            } else {
                decode("an entity record", Bytes::copy_from_slice(value))?
            };
            let summary = summarize(name, record);
            bytes += summary.encoded_len();
            result.entities.push(summary);
            Ok(true)
        })?;
        if let (Some(_), Some(last)) = (rest, result.entities.last()) {
            result.next = last.name.clone().into();
        }
        Ok(())
    }
}

/// Presents a parked message as an invocation that waits, for which members of every version turn callers away.
fn as_waiting(parked: &Message) -> Message {
    Message {
        id: parked.id,
        method: parked.method.clone(),
        error: parked.error.clone(),
        blocks: true,
        invocation: Some(Box::new(Invocation {
            is_waiting: true,
            ..Invocation::default()
        })),
        ..Message::default()
    }
}

fn page_size(limit: u32) -> usize {
    match limit as usize {
        0 => PAGE_ENTITIES,
        limit => limit.min(PAGE_ENTITIES),
    }
}

fn summarize(name: &str, record: Entity) -> NamedEntity {
    let mut summary = NamedEntity::new(name, record);
    let record = &mut summary.record;
    record.messages.clear();
    record.signals.clear();
    let payloads = record
        .parked
        .iter_mut()
        .chain(&mut record.running)
        .map(|message| &mut message.payload);
    for data in payloads.chain(record.state.as_mut().map(|state| &mut state.data)) {
        *data = Bytes::new();
    }
    summary
}
