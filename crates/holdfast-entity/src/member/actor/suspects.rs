//! Finds the message that kills its member.
//!
//! After a death, each message that was due is announced in a commit before its handler runs, so that another death counts
//! against it. From the second death on it runs in isolation from other such messages, so that only the guilty one counts
//! further. It is parked when deaths and failures reach `max_attempts`.

use super::handler::beside;
use super::{Actor, RETRY_DELAY};
use crate::member::Runtime;
use crate::member::batch::{Batch, Job};
use crate::{HandlerError, TypeInfo, v1};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

/// The number of deaths from which a message runs in isolation.
const ISOLATED_FROM: u32 = 2;
/// How long one holds back the others at that death and the next ones. Many innocent messages may be slow, so it starts short.
const ISOLATION_TIMES: [Duration; 3] = [
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(60),
];

/// Lets one of a member's suspects run at a time.
#[derive(Default)]
pub(in crate::member) struct Isolation {
    turn: Arc<tokio::sync::Mutex<()>>,
    holder: Mutex<Option<(Arc<str>, OwnedMutexGuard<()>)>>,
}

impl Isolation {
    /// Lets the next suspect run, if it is this entity's turn. A handler does so when it calls another, which may be waiting
    /// for its turn. The call is replayed in the next run, so the code after it is isolated then.
    pub(in crate::member) fn end(&self, entity: &str) {
        self.holder.lock().take_if(|(holder, _)| **holder == *entity);
    }
}

/// The permission to run messages.
pub(super) struct Admitted {
    /// The entity, if it runs in isolation, and for how long at most.
    isolation: Option<(Arc<str>, Duration)>,
}

impl Admitted {
    pub(super) const FREELY: Admitted = Admitted { isolation: None };

    pub(super) async fn run(self, runtime: &Runtime, work: impl Future<Output = ()>) {
        let limit = async {
            if let Some((entity, time)) = &self.isolation {
                Box::pin(sleep(*time)).await;
                runtime.isolation.end(entity);
            }
        };
        beside(work, limit).await;
        self.isolation
            .iter()
            .for_each(|(entity, _)| runtime.isolation.end(entity));
    }
}

pub(super) fn is_suspect(message: &v1::EntityMessage) -> bool {
    message.needs_start || is_isolated(message)
}

pub(super) fn is_isolated(message: &v1::EntityMessage) -> bool {
    message.deaths >= ISOLATED_FROM
}

impl Actor {
    /// Whether a message has died in the longest isolation, and has used up its attempts.
    fn is_convicted(&self, message: &v1::EntityMessage) -> bool {
        message.deaths >= ISOLATED_FROM + ISOLATION_TIMES.len() as u32
            && message.deaths + message.attempts >= self.runtime.shared.max_attempts()
    }

    /// Returns the number of failures at which a job is parked.
    pub(super) fn max_attempts_of(&self, job: &Job) -> u32 {
        match job {
            Job::Message(message) if self.is_convicted(message) => 1,
            _ => self.runtime.shared.max_attempts(),
        }
    }

    /// Reduces `messages` to those that can run together, and announces the suspects. Returns `None` if that fails.
    pub(super) async fn admit_suspects(
        &mut self,
        runtime: &Runtime,
        messages: &mut Vec<v1::EntityMessage>,
        info: &TypeInfo,
    ) -> Option<Admitted> {
        let mut admitted = Admitted::FREELY;
        if let Some(position) = messages.iter().position(is_isolated) {
            messages.truncate(position.max(1));
            self.work.is_woken = true;
        }
        if let Some(first) = messages.first().filter(|first| is_isolated(first)) {
            if self.is_convicted(first) {
                let error = format!("{} members have died while its handler ran", first.deaths);
                self.rejected = Some((
                    Job::Message(first.clone()).id().into_owned(),
                    HandlerError::Failed(error),
                ));
                return Some(admitted);
            }
            let turn = runtime.isolation.turn.clone().lock_owned().await;
            *runtime.isolation.holder.lock() = Some((self.name.clone(), turn));
            let level = ((first.deaths - ISOLATED_FROM) as usize).min(ISOLATION_TIMES.len() - 1);
            admitted.isolation = Some((self.name.clone(), ISOLATION_TIMES[level]));
        }
        let mut batch = Batch::default();
        batch.update.started = messages
            .iter()
            .filter(|message| message.needs_start)
            .map(|message| message.id)
            .collect();
        if !self.commit(batch, info).await {
            runtime.isolation.end(&self.name);
            self.work.is_woken = false;
            self.wake_after(RETRY_DELAY);
            return None;
        }
        Some(admitted)
    }
}
