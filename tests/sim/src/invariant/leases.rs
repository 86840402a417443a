//! Only a client can extend a lease: its cover rises only with a logged renewal, however many elections there are.
//!
//! The `lease` workload checks that leases do end, and that none ends early.

use std::collections::BTreeMap;

use machine::ViewError;
use machine::command::Body;
use machine::record::{Space, lease, state};
use types::PartitionId;

use super::{ClusterView, Invariant, OpenReplica, batch_of};

/// The leases of each partition, as last seen on a leader.
#[derive(Default)]
pub struct LeaseCovers {
    partitions: BTreeMap<PartitionId, Covers>,
}

struct Covers {
    /// The last batch that they include.
    index: u64,
    by_lease: BTreeMap<(Space, i64), u64>,
}

impl Invariant for LeaseCovers {
    fn name(&self) -> &'static str {
        "only a renewal extends a lease"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        let mut leaders = view.changed.iter().filter(|open| open.status.is_leader);
        leaders.try_for_each(|open| self.check_replica(view, open))
    }
}

impl LeaseCovers {
    fn check_replica(&mut self, view: &ClusterView<'_>, open: &OpenReplica) -> Result<(), String> {
        let host = &view.hosts[open.host_index];
        let replica = host.process.and_then(|(raft, _)| raft.replica(open.partition));
        let Some(Ok(now)) = replica.map(|replica| read_covers(&*replica.store().point())) else {
            return Ok(());
        };
        if let Some(before) = self.partitions.get(&open.partition) {
            if now.index <= before.index {
                return Ok(());
            }
            // An entry that has been purged may have renewed any lease.
            let may_renew = |index, id| {
                let entry = host.disk.entry(open.replica, index, false);
                entry.is_none_or(|entry| renews(&entry, id))
            };
            for (&(space, id), &cover_ms) in &now.by_lease {
                if let Some(&before_ms) = before.by_lease.get(&(space, id))
                    && cover_ms > before_ms
                    && !(before.index + 1..=now.index).any(|index| may_renew(index, id))
                {
                    return Err(format!(
                        "the cover of lease {id:x} rose from {before_ms} to {cover_ms} ms without a renewal"
                    ));
                }
            }
        }
        self.partitions.insert(open.partition, now);
        Ok(())
    }
}

fn read_covers(view: &dyn machine::View) -> Result<Covers, ViewError> {
    let mut by_lease = BTreeMap::new();
    for space in state::namespaces_in(view)? {
        for lease in lease::all(view, space)? {
            by_lease.insert((space, lease.id), lease.cover_ms());
        }
    }
    let index = state::read(view)?.index;
    Ok(Covers { index, by_lease })
}

fn renews(entry: &[u8], id: i64) -> bool {
    let mut commands = batch_of(entry).into_iter().flat_map(|batch| batch.commands);
    commands.any(|command| match command.body {
        Some(Body::LeaseRenew(leases)) => leases.ids.contains(&id),
        Some(Body::LeaseKeepAlive(lease)) => lease.id == id,
        Some(Body::LeaseGrant(lease)) => lease.id == id,
        _ => false,
    })
}
