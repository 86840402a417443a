//! Runs a cycle for each holder whose objects change.
//!
//! An event only names a holder, so one that is late, repeated or coalesced does no harm. After an expired watch has
//! listed the objects again, all known holders are checked, because deletions may have been missed. Nodes are not
//! watched: a start with a problem is checked periodically instead.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource, ResourceExt};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tonic::Status;

use super::manifest::Holder;
use super::store::{CONCURRENT_CYCLES, Store};
use super::view::View;
use crate::cache::{WATCH_RETRY_DELAY, WATCH_TIMEOUT_SECONDS};

/// Interval at which failed cycles are repeated and starts with a problem are checked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);

/// A holder, and the name of a Pod that refers to it.
type Work = (Holder, Option<String>);

/// Deduplicating queue, which is bounded by the number of objects.
#[derive(Default)]
struct Queue {
    pending: Mutex<BTreeSet<Work>>,
    added: Notify,
}

/// Keeps the views current, forever.
pub async fn run(store: &Store) {
    let queue = Queue::default();
    tokio::join!(
        follow(store.pods.clone(), true, store, &queue),
        follow(store.holders(true), false, store, &queue),
        follow(store.holders(false), false, store, &queue),
        work(store, &queue),
    );
}

async fn follow<K>(api: Api<K>, is_pod: bool, store: &Store, queue: &Queue)
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let config = watcher::Config::default()
        .labels(&store.selector())
        .timeout(WATCH_TIMEOUT_SECONDS);
    let mut events = pin!(watcher(api, config));
    let mut last_error = String::new();
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Apply(object) | Event::InitApply(object) | Event::Delete(object)) => {
                let holder = Holder::parse(object.annotations());
                queue
                    .pending
                    .lock()
                    .extend(holder.map(|holder| (holder, is_pod.then(|| object.name_any()))));
                last_error.clear();
            }
            Ok(Event::InitDone) => queue
                .pending
                .lock()
                .extend(store.views().iter().map(|view| (view.holder, None))),
            Ok(Event::Init) => {}
            Err(error) => {
                if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                    tracing::warn!(%error, "a Kubernetes watch failed; resuming it");
                }
                sleep(WATCH_RETRY_DELAY).await;
            }
        }
        queue.added.notify_one();
    }
}

async fn work(store: &Store, queue: &Queue) {
    let mut rechecks = interval(RECHECK_INTERVAL);
    let mut failed = BTreeSet::new();
    rechecks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let mut batch = BTreeSet::new();
        tokio::select! {
            () = queue.added.notified() => {}
            _ = rechecks.tick() => {
                batch.append(&mut failed);
                let views = store.views().into_iter();
                let stopping = |view: &View| view.record.is_live() && view.record.stop_grace_seconds.is_some();
                let waiting = views.filter(|view| stopping(view) || (view.record.binding.is_some() && !view.problem.is_empty()));
                batch.extend(waiting.map(|view| (view.holder, None)));
            }
        }
        batch.append(&mut queue.pending.lock());
        let cycles = futures::stream::iter(batch).map(|work| async { (check(store, &work).await, work) });
        let mut cycles = cycles.buffer_unordered(CONCURRENT_CYCLES);
        let mut last_error = None;
        while let Some((result, work)) = cycles.next().await {
            if let Err(status) = result {
                failed.insert(work);
                last_error = Some(status);
            }
        }
        if let Some(status) = last_error {
            tracing::warn!(
                error = status.message(),
                count = failed.len(),
                "failed to check Pods; retrying"
            );
        }
    }
}

/// Runs a cycle, and removes the Pod if the record does not name it. A delayed request can create such a Pod, whose
/// gate never opens.
async fn check(store: &Store, (holder, pod): &Work) -> Result<(), Status> {
    let own = store.sync(*holder).await?.map(|view| view.record.pod);
    if let Some(name) = pod.as_ref().filter(|_| *pod != own)
        && let Some(stray) = store.read_pod(name).await?
    {
        store.release_pod(&stray, true).await?;
    }
    Ok(())
}
