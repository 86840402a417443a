//! The check that new code can continue the open invocations, which a process makes before it joins its application.

use crate::rehearsal::rehearse;
use crate::{ACTIVATE, Error, ErrorKind, Handlers, Invocation, v1};
use futures::{StreamExt, TryStreamExt};
use holdfast_client::{Client, ServiceName};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Number of journals with the same sequence of steps that are replayed. Further ones are unlikely to show anything new.
const JOURNALS_PER_SHAPE: u32 = 1000;
const CONCURRENT_REPLAYS: usize = 32;
/// The time that a handler may take to reach the end of its journal.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Replays an application's open journals with this code, without performing anything. [`App::run`](crate::App::run) does so
/// before it opens its port.
///
/// It checks only in an instance of a version that an update is trying, and a mismatch fails that update. `HOLDFAST_CHECK_REPLAY=1`
/// checks in any process, and `0` in none. While the controllers do not respond, it waits.
///
/// # Errors
///
/// `Failed` if a member with this code would park an invocation.
pub async fn check_replay(
    client: &Client,
    service: &ServiceName,
    handlers: &dyn Handlers,
) -> Result<(), Error> {
    let variable = |name| std::env::var(name).unwrap_or_default();
    let version = match (
        variable("HOLDFAST_CHECK_REPLAY").as_str(),
        variable("HOLDFAST_VERSION").parse(),
    ) {
        ("1", _) => 0,
        ("", Ok(version)) => version,
        ("" | "0", _) => return Ok(()),
        (other, _) => {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("HOLDFAST_CHECK_REPLAY must be 0 or 1, got {other:?}"),
            ));
        }
    };
    let mut check = Check {
        client,
        request: v1::CheckReplayRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            version,
            ..Default::default()
        },
        shapes: BTreeMap::new(),
    };
    let mismatch = check.first_mismatch(handlers).await?;
    if version != 0 && !check.shapes.is_empty() {
        check.request.verdict = Some(mismatch.clone().unwrap_or_default());
        check.send().await?;
    }
    mismatch.map_or(Ok(()), |mismatch| Err(Error::new(ErrorKind::Failed, mismatch)))
}

struct Check<'a> {
    client: &'a Client,
    request: v1::CheckReplayRequest,
    /// The number of journals seen, by the hash of their shape.
    shapes: BTreeMap<[u8; 32], u32>,
}

impl Check<'_> {
    async fn send(&self) -> Result<v1::CheckReplayResponse, Error> {
        loop {
            match self
                .client
                .check_replay(self.request.clone())
                .await
                .map_err(Error::from)
            {
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    tracing::warn!(%error, "cannot read the open journals; retrying");
                    sleep(RETRY_DELAY).await;
                }
                response => return response,
            }
        }
    }

    async fn first_mismatch(&mut self, handlers: &dyn Handlers) -> Result<Option<String>, Error> {
        let mut incomplete: Option<v1::EntityInfo> = None;
        loop {
            let mut page = self.send().await?;
            if self.request.first_step != 0
                && page
                    .entities
                    .first()
                    .is_some_and(|first| first.entity == self.request.first)
                && !prepend(incomplete.take(), &mut page.entities[0])
            {
                // The page continues a journal that has been replaced since.
                self.request.first_step = 0;
                continue;
            }
            incomplete = page.entities.pop_if(|_| page.next_step != 0);
            page.entities.retain(|entity| {
                let seen = self.shapes.entry(shape(entity)).or_default();
                *seen += 1;
                *seen <= JOURNALS_PER_SHAPE
            });
            let replays = futures::stream::iter(page.entities).map(Ok);
            if let Err(mismatch) = replays
                .try_for_each_concurrent(CONCURRENT_REPLAYS, |entity| replay(handlers, entity))
                .await
            {
                return Ok(Some(mismatch));
            }
            if page.next.is_empty() {
                return Ok(None);
            }
            self.request.first = page.next;
            self.request.first_step = page.next_step;
        }
    }
}

/// Completes a journal with the steps of its earlier pages. Returns false if those belong to another invocation.
fn prepend(earlier: Option<v1::EntityInfo>, rest: &mut v1::EntityInfo) -> bool {
    let both = earlier
        .and_then(|earlier| earlier.running)
        .zip(rest.running.as_mut());
    let Some((first, rest)) = both.filter(|(first, rest)| first.id == rest.id) else {
        return false;
    };
    let journal = &mut rest.invocation.get_or_insert_default().journal;
    journal.splice(..0, first.invocation.unwrap_or_default().journal);
    true
}

fn type_of(entity: &str) -> &str {
    entity.split('/').next().unwrap_or_default()
}

/// Hashes the handler, and what its steps are and whether they have failed.
fn shape(entity: &v1::EntityInfo) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    if let Some(running) = &entity.running {
        hasher.update(format!("{} {}", type_of(&entity.entity), running.method).as_bytes());
        for step in running.invocation.iter().flat_map(|open| &open.journal) {
            let has_failed = step.result.as_ref().map(|result| result.error.is_some());
            hasher.update(
                format!(
                    "\n{} {} {} {has_failed:?}",
                    step.kind,
                    type_of(&step.target),
                    step.method
                )
                .as_bytes(),
            );
        }
    }
    hasher.finalize().into()
}

async fn replay(handlers: &dyn Handlers, entity: v1::EntityInfo) -> Result<(), String> {
    let running = entity.running.unwrap_or_default();
    let recorded = running.invocation.unwrap_or_default();
    let invocation = Invocation {
        entity: entity.entity,
        state: (entity.state_bytes != 0).then_some(v1::EntityState {
            schema: entity.schema,
            data: entity.state,
        }),
        method: running.method,
        payload: running.payload,
        sender: running.sender,
        timer: running.timer,
        request_id: recorded.handler_id.clone(),
        chain: recorded.chain.clone(),
        traceparent: String::new(),
        tracestate: String::new(),
        deadline: Instant::now() + HANDLER_TIMEOUT,
        is_read_only: false,
        router: None,
    };
    let what = format!(
        "the code cannot replay invocation {} of {}",
        running.id, invocation.entity
    );
    let kind = type_of(&invocation.entity);
    let info = handlers.types().into_iter().find(|info| info.name == kind);
    let info = info.ok_or_else(|| format!("{what}: it has no type {kind}"))?;
    if info.has_activate && invocation.method != ACTIVATE {
        // As in a member, only for what it sets up in the process.
        let activation = Invocation {
            method: ACTIVATE.to_owned(),
            payload: Vec::new(),
            is_read_only: true,
            ..invocation.clone()
        };
        let _ = rehearse(handlers, activation, &v1::InvocationInfo::default()).await;
    }
    rehearse(handlers, invocation, &recorded)
        .await
        .map_err(|mismatch| format!("{what}: {mismatch}"))
}
