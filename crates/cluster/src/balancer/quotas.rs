//! Finds the namespaces that are at or near their quota, for the cluster's status.
//!
//! They are notices and not problems. The cluster works as configured, and one tenant must not be able to fail the health
//! check on which a rolling restart waits.
//!
//! A namespace never quite reaches its quota, because the write that would exceed it is rejected. With large values that
//! can happen well below it, so a rejection counts too, until the namespace shrinks or its quota changes.

use std::collections::BTreeMap;

use node::KeySpace;
use proto::peer::QuotaUse;

use super::explain::size;

/// Share of its quota from which a namespace is reported although it has rejected no write.
const NEARLY_FULL_PERCENT: u128 = 90;
/// Maximum number of namespaces that have a notice of their own.
const MAX_NAMED: usize = 10;

/// Remembers, for each namespace that has rejected a write, its use at the sample after that.
#[derive(Default)]
pub(super) struct QuotaTracker {
    rejecting: BTreeMap<u32, QuotaUse>,
}

impl QuotaTracker {
    /// Selects from `all` what is to be reported. `rejections` has the quota under which a namespace has rejected a write
    /// since the previous call.
    pub(super) fn select(
        &mut self,
        all: impl Iterator<Item = QuotaUse>,
        rejections: &BTreeMap<u32, u64>,
    ) -> Vec<QuotaUse> {
        let earlier = std::mem::take(&mut self.rejecting);
        let mut selected = Vec::new();
        for mut now in all {
            let is_new = rejections.get(&now.namespace) == Some(&now.quota_bytes);
            let rejected = is_new.then_some(now).or(earlier.get(&now.namespace).copied());
            let has_no_more_space =
                |then: &QuotaUse| then.quota_bytes == now.quota_bytes && then.used_bytes <= now.used_bytes;
            if let Some(then) = rejected.filter(has_no_more_space) {
                self.rejecting.insert(now.namespace, then);
                now.rejects_writes = true;
            }
            let is_nearly_full =
                100 * u128::from(now.used_bytes) >= NEARLY_FULL_PERCENT * u128::from(now.quota_bytes);
            if now.rejects_writes || is_nearly_full {
                selected.push(now);
            }
        }
        selected
    }
}

/// Describes the namespaces that the caller may see, those that reject writes first, and counts the others.
pub(super) fn notices(
    mut full: Vec<(KeySpace, QuotaUse)>,
    may_see: impl Fn(&KeySpace) -> bool,
) -> Vec<String> {
    full.sort_by_key(|(space, quota)| (!quota.rejects_writes, space.id));
    let describe = |(space, quota): &(KeySpace, QuotaUse)| {
        let name = &space.name;
        let state = if quota.rejects_writes {
            "is at its quota and rejects writes"
        } else {
            "is near its quota"
        };
        format!(
            "namespace {name} {state}: {} of {} used; delete keys and compact, or run `holdfast namespace set {name} \
             --quota SIZE`",
            size(quota.used_bytes),
            size(quota.quota_bytes)
        )
    };
    let visible = full.iter().filter(|(space, _)| may_see(space));
    let mut notices: Vec<String> = visible.take(MAX_NAMED).map(describe).collect();
    let more = if notices.is_empty() { "" } else { " more" };
    match full.len() - notices.len() {
        0 => {}
        1 => notices.push(format!("1{more} namespace is at or near its quota")),
        count => notices.push(format!("{count}{more} namespaces are at or near their quota")),
    }
    notices
}

#[cfg(test)]
mod tests {
    use types::{NamespaceId, PartitionId, Slot};

    use super::*;

    fn quota(used_bytes: u64, quota_bytes: u64) -> QuotaUse {
        QuotaUse {
            namespace: 7,
            used_bytes,
            quota_bytes,
            rejects_writes: false,
        }
    }

    #[test]
    fn a_rejection_counts_until_there_is_more_space() {
        let mut tracker = QuotaTracker::default();
        for (used_bytes, quota_bytes, rejected_under, expected) in [
            (89, 100, None, None),
            (90, 100, None, Some(false)),
            (60, 100, Some(100), Some(true)),
            (61, 100, None, Some(true)),
            (59, 100, None, None),
            (60, 100, Some(100), Some(true)),
            (60, 200, None, None),
            (60, 300, Some(200), None),
            (60, u64::MAX, None, None),
        ] {
            let rejections = rejected_under.map(|quota| (7, quota)).into_iter().collect();
            let found = tracker.select([quota(used_bytes, quota_bytes)].into_iter(), &rejections);
            let found = found.first().map(|found| found.rejects_writes);
            assert_eq!(found, expected, "{used_bytes} of {quota_bytes}");
        }
    }

    #[test]
    fn only_some_visible_namespaces_are_named() {
        let namespace = |id: u32| {
            let space = KeySpace {
                id: NamespaceId(id),
                slot: Slot(0),
                partition: PartitionId(1),
                name: format!("team-{id}").into(),
            };
            let quota = QuotaUse {
                rejects_writes: id == 15,
                ..quota(2048, 2048)
            };
            (space, quota)
        };
        let full: Vec<_> = (1..=15).map(namespace).collect();
        let all = notices(full.clone(), |_| true);
        assert!(
            all[0].starts_with("namespace team-15 is at its quota and rejects writes: 2.0 KiB of 2.0 KiB")
        );
        assert!(all[1].starts_with("namespace team-1 is near its quota"));
        assert_eq!(all[MAX_NAMED..], ["5 more namespaces are at or near their quota"]);
        assert_eq!(
            notices(full, |_| false),
            ["15 namespaces are at or near their quota"]
        );
    }
}
