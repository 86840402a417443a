//! A limited number of places, which go to the best claims.
//!
//! A wave of a given size, a canary and `max_shards` all take the first N shards in some order. That is the only way in which
//! the shards of a component compete, so a change in one affects just those that gain or lose a place by it.

use std::collections::{BTreeMap, BTreeSet};

/// A claim to a place. The lowest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    /// What decides before the position does, the most important first.
    pub(super) order: [u16; 3],
    pub(super) shard: u32,
    /// The index of the member within its shard.
    pub(super) member: u32,
}

/// The worst claim that has a place.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Cutoff(Option<Claim>);

impl Cutoff {
    pub(super) fn admits(self, claim: Claim) -> bool {
        Some(claim) <= self.0
    }
}

/// The claims of all shards.
#[derive(Debug, Default)]
pub(super) struct Quota {
    by_shard: BTreeMap<u32, Vec<Claim>>,
    admitted: BTreeSet<Claim>,
    /// None is better than an admitted one.
    waiting: BTreeSet<Claim>,
}

impl Quota {
    pub(super) fn cutoff(&self) -> Cutoff {
        Cutoff(self.admitted.last().copied())
    }

    /// Replaces a shard's claims. Adds the other shards that gain or lose one of the `places` to `affected`.
    pub(super) fn replace(
        &mut self,
        shard: u32,
        claims: &[Claim],
        places: usize,
        affected: &mut BTreeSet<u32>,
    ) {
        if self.by_shard.get(&shard).map_or(&[][..], Vec::as_slice) == claims {
            return;
        }
        for old in self.by_shard.insert(shard, claims.to_vec()).unwrap_or_default() {
            self.admitted.remove(&old);
            self.waiting.remove(&old);
        }
        self.waiting.extend(claims);
        let mut note = |claim: Claim| affected.extend((claim.shard != shard).then_some(claim.shard));
        while let Some(best) = self.waiting.first().copied() {
            if self.admitted.len() >= places {
                let Some(worst) = self.admitted.last().copied().filter(|worst| *worst > best) else {
                    return;
                };
                self.admitted.remove(&worst);
                self.waiting.insert(worst);
                note(worst);
            }
            self.waiting.remove(&best);
            self.admitted.insert(best);
            note(best);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::random::Random;

    #[test]
    fn best_claims_have_the_places_and_every_change_is_announced() {
        let mut random = Random(1);
        for places in [0, 1, 5] {
            let mut quota = Quota::default();
            let mut claims: BTreeMap<u32, Vec<Claim>> = BTreeMap::new();
            for _ in 0..300 {
                let shard = random.below(6) as u32;
                let own = (0..random.below(4) as u32).map(|member| Claim {
                    order: [random.below(3) as u16, 0, 0],
                    shard,
                    member,
                });
                claims.insert(shard, own.collect());
                let before = quota.cutoff();
                let mut affected = BTreeSet::from([shard]);
                quota.replace(shard, &claims[&shard], places, &mut affected);
                let sorted: BTreeSet<&Claim> = claims.values().flatten().collect();
                for (rank, claim) in sorted.into_iter().enumerate() {
                    assert_eq!(quota.cutoff().admits(*claim), rank < places);
                    assert!(affected.contains(&claim.shard) || before.admits(*claim) == (rank < places));
                }
            }
        }
    }
}
