//! Applies the effects of handlers. Each update is checked in this order, and is then written atomically:
//!
//! ```text
//! valid?  ->  owner at this epoch?  ->  request ids new?  ->  version current?  ->  backlog and quota
//! ```

use prost::Message as _;
use types::entity::{ENTITY_BATCH, ENTITY_PAYLOAD_BYTES, ENTITY_TYPES};
use types::injected_bug::{self, InjectedBug};

use super::edit::{Edit, Rejection, reject};
use super::{Store, validation};
use crate::responses::Stored;
use crate::{
    ActionKind, Application, Commit, CommitResult, Message, Response, Update, UpdateResult, UpdateStatus,
    Wake,
};
use machine::apply::{CommandError, refusal};
use machine::outcome::RefusalKind;

/// Size of the results after which a commit defers its remaining updates.
const RESULT_BYTES: usize = 2 * 1024 * 1024;
/// The name of the timer that deletes an unused entity.
const EXPIRE: &str = "$expire";
const EXPIRY_POSTPONEMENT_MS: u64 = 60 * 60 * 1000;

impl Store<'_, '_> {
    pub(super) fn commit(&mut self, commit: &Commit) -> Result<CommitResult, CommandError> {
        let count = commit.updates.len();
        if count > ENTITY_BATCH {
            let text = format!("a commit must have at most {ENTITY_BATCH} updates, got {count}");
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let application = self.application()?.unwrap_or_default();
        let budget_end = self.context.used_bytes + self.context.budget_bytes();
        let mut results = Vec::with_capacity(count);
        let mut result_bytes = 0;
        for update in &commit.updates {
            let result = if self.context.used_bytes < budget_end && result_bytes < RESULT_BYTES {
                self.update(&application, commit.member, update)
            } else {
                reject(UpdateStatus::Deferred, "the commit has used up its budget")
            };
            let result = into_result(result)?;
            result_bytes += result.encoded_len();
            results.push(result);
        }
        // Deleting more responses than were added keeps up with any rate.
        let stored =
            |update: &Update| update.responses.len() + update.results.len() + update.invocation.iter().len();
        let responses: usize = commit.updates.iter().map(stored).sum();
        self.sweep(2 * responses)?;
        Ok(CommitResult { results })
    }

    /// Stores a caller's one-way message without an owner.
    pub(super) fn send(&mut self, update: &Update) -> Result<CommitResult, CommandError> {
        validation::update(update).map_err(|text| refusal(RefusalKind::Invalid, text))?;
        if update.version.is_some() {
            return Err(refusal(RefusalKind::Invalid, "only an owner can change an entity").into());
        }
        self.require_application()?;
        let results = vec![into_result(self.apply_update(0, update))?];
        self.sweep(2 * update.responses.len())?;
        Ok(CommitResult { results })
    }

    fn update(
        &mut self,
        application: &Application,
        member: u64,
        update: &Update,
    ) -> Result<UpdateResult, Rejection> {
        validation::update(update).or_else(|text| reject(UpdateStatus::Invalid, text))?;
        let mut epoch = application.epoch_of(member, &update.entity);
        if injected_bug::is_enabled(InjectedBug::EntityUnfenced) {
            epoch = Some(update.epoch);
        }
        if epoch != Some(update.epoch) && !update.only_records_results() {
            return reject(UpdateStatus::NotOwner, "the shard has another owner or epoch");
        }
        self.apply_update(member, update)
    }

    fn apply_update(&mut self, member: u64, update: &Update) -> Result<UpdateResult, Rejection> {
        // A controller that does not know this action passes it on, and all replicas must then reject it.
        if !self.has_schedules && update.continues() {
            return reject(UpdateStatus::Invalid, "unknown kind of action");
        }
        let name = &update.entity;
        let kind = name.split_once('/').map_or("", |(kind, _)| kind);
        let newest_schema = self.usage.schemas.get(kind).copied();
        let has_too_many_types =
            update.state.is_some() && newest_schema.is_none() && self.usage.schemas.len() >= ENTITY_TYPES;
        let mut edit = Edit::new(self);
        edit.member = member;
        let mut duplicates = edit.duplicates(update)?;
        if injected_bug::is_enabled(InjectedBug::EntityRequestRepeated) {
            duplicates.clear();
        }
        if !duplicates.is_empty() {
            return Ok(UpdateResult {
                status: UpdateStatus::Duplicate as i32,
                duplicates,
                ..UpdateResult::default()
            });
        }
        if has_too_many_types {
            let text = format!("an application can have at most {ENTITY_TYPES} entity types");
            return reject(UpdateStatus::Invalid, text);
        }
        let staged = edit.stage(update);
        edit.store.context.used_bytes += edit.read_bytes;
        let mut result = staged?;
        if let Err(rejection) = edit.check_mailbox_limits(update) {
            return self.park_sole_message(update, rejection);
        }
        if update.failure.is_none() && !update.only_advances() {
            edit.check_quota()?;
        }
        let is_suspension = update
            .invocation
            .as_ref()
            .is_some_and(|update| !update.awaited.is_empty());
        let continues = is_suspension
            && edit
                .entity(name)?
                .due_ms()
                .is_some_and(|due_ms| due_ms <= edit.clock_ms);
        result.wakes = edit.write()?;
        // What it awaits has already happened, but its owner has dropped the handler.
        if continues && result.wakes.iter().all(|wake| wake.entity != *name) {
            result.wakes.push(Wake {
                entity: name.clone(),
                delay_ms: 0,
            });
        }
        let mut steps = update.invocation.iter().flat_map(|update| &update.steps);
        self.usage.has_signals |= steps.any(|step| step.kind().needs_signals());
        self.usage.has_journals |= update.invocation.is_some();
        if let Some(state) = update
            .state
            .as_ref()
            .filter(|state| Some(state.schema) > newest_schema)
        {
            self.usage.schemas.insert(kind.to_owned(), state.schema);
        }
        Ok(result)
    }

    /// Parks the message or invocation whose update has reached a hard limit, so that those behind it can shrink the backlog.
    /// The owner repeats an update for several jobs one by one.
    fn park_sole_message(
        &mut self,
        update: &Update,
        rejection: Rejection,
    ) -> Result<UpdateResult, Rejection> {
        let ended = update
            .invocation
            .iter()
            .filter(|update| update.response.is_some() || !update.actions.is_empty())
            .map(|update| match &update.start {
                Some(start) if !update.actions.is_empty() => start.message,
                _ => update.id,
            });
        let ids: Vec<u64> = ended.chain(update.consumed.iter().copied()).collect();
        if let ([id], Rejection::Update(_, text)) = (&ids[..], &rejection)
            && update.responses.is_empty()
            && self.has_overflow()
        {
            let mut edit = Edit::new(self);
            edit.park(&update.entity, *id, text)?;
            edit.write()?;
        }
        Err(rejection)
    }
}

fn into_result(result: Result<UpdateResult, Rejection>) -> Result<UpdateResult, CommandError> {
    match result {
        Ok(result) => Ok(result),
        Err(Rejection::View(error)) => Err(error.into()),
        Err(Rejection::Update(status, message)) => Ok(UpdateResult {
            status: status as i32,
            message,
            ..UpdateResult::default()
        }),
    }
}

impl Update {
    /// Whether it only records the progress of work that was admitted earlier, which no limit may stop.
    fn only_advances(&self) -> bool {
        let is_unfinished = self
            .invocation
            .as_ref()
            .is_some_and(|update| update.response.is_none());
        !self.is_for_caller() && (is_unfinished || !self.started.is_empty() || self.only_records_results())
    }

    fn has_step_actions(&self) -> bool {
        self.invocation.iter().any(|update| !update.actions.is_empty())
    }

    /// Whether it answers a caller outside the application, or opens an invocation for one.
    fn is_for_caller(&self) -> bool {
        self.requests().any(|request| request.step.is_none())
    }
}

impl Edit<'_, '_, '_> {
    /// Returns the first responses to the update's requests, or the first few if they are large.
    fn duplicates(&mut self, update: &Update) -> Result<Vec<Response>, Rejection> {
        let mut duplicates = Vec::new();
        let mut bytes = 0;
        for request in update.requests() {
            if bytes <= ENTITY_PAYLOAD_BYTES
                && let Some(response) = self.lookup(&update.entity)?.first_response(request)?
            {
                bytes += response.len();
                duplicates.push(Response {
                    response,
                    ..request.clone()
                });
            }
        }
        Ok(duplicates)
    }

    /// Stages all effects of an update, and returns its result without the wakes.
    fn stage(&mut self, update: &Update) -> Result<UpdateResult, Rejection> {
        let name = &update.entity;
        let mut result = UpdateResult {
            status: UpdateStatus::Committed as i32,
            ..UpdateResult::default()
        };
        self.check_current(update)?;
        if let Some(invocation) = &update.invocation {
            self.advance(name, invocation, &mut result)?;
            if let Some(response) = &invocation.response
                && !update.continues()
                && let Some(message) = self.entity(name)?.running.take()
            {
                self.conclude(name, &message, response.clone())?;
            }
        }
        self.mark_started(name, &update.started)?;
        let is_deleted = update.delete && !self.postpone_expiry(update)?;
        self.consume(update)?;
        if let Some(state) = &update.state {
            self.revise(name)?.state = Some(state.clone());
        }
        if let Some(keep_active) = update.keep_active
            && keep_active != self.entity(name)?.keep_active
        {
            self.revise(name)?.keep_active = keep_active;
        }
        for action in &update.actions {
            self.act(update, action)?;
        }
        for action in update
            .actions
            .iter()
            .filter(|action| action.kind() == ActionKind::Watch)
        {
            self.report_earlier_deletion(name, &action.target)?;
        }
        if is_deleted {
            self.delete(name)?;
        }
        if let Some(failure) = &update.failure {
            result.escalated = self.fail(name, failure, update.supervision.unwrap_or_default())?;
        }
        for Response {
            request_id,
            response,
            step,
            is_chosen,
        } in &update.responses
        {
            match step {
                Some(link) => self.respond_to_step(name, link, response.clone())?,
                None => self.remember(name, Stored::Response, request_id, *is_chosen, response.clone()),
            }
        }
        // An owner that believes the entity to be deleted gets the version for that, so its next update conflicts.
        result.version = if update.delete && !is_deleted {
            0
        } else {
            self.entity(name)?.version
        };
        Ok(result)
    }

    fn check_mailbox_limits(&self, update: &Update) -> Result<(), Rejection> {
        if !self.store.has_overflow() {
            self.check_mailboxes(!update.consumed.is_empty() || update.failure.is_some())
        } else if update.failure.is_some() || (update.only_advances() && !update.has_step_actions()) {
            Ok(())
        } else {
            self.check_backlog(update.is_for_caller())
        }
    }

    /// Keeps an entity from expiring while a parked invocation needs its state. Returns whether the update was such an expiry.
    fn postpone_expiry(&mut self, update: &Update) -> Result<bool, Rejection> {
        let entity = self.entity(&update.entity)?;
        let is_needed = entity.parked.iter().any(|message| message.invocation.is_some());
        let is_expiry = |message: &&Message| {
            is_needed && message.timer == EXPIRE && update.consumed.contains(&message.id)
        };
        let Some(timer) = entity.messages.iter().find(is_expiry).cloned() else {
            return Ok(false);
        };
        self.post(&update.entity, EXPIRY_POSTPONEMENT_MS, timer)?;
        Ok(true)
    }

    fn consume(&mut self, update: &Update) -> Result<(), Rejection> {
        let mut ids = update.consumed.clone();
        if injected_bug::is_enabled(InjectedBug::EntityMessageKept) {
            ids.retain(|id| !(id + self.clock_ms).is_multiple_of(8));
        }
        let messages = &mut self.entity(&update.entity)?.messages;
        for message in messages
            .extract_if(.., |message| ids.contains(&message.id))
            .collect::<Vec<_>>()
        {
            let result = update.results.get(&message.id).cloned().unwrap_or_default();
            self.conclude(&update.entity, &message, result.into())?;
        }
        Ok(())
    }

    /// Records that the member is about to run these suspects, so that its death counts against them.
    fn mark_started(&mut self, name: &str, ids: &[u64]) -> Result<(), Rejection> {
        let member = self.member;
        let died_ms = self.store.usage.died_ms;
        let started_ms = self.clock_ms.max(died_ms + 1);
        for id in ids {
            let Some(message) = self.entity(name)?.deliverable_mut(*id) else {
                return reject(UpdateStatus::Conflict, "the entity has changed");
            };
            if let Some(deaths) = message.suspicion(member, died_ms) {
                message.deaths = deaths;
                message.started_by = member;
                message.started_ms = started_ms;
            }
        }
        Ok(())
    }

    /// Rejects an update whose handlers did not run on the entity as it is now.
    fn check_current(&mut self, update: &Update) -> Result<(), Rejection> {
        let entity = self.entity(&update.entity)?;
        let Some(mut version) = update.version else {
            return Ok(());
        };
        if injected_bug::is_enabled(InjectedBug::EntityUnfenced) {
            version = entity.version;
        }
        let failed = update
            .failure
            .iter()
            .map(|failure| failure.message)
            .filter(|id| *id != 0);
        let mut processed = update.consumed.iter().copied().chain(failed);
        let has_effects = update.changes_entity() || !update.actions.is_empty();
        let running = entity.running.as_ref().map(|running| running.id);
        // While an invocation runs, only its end changes anything else.
        let respects_invocation = match &update.invocation {
            Some(invocation) if invocation.response.is_some() => true,
            Some(_) => {
                update.state.is_none()
                    && !update.delete
                    && update.actions.is_empty()
                    && update.consumed.is_empty()
            }
            None => running.is_none() || (!has_effects && update.responses.is_empty()),
        };
        let is_blocked = running.is_none() && entity.blocker().is_some();
        let is_current = version == entity.version
            && !(is_blocked && (has_effects || !update.responses.is_empty()))
            && respects_invocation
            && (entity.stopped.is_empty() || !has_effects)
            && processed.all(|id| entity.deliverable_mut(id).is_some());
        if !is_current {
            return reject(UpdateStatus::Conflict, "the entity has changed");
        }
        match (&update.state, &entity.state) {
            (Some(new), Some(old)) if new.schema < old.schema => {
                let text = format!(
                    "cannot replace state of schema {} with schema {}",
                    old.schema, new.schema
                );
                reject(UpdateStatus::Invalid, text)
            }
            _ => Ok(()),
        }
    }
}
