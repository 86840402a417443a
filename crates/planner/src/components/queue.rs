//! The order in which groups are planned.

use std::collections::{BTreeMap, BTreeSet};

use service_machine::GroupId;

/// When a group has to be planned. The lowest is the most urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    /// Its records, reports or hosts have changed.
    Changed(Urgency),
    /// At this time on the partition clock.
    At(u64),
}

/// Orders the groups that have changed, so that a failover waits neither for a rollout nor for new shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// Its primary is being replaced, or may have to be.
    Primary,
    Started,
    Starting,
}

/// The groups that have to be planned again, now or later.
#[derive(Debug, Default)]
pub(super) struct GroupQueue {
    due: BTreeMap<GroupId, Due>,
    order: BTreeSet<(Due, GroupId)>,
}

impl GroupQueue {
    /// Queues a group, unless it is queued as more urgent already.
    pub(super) fn push(&mut self, id: &GroupId, due: Due) {
        if self.due.get(id).is_none_or(|known| due < *known) {
            self.remove(id);
            self.due.insert(id.clone(), due);
            self.order.insert((due, id.clone()));
        }
    }

    pub(super) fn remove(&mut self, id: &GroupId) {
        if let Some((id, due)) = self.due.remove_entry(id) {
            self.order.remove(&(due, id));
        }
    }

    pub(super) fn is_due(&self, id: &GroupId, now_ms: u64) -> bool {
        self.due.get(id).is_some_and(|due| *due <= Due::At(now_ms))
    }

    /// The groups that are due, the most urgent first.
    pub(super) fn due(&self, now_ms: u64) -> impl Iterator<Item = &GroupId> {
        let due = self
            .order
            .iter()
            .take_while(move |(due, _)| *due <= Due::At(now_ms));
        due.map(|(_, id)| id)
    }

    /// The time of the first group that is due after `now_ms`.
    pub(super) fn next_ms(&self, now_ms: u64) -> Option<u64> {
        let after = (Due::At(now_ms.saturating_add(1)), GroupId::default());
        match self.order.range(after..).next()? {
            (Due::At(at_ms), _) => Some(*at_ms),
            (Due::Changed(_), _) => None,
        }
    }
}
