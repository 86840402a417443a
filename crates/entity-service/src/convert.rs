//! Conversions between the public messages and the state machine's. Times on the partition clock become delays. Enums
//! have the same numbers on both sides, and `apply` rejects unknown ones.

use std::collections::BTreeSet;

use entity_machine::{
    Action, ActionKind, Cancellation, EntityQueryResult, Failure, Finished, Handover, InvocationStart,
    InvocationUpdate, Journal, Loaded, Member, Message, NamedEntity, OutcomeError, Response,
    SCHEDULES_VERSION, State, Step, StepKind, StepRef, Supervision, Update, UpdateResult, Wake,
};
use prost::Message as _;
use proto::v1;
use types::ClusterVersion;

pub(crate) fn each<A, B>(items: Vec<A>, convert: impl FnMut(A) -> B) -> Vec<B> {
    items.into_iter().map(convert).collect()
}

/// Converts a heartbeat.
pub(crate) fn member(heartbeat: v1::MemberHeartbeat, stream: u64) -> Member {
    let declared = heartbeat.member.unwrap_or_default();
    Member {
        id: declared.id,
        name: declared.name,
        address: declared.address,
        fingerprint: declared.fingerprint,
        schemas: declared.schemas,
        draining: declared.draining,
        active: declared.active,
        stream,
        methods: heartbeat.methods,
        missing: heartbeat.missing,
        handover: heartbeat.handover.map(|handover| Handover {
            generation: handover.generation,
            finishing: handover.finishing,
        }),
        has_signals: heartbeat.signals,
        ..Member::default()
    }
}

/// Converts the result of an `Application` query for the member `id`.
pub(crate) fn status(observed: EntityQueryResult, id: u64) -> v1::MemberStatus {
    let live = observed
        .members
        .iter()
        .filter(|member| member.deadline_ms > observed.clock_ms);
    let handovers = live.clone().filter_map(|member| {
        let handover = member.handover.as_ref()?;
        let is_behind = handover.generation < member.lost_generation;
        (is_behind || !handover.finishing.is_empty()).then(|| v1::Handover {
            generation: handover.generation,
            finishing: handover.finishing.clone(),
            member: member.id,
            is_behind,
        })
    });
    let serving = live.clone().filter(|member| !member.draining);
    let mut other_methods: BTreeSet<&String> = serving.flat_map(|member| &member.methods).collect();
    for method in live
        .filter(|member| member.id == id)
        .flat_map(|member| &member.methods)
    {
        other_methods.remove(method);
    }
    v1::MemberStatus {
        clock_ms: observed.clock_ms,
        handovers: handovers.collect(),
        other_methods: other_methods.into_iter().cloned().collect(),
        application: Some(application(observed)),
        ..v1::MemberStatus::default()
    }
}

pub(crate) fn response(remembered: v1::RememberedResponse) -> Response {
    Response {
        request_id: remembered.request_id,
        response: remembered.response.into(),
        step: remembered.step.map(step_ref),
        is_chosen: remembered.chosen,
    }
}

fn step_ref(link: v1::StepRef) -> StepRef {
    StepRef {
        entity: link.entity,
        invocation: link.invocation,
        number: link.number,
        is_retried: link.retried,
    }
}

fn invocation_update(update: v1::InvocationUpdate) -> InvocationUpdate {
    let actions = update.actions.into_iter();
    InvocationUpdate {
        id: update.id,
        start: update.start.map(|start| {
            let call = start.call.unwrap_or_default();
            InvocationStart {
                message: start.message,
                request: (!call.request_id.is_empty()).then(|| Response {
                    request_id: call.request_id,
                    step: call.step.map(step_ref),
                    is_chosen: start.chosen,
                    ..Response::default()
                }),
                method: call.method,
                payload: call.payload.into(),
                chain: call.chain,
                request_digest: start.request_digest,
                handler_id: start.handler_id,
                is_durable: start.durable,
                is_keyed: start.keyed,
                is_suspect: start.suspect,
            }
        }),
        next_step: update.next_step,
        steps: each(update.steps, |step| Step {
            number: step.number,
            kind: step.kind,
            target: step.target,
            method: step.method,
            digest: step.digest,
            request_id: step.request_id,
            due_ms: step.delay_ms,
            is_cancellable: step.cancelable,
            result: step.result.map(|result| result.encode_to_vec().into()),
            callee: 0,
            is_last_try: step.last_try,
            is_unstorable: false,
            concurrency: step.concurrency,
            follows: step.follows,
        }),
        awaited: update.awaited,
        response: update.response.map(Into::into),
        park: update.park,
        progress: update.progress.map(Into::into),
        blocks: update.blocks,
        actions: actions.map(|(number, asked)| (number, action(asked))).collect(),
    }
}

fn step(step: Step, clock_ms: u64) -> v1::JournalStep {
    v1::JournalStep {
        number: step.number,
        kind: step.kind,
        target: step.target,
        method: step.method,
        digest: step.digest,
        request_id: step.request_id,
        delay_ms: step.due_ms.saturating_sub(clock_ms),
        cancelable: step.is_cancellable,
        result: step
            .result
            .map(|result| v1::OwnerResponse::decode(result).unwrap_or_default()),
        last_try: step.is_last_try,
        follows: step.follows,
        concurrency: 0,
    }
}

/// A kind of step or action that `apply` rejects in every version.
const UNKNOWN_KIND: i32 = -1;

fn action(action: v1::EntityAction) -> Action {
    Action {
        is_passed_on: action.kind() == v1::EntityActionKind::ActionSignal && action.request_id.is_empty(),
        kind: action.kind,
        target: action.target,
        method: action.method,
        payload: action.payload.into(),
        delay_ms: action.delay_ms,
        timer: action.timer,
        supervision: action.supervision.map(supervision),
        request_id: action.request_id,
        handler_id: action.handler_id,
    }
}

/// Removes what controllers before [`SCHEDULES_VERSION`] would apply differently.
fn restrict_to_version_15(update: &mut Update) {
    update
        .responses
        .iter_mut()
        .for_each(|response| response.is_chosen = false);
    for action in &mut update.actions {
        action.is_passed_on = false;
        if action.kind > ActionKind::Signal as i32 {
            action.kind = UNKNOWN_KIND;
        }
    }
    let Some(invocation) = &mut update.invocation else {
        return;
    };
    invocation.actions.clear();
    if let Some(request) = invocation.start.as_mut().and_then(|start| start.request.as_mut()) {
        request.is_chosen = false;
    }
    for step in &mut invocation.steps {
        step.concurrency = 0;
        if step.kind > StepKind::DeprecatedPatch as i32 {
            step.kind = UNKNOWN_KIND;
        }
    }
}

pub(crate) fn update(update: v1::EntityUpdate, version: ClusterVersion) -> Update {
    let mut converted = Update {
        entity: update.entity,
        epoch: update.epoch,
        version: update.version,
        responses: each(update.responses, response),
        consumed: update.consumed,
        state: update.state.map(|state| State {
            schema: state.schema,
            data: state.data.into(),
        }),
        keep_active: update.keep_active,
        actions: each(update.actions, action),
        delete: update.delete,
        failure: update.failure.map(|failure| Failure {
            message: failure.message,
            error: failure.error,
            max_attempts: failure.max_attempts,
            handler_id: failure.handler_id,
            blocks: failure.blocks,
        }),
        supervision: update.supervision.map(supervision),
        invocation: update
            .invocation
            .map(|update| Box::new(invocation_update(update))),
        results: update.results,
        started: update.started,
    };
    if version < SCHEDULES_VERSION {
        restrict_to_version_15(&mut converted);
    }
    converted
}

fn supervision(policy: v1::Supervision) -> Supervision {
    Supervision {
        strategy: policy.strategy,
        max_restarts: policy.max_restarts,
        window_ms: policy.window_ms,
        min_backoff_ms: policy.min_backoff_ms,
        max_backoff_ms: policy.max_backoff_ms,
    }
}

pub(crate) fn update_result(result: UpdateResult) -> v1::UpdateResult {
    v1::UpdateResult {
        status: result.status,
        message: result.message,
        version: result.version,
        duplicates: each(result.duplicates, |first| v1::RememberedResponse {
            request_id: first.request_id,
            response: first.response.into(),
            ..Default::default()
        }),
        wakes: each(result.wakes, wake),
        escalated: result.escalated,
        invocation: result.invocation,
        steps: each(result.steps, |ended| step(ended, u64::MAX)),
        queued: result.queued,
    }
}

pub(crate) fn wake(wake: Wake) -> v1::EntityWake {
    v1::EntityWake {
        entity: wake.entity,
        delay_ms: wake.delay_ms,
    }
}

/// Converts an entity for its owner `member`, with the deaths that each message has seen once it is started.
pub(crate) fn loaded(loaded: Loaded, member: u64, clock_ms: u64, died_ms: u64) -> v1::LoadedEntity {
    let suspected = |stored: Message, journal: Option<Journal>| {
        let suspicion = stored.suspicion(member, died_ms);
        let converted = message(stored, journal, clock_ms);
        v1::EntityMessage {
            needs_start: suspicion.is_some(),
            deaths: suspicion.unwrap_or(converted.deaths),
            ..converted
        }
    };
    v1::LoadedEntity {
        epoch: loaded.epoch,
        version: loaded.version,
        state: loaded.state.map(|state| v1::EntityState {
            schema: state.schema,
            data: state.data.into(),
        }),
        stopped: loaded.stopped,
        suspended_ms: loaded.suspended_ms,
        keep_active: loaded.keep_active,
        messages: each(loaded.messages, |due| suspected(due, None)),
        wake_in_ms: loaded.wake_in_ms,
        next_page: loaded.journal.as_ref().map_or(0, |journal| journal.next_page),
        running: loaded.running.map(|running| suspected(running, loaded.journal)),
        responses: each(loaded.responses, Into::into),
    }
}

fn message(message: Message, journal: Option<Journal>, clock_ms: u64) -> v1::EntityMessage {
    let is_waiting = message.invocation.as_ref().is_some_and(|open| open.is_waiting);
    v1::EntityMessage {
        id: message.id,
        method: message.method,
        payload: message.payload.into(),
        sender: message.sender,
        timer: message.timer,
        delay_ms: if is_waiting {
            0
        } else {
            message.due_ms.saturating_sub(clock_ms)
        },
        attempts: message.attempts,
        error: message.error,
        request_id: message.request_id,
        deaths: message.deaths,
        needs_start: false,
        handler_id: message.handler_id,
        blocks: message.blocks,
        invocation: message.invocation.map(|open| v1::InvocationInfo {
            canceled: open.cancellation() != Cancellation::None,
            omitted_from: match &journal {
                Some(page) => (page.next_page != 0).then_some(page.next_page),
                None => (open.next_step != 0).then_some(0),
            },
            awaited_signals: open.awaited_signals,
            progress: open.progress.into(),
            keyed: open.is_keyed,
            continued: open.is_continued,
            handler_id: open.handler_id,
            is_call: open.is_call,
            retried: open.caller.is_some_and(|caller| caller.is_retried),
            chain: open.chain,
            next_step: open.next_step,
            optional_from: open.optional_from,
            journal: each(journal.unwrap_or_default().steps, |recorded| {
                step(recorded, clock_ms)
            }),
            waiting: is_waiting,
            age_ms: clock_ms.saturating_sub(open.opened_ms),
        }),
    }
}

/// Converts the result of an `Application` query.
pub(crate) fn application(observed: EntityQueryResult) -> v1::Application {
    v1::Application {
        generation: observed.application.generation,
        shards: each(observed.application.shards, |shard| v1::ShardOwner {
            member: shard.owner,
            epoch: shard.epoch,
        }),
        members: each(observed.members, |member| v1::ApplicationMember {
            id: member.id,
            name: member.name,
            address: member.address,
            fingerprint: member.fingerprint,
            schemas: member.schemas,
            draining: member.draining,
            expired: member.deadline_ms <= observed.clock_ms,
            active: member.active,
        }),
        options: observed.options.map(|options| v1::EntityOptions {
            shards: options.shards,
            passivate_after_ms: options.passivate_after_ms,
            memory_bytes: options.memory_bytes,
            max_attempts: options.max_attempts,
            activation_rate: options.activation_rate,
            request_retention_ms: options.request_retention_ms,
            max_backlog_bytes: options.max_backlog_bytes,
            quota_bytes: options.quota_bytes,
        }),
        entities: observed.usage.entities,
        stored_bytes: observed.usage.bytes,
        messages: observed.usage.messages,
        parked: observed.usage.parked,
        invocations: observed.usage.invocations,
        backlog_bytes: observed.usage.backlog_bytes,
        quota_bytes: observed.quota_bytes,
    }
}

/// Converts the result of a `List`, `Get` or `Journals` query.
pub(crate) fn infos(result: EntityQueryResult) -> impl Iterator<Item = v1::EntityInfo> {
    let shards = result.application.shards.len();
    let clock_ms = result.clock_ms;
    let mut journals = result.journals;
    result
        .entities
        .into_iter()
        .map(move |named| info(named, &mut journals, shards, clock_ms))
}

fn info(named: NamedEntity, journals: &mut Vec<Journal>, shards: usize, clock_ms: u64) -> v1::EntityInfo {
    let mut convert = |stored: Message| {
        let journal = journals
            .extract_if(.., |journal| journal.invocation == stored.id)
            .next();
        message(stored, journal, clock_ms)
    };
    let record = named.record;
    let state = record.state.unwrap_or_default();
    v1::EntityInfo {
        shard: types::entity::shard(&named.name, shards) as u32,
        entity: named.name,
        version: record.version,
        schema: state.schema,
        state: state.data.into(),
        state_bytes: named.state_bytes,
        parent: record.parent,
        supervision: record.supervision.map(|policy| v1::Supervision {
            strategy: policy.strategy,
            max_restarts: policy.max_restarts,
            window_ms: policy.window_ms,
            min_backoff_ms: policy.min_backoff_ms,
            max_backoff_ms: policy.max_backoff_ms,
        }),
        stopped: record.stopped,
        suspended_ms: record.resume_ms.saturating_sub(clock_ms),
        keep_active: record.keep_active,
        watchers: record.watchers,
        pending: named.pending,
        messages: each(record.messages, |pending| {
            convert(Message {
                blocks: false,
                ..pending
            })
        }),
        parked: each(record.parked, &mut convert),
        running: record.running.map(|running| {
            convert(Message {
                blocks: false,
                ..running
            })
        }),
    }
}

/// Converts the result of a `Result` query.
pub(crate) fn request_result(result: EntityQueryResult) -> v1::EntityResult {
    let outcome = result.outcome.unwrap_or_default();
    v1::EntityResult {
        state: result.request_state,
        payload: outcome.payload.into(),
        error: outcome.error.map(error),
        progress: result.progress.into(),
    }
}

fn error(error: OutcomeError) -> v1::EntityError {
    v1::EntityError {
        kind: error.kind,
        message: error.message,
        class_info: error.class_info,
    }
}

pub(crate) fn finished(finished: Finished) -> v1::FinishedInvocation {
    v1::FinishedInvocation {
        entity: finished.entity,
        id: finished.id,
        method: finished.method,
        request_id: finished.request_id,
        error: finished.error.map(error),
        canceled: finished.is_cancelled,
        steps: finished.steps,
        duration_ms: finished.duration_ms,
        ended_wall_ms: finished.ended_wall_ms,
    }
}
