//! A feed's buffered revisions and subscriptions. All access happens under the feed's lock.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::{Origin, StreamId};
use crate::event::{EncodedRevision, EventBatch};
use crate::inbox::{Delivery, Inbox};
use crate::index::{GroupId, Index, Selector};
use crate::ring::Ring;

#[derive(Debug, Default)]
pub struct FeedState {
    pub origin: Origin,
    /// The latest revision, or `None` until the origin has reported its position. Revisions pushed before
    /// then are held back in the ring, because they may be old ones that are replayed after a restart.
    pub head: Option<i64>,
    /// Incremented by each restart.
    pub epoch: u64,
    /// All revisions up to this one have been dispatched to the inboxes.
    pub dispatched: i64,
    pub ring: Ring,
    pub index: Index,
    pub groups: HashMap<GroupId, WatchGroup>,
    pub by_selector: HashMap<Selector, GroupId>,
    pub next_group: GroupId,
    pub streams: HashMap<StreamId, Subscriber>,
    pub next_stream: StreamId,
}

#[derive(Debug)]
pub struct Subscriber {
    pub inbox: Arc<Inbox>,
    pub groups: HashSet<GroupId>,
}

#[derive(Debug)]
pub struct WatchGroup {
    pub selector: Selector,
    pub members: HashMap<StreamId, Arc<Vec<u64>>>,
}

impl FeedState {
    /// Records in every inbox that the revisions after `dispatched` will not be delivered.
    pub fn mark_missed(&self) {
        for member in self.streams.values() {
            member.inbox.mark_missed(self.dispatched + 1);
        }
    }

    /// Appends a pushed revision to the ring. Ignores duplicates, and clears the ring first after a gap.
    pub fn append(&mut self, origin: Origin, revision: EncodedRevision) {
        let number = revision.revision;
        let newest = self.head.or_else(|| self.ring.last());
        if self.origin != origin || newest.is_some_and(|newest| number <= newest) {
            return;
        }
        if newest.is_some_and(|newest| newest + 1 != number) {
            self.ring.clear();
            if self.head.is_some() {
                self.mark_missed();
                self.dispatched = number - 1;
            }
        }
        if self.head.is_some() {
            self.head = Some(number);
        }
        self.ring.push(Arc::new(revision));
    }

    /// Sets the head, given that the origin has applied everything up to `revision`. The ring may already
    /// hold later revisions.
    pub fn start_at(&mut self, revision: i64) {
        if self.ring.last() < Some(revision) {
            // The revisions up to `revision` that are still to be pushed will be ignored as duplicates, which
            // would leave a gap in the ring.
            self.ring.clear();
        }
        self.dispatched = revision;
        self.head = self.ring.last().max(Some(revision));
        for member in self.streams.values() {
            member.inbox.notify();
        }
    }

    pub fn restart(&mut self) {
        if self.head.is_some() {
            self.dispatch();
            self.mark_missed();
        }
        self.head = None;
        self.epoch += 1;
        self.ring.clear();
    }

    pub fn join(&mut self, stream: StreamId, selector: &Selector, tokens: &[u64]) {
        let id = match self.by_selector.get(selector) {
            Some(id) => *id,
            None => {
                self.next_group += 1;
                let id = self.next_group;
                self.index.insert(selector, id);
                self.by_selector.insert(selector.clone(), id);
                self.groups.insert(
                    id,
                    WatchGroup {
                        selector: selector.clone(),
                        members: HashMap::new(),
                    },
                );
                id
            }
        };
        if let Some(member) = self.streams.get_mut(&stream) {
            member.groups.insert(id);
        }
        if let Some(group) = self.groups.get_mut(&id) {
            Arc::make_mut(group.members.entry(stream).or_default()).extend_from_slice(tokens);
        }
    }

    pub fn leave(&mut self, stream: StreamId, selector: &Selector, token: u64) {
        let Some(id) = self.by_selector.get(selector).copied() else {
            return;
        };
        let Some(tokens) = self
            .groups
            .get_mut(&id)
            .and_then(|group| group.members.get_mut(&stream))
        else {
            return;
        };
        let tokens = Arc::make_mut(tokens);
        tokens.retain(|t| *t != token);
        if tokens.is_empty() {
            if let Some(member) = self.streams.get_mut(&stream) {
                member.groups.remove(&id);
            }
            self.leave_group(stream, id);
        }
    }

    pub fn leave_all(&mut self, stream: StreamId) {
        let Some(member) = self.streams.get_mut(&stream) else {
            return;
        };
        for id in std::mem::take(&mut member.groups) {
            self.leave_group(stream, id);
        }
    }

    fn leave_group(&mut self, stream: StreamId, id: GroupId) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        group.members.remove(&stream);
        if group.members.is_empty() {
            self.drop_group(id);
        }
    }

    fn drop_group(&mut self, id: GroupId) {
        if let Some(group) = self.groups.remove(&id) {
            self.index.remove(&group.selector);
            self.by_selector.remove(&group.selector);
        }
    }

    pub fn dispatch(&mut self) -> usize {
        let Some(head) = self.head else { return 0 };
        if self.dispatched >= head {
            return 0;
        }
        let from = self.dispatched + 1;
        if self.ring.first().is_none_or(|first| first > from) {
            // Revisions were evicted from the ring before they were dispatched.
            self.mark_missed();
            self.dispatched = head;
            return 0;
        }
        let mut batches: HashMap<GroupId, EventBatch> = HashMap::new();
        for revision in self.ring.since(from) {
            for (n, event) in revision.events.iter().enumerate() {
                self.index
                    .visit(event.key(), |id| batches.entry(id).or_default().push(revision, n));
            }
        }
        self.dispatched = head;
        let mut matched_watches = 0;
        for (id, batch) in batches {
            let Some(group) = self.groups.get(&id) else {
                continue;
            };
            let batch = Arc::new(batch);
            for (stream, tokens) in &group.members {
                if let Some(member) = self.streams.get(stream) {
                    matched_watches += tokens.len();
                    member.inbox.push(
                        Delivery {
                            batch: batch.clone(),
                            tokens: tokens.clone(),
                        },
                        from,
                    );
                }
            }
        }
        matched_watches
    }
}
