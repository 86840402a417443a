//! Applies entity commands. This module has those about members and imports; [`commit`] has the handlers', and
//! [`manage`] the operators'.

mod actions;
mod cancellation;
mod cascade;
mod children;
mod commit;
mod edit;
mod invocation;
mod mailbox;
mod manage;
mod permits;
mod rewind;
mod signals;
mod supervision;
mod timers;
pub(crate) mod validation;

use bytes::Bytes;
use prost::Message;
use types::entity::{ENTITY_MEMBER_GRACE_MS, ENTITY_MEMBER_LEASE_MS, ENTITY_MEMBERS, ENTITY_SHARDS};

use crate::{
    Application, Assign, Disconnect, Entity, EntityChange, EntityCommand, Heartbeat, Import, Member, Shard,
    UpdateStatus, Usage, keys, read,
};
use edit::{Edit, Rejection};
use machine::apply::{CommandError, Context, refusal};
use machine::outcome::{CommandResult, Empty, RefusalKind};
use machine::record::key::{self, Kind};
use machine::record::{Space, encode};
use machine::replay::ROLLOUTS_FORMAT;
use machine::view::ViewError;

/// Number of old responses that a heartbeat deletes.
const SWEPT_PER_HEARTBEAT: usize = 1000;

/// The application that one command changes.
struct Store<'c, 'v> {
    context: &'c mut Context<'v>,
    space: Space,
    /// Written back when the command has succeeded.
    usage: Usage,
    /// The quota of its key space, which applies unless it has one of its own.
    quota_bytes: u64,
    /// See [`EntityCommand::has_signals`].
    has_signals: bool,
    /// See [`EntityCommand::has_schedules`].
    has_schedules: bool,
}

/// Handles `Entity`.
pub(crate) fn apply(
    context: &mut Context<'_>,
    space: Space,
    command: &EntityCommand,
) -> Result<CommandResult, CommandError> {
    let usage = read::usage(&context.overlay, space)?;
    let mut store = Store {
        quota_bytes: context.metadata(space)?.quota_bytes(),
        usage: usage.clone(),
        has_signals: command.has_signals,
        has_schedules: command.has_schedules,
        context,
        space,
    };
    if command.has_schedules {
        let context = &store.context;
        store.usage.catch_up(context.clock_ms(), context.state.wall_ms);
    }
    let mut result = CommandResult::Empty(Empty {});
    match command
        .change
        .as_ref()
        .expect("unknown commands fail before dispatch")
    {
        EntityChange::Heartbeat(heartbeat) => store.heartbeat(heartbeat)?,
        EntityChange::Disconnect(disconnect) => store.disconnect(disconnect)?,
        EntityChange::Assign(assign) => store.assign(assign)?,
        EntityChange::Commit(commit) => result = CommandResult::Entities(encode(&store.commit(commit)?)),
        EntityChange::Manage(manage) => store.manage(manage)?,
        EntityChange::Import(import) => store.import(import)?,
        EntityChange::Send(update) => result = CommandResult::Entities(encode(&store.send(update)?)),
        EntityChange::Cancel(cancel) => result = CommandResult::Entities(encode(&store.cancel(cancel)?)),
        EntityChange::Replayed(verdict) => {
            store.usage.failed_replay = Some(verdict.clone()).filter(|verdict| !verdict.mismatch.is_empty());
        }
    }
    store.cascade()?;
    if store.usage != usage {
        store.put(key::single(space, Kind::EntityUsage), &store.usage)?;
    }
    Ok(result)
}

impl Store<'_, '_> {
    /// The [application's clock](crate::clock).
    fn clock_ms(&self) -> u64 {
        self.usage.clock_ms(self.context.clock_ms())
    }

    /// Whether the log has reached the format from which mailboxes overflow, retries wait longer and deaths are recorded.
    fn has_overflow(&self) -> bool {
        self.context.state.format >= ROLLOUTS_FORMAT
    }

    /// Fails unless the service is an application that can run, and notes the options that commits need.
    fn require_application(&mut self) -> Result<(), CommandError> {
        let view = &self.context.overlay;
        let service = service_machine::read::service(view, self.space)?;
        let service = service.ok_or_else(|| refusal(RefusalKind::NotFound, "service not found"))?;
        let options = read::options(view, self.space, service.version)?;
        let options =
            options.ok_or_else(|| refusal(RefusalKind::Stale, "the service has no [entities] table"))?;
        if self.usage.importing {
            return Err(refusal(
                RefusalKind::Restoring,
                "the service's entities are being restored; if that was interrupted, delete the service",
            )
            .into());
        }
        self.usage.max_backlog_bytes = options.max_backlog_bytes;
        self.usage.request_retention_ms = options.request_retention_ms;
        self.usage.quota_bytes = options.quota_bytes;
        Ok(())
    }

    fn record_end(&mut self, member: &Member) {
        if self.has_overflow() && !member.draining {
            self.usage.died_ms = self.clock_ms();
        }
    }

    fn put(&self, key: Bytes, record: &impl Message) -> Result<(), ViewError> {
        self.context.overlay.put(key, encode(record))
    }

    fn application(&self) -> Result<Option<Application>, ViewError> {
        read::application(&self.context.overlay, self.space)
    }

    fn member(&self, id: u64) -> Result<Option<Member>, ViewError> {
        read::member(&self.context.overlay, self.space, id)
    }

    fn put_member(&self, member: &Member) -> Result<(), ViewError> {
        self.put(key::number(self.space, Kind::EntityMember, member.id), member)
    }

    fn heartbeat(&mut self, heartbeat: &Heartbeat) -> Result<(), CommandError> {
        validation::member(&heartbeat.member).map_err(|text| refusal(RefusalKind::Invalid, text))?;
        self.require_application()?;
        let view = &self.context.overlay;
        let space = self.space;
        let clock_ms = self.context.clock_ms();
        let known = self.member(heartbeat.member.id)?;
        if known.is_none() {
            // Expired members do not count, because only a heartbeat leads to their removal.
            let members = read::members(view, space)?;
            if members
                .iter()
                .filter(|member| member.deadline_ms > clock_ms)
                .count()
                >= ENTITY_MEMBERS
            {
                let text = format!("an application can have at most {ENTITY_MEMBERS} members");
                return Err(refusal(RefusalKind::LimitReached, text).into());
            }
        }
        let mut application = self.application()?.unwrap_or_default();
        if application.ticket_key.is_empty() {
            application.ticket_key = heartbeat.ticket_key.clone();
            self.put(key::single(space, Kind::EntityApplication), &application)?;
        }
        self.put_member(&Member {
            deadline_ms: clock_ms.saturating_add(ENTITY_MEMBER_LEASE_MS),
            lost_generation: known.map_or(0, |known| known.lost_generation),
            ..heartbeat.member.clone()
        })?;
        self.unpark_timers()?;
        Ok(self.sweep(SWEPT_PER_HEARTBEAT)?)
    }

    fn disconnect(&mut self, disconnect: &Disconnect) -> Result<(), ViewError> {
        let member = self.member(disconnect.member)?;
        let Some(mut member) = member.filter(|member| member.stream == disconnect.stream) else {
            return Ok(());
        };
        let grace_ms = self.context.clock_ms().saturating_add(ENTITY_MEMBER_GRACE_MS);
        member.deadline_ms = member.deadline_ms.min(grace_ms);
        // Its successor may get some of its shards before it expires.
        self.record_end(&member);
        self.put_member(&member)
    }

    fn assign(&mut self, assign: &Assign) -> Result<(), CommandError> {
        let view = &self.context.overlay;
        let clock_ms = self.context.clock_ms();
        let (expired, remaining): (Vec<_>, Vec<_>) = read::members(view, self.space)?
            .into_iter()
            .partition(|member| assign.expired.contains(&member.id));
        let is_member = |id: &u64| *id == 0 || remaining.iter().any(|member| member.id == *id);
        let is_current = |application: &Application| {
            application.generation == assign.generation
                && assign.owners.len() <= ENTITY_SHARDS
                && assign.owners.iter().all(is_member)
                && expired.iter().all(|member| member.deadline_ms <= clock_ms)
        };
        let application = self.application()?.filter(is_current);
        let mut application =
            application.ok_or_else(|| refusal(RefusalKind::Stale, "the plan is outdated"))?;
        application.generation += 1;
        let is_resharded = application.shards.len() != assign.owners.len();
        for mut member in remaining.into_iter().filter(|member| member.handover.is_some()) {
            let mut shards = application.shards.iter().enumerate();
            if shards.any(|(number, shard)| {
                shard.owner == member.id && (is_resharded || assign.owners[number] != member.id)
            }) {
                member.lost_generation = application.generation;
                self.put_member(&member)?;
            }
        }
        if is_resharded {
            application.shards = vec![Shard::default(); assign.owners.len()];
        }
        for (shard, &owner) in application.shards.iter_mut().zip(&assign.owners) {
            if shard.owner != owner {
                let epoch = application.generation;
                *shard = Shard { owner, epoch };
            }
        }
        for member in expired {
            self.context
                .overlay
                .remove(key::number(self.space, Kind::EntityMember, member.id))?;
            self.record_end(&member);
        }
        Ok(self.put(key::single(self.space, Kind::EntityApplication), &application)?)
    }

    fn import(&mut self, import: &Import) -> Result<(), CommandError> {
        let steps = self.usage.import_steps;
        if import.number < steps {
            return Ok(());
        }
        if import.number > steps || (steps > 0 && !self.usage.importing) || self.application()?.is_some() {
            let text = "cannot restore entities into a service that has had members or another restore";
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        let clock_ms = self.clock_ms();
        self.usage.request_retention_ms = self.usage.request_retention_ms.max(import.request_retention_ms);
        self.usage.importing = true;
        let mut edit = Edit::new(self);
        for named in &import.entities {
            types::entity::split(&named.name).map_err(|text| refusal(RefusalKind::Invalid, text))?;
            let entity = edit.entity(&named.name)?;
            *entity = Entity {
                wake_ms: 0,
                overflow: None,
                backlog_bytes: 0,
                ..named.record.clone()
            };
            entity.rebase(0, clock_ms);
        }
        for record in &import.records {
            let family_key = record.key.get(1..).unwrap_or_default();
            let malformed = |_| refusal(RefusalKind::Invalid, "an imported record has a malformed key");
            if let Some(mut step) = record.step.clone() {
                step.due_ms = if step.is_timed() {
                    step.due_ms.saturating_add(clock_ms)
                } else {
                    0
                };
                edit.put_step(key::number_at(family_key, 0).map_err(malformed)?, &step);
            } else if let Some(mut message) = record.message.clone() {
                let name = keys::overflow_name(family_key).map_err(malformed)?;
                types::entity::split(name).map_err(|text| refusal(RefusalKind::Invalid, text))?;
                message.rebase(0, clock_ms);
                edit.enqueue(name, message)?;
            } else if let Some((response, hash)) = record.response.clone().zip(family_key.last_chunk()) {
                edit.restore_response(*hash, response);
            }
        }
        edit.write()?;
        self.usage.sequence = self.usage.sequence.max(import.sequence);
        self.usage.schemas.clone_from(&import.schemas);
        let mut invocations = import.entities.iter().flat_map(|named| named.record.unfinished());
        self.usage.has_signals |=
            invocations.any(|message| message.invocation.as_ref().is_some_and(|open| open.has_signals));
        self.usage.import_steps += 1;
        self.usage.importing = !import.is_last;
        Ok(())
    }

    /// Deletes up to `limit` responses that are no longer looked up.
    fn sweep(&mut self, limit: usize) -> Result<(), ViewError> {
        let overlay = &self.context.overlay;
        let oldest_kept = keys::period(self.context.clock_ms()).saturating_sub(1);
        let from = keys::join(self.space, Kind::EntityResponse, &[&self.usage.swept]);
        let to = keys::response(self.space, oldest_kept, &[]);
        let mut old = Vec::new();
        let mut bytes = 0;
        let rest = read::visit(overlay, &from, &to, |key, value| {
            let fits = old.len() < limit && bytes < types::limits::COMPACT_STEP_BYTES;
            if fits {
                bytes += (key.len() + value.len()) as u64;
                old.push((Bytes::copy_from_slice(key), overlay.hash_of(key, value)));
            }
            Ok(fits)
        })?;
        for (key, hash) in old {
            overlay.remove_hashed(key, hash)?;
        }
        self.usage.bytes -= bytes;
        self.usage.retentions.retain(|_, period| *period >= oldest_kept);
        self.usage.swept = rest.unwrap_or(to)[key::PREFIX_BYTES..].to_vec();
        Ok(())
    }
}

impl From<Rejection> for CommandError {
    fn from(rejection: Rejection) -> CommandError {
        match rejection {
            Rejection::Update(UpdateStatus::Exhausted, text) => {
                refusal(RefusalKind::LimitReached, text).into()
            }
            Rejection::Update(_, text) => refusal(RefusalKind::Invalid, text).into(),
            Rejection::View(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests;
