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
use std::time::Duration;
use tokio::sync::SemaphorePermit;
use tokio::time::sleep;

/// The number of deaths from which a message runs in isolation.
const ISOLATED_FROM: u32 = 2;
/// How long one holds back the others. It may be waiting for one of them.
const ISOLATION_TIME: Duration = Duration::from_secs(5);

/// The permission to run messages.
pub(super) struct Admitted<'a> {
    pub isolation: Option<SemaphorePermit<'a>>,
}

pub(super) fn is_suspect(message: &v1::EntityMessage) -> bool {
    message.needs_start || is_isolated(message)
}

pub(super) fn is_isolated(message: &v1::EntityMessage) -> bool {
    message.deaths >= ISOLATED_FROM
}

/// Runs `work`, and holds the permit for as much of that as [`ISOLATION_TIME`] allows.
pub(super) async fn isolated(permit: Option<SemaphorePermit<'_>>, work: impl Future<Output = ()>) {
    let hold = async {
        if let Some(_permit) = permit {
            Box::pin(sleep(ISOLATION_TIME)).await;
        }
    };
    beside(work, hold).await;
}

impl Actor {
    /// Whether a message has died in isolation, and has used up its attempts.
    fn is_convicted(&self, message: &v1::EntityMessage) -> bool {
        message.deaths > ISOLATED_FROM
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
    pub(super) async fn admit_suspects<'a>(
        &mut self,
        runtime: &'a Runtime,
        messages: &mut Vec<v1::EntityMessage>,
        info: &TypeInfo,
    ) -> Option<Admitted<'a>> {
        let mut admitted = Admitted { isolation: None };
        if !runtime.shared.has_journals() {
            return Some(admitted);
        }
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
            admitted.isolation = runtime.isolation.acquire().await.ok();
        }
        let mut batch = Batch::default();
        batch.update.started = messages
            .iter()
            .filter(|message| message.needs_start)
            .map(|message| message.id)
            .collect();
        if !self.commit(batch, info).await {
            self.work.is_woken = false;
            self.wake_after(RETRY_DELAY);
            return None;
        }
        Some(admitted)
    }
}
