//! Committed entries are durable and never change. When a replica first considers an entry committed, a
//! majority of the voters must have synced it, and all replicas must commit the same entry at each index.

use std::collections::BTreeMap;

use types::{PartitionId, ReplicaId};
use xxhash_rust::xxh3::xxh3_64;

use super::{ClusterView, Invariant, OpenReplica, is_on_a_disk};

/// The hashes of all entries committed so far.
#[derive(Default)]
pub struct Committed {
    entries: BTreeMap<PartitionId, BTreeMap<u64, u64>>,
    /// The last index checked, by replica and boot.
    checked: BTreeMap<(ReplicaId, u64), u64>,
    /// The voter sets that each replica had at its previous check.
    quorums: BTreeMap<ReplicaId, Vec<Vec<ReplicaId>>>,
}

impl Invariant for Committed {
    fn name(&self) -> &'static str {
        "committed entries are durable"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        // Only the leader is sure to know the voters that have committed an entry, so it goes first.
        let mut changed: Vec<&OpenReplica> = view.changed.iter().collect();
        changed.sort_by_key(|open| !open.status.is_leader);
        for open in changed {
            let host = &view.hosts[open.host_index];
            let previous = self.quorums.insert(open.replica, open.status.quorums.clone());
            let previous = previous.unwrap_or_default();
            let checked = self.checked.entry((open.replica, host.boots)).or_default();
            let committed = open.status.committed;
            if committed <= *checked {
                continue;
            }
            let entries = self.entries.entry(open.partition).or_default();
            let from = (*checked).max(host.disk.purged(open.replica)) + 1;
            *checked = committed;
            for index in from..=committed {
                // The entry was purged, or is covered by a snapshot that is still being installed.
                let Some(data) = host.disk.entry(open.replica, index, false) else {
                    continue;
                };
                let hash = xxh3_64(&data);
                match entries.get(&index) {
                    // A follower reports the commit while its conflicting entry still awaits truncation. That is
                    // checked again, and must have been replaced by the time it is applied.
                    Some(first)
                        if *first != hash && !open.status.is_leader && index > open.status.applied =>
                    {
                        *checked = index - 1;
                        break;
                    }
                    Some(first) if *first != hash => {
                        return Err(format!(
                            "replica {} of partition {} committed a conflicting entry at index {index}",
                            open.replica, open.partition
                        ));
                    }
                    Some(_) => {}
                    None => {
                        entries.insert(index, hash);
                        check_quorum_synced(view, open, &previous, index, &data)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Checks that a majority of the voters hold a newly committed entry durably.
fn check_quorum_synced(
    view: &ClusterView<'_>,
    open: &OpenReplica,
    previous_quorums: &[Vec<ReplicaId>],
    index: u64,
    data: &[u8],
) -> Result<(), String> {
    let status = &open.status;
    let on_a_disk = |replica| is_on_a_disk(view, open.partition, replica, index, |synced| synced == data);
    // A leader still counts the earlier acknowledgements of a replica that lost its data, until that replica
    // is replaced. The replacement has a new id and gets no such exemption.
    let holds = |replica: &&ReplicaId| view.lost.contains(*replica) || on_a_disk(**replica);
    let majority = |set: &Vec<ReplicaId>| 2 * set.iter().filter(holds).count() > set.len();
    // In a joint configuration, a majority of either voter set is enough: the entry may predate the change
    // and need only the old set. One voter is added or removed without a joint configuration, so an entry that was
    // committed since the previous check may also have needed only the set of that check.
    if status.quorums.is_empty() || status.quorums.iter().chain(previous_quorums).any(majority) {
        Ok(())
    } else {
        Err(format!(
            "entry {index} of partition {} was committed by replica {}, but no majority of {:?} has synced it",
            open.partition, open.replica, status.quorums
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft::ReplicaStatus;
    use storage::LogRecord;
    use storage::memory::MemoryDisk;

    use super::super::Host;
    use super::*;

    /// Checks an entry that the first of three voters considers committed and that the `synced` replicas have
    /// on disk. `earlier` has its voters at each earlier check.
    fn check_after(earlier: &[&[u64]], synced: &[u64], lost: &[u64]) -> Result<(), String> {
        let disks: Vec<_> = (1..=3).map(|_| MemoryDisk::new()).collect();
        for id in synced {
            let log = disks[*id as usize - 1].log(Arc::new(|text| panic!("{text}")));
            let record = LogRecord {
                index: 1,
                data: "entry".into(),
            };
            log.append(ReplicaId(*id), vec![record], Box::new(|_| ()));
        }
        let hosts = disks.iter().map(|disk| Host {
            boots: 1,
            disk,
            process: None,
            stopping: None,
        });
        let hosts: Vec<_> = hosts.collect();
        let lost: Vec<ReplicaId> = lost.iter().copied().map(ReplicaId).collect();
        let mut invariant = Committed::default();
        let mut check = |voters: &[u64], committed| {
            let open = OpenReplica {
                host_index: 0,
                partition: PartitionId(1),
                replica: ReplicaId(1),
                status: ReplicaStatus {
                    committed,
                    quorums: vec![voters.iter().copied().map(ReplicaId).collect()],
                    ..ReplicaStatus::default()
                },
            };
            invariant.check(&ClusterView {
                hosts: &hosts,
                now_ms: 0,
                lost: &lost,
                changed: &[open],
            })
        };
        earlier.iter().try_for_each(|voters| check(voters, 0))?;
        check(&[1, 2, 3], 1)
    }

    #[test]
    fn previous_voters_count_for_one_check() {
        assert_eq!(check_after(&[&[1]], &[1], &[]), Ok(()));
        assert!(check_after(&[&[1], &[1, 2, 3]], &[1], &[]).is_err());
    }

    #[test]
    fn data_loss_exempts_only_the_affected_replica() {
        let check = |synced: &[u64], lost: &[u64]| check_after(&[], synced, lost);
        assert_eq!(check(&[1, 2], &[]), Ok(()));
        assert!(check(&[1], &[]).is_err(), "one of three is not a majority");
        assert_eq!(check(&[1], &[3]), Ok(()), "acknowledged before the loss");
        assert!(check(&[1], &[1]).is_err(), "a replica counts only once");
        assert!(
            check(&[1], &[4]).is_err(),
            "the lost replica is not a voter of this group"
        );
    }
}
