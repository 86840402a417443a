//! Performs what handlers have requested besides changing their state: messages, timers, supervision and watches.

use types::entity::ENTITY_WATCHERS;

use super::edit::{DELETED, Edit, Rejection, reject};
use crate::{Action, ActionKind, Message, TERMINATED, Update, UpdateStatus};

impl Action {
    /// The message of an [`ActionKind::Send`], without its id and its due time.
    pub(super) fn message(&self, sender: &str) -> Message {
        Message {
            method: self.method.clone(),
            payload: self.payload.clone(),
            sender: sender.to_owned(),
            timer: self.timer.clone(),
            request_id: self.request_id.clone(),
            handler_id: self.handler_id.clone(),
            ..Message::default()
        }
    }
}

impl Edit<'_, '_, '_> {
    pub(super) fn act(&mut self, update: &Update, action: &Action) -> Result<(), Rejection> {
        let name = &update.entity;
        let target = if action.target.is_empty() {
            name
        } else {
            &action.target
        };
        match action.kind() {
            ActionKind::Send => {
                let message = match update.version {
                    Some(_) => action.message(name),
                    None => Message {
                        is_chosen: update.responses.iter().any(|response| response.is_chosen),
                        ..action.message("")
                    },
                };
                if message.is_timer() {
                    self.entity(name)?.cancel_timer(&action.timer);
                }
                self.post(target, action.delay_ms, message)?;
            }
            ActionKind::CancelTimer => self.entity(name)?.cancel_timer(&action.timer),
            ActionKind::Continue => self.continue_as_new(name, action)?,
            ActionKind::Cancel => unreachable!("only the action of a step passes the validation"),
            ActionKind::Spawn => {
                self.entity(name)?.type_supervision = Some(update.supervision.unwrap_or_default());
                self.adopt(name, target, action.supervision.unwrap_or_default())?;
            }
            ActionKind::Signal => self.signal(name, action)?,
            ActionKind::Watch => self.watch(name, target)?,
            ActionKind::Unwatch => self.entity(target)?.watchers.retain(|watcher| watcher != name),
            ActionKind::Stop | ActionKind::Resume if self.entity(target)?.parent != *name => {
                return reject(
                    UpdateStatus::Invalid,
                    format!("{target} is not a child of {name}"),
                );
            }
            ActionKind::Stop => self.stop(target, "stopped by its parent")?,
            ActionKind::Resume => self.resume(target)?,
        }
        Ok(())
    }

    /// Notifies a new watcher of an entity that was deleted recently, unless something has revived it.
    pub(super) fn report_earlier_deletion(&mut self, name: &str, target: &str) -> Result<(), Rejection> {
        let watched = self.entity(target)?;
        let is_empty = watched.state.is_none()
            && watched.parent.is_empty()
            && watched.running.is_none()
            && watched.messages.is_empty();
        let position = watched.watchers.iter().position(|watcher| watcher == name);
        if let Some(position) = position.filter(|_| is_empty && self.store.has_signals)
            && self.lookup(target)?.was_deleted()?
        {
            self.entity(target)?.watchers.remove(position);
            self.notify(name, TERMINATED, target, DELETED)?;
        }
        Ok(())
    }

    fn watch(&mut self, name: &str, target: &str) -> Result<(), Rejection> {
        let watched = self.entity(target)?;
        if !watched.stopped.is_empty() {
            let reason = watched.stopped.clone();
            return self.notify(name, TERMINATED, target, &reason);
        }
        if watched.watchers.iter().all(|watcher| watcher != name) {
            watched.watchers.push(name.to_owned());
        }
        if watched.watchers.len() > ENTITY_WATCHERS {
            let text = format!("{target} can have at most {ENTITY_WATCHERS} watchers");
            return reject(UpdateStatus::Invalid, text);
        }
        Ok(())
    }
}
