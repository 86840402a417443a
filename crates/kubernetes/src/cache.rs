//! A copy of some objects that a watch keeps current, so that a loop which finds nothing to do makes no requests.

use std::fmt::Debug;
use std::hash::Hash;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube::runtime::reflector::{self, Store, store::Writer};
use kube::runtime::watcher::{self, watcher};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Delay before a failed watch is resumed.
pub(crate) const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time after which the server ends a watch, in seconds. It also bounds how long a dead connection goes unnoticed.
pub(crate) const WATCH_TIMEOUT_SECONDS: u32 = 60;

/// The objects that match a label selector. They can be out of date, so a write that rests on one needs a precondition.
pub struct Cache<K: Resource<DynamicType: Eq + Hash> + 'static> {
    store: Store<K>,
    changes: watch::Receiver<()>,
    task: JoinHandle<()>,
}

impl<K> Cache<K>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
    K::DynamicType: Eq + Hash + Clone + Send + Sync,
{
    /// Starts the watch, and waits until the objects have been listed.
    pub async fn start(api: Api<K>, kind: K::DynamicType, selector: &str) -> Cache<K> {
        let plural = K::plural(&kind).into_owned();
        let writer = Writer::new(kind);
        let store = writer.as_reader();
        let config = watcher::Config::default()
            .labels(selector)
            .timeout(WATCH_TIMEOUT_SECONDS);
        let (changed, changes) = watch::channel(());
        let task = tokio::spawn(async move {
            let mut events = pin!(reflector::reflector(writer, watcher(api, config)));
            let mut last_error = String::new();
            while let Some(event) = events.next().await {
                let Err(error) = event else {
                    changed.send_replace(());
                    continue;
                };
                if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                    tracing::warn!(%error, "cannot watch {plural}; retrying");
                }
                sleep(WATCH_RETRY_DELAY).await;
            }
        });
        let cache = Cache { store, changes, task };
        // Fails only if the task has ended, which it does not.
        let _ = cache.store.wait_until_ready().await;
        cache
    }

    /// Returns the objects, in no particular order.
    pub fn objects(&self) -> Vec<Arc<K>> {
        self.store.state()
    }

    /// Returns a receiver that is notified of each change from now on.
    pub fn changes(&self) -> watch::Receiver<()> {
        let mut changes = self.changes.clone();
        changes.mark_unchanged();
        changes
    }
}

impl<K: Resource<DynamicType: Eq + Hash> + 'static> Drop for Cache<K> {
    fn drop(&mut self) {
        self.task.abort();
    }
}
