//! The test kit's model of what the controllers store.

use crate::entity::millis;
use crate::v1::{self, EntityActionKind as Action, SupervisionStrategy as Strategy};
use crate::{EXPIRE, Effects, Error, ErrorKind, FAILED, TERMINATED, TypeInfo, limits};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub struct Records {
    pub now_ms: u64,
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
    /// Held while a handler runs.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    is_active: bool,
    parent: Option<(String, v1::Supervision)>,
    restarts_ms: Vec<u64>,
    stopped: Option<String>,
    watchers: BTreeSet<String>,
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

impl Records {
    pub fn entry(&mut self, entity: &str) -> &mut Record {
        self.entities.entry(entity.to_owned()).or_default()
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn send(&mut self, message: Message, delay_ms: u64) {
        self.cancel_timer(&message.entity, &message.timer);
        let key = (self.now_ms.saturating_add(delay_ms), self.next_id());
        self.messages.insert(key, message);
    }

    /// Removes a caller's pending message. Returns whether there was one.
    pub fn cancel(&mut self, entity: &str, request_id: &str) -> bool {
        let request = self.requests.get_mut(&(entity.to_owned(), request_id.to_owned()));
        let Some(request) = request.filter(|request| request.result.is_none()) else {
            return false;
        };
        request.result = Some(Err(Error::new(ErrorKind::Rejected, limits::CANCELLED)));
        self.messages
            .retain(|_, message| message.entity != entity || message.request_id != request_id);
        true
    }

    /// Removes the first message that is due by `end_ms`, and moves the clock to it, or else to `end_ms`.
    pub fn next_message(&mut self, end_ms: u64) -> Option<Message> {
        let is_stopped = |entity| {
            self.entities
                .get(entity)
                .is_some_and(|record| record.stopped.is_some())
        };
        let mut due = self.messages.range(..=(end_ms, u64::MAX));
        let key = due
            .find(|(_, message)| !is_stopped(&message.entity))
            .map(|(key, _)| *key);
        self.now_ms = self.now_ms.max(key.map_or(end_ms, |(due_ms, _)| due_ms));
        self.messages.remove(&key?)
    }

    pub fn commit(&mut self, entity: &str, info: &TypeInfo, effects: Effects) -> Result<(), Error> {
        self.check_actions(entity, &effects.actions)
            .map_err(|rule| Error::new(ErrorKind::Invalid, rule))?;
        let record = self.entry(entity);
        record.is_active = true;
        if let Some(data) = effects.state {
            let schema = info.schema;
            record.state = Some(v1::EntityState { schema, data });
        }
        for action in effects.actions {
            self.apply(entity, action);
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
                Action::ActionSend => limits::check_identifier("a method", &action.method)?,
                Action::ActionCancelTimer => {}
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

    fn apply(&mut self, entity: &str, action: v1::EntityAction) {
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
                    ..Message::default()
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
            Action::ActionResume => (record.stopped, record.restarts_ms) = (None, Vec::new()),
        }
    }

    pub fn delete(&mut self, entity: &str) {
        self.terminate(entity, "deleted");
        self.messages
            .retain(|_, message| message.entity != entity || message.timer.is_empty());
        let record = self.entry(entity);
        *record = Record {
            turn: record.turn.clone(),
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
        let now_ms = self.now_ms;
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
