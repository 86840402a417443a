//! Registry of all feeds on a node, and the entry point for events from the apply path.
//!
//! Every applied batch passes through [`Hub::applied`], so the hub must be cheap for key spaces that have no
//! watches. They have no feed and cost only a hash lookup. The first stream on a key space creates its feed,
//! with one task that dispatches events and one that supplies them (`driver`). Streams keep the feed alive
//! through a `FeedHandle`, and dropping the last handle aborts both tasks and frees the buffered revisions.
//!
//! Invariant: a key space has at most one feed per node, so each event is encoded once for all its watches.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use machine::Outcome;
use machine::record::meta::NamespaceIds;
use node::KeySpace;
use parking_lot::RwLock;
use tokio::task::JoinHandle;
use types::{NamespaceId, PartitionId};

use crate::driver;
use crate::event::EncodedRevision;
use crate::feed::{Feed, Origin};
use crate::source::WatchSource;

/// Counts that are exported as metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HubStats {
    /// Open watch streams.
    pub streams: usize,
    /// Watches on all open streams.
    pub watches: usize,
    /// Watched key spaces.
    pub feeds: usize,
}

/// Routes the events of applied revisions to the feeds of watched key spaces.
#[derive(Default)]
pub struct Hub {
    /// By key space id.
    feeds: RwLock<HashMap<u32, FeedEntry>>,
    pub(crate) streams: AtomicUsize,
    pub(crate) watches: AtomicUsize,
}

struct FeedEntry {
    feed: Arc<Feed>,
    handles: usize,
    tasks: [JoinHandle<()>; 2],
}

/// A counted reference to a feed. Dropping the last one stops the feed.
pub struct FeedHandle {
    hub: Arc<Hub>,
    namespace: NamespaceId,
    pub feed: Arc<Feed>,
}

impl Hub {
    /// Creates an empty hub.
    pub fn new() -> Arc<Hub> {
        Arc::default()
    }

    /// Pushes the events of a batch that a local replica has applied. Must be called in apply order. Never
    /// waits for a watcher.
    pub fn applied(&self, partition: PartitionId, outcome: &Arc<Outcome>) {
        if outcome.events.is_empty() {
            return;
        }
        let feeds = self.feeds.read();
        for events in &outcome.events {
            let entry = feeds.get(&events.namespace);
            let Some(entry) = entry.filter(|entry| entry.feed.partition() == partition) else {
                continue;
            };
            if events.prev_kvs_omitted {
                // Watches must read this revision from history, which has the previous key-values.
                entry.feed.restart_local()
            } else {
                entry.feed.push(Origin::Local, EncodedRevision::new(events))
            }
        }
    }

    /// Whether a key space is watched on this node.
    pub(crate) fn has_feed(&self, namespace: u32) -> bool {
        self.feeds.read().contains_key(&namespace)
    }

    /// Reports that the local replica's state was replaced, for example by a snapshot. Its watches resume
    /// from history at their current revisions.
    pub fn replica_reset(&self, partition: PartitionId) {
        let feeds = self.feeds.read();
        for entry in feeds.values().filter(|entry| entry.feed.partition() == partition) {
            entry.feed.restart_local();
        }
    }

    /// Ends all watch streams on deleted namespaces.
    pub fn close_deleted(&self, namespace_ids: &NamespaceIds) {
        for (namespace, entry) in self.feeds.read().iter() {
            if namespace_ids.is_deleted(*namespace) {
                entry.feed.close();
            }
        }
    }

    /// Returns the current counts.
    pub fn stats(&self) -> HubStats {
        HubStats {
            streams: self.streams.load(Ordering::Relaxed),
            watches: self.watches.load(Ordering::Relaxed),
            feeds: self.feeds.read().len(),
        }
    }

    /// Returns a handle to the feed of a key space, starting the feed if necessary. Requires a Tokio runtime.
    pub fn feed(self: &Arc<Hub>, space: &KeySpace, source: &Arc<dyn WatchSource>) -> FeedHandle {
        let mut feeds = self.feeds.write();
        let entry = feeds.entry(space.id.0).or_insert_with(|| {
            let feed = Arc::new(Feed::default());
            let dispatching = feed.clone();
            let dispatch = tokio::spawn(async move { dispatching.run_dispatch().await });
            let drive = tokio::spawn(driver::run(feed.clone(), source.clone(), space.clone()));
            FeedEntry {
                feed,
                handles: 0,
                tasks: [dispatch, drive],
            }
        });
        entry.handles += 1;
        FeedHandle {
            hub: self.clone(),
            namespace: space.id,
            feed: entry.feed.clone(),
        }
    }
}

impl Drop for FeedHandle {
    fn drop(&mut self) {
        let mut feeds = self.hub.feeds.write();
        let Some(entry) = feeds.get_mut(&self.namespace.0) else {
            return;
        };
        entry.handles -= 1;
        if entry.handles > 0 {
            return;
        }
        entry.tasks.iter().for_each(JoinHandle::abort);
        feeds.remove(&self.namespace.0);
    }
}
