//! Keeps track of the one disk that has forgotten acknowledged writes, from the damage until it has healed.
//!
//! The invariants excuse that disk's replicas only in between. Afterwards they are checked like any other.

use std::collections::BTreeMap;

use raft::LogIndexes;
use storage::memory::DiskCopy;
use types::{PartitionId, ReplicaId};

use super::{CrashKind, World};
use crate::convergence::convergence_gap;
use crate::fault::{FaultTarget, OLD_DISK};
use crate::invariant::{self, ChangeDetector, Placement, durable_index};

/// Interval between the checks whether the disk has healed, and between the chances to copy a disk.
const POLL_INTERVAL_MS: u64 = 100;
/// The average number of those intervals between two copies of one disk.
const POLLS_PER_COPY: u64 = 30;

/// The part of a [`World`] that concerns forgetful disks.
#[derive(Default)]
pub(super) struct Amnesia {
    forgetful: Option<Forgetful>,
    /// The controllers that are due to start, each with its time.
    starts: Vec<(u64, usize)>,
    /// A copy of each disk, with the boot during which it was taken.
    copies: BTreeMap<usize, (u64, DiskCopy)>,
    next_poll_ms: u64,
    /// The controller that holds an abandoned history, and that the invariants therefore do not see.
    pub(super) forked: Option<usize>,
}

/// A controller, and how far its replicas were before its disk forgot.
struct Forgetful {
    node: usize,
    replicas: Vec<(PartitionId, ReplicaId, LogIndexes)>,
}

impl World {
    /// Whether no disk has lost anything that the cluster has yet to make up for.
    pub fn is_every_disk_whole(&self) -> bool {
        self.amnesia.forgetful.is_none()
    }

    /// Takes down a running controller whose disk is about to forget. If its replicas may run again, `keeps_replicas`
    /// lets them begin in an earlier term.
    pub fn take_down_to_forget(&mut self, node: usize, kind: CrashKind, keeps_replicas: bool) {
        let controller = &self.controllers[node];
        let open = controller.core().map(|core| core.raft().replicas());
        let describe = |open: raft::Replica| (open.partition(), open.replica_id(), open.log_indexes());
        let replicas: Vec<_> = open.unwrap_or_default().into_iter().map(describe).collect();
        for (_, replica, _) in &replicas {
            self.lost.push(*replica);
            if keeps_replicas {
                self.invariants.iter_mut().for_each(|it| it.forget(*replica));
            }
        }
        self.amnesia.forgetful = Some(Forgetful { node, replicas });
        self.take_down(node, kind);
    }

    /// Whether each log of the forgetful disk is also on a majority of the voters without it. It must be intact still.
    pub fn can_spare_forgetful_disk(&self) -> bool {
        let Some(Forgetful { node, replicas }) = &self.amnesia.forgetful else {
            return true;
        };
        replicas.iter().all(|(partition, replica, indexes)| {
            let last = indexes.last_log;
            let own = self.disk(*node).entry(*replica, last, true);
            let holds = |other: &usize| {
                let disk = self.disk(*other);
                let stored = disk.stores().list().unwrap_or_default();
                stored
                    .into_iter()
                    .filter(|(of, _)| of == partition)
                    .any(|(_, theirs)| {
                        (own.is_some() && disk.entry(theirs, last, true) == own)
                            || durable_index(disk, *partition, theirs) >= last
                    })
            };
            let holders = (0..self.nodes()).filter(|other| other != node).filter(holds);
            2 * holders.count() > self.promises.of(*partition).voters
        })
    }

    /// Takes the copy of a controller's disk, if there is one from its present boot. Peers reject any older one.
    pub fn take_copy(&mut self, node: usize) -> Option<DiskCopy> {
        let (boots, copy) = self.amnesia.copies.remove(&node)?;
        (boots == self.controllers[node].boots()).then_some(copy)
    }

    /// Starts these controllers in a random order, within the given time.
    pub fn start_in_any_order(&mut self, nodes: &[usize], within_ms: u64) {
        for node in nodes {
            let at_ms = self.now_ms() + self.rng.between(0, within_ms);
            self.amnesia.starts.push((at_ms, *node));
        }
    }

    /// Resets the invariants, because committed entries are about to be lost permanently. `holder` still has them.
    /// The caller must check what happens to that controller, and to the snapshots of the abandoned history.
    pub fn abandon_history(&mut self, holder: Option<usize>) {
        self.trace.note("the history is abandoned");
        self.amnesia.forked = holder;
        self.operator.lock().is_idle = false;
        self.changes = ChangeDetector::default();
        self.invariants = invariant::all();
        let placement = Placement::new(self.controllers.clone(), self.operator.clone(), self.promises);
        self.invariants.push(Box::new(placement));
    }

    /// Runs before each step.
    pub(super) fn tend_disks(&mut self) {
        let now_ms = self.now_ms();
        while let Some(due) = self.amnesia.starts.iter().position(|(at_ms, _)| *at_ms <= now_ms) {
            let (_, node) = self.amnesia.starts.remove(due);
            self.bring_up(node);
        }
        if now_ms < self.amnesia.next_poll_ms {
            return;
        }
        self.amnesia.next_poll_ms = now_ms + POLL_INTERVAL_MS;
        if self.plan.faults.iter().any(|name| name == OLD_DISK) {
            self.copy_disks();
        }
        if let Some(survivors) = self.survivors_if_healed() {
            self.trace.note("the forgetful disk has healed");
            self.lost.retain(|replica| !survivors.contains(replica));
            self.amnesia.forgetful = None;
        }
    }

    fn copy_disks(&mut self) {
        for (node, controller) in self.controllers.iter().enumerate() {
            let boots = controller.boots();
            let has_copy = self.amnesia.copies.get(&node).is_some_and(|(of, _)| *of == boots);
            if controller.core().is_some() && (!has_copy || self.rng.once_in(POLLS_PER_COPY)) {
                self.amnesia.copies.insert(node, (boots, controller.disk.copy()));
            }
        }
    }

    /// Once the cluster has converged, and each forgetful replica is gone or back where it was, returns those that are back.
    fn survivors_if_healed(&self) -> Option<Vec<ReplicaId>> {
        let Forgetful { node, replicas } = self.amnesia.forgetful.as_ref()?;
        let core = self.controllers[*node].core()?;
        if convergence_gap(self).is_some() {
            return None;
        }
        let mut survivors = Vec::new();
        for (partition, replica, before) in replicas {
            let open = core.raft().replica(*partition);
            if let Some(open) = open.filter(|open| open.replica_id() == *replica) {
                let now = open.log_indexes();
                let is_behind = (now.term, now.last_log) < (before.term, before.last_log);
                if is_behind || open.status().corruption.is_some() {
                    return None;
                }
                survivors.push(*replica);
            }
        }
        // A replica that is not open has been replaced only if no group counts on it any more.
        let cores = self.controllers.iter().filter_map(|controller| controller.core());
        let groups = cores.flat_map(|core| core.raft().replicas());
        let mut voters = groups.flat_map(|open| open.status().voters);
        let is_missing =
            |voter| replicas.iter().any(|(_, id, _)| *id == voter) && !survivors.contains(&voter);
        (!voters.any(|(voter, _)| is_missing(voter))).then_some(survivors)
    }
}
