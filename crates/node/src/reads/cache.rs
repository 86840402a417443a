//! Remembers what earlier scans found out, so that paged listings and resuming watches do not repeat their work.
//!
//! Both kinds of entry describe a fixed revision and so never become stale. They are kept per replica, because a
//! replica that replaces a corrupt one must not inherit its results.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use machine::query::{HistoryIndex, QueryKind, QueryOptions, QueryResult, RangeCount};
use machine::record::Space;
use machine::record::key::UserRange;
use machine::{Query, QueryResponse, View, ViewError};
use parking_lot::Mutex;
use types::ReplicaId;
use types::limits::HISTORY_INDEX_BYTES;

/// Number of counts that are kept per key space. Each concurrent listing needs one.
const COUNTS_PER_SPACE: usize = 256;

/// The cached counts and history indexes of all key spaces on a node.
#[derive(Default)]
pub(super) struct ScanCache {
    spaces: Mutex<BTreeMap<(ReplicaId, u32), Arc<SpaceCache>>>,
    index_bytes: Arc<AtomicUsize>,
}

#[derive(Default)]
struct SpaceCache {
    used: AtomicBool,
    counts: Mutex<VecDeque<RangeCount>>,
    /// Indexes by their first revision. They do not overlap. The lock is held while one is built, so that
    /// concurrent readers wait for it instead of building it too.
    indexes: Mutex<BTreeMap<i64, CachedIndex>>,
}

struct CachedIndex {
    index: Arc<HistoryIndex>,
    used: bool,
    total_bytes: Arc<AtomicUsize>,
}

impl Drop for CachedIndex {
    fn drop(&mut self) {
        self.total_bytes
            .fetch_sub(self.index.size_bytes, Ordering::Relaxed);
    }
}

impl ScanCache {
    fn space(&self, replica: ReplicaId, query: &Query) -> Arc<SpaceCache> {
        let space = self
            .spaces
            .lock()
            .entry((replica, query.namespace))
            .or_default()
            .clone();
        space.used.store(true, Ordering::Relaxed);
        space
    }

    /// Returns the cached results that may help `query`. Blocks if a history index has to be built.
    pub(super) fn options(
        &self,
        view: &dyn View,
        replica: ReplicaId,
        query: &Query,
    ) -> Result<QueryOptions, ViewError> {
        let mut options = QueryOptions::default();
        match (&query.kind, Space::from_wire(query.slot, query.namespace)) {
            (Some(QueryKind::Range(range)), _) if range.limit > 0 => {
                options
                    .counts
                    .extend(self.space(replica, query).counts.lock().iter().cloned());
            }
            (Some(QueryKind::History(history)), Some(space))
                if space.is_key_space() && !UserRange::new(&history.key, &history.range_end).is_all() =>
            {
                let cache = self.space(replica, query);
                options.indexes =
                    self.indexes_from(&mut cache.indexes.lock(), view, space, history.from.max(1))?;
            }
            _ => {}
        }
        Ok(options)
    }

    /// Returns the consecutive indexes from revision `first` on. Builds the first one if it is missing.
    fn indexes_from(
        &self,
        indexes: &mut BTreeMap<i64, CachedIndex>,
        view: &dyn View,
        space: Space,
        first: i64,
    ) -> Result<Vec<Arc<HistoryIndex>>, ViewError> {
        let previous = indexes.range(..=first).next_back();
        let covering = previous.filter(|(_, cached)| cached.index.revisions.contains(&first));
        let mut next = covering.map_or(first, |(start, _)| *start);
        if !indexes.contains_key(&next) {
            let last = indexes
                .range(first..)
                .next()
                .map_or(i64::MAX, |(start, _)| start - 1);
            let Some(index) = HistoryIndex::build(view, space, first..=last)? else {
                return Ok(Vec::new());
            };
            self.index_bytes.fetch_add(index.size_bytes, Ordering::Relaxed);
            // Watches move forward, so the oldest revisions are the least useful.
            while self.index_bytes.load(Ordering::Relaxed) > HISTORY_INDEX_BYTES
                && indexes.pop_first().is_some()
            {}
            let cached = CachedIndex {
                index: Arc::new(index),
                used: true,
                total_bytes: self.index_bytes.clone(),
            };
            indexes.insert(first, cached);
        }
        let mut found = Vec::new();
        while let Some(cached) = indexes.get_mut(&next) {
            cached.used = true;
            next = cached.index.revisions.end() + 1;
            found.push(cached.index.clone());
        }
        Ok(found)
    }

    /// Keeps the count of a page that is not the last of its listing.
    pub(super) fn record(&self, replica: ReplicaId, query: &Query, response: &QueryResponse) {
        let count = match &response.result {
            Some(QueryResult::Range(page)) if page.more => page.count,
            Some(QueryResult::EncodedRange(page)) if page.more => page.count,
            _ => return,
        };
        if let Some(QueryKind::Range(request)) = &query.kind {
            let cache = self.space(replica, query);
            let mut counts = cache.counts.lock();
            counts.truncate(COUNTS_PER_SPACE - 1);
            counts.push_front(RangeCount::new(request, response.revision, count));
        }
    }

    /// Evicts what has not been used since the previous call. Never waits for an index to be built.
    pub(super) fn evict_idle(&self) {
        self.spaces.lock().retain(|_, space| {
            if let Some(mut indexes) = space.indexes.try_lock() {
                indexes.retain(|_, cached| std::mem::take(&mut cached.used));
            }
            space.used.swap(false, Ordering::Relaxed)
        });
    }
}
