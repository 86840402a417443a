//! The retention policy, as a pure function of ids and ages.

use std::cmp::Reverse;

/// Decides which sets, and which snapshots of each partition, are kept. Matching either rule is enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Keep this many of the newest. At least 1.
    pub last: usize,
    /// Keep everything younger than this, in milliseconds. 0 disables the rule.
    pub age_ms: u64,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { last: 24, age_ms: 0 }
    }
}

/// A set or snapshot that retention is applied to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionCandidate<Id> {
    /// The id. The highest is the newest.
    pub id: Id,
    /// Time since it was published.
    pub age_ms: u64,
    /// Exempt from retention, for example because it is pinned or a set references it.
    pub exempt: bool,
}

impl Retention {
    /// Returns the ids that no rule keeps. The newest is always kept.
    pub fn expired<Id: Copy + Ord>(&self, mut candidates: Vec<RetentionCandidate<Id>>) -> Vec<Id> {
        candidates.sort_by_key(|candidate| Reverse(candidate.id));
        let older = candidates.into_iter().skip(self.last.max(1));
        older
            .filter(|candidate| !candidate.exempt && candidate.age_ms >= self.age_ms)
            .map(|candidate| candidate.id)
            .collect()
    }

    /// Like [`Retention::expired`], for sets. A partial set displaces no complete one, but any newer set counts against it.
    pub fn expired_sets<Id: Copy + Ord>(
        &self,
        mut candidates: Vec<RetentionCandidate<Id>>,
        is_partial: impl Fn(&Id) -> bool,
    ) -> Vec<Id> {
        let mut expired = self.expired(candidates.clone());
        expired.retain(&is_partial);
        candidates.retain(|candidate| !is_partial(&candidate.id));
        expired.extend(self.expired(candidates));
        expired.sort_by_key(|id| Reverse(*id));
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(last: usize, age_ms: u64, held: &[u64], expected: &[u64]) {
        let candidates = (1..=6u64).map(|id| RetentionCandidate {
            id,
            age_ms: (6 - id) * 10,
            exempt: held.contains(&id),
        });
        let surplus = Retention { last, age_ms }.expired(candidates.collect());
        assert_eq!(surplus, expected, "last {last}, age {age_ms}, held {held:?}");
    }

    #[test]
    fn count_age_and_pins_each_retain() {
        check(2, 0, &[], &[4, 3, 2, 1]);
        check(2, 0, &[3], &[4, 2, 1]);
        check(2, 31, &[], &[2, 1]);
        check(9, 0, &[], &[]);
        check(0, 0, &[], &[5, 4, 3, 2, 1]);
        check(1, 1000, &[], &[]);
    }

    #[test]
    fn partial_sets_expire_but_displace_no_complete_one() {
        let expired = |partial: &[u64]| {
            let candidates = (1..=6u64).map(|id| RetentionCandidate {
                id,
                age_ms: 0,
                exempt: false,
            });
            Retention { last: 2, age_ms: 0 }.expired_sets(candidates.collect(), |id| partial.contains(id))
        };
        assert_eq!(expired(&[4, 5, 6]), [4, 1]);
        assert_eq!(expired(&[4]), [4, 3, 2, 1]);
        assert_eq!(expired(&[2, 3, 4, 5, 6]), [4, 3, 2]);
    }
}
