//! Keeps an entity's handlers apart when its shard moves between live members, and finds the member that has a handler.
//!
//! The epoch already makes the old owner's commits fail, but its handler may still be running. Each heartbeat therefore
//! says which generation the member has applied, and which lost entities it is finishing. A new owner holds back an entity
//! until each member that has lost shards has caught up and does not list it. A member without a lease is not waited for.
//!
//! ```text
//! new owner:  gets the shard --announce-->  old owner: heartbeat, stops, heartbeat (generation, finishing)
//!             waits for that status, and then only for the entities in `finishing`
//! ```

use super::Runtime;
use super::membership::View;
use crate::limits::{ENTITY_FINISHING, name_hash};
use crate::v1;
use futures::future::join_all;
use holdfast_api::Backoff;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The delays between the extra heartbeats of a member that waits for a handover, or that others wait for.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(250));
/// How long a member does without shards because it was asked for a handler that it lacks.
const MISSING_TIME: Duration = Duration::from_secs(60);
/// How long a member that lacks a patch waits for one that has it, before it parks the invocations that need it.
const PATCH_TIME: Duration = Duration::from_secs(30);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);

impl View {
    /// The other members that may not know that a shard has moved in `epoch`.
    fn behind(&self, id: u64, epoch: u64) -> impl Iterator<Item = u64> {
        let is_behind =
            move |other: &&v1::Handover| other.member != id && other.is_behind && other.generation < epoch;
        self.handovers.iter().filter(is_behind).map(|other| other.member)
    }

    /// Whether another member may still be running an entity that the member `id` owns in `epoch`.
    fn holds_back(&self, id: u64, entity: &str, epoch: u64) -> bool {
        let is_finishing =
            |other: &v1::Handover| other.member != id && other.finishing.contains(&name_hash(entity));
        epoch > self.application.generation
            || self.behind(id, epoch).next().is_some()
            || self.handovers.iter().any(is_finishing)
    }

    /// Whether other members may be waiting for the member `id`.
    pub(super) fn is_awaited(&self, id: u64) -> bool {
        self.handovers.iter().any(|handover| handover.member == id)
    }

    /// Whether a serving member other than `id` has a type, or a handler that is named `TYPE.METHOD`.
    fn has_elsewhere(&self, id: u64, name: &String) -> bool {
        let has_type = |other: &v1::ApplicationMember| {
            other.id != id && !other.draining && !other.expired && other.schemas.contains_key(name)
        };
        self.other_methods.contains(name) || self.application.members.iter().any(has_type)
    }
}

impl Runtime {
    /// Returns what a heartbeat says about the shards that the member has lost.
    pub(super) fn handover(&self) -> v1::Handover {
        // The table is never older than the view.
        let mut generation = self
            .shared
            .membership
            .view()
            .map_or(0, |view| view.application.generation);
        let mut finishing: Vec<u64> = self.shared.table.lock().lost_and_busy().map(name_hash).collect();
        if finishing.len() > ENTITY_FINISHING {
            generation = 0;
            finishing.clear();
        }
        v1::Handover {
            generation,
            finishing,
            ..Default::default()
        }
    }

    /// Waits until no other member runs the entity. Returns false if this member loses the entity first.
    pub(super) async fn await_handover(&self, entity: &str, epoch: u64) -> bool {
        let shared = &self.shared;
        let is_free = |view: &View| !view.holds_back(shared.id, entity, epoch);
        let mut backoff = BACKOFF;
        while !shared.membership.view().is_some_and(|view| is_free(&view)) {
            if shared.table.lock().cache.epoch(entity).is_none() {
                return false;
            }
            shared.membership.request_heartbeat();
            let _ = timeout(backoff.next_delay_with(0), shared.membership.wait_for(is_free)).await;
        }
        true
    }

    /// Returns whether another member has the handler that this one lacks, and then asks the controllers to move the shards.
    /// That happens in a rolling update that adds or removes it.
    pub(super) fn defers_to_other_code(&self, entity: &str, method: &str) -> bool {
        let kind = entity.split_once('/').unwrap_or_default().0;
        let name = if self.types.contains_key(kind) {
            format!("{kind}.{method}")
        } else {
            kind.to_owned()
        };
        let membership = &self.shared.membership;
        let is_elsewhere = membership
            .view()
            .is_some_and(|view| view.has_elsewhere(self.shared.id, &name));
        if is_elsewhere && self.missing.lock().insert(name, Instant::now()).is_none() {
            membership.request_heartbeat();
        }
        is_elsewhere
    }

    /// Returns whether to leave a journal with an unknown patch to newer code, and asks the controllers to move the shards.
    pub(super) fn defers_patch(&self, patch: &str) -> bool {
        let mut missing = self.missing.lock();
        let found_at = missing.entry(format!("${patch}")).or_insert_with(|| {
            self.shared.membership.request_heartbeat();
            Instant::now()
        });
        found_at.elapsed() < PATCH_TIME
    }

    /// Returns the types and handlers that were asked for recently, and that another member still has.
    pub(super) fn still_missing(&self) -> Vec<String> {
        let view = self.shared.membership.view();
        let mut missing = self.missing.lock();
        missing.retain(|name, asked_at| {
            asked_at.elapsed() < MISSING_TIME
                && view
                    .as_ref()
                    .is_some_and(|view| name.starts_with('$') || view.has_elsewhere(self.shared.id, name))
        });
        missing.keys().cloned().collect()
    }
}

/// Tells the members whose shards this one has got, which would otherwise learn it only with their next heartbeat.
pub(super) async fn announce(runtime: Arc<Runtime>) {
    let shared = &runtime.shared;
    let behind = |view: &View| {
        let own = view
            .application
            .shards
            .iter()
            .filter(|shard| shard.member == shared.id);
        view.behind(shared.id, own.map(|shard| shard.epoch).max().unwrap_or(0))
            .collect::<Vec<_>>()
    };
    while let Some(view) = shared.membership.wait_for(|view| !behind(view).is_empty()).await {
        let generation = view.application.generation;
        let announce = |member| timeout(ANNOUNCE_TIMEOUT, shared.router.announce(member, generation));
        join_all(behind(&view).into_iter().map(announce)).await;
        shared.membership.request_heartbeat();
        sleep(ANNOUNCE_INTERVAL).await;
    }
}
