//! The watches of one stream, and the revision that each has reached.

use std::collections::{HashMap, VecDeque};

use crate::event::EventOptions;
use crate::index::Selector;

/// The options and position of one watch.
#[derive(Debug, Clone)]
pub struct Watch {
    /// The id that the client uses.
    pub id: i64,
    /// The watched key range.
    pub selector: Selector,
    /// The event filters and encoding options.
    pub options: EventOptions,
    /// Whether large revisions may be split over several responses.
    pub fragment: bool,
    /// Whether the client requested periodic progress notifications.
    pub progress_notify: bool,
    /// Whether no event was sent since the last progress interval ended.
    pub idle: bool,
    /// The next revision to send. Earlier ones were sent or precede the start revision.
    pub next: i64,
    /// Whether the watch has joined the feed, so that its events arrive in the inbox.
    pub joined: bool,
}

/// Watches that have not joined the feed. They share a selector and a position, and so catch up together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsyncedGroup {
    /// The watched key range.
    pub selector: Selector,
    /// The next revision to send.
    pub next: i64,
    /// The tokens of the watches.
    pub tokens: Vec<u64>,
    /// Read history even if the ring has the revision, because only history detects compaction.
    pub must_read_history: bool,
    /// Whether the last history read failed or made no progress. If so, the next one is delayed.
    pub stalled: bool,
}

/// All watches of a stream. Clients may reuse a watch id, so each watch also has a token that is never
/// reused.
#[derive(Debug, Default)]
pub struct WatchTable {
    watches: HashMap<u64, Watch>,
    ids: HashMap<i64, u64>,
    next_token: u64,
    next_id: i64,
    /// The number of watches that requested progress notifications.
    with_progress: usize,
}

impl WatchTable {
    /// Returns the number of watches.
    pub fn len(&self) -> usize {
        self.watches.len()
    }

    /// Returns `requested` if that id is unused and `None` if it is taken. For 0, returns the next unused id.
    pub fn allocate_id(&mut self, requested: i64) -> Option<i64> {
        if requested != 0 {
            return (!self.ids.contains_key(&requested)).then_some(requested);
        }
        while self.ids.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    /// Adds a watch and returns its token.
    pub fn insert(&mut self, watch: Watch) -> u64 {
        self.next_token += 1;
        self.with_progress += usize::from(watch.progress_notify);
        self.ids.insert(watch.id, self.next_token);
        self.watches.insert(self.next_token, watch);
        self.next_token
    }

    /// Removes the watch with this id, and returns it with its token.
    pub fn remove_id(&mut self, id: i64) -> Option<(u64, Watch)> {
        let token = *self.ids.get(&id)?;
        self.remove(token).map(|watch| (token, watch))
    }

    /// Removes the watch with this token.
    pub fn remove(&mut self, token: u64) -> Option<Watch> {
        let watch = self.watches.remove(&token)?;
        self.ids.remove(&watch.id);
        self.with_progress -= usize::from(watch.progress_notify);
        Some(watch)
    }

    /// Returns the watch with this token.
    pub fn get_mut(&mut self, token: u64) -> Option<&mut Watch> {
        self.watches.get_mut(&token)
    }

    /// Removes the tokens of cancelled watches from `tokens`.
    pub fn retain_active(&self, tokens: &mut Vec<u64>) {
        tokens.retain(|token| self.watches.contains_key(token));
    }

    /// Whether any of these watches requested previous key-values.
    pub fn any_prev_kv(&self, tokens: &[u64]) -> bool {
        tokens
            .iter()
            .any(|token| self.watches.get(token).is_some_and(|watch| watch.options.prev_kv))
    }

    /// Marks all joined watches as unsynced, and returns them grouped by selector and next revision. They
    /// must have left the feed, and must have been sent all events before `missed_from`.
    pub fn mark_unsynced(&mut self, missed_from: i64) -> VecDeque<UnsyncedGroup> {
        let mut by_position: HashMap<(Selector, i64), Vec<u64>> = HashMap::new();
        for (token, watch) in &mut self.watches {
            if watch.joined {
                watch.joined = false;
                watch.next = watch.next.max(missed_from);
                by_position
                    .entry((watch.selector.clone(), watch.next))
                    .or_default()
                    .push(*token);
            }
        }
        let to_group = |((selector, next), tokens)| UnsyncedGroup {
            selector,
            next,
            tokens,
            must_read_history: false,
            stalled: false,
        };
        by_position.into_iter().map(to_group).collect()
    }

    /// Advances all watches past `revision` and returns `true`, provided that all have joined the feed and
    /// none is already beyond it. The caller must have sent all of the feed's events up to `revision`.
    pub fn try_advance_all(&mut self, revision: i64) -> bool {
        let all = self
            .watches
            .values()
            .all(|watch| watch.joined && watch.next <= revision + 1);
        if all {
            self.watches
                .values_mut()
                .for_each(|watch| watch.next = revision + 1);
        }
        all
    }

    /// Returns the watches that requested progress notifications and were sent no events since the last call.
    pub fn due_for_progress(&mut self) -> Vec<u64> {
        let mut due = Vec::new();
        for (token, watch) in &mut self.watches {
            if watch.progress_notify && watch.idle {
                due.push(*token);
            }
            watch.idle = true;
        }
        due
    }

    /// Whether any watch requested periodic progress notifications.
    pub fn any_progress(&self) -> bool {
        self.with_progress > 0
    }
}
