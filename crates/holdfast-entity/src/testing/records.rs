//! The test kit's model of what the controllers store.

use super::clock::{Clock, Timer, TimerKey};
use crate::entity::millis;
use crate::v1::{self, EntityActionKind as Action, SupervisionStrategy as Strategy};
use crate::{EXPIRE, Effects, Error, ErrorKind, FAILED, TERMINATED, TypeInfo, limits, schedule};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

#[derive(Default)]
pub struct Records {
    pub clock: Clock,
    /// Whether handlers are rehearsed before their steps.
    pub replays: bool,
    /// The first failure of a message that `advance` has not reported.
    pub failure: Option<Error>,
    /// By entity and request ID.
    pub requests: BTreeMap<(String, String), Request>,
    entities: BTreeMap<String, Record>,
    /// By due time and ID.
    messages: BTreeMap<(u64, u64), Message>,
    last_id: u64,
}

/// A caller's request with an ID.
pub struct Request {
    /// The encoded answer to a repetition.
    pub response: Vec<u8>,
    /// `None` while it is a pending message.
    pub result: Option<Result<Vec<u8>, Error>>,
}

#[derive(Default)]
pub struct Record {
    pub state: Option<v1::EntityState>,
    /// Held while a handler runs that writes.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    is_active: bool,
    parent: Option<(String, v1::Supervision)>,
    restarts_ms: Vec<u64>,
    stopped: Option<String>,
    is_stopped_with_parent: bool,
    was_deleted: bool,
    watchers: BTreeSet<String>,
    signals: Vec<Signal>,
}

struct Signal {
    request_id: String,
    /// Whether its sender has named no request.
    is_passed_on: bool,
    name: String,
    payload: Vec<u8>,
}

impl Record {
    /// Fails if no handler may run. Otherwise, returns whether the entity is active.
    pub fn check(&self, entity: &str, info: &TypeInfo) -> Result<bool, Error> {
        if let Some(reason) = &self.stopped {
            return Err(Error::new(
                ErrorKind::Stopped,
                format!("{entity} is stopped: {reason}"),
            ));
        }
        if self
            .state
            .as_ref()
            .is_some_and(|state| state.schema > info.schema)
        {
            let message = format!("the state of {entity} is newer than schema {}", info.schema);
            return Err(Error::new(ErrorKind::Schema, message));
        }
        Ok(self.is_active)
    }
}

#[derive(Default)]
pub struct Message {
    pub entity: String,
    pub method: String,
    pub payload: Vec<u8>,
    pub sender: String,
    pub timer: String,
    pub request_id: String,
}

impl Message {
    pub fn system(entity: &str, method: &str, sender: &str, reason: &str) -> Message {
        Message {
            entity: entity.to_owned(),
            method: method.to_owned(),
            payload: reason.into(),
            sender: sender.to_owned(),
            ..Message::default()
        }
    }
}

pub enum Event {
    /// A sleep or a wait has ended.
    Timer,
    /// With its entity's turn.
    Message(Message, OwnedMutexGuard<()>),
}

impl Records {
    pub fn entry(&mut self, entity: &str) -> &mut Record {
        self.entities.entry(entity.to_owned()).or_default()
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn send(&mut self, mut message: Message, delay_ms: u64) {
        self.cancel_timer(&message.entity, &message.timer);
        let key = (self.clock.now_ms.saturating_add(delay_ms), self.next_id());
        if message.request_id.is_empty() {
            message.request_id = format!("test-{}", key.1);
        }
        self.messages.insert(key, message);
    }

    /// Adds a sleep or a wait, which an earlier signal ends immediately.
    pub fn schedule(&mut self, timer: Timer, delay_ms: u64) -> TimerKey {
        let key = (self.clock.now_ms.saturating_add(delay_ms), self.next_id());
        let entity = self.clock.tasks.get(&timer.task).map(|task| task.entity.clone());
        self.clock.touch(timer.task, |task| task.waiting += 1);
        self.clock.timers.insert(key, timer);
        self.deliver_signals(&entity.unwrap_or_default());
        key
    }

    /// Stores a signal for the request with an ID, or else for the entity's current or next one.
    pub fn signal(&mut self, call: v1::EntityCall) -> Result<(), Error> {
        let wanted = &call.signaled_request_id;
        let running = self.clock.task_of(&call.entity).map(|(_, task)| &task.request_id);
        let pending = self
            .messages
            .values()
            .filter(|message| message.entity == call.entity && message.timer.is_empty());
        let mut requests = running
            .into_iter()
            .chain(pending.map(|message| &message.request_id));
        let request_id = requests.find(|id| wanted.is_empty() || *id == wanted).cloned();
        let unknown = || {
            Error::new(
                ErrorKind::Invalid,
                format!("{} has no such request that is pending or running", call.entity),
            )
        };
        let request_id = request_id.ok_or_else(unknown)?;
        self.entry(&call.entity).signals.push(Signal {
            is_passed_on: wanted.is_empty(),
            request_id,
            name: call.method,
            payload: call.payload,
        });
        self.deliver_signals(&call.entity);
        Ok(())
    }

    /// Removes a task that has ended. Its signals pass to a message that the entity has sent itself, as in a cluster.
    pub fn end_task(&mut self, id: u64) {
        let Some(task) = self.clock.tasks.remove(&id) else {
            return;
        };
        let is_continuation = |message: &&Message| {
            message.entity == task.entity && message.sender == task.entity && message.timer.is_empty()
        };
        let (Some(next), Some(record)) = (
            self.messages.values().find(is_continuation),
            self.entities.get_mut(&task.entity),
        ) else {
            return;
        };
        for signal in &mut record.signals {
            if signal.is_passed_on && signal.request_id == task.request_id {
                signal.request_id.clone_from(&next.request_id);
            }
        }
    }

    fn deliver_signals(&mut self, entity: &str) {
        let Some((id, task)) = self.clock.task_of(entity) else {
            return;
        };
        let signals = &mut self.entities.entry(entity.to_owned()).or_default().signals;
        let found = self
            .clock
            .timers
            .iter()
            .filter(|(_, timer)| timer.task == id)
            .find_map(|(key, timer)| {
                let is_awaited = |signal: &Signal| {
                    signal.request_id == task.request_id && timer.signal.as_ref() == Some(&signal.name)
                };
                Some((*key, signals.iter().position(is_awaited)?))
            });
        if let Some((key, position)) = found {
            self.clock.end_timer(key, Ok(signals.remove(position).payload));
        }
    }

    /// Removes a caller's pending message. Returns whether there was one, or an earlier cancellation has ended it.
    pub fn cancel(&mut self, entity: &str, request_id: &str) -> bool {
        let request = self.requests.get_mut(&(entity.to_owned(), request_id.to_owned()));
        let Some(request) = request else {
            return false;
        };
        if let Some(result) = &request.result {
            return result.as_ref().is_err_and(Error::is_cancelled);
        }
        request.result = Some(Err(Error::new(ErrorKind::Rejected, limits::CANCELLED)));
        self.messages
            .retain(|_, message| message.entity != entity || message.request_id != request_id);
        true
    }

    /// Sends what handlers have queued since they began to sleep or wait.
    pub fn send_outboxes(&mut self) -> &mut Records {
        let Clock { tasks, timers, .. } = &mut self.clock;
        let mut messages = Vec::new();
        for timer in timers.values() {
            if let Some(task) = tasks.get_mut(&timer.task) {
                messages.extend(
                    task.outbox
                        .drain(..)
                        .map(|post| (task.entity.clone(), post.action)),
                );
            }
        }
        for (sender, action) in messages {
            self.apply(&sender, action);
        }
        self
    }

    /// Takes the first message that can be delivered now, with its entity's turn.
    pub fn take_due_message(&mut self) -> Option<(Message, OwnedMutexGuard<()>)> {
        let (key, turn) = self.first_deliverable(self.clock.now_ms)?;
        Some((self.messages.remove(&key)?, turn))
    }

    fn first_deliverable(&mut self, end_ms: u64) -> Option<((u64, u64), OwnedMutexGuard<()>)> {
        let mut due = self.messages.range(..=(end_ms, u64::MAX));
        due.find_map(|(key, message)| {
            let record = self.entities.entry(message.entity.clone()).or_default();
            let turn = record
                .turn
                .clone()
                .try_lock_owned()
                .ok()
                .filter(|_| record.stopped.is_none())?;
            Some((*key, turn))
        })
    }

    /// Moves the clock to the first thing that is due by `end_ms`, or that a sleep lets pass. If there is none, moves it to `end_ms`.
    pub fn next_event(&mut self, end_ms: u64) -> Option<Event> {
        let message = self.first_deliverable(end_ms);
        let clock = &mut self.clock;
        let timer = clock
            .timers
            .keys()
            .next()
            .filter(|(due_ms, _)| *due_ms <= end_ms.max(clock.now_ms) || clock.has_sleeper());
        if timer.is_some_and(|timer| message.as_ref().is_none_or(|(key, _)| timer < key)) {
            clock.fire_first();
            return Some(Event::Timer);
        }
        clock.now_ms = clock
            .now_ms
            .max(message.as_ref().map_or(end_ms, |((due_ms, _), _)| *due_ms));
        let (key, turn) = message?;
        Some(Event::Message(self.messages.remove(&key)?, turn))
    }

    pub fn commit(&mut self, entity: &str, info: &TypeInfo, effects: Effects) -> Result<(), Error> {
        self.check_actions(entity, &effects.actions)
            .map_err(|rule| Error::new(ErrorKind::Invalid, rule))?;
        let record = self.entry(entity);
        record.is_active = true;
        record.was_deleted = false;
        if let Some(data) = effects.state {
            let schema = info.schema;
            record.state = Some(v1::EntityState { schema, data });
        }
        let watches = effects
            .actions
            .iter()
            .filter(|action| action.kind() == Action::ActionWatch);
        let watched: Vec<String> = watches.map(|action| action.target.clone()).collect();
        for action in effects.actions {
            self.apply(entity, action);
        }
        for target in watched {
            let has_messages = self.messages.values().any(|message| message.entity == target);
            let record = self.entry(&target);
            if record.was_deleted && record.parent.is_none() && !has_messages {
                self.terminate(&target, "deleted");
            }
        }
        if effects.delete {
            self.delete(entity);
        } else if let Some(idle) = info.expire_after {
            let mut expiry = Message::system(entity, EXPIRE, "", "");
            EXPIRE.clone_into(&mut expiry.timer);
            self.send(expiry, millis(idle));
        }
        Ok(())
    }

    fn check_actions(&mut self, entity: &str, actions: &[v1::EntityAction]) -> Result<(), String> {
        let mut spawned = BTreeSet::new();
        for action in actions {
            let target = if action.target.is_empty() {
                entity
            } else {
                &action.target
            };
            limits::split(target)?;
            let parent = self.entry(target).parent.as_ref();
            let is_child = spawned.contains(target) || parent.is_some_and(|(parent, _)| parent == entity);
            match action.kind() {
                Action::ActionSend if schedule::is_own(action) => {}
                Action::ActionSend => limits::check_identifier("a method", &action.method)?,
                Action::ActionCancelTimer | Action::ActionContinue => {}
                _ if target == entity => return Err("an entity cannot supervise or watch itself".to_owned()),
                Action::ActionStop | Action::ActionResume if !is_child => {
                    return Err(format!("{target} is not a child of {entity}"));
                }
                Action::ActionSpawn => drop(spawned.insert(target)),
                _ => {}
            }
        }
        Ok(())
    }

    pub fn apply(&mut self, entity: &str, action: v1::EntityAction) {
        let target = if action.target.is_empty() {
            entity
        } else {
            &action.target
        };
        let record = self.entry(target);
        match action.kind() {
            Action::ActionSend => {
                let message = Message {
                    entity: target.to_owned(),
                    method: action.method,
                    payload: action.payload,
                    sender: entity.to_owned(),
                    timer: action.timer,
                    request_id: action.request_id,
                };
                self.send(message, action.delay_ms);
            }
            Action::ActionCancelTimer => self.cancel_timer(entity, &action.timer),
            Action::ActionSpawn => {
                record.parent = Some((entity.to_owned(), action.supervision.unwrap_or_default()))
            }
            Action::ActionWatch => {
                record.watchers.insert(entity.to_owned());
                if let Some(reason) = record.stopped.clone() {
                    self.terminate(target, &reason);
                }
            }
            Action::ActionUnwatch => drop(record.watchers.remove(entity)),
            Action::ActionStop => self.stop(target, "stopped by its parent"),
            Action::ActionResume => self.resume(target),
            // Steps perform the first two, and the handler's own task continues.
            Action::ActionSignal | Action::ActionCancel | Action::ActionContinue => {}
        }
    }

    pub fn delete(&mut self, entity: &str) {
        self.terminate(entity, "deleted");
        self.messages
            .retain(|_, message| message.entity != entity || message.timer.is_empty());
        let record = self.entry(entity);
        *record = Record {
            turn: record.turn.clone(),
            signals: std::mem::take(&mut record.signals),
            was_deleted: true,
            ..Record::default()
        };
    }

    /// Notifies the entity's supervisors and applies the first policy that does not escalate.
    pub fn fail(&mut self, entity: &str, reason: &str, types: &[TypeInfo]) {
        let mut path = vec![entity.to_owned()];
        let mut current = entity.to_owned();
        let policy = loop {
            let Some((parent, policy)) = self.entry(&current).parent.clone() else {
                let info = types
                    .iter()
                    .find(|info| current.split('/').next() == Some(&info.name));
                break info.map(|info| info.supervision).unwrap_or_default();
            };
            self.send(Message::system(&parent, FAILED, &current, reason), 0);
            if policy.strategy() != Strategy::StrategyEscalate || path.len() >= limits::ENTITY_DEPTH {
                break policy;
            }
            path.push(parent.clone());
            current = parent;
        };
        let now_ms = self.clock.now_ms;
        let restarts = &mut self.entry(&current).restarts_ms;
        restarts.retain(|at_ms| now_ms - at_ms < policy.window_ms);
        let may_restart = restarts.len() < policy.max_restarts as usize;
        restarts.push(now_ms);
        for entity in &path {
            match policy.strategy() {
                Strategy::StrategyResume => {}
                Strategy::StrategyRestart if may_restart => self.entry(entity).is_active = false,
                Strategy::StrategyEscalate => self.entry(entity).is_active = false,
                Strategy::StrategyRestart | Strategy::StrategyStop => self.stop(entity, reason),
            }
        }
    }

    fn stop(&mut self, entity: &str, reason: &str) {
        let record = self.entry(entity);
        record.stopped = Some(reason.to_owned());
        record.is_active = false;
        self.terminate(entity, reason);
        for child in self.children(entity, |child| child.stopped.is_none()) {
            self.entry(&child).is_stopped_with_parent = true;
            self.stop(&child, &format!("its parent {entity} is stopped"));
        }
    }

    fn resume(&mut self, entity: &str) {
        let record = self.entry(entity);
        record.stopped = None;
        record.is_stopped_with_parent = false;
        record.restarts_ms.clear();
        for child in self.children(entity, |child| child.is_stopped_with_parent) {
            self.resume(&child);
        }
    }

    fn children(&self, entity: &str, is_wanted: impl Fn(&Record) -> bool) -> Vec<String> {
        let is_child = |record: &Record| record.parent.as_ref().is_some_and(|(parent, _)| parent == entity);
        let children = self
            .entities
            .iter()
            .filter(|(_, record)| is_child(record) && is_wanted(record));
        children.map(|(name, _)| name.clone()).collect()
    }

    fn terminate(&mut self, entity: &str, reason: &str) {
        for watcher in std::mem::take(&mut self.entry(entity).watchers) {
            self.send(Message::system(&watcher, TERMINATED, entity, reason), 0);
        }
    }

    fn cancel_timer(&mut self, entity: &str, timer: &str) {
        if !timer.is_empty() {
            self.messages
                .retain(|_, message| message.entity != entity || message.timer != timer);
        }
    }
}
