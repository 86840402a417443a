//! Activates entities without a call, and passivates idle ones.
//!
//! A commit's hints make messages and short timers prompt. They can be lost or dropped at any time, because a scan of the
//! due index finds everything again. Scans activate entities at `activation_rate`, so a backlog cannot crowd out calls.

use super::Runtime;
use crate::limits::ENTITY_SCAN_HORIZON_MS;
use crate::{Error, SINGLETON_ID, v1};
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, timeout_at};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The number of scans after which one starts from the beginning, to find records that a restore has added.
const FULL_SCAN_PERIOD: u64 = 30;
/// A page of a scan has at most this fraction of the activations of a second.
const PAGES_PER_SECOND: u32 = 10;
/// The number of busy entities above which a scan waits.
const MAX_BUSY_ENTITIES: usize = 8192;
/// Maximum number of scheduled wakes.
const MAX_SCHEDULED: usize = 1 << 18;
/// Maximum number of hints that wait to be sent to other members, and of those in flight.
const MAX_HINTS: usize = 1024;
const HINT_TIMEOUT: Duration = Duration::from_secs(1);

/// The earliest wake of each entity.
#[derive(Default)]
struct Schedule {
    by_name: BTreeMap<Arc<str>, Instant>,
    by_time: BTreeSet<(Instant, Arc<str>)>,
}

impl Schedule {
    /// Returns whether the wake is the first of all.
    fn add(&mut self, name: Arc<str>, at: Instant) -> bool {
        match self.by_name.get(&name).copied() {
            Some(earlier) if earlier <= at => return false,
            Some(later) => drop(self.by_time.remove(&(later, name.clone()))),
            None if self.by_name.len() >= MAX_SCHEDULED => return false,
            None => {}
        }
        self.by_name.insert(name.clone(), at);
        self.by_time.insert((at, name));
        self.by_time.first().is_some_and(|(first, _)| *first == at)
    }

    /// Removes an entity that is due, or else returns when the first is.
    fn pop(&mut self, now: Instant) -> Result<Arc<str>, Option<Instant>> {
        let (at, name) = self.by_time.first().cloned().ok_or(None)?;
        if at > now {
            return Err(Some(at));
        }
        self.by_time.pop_first();
        self.by_name.remove(&name);
        Ok(name)
    }
}

pub(super) struct Wakes {
    schedule: Mutex<Schedule>,
    first_changed: Notify,
    hints: mpsc::Sender<v1::EntityWake>,
    unsent_hints: tokio::sync::Mutex<mpsc::Receiver<v1::EntityWake>>,
}

impl Default for Wakes {
    fn default() -> Wakes {
        let (hints, unsent_hints) = mpsc::channel(MAX_HINTS);
        Wakes {
            schedule: Mutex::default(),
            first_changed: Notify::new(),
            hints,
            unsent_hints: unsent_hints.into(),
        }
    }
}

impl Runtime {
    /// Makes one of this member's entities check its mailbox after `delay`.
    pub(super) fn wake_after(&self, name: Arc<str>, delay: Duration) {
        if let Some(at) = Instant::now().checked_add(delay)
            && self.wakes.schedule.lock().add(name, at)
        {
            self.wakes.first_changed.notify_one();
        }
    }

    /// Follows the hints of a commit.
    pub(super) fn wake_all(self: &Arc<Self>, result: &v1::UpdateResult) {
        result
            .wakes
            .iter()
            .for_each(|wake| self.wake_soon(&wake.entity, wake.delay_ms));
    }

    /// Makes any entity check its mailbox after `delay_ms`, unless a scan will find it in time.
    pub(super) fn wake_soon(self: &Arc<Self>, name: &str, delay_ms: u64) {
        if delay_ms > ENTITY_SCAN_HORIZON_MS {
            return;
        }
        let is_local = self.shared.table.lock().cache.epoch(name).is_some();
        if !is_local {
            let entity = name.to_owned();
            let _ = self.wakes.hints.try_send(v1::EntityWake { entity, delay_ms });
        } else if delay_ms == 0 {
            let _ = self.dispatch(name.into(), None);
        } else {
            self.wake_after(name.into(), Duration::from_millis(delay_ms));
        }
    }
}

pub(super) async fn run(runtime: Arc<Runtime>) {
    runtime.shared.membership.wait_for(|_| true).await;
    futures::join!(
        fire(&runtime),
        send_hints(&runtime),
        scan_due(&runtime),
        scan_kept_active(&runtime),
        maintain(&runtime)
    );
}

async fn fire(runtime: &Arc<Runtime>) {
    loop {
        let next = runtime.wakes.schedule.lock().pop(Instant::now());
        match next {
            Ok(name) => drop(runtime.dispatch(name, None)),
            Err(Some(at)) => drop(timeout_at(at, runtime.wakes.first_changed.notified()).await),
            Err(None) => runtime.wakes.first_changed.notified().await,
        }
        consume_budget().await;
    }
}

async fn send_hints(runtime: &Runtime) {
    let mut hints = runtime.wakes.unsent_hints.lock().await;
    let send = |hint: v1::EntityWake| async move {
        let call = v1::EntityCall {
            entity: hint.entity,
            kind: v1::EntityCallKind::CallWake.into(),
            delay_ms: hint.delay_ms,
            ..Default::default()
        };
        let _ = runtime
            .shared
            .router
            .call(call, Instant::now() + HINT_TIMEOUT)
            .await;
    };
    futures::stream::poll_fn(|context| hints.poll_recv(context))
        .for_each_concurrent(MAX_HINTS, send)
        .await;
}

fn generation(runtime: &Runtime) -> u64 {
    runtime
        .shared
        .membership
        .view()
        .map_or(0, |view| view.application.generation)
}

async fn scan_due(runtime: &Arc<Runtime>) {
    let mut from = Vec::new();
    for round in 0.. {
        let started = Instant::now();
        let known = generation(runtime);
        if round % FULL_SCAN_PERIOD == 0 {
            from.clear();
        }
        match scan(runtime, false, from.clone()).await {
            Ok(low_water) => from = low_water,
            Err(error) => tracing::debug!(%error, "failed to scan for due messages"),
        }
        // New shards may have a backlog.
        let moved = runtime
            .shared
            .membership
            .wait_for(|view| view.application.generation != known);
        let _ = timeout_at(started + SCAN_INTERVAL, moved).await;
    }
}

async fn scan_kept_active(runtime: &Arc<Runtime>) {
    loop {
        let known = generation(runtime);
        while let Err(error) = scan(runtime, true, Vec::new()).await {
            tracing::debug!(%error, "failed to scan for entities that stay active");
            sleep(SCAN_INTERVAL).await;
        }
        runtime
            .shared
            .membership
            .wait_for(|view| view.application.generation != known)
            .await;
    }
}

/// Wakes the entities on all pages of a scan, and returns where the next scan can start.
async fn scan(runtime: &Arc<Runtime>, keep_active: bool, mut from: Vec<u8>) -> Result<Vec<u8>, Error> {
    let shared = &runtime.shared;
    let mut low_water = None;
    loop {
        while shared.table.lock().busy() > MAX_BUSY_ENTITIES {
            sleep(SCAN_INTERVAL / PAGES_PER_SECOND).await;
        }
        let rate = shared
            .membership
            .view()
            .map_or(1, |view| view.options.activation_rate);
        let started = Instant::now();
        let limit = (rate / PAGES_PER_SECOND).clamp(1, 1000);
        let page = shared.store.scan(keep_active, from, limit).await?;
        let mut activations = 0;
        for wake in &page.entities {
            let is_active = shared.table.lock().cache.contains(&wake.entity);
            let is_scheduled = runtime
                .wakes
                .schedule
                .lock()
                .by_name
                .contains_key(wake.entity.as_str());
            activations += u32::from(!is_active && !is_scheduled);
            if !(keep_active && is_active) {
                runtime.wake_after(wake.entity.as_str().into(), Duration::from_millis(wake.delay_ms));
            }
        }
        if activations > 0 {
            tokio::time::sleep_until(started + Duration::from_secs(activations.into()) / rate).await;
        }
        let first = low_water.get_or_insert(page.low_water);
        if page.next.is_empty() {
            return Ok(std::mem::take(first));
        }
        from = page.next;
    }
}

/// Passivates entities, and keeps the member's singletons active even if an operator deletes or resumes them.
async fn maintain(runtime: &Arc<Runtime>) {
    while let Some(view) = runtime.shared.membership.view() {
        for info in runtime.types.values().filter(|info| info.singleton) {
            let _ = runtime.dispatch(format!("{}/{SINGLETON_ID}", info.name).into(), None);
        }
        let idle_since = Instant::now().checked_sub(Duration::from_millis(view.options.passivate_after_ms));
        while runtime.shared.table.lock().cache.passivate(idle_since) {
            consume_budget().await;
        }
        sleep(SCAN_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entity_is_woken_once_at_its_earliest_time() {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let is_first = [("a/1", 5), ("a/2", 6), ("a/1", 7), ("a/2", 3)]
            .map(|(name, second)| schedule.add(name.into(), at(second)));
        assert_eq!(is_first, [true, false, false, true]);
        assert_eq!(schedule.pop(at(2)), Err(Some(at(3))));
        let due = [(); 3].map(|()| schedule.pop(at(9)));
        assert_eq!(due, [Ok("a/2".into()), Ok("a/1".into()), Err(None)]);
    }
}
