//! Forwards Raft events to the core and to the features' hooks. It runs inside the apply loop, so it may
//! update state and wake tasks but must never block.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use machine::{Effect, Outcome};
use types::{NodeId, PartitionId};

use crate::core::Core;
use crate::leaders::Leader;

/// The kernel's implementation of [`raft::ApplyListener`].
pub struct RaftListener {
    core: Weak<Core>,
    fatal: Arc<dyn Fn(&str) + Send + Sync>,
}

impl RaftListener {
    /// Creates a listener that updates `core` and calls `fatal` on an unrecoverable error.
    pub fn new(core: &Arc<Core>, fatal: Arc<dyn Fn(&str) + Send + Sync>) -> RaftListener {
        RaftListener {
            core: Arc::downgrade(core),
            fatal,
        }
    }
}

impl raft::ApplyListener for RaftListener {
    fn applied(&self, partition: PartitionId, index: u64, outcome: &Arc<Outcome>) {
        let Some(core) = self.core.upgrade() else { return };
        core.hashes.record(partition, index, outcome);
        let revisions = outcome.events.len() as u64;
        core.metrics.revisions.fetch_add(revisions, Ordering::Relaxed);
        let map_changed = |effect| matches!(effect, &Effect::MetaChanged);
        if partition == PartitionId::META && outcome.effects.iter().any(map_changed) {
            core.map_stale().notify_one();
        }
        core.hooks().for_each(|hooks| hooks.applied(partition, outcome));
    }

    fn is_watched(&self, partition: PartitionId, namespace: u32) -> bool {
        let core = self.core.upgrade();
        core.is_some_and(|core| core.hooks().any(|hooks| hooks.is_watched(partition, namespace)))
    }

    fn installed(&self, partition: PartitionId) {
        let Some(core) = self.core.upgrade() else { return };
        tracing::info!(%partition, "state installed");
        core.hashes.evict(partition);
        core.hooks().for_each(|hooks| hooks.replica_reset(partition));
        if partition == PartitionId::META {
            core.map_stale().notify_one();
        }
    }

    fn leadership_changed(&self, partition: PartitionId, node: Option<NodeId>, term: u64, is_local: bool) {
        let Some(core) = self.core.upgrade() else { return };
        core.leaders.set(partition, Leader { node, term, is_local });
        if !is_local {
            core.renewals.forget(partition);
        }
        core.metrics.leadership_changes.inc();
        core.leadership_changed().notify_waiters();
        core.hooks()
            .for_each(|hooks| hooks.leadership_changed(partition, is_local));
    }

    fn forked(&self, partition: PartitionId) {
        if let Some(core) = self.core.upgrade() {
            tokio::spawn(crate::standing::on_fork(core, partition));
        }
    }

    fn fatal(&self, partition: PartitionId, text: &str) {
        (self.fatal)(&format!("partition {partition}: {text}"));
    }
}
