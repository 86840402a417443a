//! A ledger of a sharded service's acknowledged rows, which outlives its shards.
//!
//! The property: every acknowledged row is on the primary of some shard, or lies on a volume that the operator has given
//! up. Each shard's [`Database`] checks its own promotions. The ledger follows the rows where those cannot see them: from one
//! shard to another, past the end of a shard, and on a volume that another instance takes over.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use crate::database::{Database, Disk};

/// A host, and a directory on it.
pub type Volume = (u64, u64);

/// The databases of all shards, which `K` identifies, and the volumes that they have used.
#[derive(Debug)]
pub struct Ledger<K> {
    /// The shards that exist.
    pub shards: BTreeMap<K, Database>,
    /// The number of databases created so far. Each numbers its rows from another base.
    created: u64,
    /// The shard and the member that have last used each volume.
    mounts: BTreeMap<Volume, (K, u64)>,
    /// The volumes of shards that have ended.
    shelf: BTreeMap<Volume, Disk>,
    /// The shards that may end with their rows.
    given_up: BTreeSet<K>,
    /// The rows of those that have, by the volume on which they lie.
    kept: BTreeMap<Volume, BTreeSet<u64>>,
    /// The volumes that the operator has given up, and that no member has used since.
    released: BTreeSet<Volume>,
    /// For each shard that is handing off its rows, the write that copies them to another.
    transfers: BTreeMap<K, u64>,
    violations: Vec<String>,
}

impl<K> Default for Ledger<K> {
    fn default() -> Ledger<K> {
        Ledger {
            shards: BTreeMap::new(),
            created: 0,
            mounts: BTreeMap::new(),
            shelf: BTreeMap::new(),
            given_up: BTreeSet::new(),
            kept: BTreeMap::new(),
            released: BTreeSet::new(),
            transfers: BTreeMap::new(),
            violations: Vec::new(),
        }
    }
}

impl<K: Ord + Clone + Display> Ledger<K> {
    /// The database of a shard, which is empty if the shard is new.
    pub fn shard(&mut self, shard: &K) -> &mut Database {
        if !self.shards.contains_key(shard) {
            self.shards
                .insert(shard.clone(), Database::after_write(self.created << 32));
            self.created += 1;
        }
        self.shards.get_mut(shard).expect("it has just been added")
    }

    /// Starts a member with whatever `volume` holds.
    pub fn start(&mut self, shard: &K, member: u64, volume: Volume) {
        let user = (shard.clone(), member);
        self.released.remove(&volume);
        let disk = match self.mounts.insert(volume, user.clone()) {
            Some(previous) if previous == user => None,
            Some((from, id)) => self.shards.get_mut(&from).and_then(|from| from.take_disk(id)),
            None => self.shelf.remove(&volume),
        };
        self.shard(shard).start_with(member, disk);
    }

    /// Moves the rows of one shard to another, and returns whether that has acknowledged them. The source takes no more
    /// writes until it is [opened](Database::open) again.
    pub fn hand_off(&mut self, from: &K, to: &K) -> bool {
        self.shard(from).close();
        let copy = self.transfers.get(from).copied();
        let has_arrived = copy.is_some_and(|write| self.shard(to).acknowledged().contains(&write));
        if has_arrived || self.shard(from).acknowledged().is_empty() {
            self.transfers.remove(from);
            self.shard(from).disown();
            return true;
        }
        let target = self.shard(to);
        if copy.is_none_or(|write| !target.is_pending(write))
            && let Some(write) = target.write_on_primary()
        {
            self.transfers.insert(from.clone(), write);
        }
        false
    }

    /// Lets a shard take writes again, which ends its hand-off.
    pub fn open(&mut self, shard: &K) {
        self.transfers.remove(shard);
        self.shards.get_mut(shard).into_iter().for_each(Database::open);
    }

    /// Records whether the operator accepts that a shard ends with its rows left on its volumes.
    pub fn give_up(&mut self, shard: &K, is_given_up: bool) {
        if is_given_up {
            self.given_up.insert(shard.clone());
        } else {
            self.given_up.remove(shard);
        }
    }

    /// Records that the operator no longer wants what lies on a volume.
    pub fn release(&mut self, volume: Volume) {
        self.kept.remove(&volume);
        self.released.insert(volume);
    }

    /// Erases a volume.
    pub fn erase(&mut self, volume: Volume) {
        self.shelf.remove(&volume);
        if let Some((shard, member)) = self.mounts.remove(&volume) {
            self.shards
                .get_mut(&shard)
                .and_then(|shard| shard.take_disk(member));
        }
        if let Some(rows) = self.kept.remove(&volume) {
            let text = format!("volume {volume:?} was erased with {} rows", rows.len());
            self.violations.push(text);
        }
    }

    /// Ends the shards that no longer `exist`.
    pub fn end_shards(&mut self, exists: impl Fn(&K) -> bool) {
        let ended: Vec<(K, Database)> = self.shards.extract_if(.., |shard, _| !exists(shard)).collect();
        for (shard, mut database) in ended {
            let is_given_up = self.given_up.remove(&shard);
            let owed = database.acknowledged().clone();
            if !owed.is_empty() && !is_given_up {
                let text = format!(
                    "{shard} has ended with {} rows that were not given up",
                    owed.len()
                );
                self.violations.push(text);
            }
            self.violations.extend_from_slice(database.violations());
            self.transfers.remove(&shard);
            for (volume, (_, member)) in self.mounts.extract_if(.., |_, (own, _)| *own == shard) {
                let disk = database.take_disk(member).unwrap_or_default();
                let rows: BTreeSet<u64> = disk
                    .log
                    .iter()
                    .copied()
                    .filter(|row| owed.contains(row))
                    .collect();
                if !rows.is_empty() && !self.released.contains(&volume) {
                    self.kept.entry(volume).or_default().extend(rows);
                }
                self.shelf.insert(volume, disk);
            }
        }
    }

    /// Describes each violation so far.
    pub fn violations(&self) -> Vec<String> {
        let in_shards = self.shards.iter().flat_map(|(shard, database)| {
            let texts = database.violations().iter();
            texts.map(move |text| format!("in {shard}: {text}"))
        });
        let overwritten = self.kept.iter().filter_map(|(volume, rows)| {
            let (shard, member) = self.mounts.get(volume)?;
            let log = self.shards.get(shard)?.log(*member);
            let left = log.iter().filter(|row| rows.contains(row)).count();
            (left < rows.len()).then(|| format!("{shard} has overwritten the rows on volume {volume:?}"))
        });
        let own = self.violations.iter().cloned();
        own.chain(in_shards).chain(overwritten).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shards 0 and 1, whose only members 10 and 11 have acknowledged one row each.
    fn two_shards() -> Ledger<u64> {
        let mut ledger = Ledger::default();
        for shard in 0..2 {
            ledger.start(&shard, 10 + shard, (1, 10 + shard));
            let database = ledger.shard(&shard);
            database.promote(10 + shard, 1);
            database.write(10 + shard);
        }
        ledger
    }

    #[test]
    fn a_shard_may_end_only_if_it_is_given_up_or_empty() {
        let end = |prepare: fn(&mut Ledger<u64>)| {
            let mut ledger = two_shards();
            prepare(&mut ledger);
            ledger.end_shards(|shard| *shard == 0);
            ledger.violations().len()
        };
        assert_eq!(end(|_| {}), 1);
        assert_eq!(end(|ledger| ledger.give_up(&1, true)), 0);
        assert_eq!(end(|ledger| assert!(!ledger.hand_off(&1, &0))), 1);
        assert_eq!(end(|ledger| while !ledger.hand_off(&1, &0) {}), 0);
    }

    #[test]
    fn the_rows_of_a_shard_that_was_given_up_stay_on_their_volume() {
        let attach: fn(&mut Ledger<u64>) = |ledger| {
            ledger.start(&0, 12, (1, 11));
            assert_eq!(ledger.violations(), [""; 0]);
            ledger.shard(&0).follow(12, 10);
            ledger.shard(&0).replicate(12, 10);
        };
        for destroy in [attach, |ledger| ledger.erase((1, 11))] {
            for is_released in [false, true] {
                let mut ledger = two_shards();
                ledger.give_up(&1, true);
                ledger.end_shards(|shard| *shard == 0);
                if is_released {
                    ledger.release((1, 11));
                }
                destroy(&mut ledger);
                assert_eq!(ledger.violations().is_empty(), is_released);
            }
        }
    }
}
