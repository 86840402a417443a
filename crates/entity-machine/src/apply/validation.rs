//! Stateless validation of members and updates. Each error says which rule or limit is violated.

use types::entity::*;

use crate::{
    Action, ActionKind, Cancel, InvocationUpdate, Member, Response, Step, StepKind, Strategy, Supervision,
    Update,
};

/// Maximum length of a member's name and of its address, in bytes.
const MEMBER_TEXT_BYTES: usize = 256;

fn at_most(what: &str, value: usize, limit: usize) -> Result<(), String> {
    if value <= limit {
        Ok(())
    } else {
        Err(format!("{what} must be at most {limit}, got {value}"))
    }
}

fn require(is_valid: bool, text: &str) -> Result<(), String> {
    is_valid.then_some(()).ok_or_else(|| text.to_owned())
}

pub(super) fn member(member: &Member) -> Result<(), String> {
    require(member.id != 0, "a member's id must not be 0")?;
    at_most(
        "the length of a member's name",
        member.name.len(),
        MEMBER_TEXT_BYTES,
    )?;
    at_most(
        "the length of a member's address",
        member.address.len(),
        MEMBER_TEXT_BYTES,
    )?;
    let has_scheme = member.address.starts_with("http://") || member.address.starts_with("https://");
    require(
        has_scheme,
        "a member's address must start with http:// or https://",
    )?;
    at_most("the number of entity types", member.schemas.len(), ENTITY_TYPES)?;
    for names in [&member.methods, &member.missing] {
        at_most("the number of methods", names.len(), ENTITY_METHODS)?;
        let longest = names.iter().map(String::len).max().unwrap_or(0);
        at_most("the length of a method", longest, 2 * ENTITY_TYPE_BYTES + 1)?;
    }
    let finishing = member
        .handover
        .as_ref()
        .map_or(0, |handover| handover.finishing.len());
    at_most("the number of finishing entities", finishing, ENTITY_FINISHING)?;
    let mut kinds = member.schemas.keys();
    kinds.try_for_each(|kind| check_identifier("an entity's type", kind))
}

pub(super) fn update(update: &Update) -> Result<(), String> {
    split(&update.entity)?;
    at_most(
        "the number of responses",
        update.responses.len(),
        ENTITY_UPDATE_HANDLERS,
    )?;
    at_most(
        "the number of consumed messages",
        update.consumed.len(),
        ENTITY_UPDATE_HANDLERS,
    )?;
    at_most(
        "the number of messages, timers and other actions",
        update.actions.len(),
        ENTITY_ACTIONS,
    )?;
    let state_bytes = update.state.as_ref().map_or(0, |state| state.data.len());
    at_most("the size of the state in bytes", state_bytes, ENTITY_STATE_BYTES)?;
    for (index, response) in update.responses.iter().enumerate() {
        let id = &response.request_id;
        let is_unique = update.responses[..index]
            .iter()
            .all(|earlier| earlier.request_id != *id);
        require(
            !id.is_empty() && is_unique,
            "request ids must be unique and not empty",
        )?;
        remembered(response)?;
    }
    at_most(
        "the number of started messages",
        update.started.len(),
        ENTITY_UPDATE_HANDLERS,
    )?;
    update.results.values().try_for_each(|result| outcome(result))?;
    update.invocation.as_deref().map_or(Ok(()), invocation)?;
    let handler_id = update
        .failure
        .as_ref()
        .map_or(0, |failure| failure.handler_id.len());
    at_most("the length of a request id", handler_id, ENTITY_REQUEST_ID_BYTES)?;
    update.supervision.iter().try_for_each(supervision)?;
    for effect in &update.actions {
        action(&update.entity, effect)?;
        let is_for_step = effect.kind() == ActionKind::Cancel;
        require(!is_for_step, "unknown kind of action")?;
        let is_foreign_signal = effect.kind() == ActionKind::Signal && !is_own(&update.entity, effect);
        require(!is_foreign_signal, "a signal must be for the update's own entity")?;
    }
    let is_end = update.invocation.iter().any(|update| update.response.is_some());
    require(
        !update.continues() || (is_end && !update.delete && update.failure.is_none()),
        "only an invocation that succeeds and keeps its entity can continue as new",
    )?;
    let is_post = |effect: &Action| {
        matches!(effect.kind(), ActionKind::Send | ActionKind::Signal)
            && effect.timer.is_empty()
            && is_own(&update.entity, effect)
    };
    let only_posts =
        !update.changes_entity() && update.started.is_empty() && update.actions.iter().all(is_post);
    require(
        update.version.is_some() || only_posts,
        "an update without a version can only send to its entity",
    )
}

pub(crate) fn request(name: &str, request_id: &str) -> Result<(), String> {
    split(name)?;
    require(!request_id.is_empty(), "the request id must not be empty")?;
    at_most(
        "the length of a request id",
        request_id.len(),
        ENTITY_REQUEST_ID_BYTES,
    )
}

pub(super) fn cancel(cancel: &Cancel) -> Result<(), String> {
    split(&cancel.entity)?;
    at_most(
        "the length of a request id",
        cancel.request_id.len(),
        ENTITY_REQUEST_ID_BYTES,
    )?;
    at_most("the length of a method", cancel.method.len(), ENTITY_TYPE_BYTES)
}

fn remembered(response: &Response) -> Result<(), String> {
    at_most(
        "the length of a request id",
        response.request_id.len(),
        ENTITY_REQUEST_ID_BYTES,
    )?;
    response
        .step
        .iter()
        .try_for_each(|link| split(&link.entity).map(drop))?;
    outcome(&response.response)
}

/// Checks a payload or an error in its envelope.
fn outcome(bytes: &[u8]) -> Result<(), String> {
    at_most(
        "the size of a response in bytes",
        bytes.len(),
        ENTITY_PAYLOAD_BYTES + ENTITY_ERROR_BYTES,
    )
}

fn invocation(update: &InvocationUpdate) -> Result<(), String> {
    if let Some(start) = &update.start {
        start.request.iter().try_for_each(remembered)?;
        at_most(
            "the length of a request id",
            start.handler_id.len(),
            ENTITY_REQUEST_ID_BYTES,
        )?;
        at_most("the length of a method", start.method.len(), ENTITY_TYPE_BYTES)?;
        at_most(
            "the size of a payload in bytes",
            start.payload.len(),
            ENTITY_PAYLOAD_BYTES,
        )?;
        at_most("the length of a chain of calls", start.chain.len(), ENTITY_DEPTH)?;
        start.chain.iter().try_for_each(|name| split(name).map(drop))?;
        require(
            start.message == 0 || start.request.is_none(),
            "an invocation is for a message or for a call",
        )?;
    }
    let progress_bytes = update.progress.as_ref().map_or(0, |progress| progress.len());
    at_most(
        "the size of the progress in bytes",
        progress_bytes,
        ENTITY_PROGRESS_BYTES,
    )?;
    at_most("the number of steps", update.steps.len(), ENTITY_ACTIONS)?;
    at_most(
        "the number of awaited steps",
        update.awaited.len(),
        ENTITY_JOURNAL_STEPS as usize,
    )?;
    for step in &update.steps {
        let kind = StepKind::try_from(step.kind).map_err(|_| "unknown kind of step")?;
        if matches!(kind, StepKind::Call | StepKind::Read) || !step.target.is_empty() {
            split(&step.target)?;
        }
        at_most(
            "the length of a step's name",
            step.method.len(),
            ENTITY_REQUEST_ID_BYTES,
        )?;
        at_most(
            "the length of a request id",
            step.request_id.len(),
            ENTITY_REQUEST_ID_BYTES,
        )?;
        require(
            step.result.is_some() == kind.is_observation(),
            "only a read or a patch begins with its result",
        )?;
        at_most(
            "the number of steps that one follows",
            step.follows.len(),
            ENTITY_JOURNAL_STEPS as usize,
        )?;
        step.result.iter().try_for_each(|result| outcome(result))?;
        step_action(step, update)?;
    }
    update.response.iter().try_for_each(|response| outcome(response))
}

/// Checks that exactly the new steps that post something have an action, and one of a kind that they can have.
fn step_action(step: &Step, update: &InvocationUpdate) -> Result<(), String> {
    let needs_action = step.kind().has_action() && step.number >= update.next_step;
    let Some(effect) = update.actions.get(&step.number) else {
        return require(!needs_action, "a step that sends needs an action");
    };
    let is_allowed = match effect.kind() {
        ActionKind::Send => effect.timer.is_empty(),
        ActionKind::Signal | ActionKind::Cancel => step.kind() == StepKind::Send,
        _ => false,
    };
    require(
        needs_action && is_allowed && effect.target == step.target,
        "a step has the wrong action",
    )?;
    split(&effect.target)?;
    action("", effect)
}

fn is_own(name: &str, action: &Action) -> bool {
    action.target.is_empty() || action.target == name
}

fn action(name: &str, action: &Action) -> Result<(), String> {
    let kind = ActionKind::try_from(action.kind).map_err(|_| "unknown kind of action")?;
    at_most(
        "the length of a request id",
        action.request_id.len().max(action.handler_id.len()),
        ENTITY_REQUEST_ID_BYTES,
    )?;
    let is_own = is_own(name, action);
    if !is_own {
        split(&action.target)?;
    }
    at_most(
        "the length of a timer's name",
        action.timer.len(),
        ENTITY_REQUEST_ID_BYTES,
    )?;
    require(
        is_own || action.timer.is_empty(),
        "an entity can only set its own timers",
    )?;
    match kind {
        ActionKind::Send | ActionKind::Signal => {
            // A member may name its own timers' methods like notifications. Others could forge those.
            let own_method = action
                .method
                .strip_prefix('$')
                .filter(|_| !action.timer.is_empty());
            check_identifier("a method", own_method.unwrap_or(&action.method))?;
            at_most(
                "the size of a payload in bytes",
                action.payload.len(),
                ENTITY_PAYLOAD_BYTES,
            )
        }
        ActionKind::Continue => at_most(
            "the size of a payload in bytes",
            action.payload.len(),
            ENTITY_PAYLOAD_BYTES,
        ),
        ActionKind::Cancel => require(!action.request_id.is_empty(), "the request id must not be empty"),
        ActionKind::CancelTimer => require(!action.timer.is_empty(), "a timer's name must not be empty"),
        _ => {
            require(!is_own, "an entity cannot spawn, watch, stop or resume itself")?;
            action.supervision.iter().try_for_each(supervision)
        }
    }
}

fn supervision(policy: &Supervision) -> Result<(), String> {
    require(
        Strategy::try_from(policy.strategy).is_ok(),
        "unknown supervision strategy",
    )?;
    at_most("max_restarts", policy.max_restarts as usize, ENTITY_RESTARTS)
}

impl Update {
    /// Whether it has an effect besides its responses and actions.
    pub(super) fn changes_entity(&self) -> bool {
        (self.state.is_some() || self.keep_active.is_some() || self.delete)
            || (self.failure.is_some() || !self.consumed.is_empty() || self.invocation.is_some())
    }

    /// Whether its invocation begins again instead of ending.
    pub(super) fn continues(&self) -> bool {
        self.actions
            .iter()
            .any(|action| action.kind() == ActionKind::Continue)
    }

    /// The requests that it answers, or opens an invocation for.
    pub(super) fn requests(&self) -> impl Iterator<Item = &Response> {
        let start = self.invocation.as_ref().and_then(|update| update.start.as_ref());
        self.responses
            .iter()
            .chain(start.and_then(|start| start.request.as_ref()))
    }

    /// Whether it only records the results of its entity's own steps. A deposed owner may do that: the step has happened.
    pub(super) fn only_records_results(&self) -> bool {
        let is_own = |response: &Response| {
            response
                .step
                .as_ref()
                .is_some_and(|link| link.entity == self.entity)
        };
        self.version.is_none()
            && self.actions.is_empty()
            && !self.responses.is_empty()
            && self.responses.iter().all(is_own)
    }
}
