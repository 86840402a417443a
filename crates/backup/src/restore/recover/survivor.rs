//! Finds and verifies the replicas in the surviving data directories.
//!
//! Corruption is a warning, and costs as little as possible: a corrupt log is replayed up to the corruption,
//! and a corrupt state is rebuilt from the log if that was never purged. Any other error fails the recovery,
//! because skipping a replica that is merely inaccessible would lose its data.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use machine::overlay::Overlay;
use machine::record::meta::ClusterMap;
use machine::record::ownership::{self, Ownership};
use machine::record::slot_set::SlotSet;
use machine::record::{Space, kv, state};
use machine::{MemView, View};
use node::identity::StoppedNode;
use proto::peer;
use raft::convert::decode;
use storage::LogOwner;
use storage::rocks::{ReadOnlyLog, ReadOnlyState};
use types::{PartitionId, ReplicaId};

use super::RecoverError;
use super::replay::{Replay, rank, view_error};

/// A surviving data directory.
pub(super) struct Survivor {
    pub(super) node: StoppedNode,
    /// An error means that the log is missing or corrupt.
    log: io::Result<ReadOnlyLog>,
}

/// Opens the directories, and checks that they belong to one cluster.
pub(super) fn open_all(paths: &[PathBuf]) -> Result<Vec<Arc<Survivor>>, RecoverError> {
    let mut survivors: Vec<Arc<Survivor>> = Vec::new();
    for path in paths.iter().cloned() {
        let Some(node) = StoppedNode::open(&path)? else {
            return Err(RecoverError::NotDataDir(path));
        };
        let found = node.identity.cluster;
        let expected = survivors
            .first()
            .map_or(found, |first| first.node.identity.cluster);
        if found != expected {
            return Err(RecoverError::OtherCluster {
                path,
                found,
                expected,
            });
        }
        let owner = LogOwner {
            cluster: found,
            node: node.identity.node,
        };
        let log = match ReadOnlyLog::open(&path, owner) {
            Err(source) if !is_corruption(&source) => return Err(RecoverError::Unreadable { path, source }),
            log => log,
        };
        survivors.push(Arc::new(Survivor { node, log }));
    }
    Ok(survivors)
}

fn is_corruption(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

impl Survivor {
    /// Describes the corruption of the shared log, if any.
    pub(super) fn warning(&self) -> Option<String> {
        let error = self.log.as_ref().map_or_else(Some, ReadOnlyLog::corruption)?;
        Some(format!(
            "{error}; the latest writes of node {} may be missing",
            self.node.identity.node
        ))
    }

    pub(super) fn unreadable(&self, source: io::Error) -> RecoverError {
        RecoverError::Unreadable {
            path: self.node.path().to_owned(),
            source,
        }
    }

    /// Lists the replicas of a partition that have a state here or, according to `map`, only a log.
    fn replicas(&self, partition: PartitionId, map: &ClusterMap) -> io::Result<BTreeSet<ReplicaId>> {
        let mut replicas = BTreeSet::from_iter(ReadOnlyState::list(self.node.path(), partition)?);
        let mapped = map.partitions.iter().filter(|mapped| mapped.id == partition.0);
        let mapped = mapped
            .flat_map(|mapped| &mapped.replicas)
            .filter(|replica| replica.node == self.node.identity.node.0);
        let has_log = |id: &ReplicaId| {
            self.log
                .as_ref()
                .is_ok_and(|log| !matches!(log.last_index(*id), Ok(None)))
        };
        replicas.extend(mapped.map(|replica| ReplicaId(replica.id)).filter(has_log));
        replicas.retain(|replica| !self.node.tombstones.contains(replica));
        Ok(replicas)
    }
}

/// A surviving replica whose records match their state hash.
#[derive(Clone)]
pub(super) struct Candidate {
    pub(super) survivor: Arc<Survivor>,
    partition: PartitionId,
    replica: ReplicaId,
    /// False if the state is corrupt, so that the records come from the log alone.
    use_state: bool,
    pub(super) replay: Replay,
    /// The leader's wall clock at the last entry.
    pub(super) wall_ms: u64,
    /// Size of the flushed state.
    pub(super) size_bytes: u64,
    pub(super) spaces: Vec<(Space, kv::Namespace)>,
    pub(super) ownership: Ownership,
    /// The slots in which it has records.
    pub(super) stored_slots: SlotSet,
}

/// Replays and verifies all surviving replicas of a partition. Blocks.
pub(super) fn candidates(
    survivors: &[Arc<Survivor>],
    partition: PartitionId,
    map: &ClusterMap,
    warnings: &mut Vec<String>,
) -> Result<Vec<Candidate>, RecoverError> {
    let mapped = map.spaces_of(partition);
    let mut found = Vec::new();
    for survivor in survivors {
        let unreadable = |error| survivor.unreadable(error);
        for replica in survivor.replicas(partition, map).map_err(unreadable)? {
            let path = survivor.node.path().display();
            let mut warn = |text: &str| warnings.push(format!("partition {partition} in {path}: {text}"));
            for use_state in [true, false] {
                let mut candidate = Candidate {
                    survivor: survivor.clone(),
                    partition,
                    replica,
                    use_state,
                    replay: Replay::default(),
                    wall_ms: 0,
                    size_bytes: 0,
                    spaces: Vec::new(),
                    ownership: Ownership::default(),
                    stored_slots: SlotSet::default(),
                };
                match candidate.verify(&mapped) {
                    Ok(()) => {
                        candidate.replay.corruption.iter().for_each(|text| warn(text));
                        found.push(candidate);
                        break;
                    }
                    Err(error) if is_corruption(&error) => warn(&format!("the state is corrupt: {error}")),
                    Err(error) => return Err(unreadable(error)),
                }
            }
        }
    }
    Ok(found)
}

impl Candidate {
    fn verify(&mut self, mapped: &[Space]) -> io::Result<()> {
        let inspect = |view: &dyn View| {
            let state = state::read(view).map_err(view_error)?;
            if state::recompute(view).map_err(view_error)? != state.records_hash() {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the records do not match their hash",
                ));
            }
            Ok((
                state.wall_ms,
                machine::restore::key_spaces(view, mapped).map_err(view_error)?,
                ownership::read(view).map_err(view_error)?,
                state::namespaces_in(view).map_err(view_error)?,
            ))
        };
        let stored: Vec<Space>;
        (
            (self.wall_ms, self.spaces, self.ownership, stored),
            self.replay,
            self.size_bytes,
        ) = self.replay_and(inspect)?;
        self.stored_slots = stored.iter().map(|space| space.slot).collect();
        Ok(())
    }

    /// Passes the replica's records to `read`. Each call replays the log, so that only one partition's changes
    /// are in memory at a time. Blocks.
    pub(super) fn read<T>(&self, read: impl FnOnce(&dyn View) -> io::Result<T>) -> io::Result<T> {
        let (result, replay, _) = self.replay_and(read)?;
        if replay.last == self.replay.last {
            Ok(result)
        } else {
            Err(io::Error::other(
                "the surviving replica changed during the recovery",
            ))
        }
    }

    /// Also returns the size of the flushed state.
    fn replay_and<T>(&self, read: impl FnOnce(&dyn View) -> io::Result<T>) -> io::Result<(T, Replay, u64)> {
        let state = if self.use_state {
            ReadOnlyState::open(self.survivor.node.path(), self.partition, self.replica)?
        } else {
            None
        };
        let empty = MemView::default();
        let (records, applied, size_bytes) = match &state {
            Some(state) => (Overlay::new(state), state.applied()?, state.size_bytes()),
            None => (Overlay::new(&empty), None, 0),
        };
        let mut replay = Replay::new(applied)?;
        if let Ok(log) = &self.survivor.log {
            replay.run(log, self.replica, &records)?;
        }
        Ok((read(&records)?, replay, size_bytes))
    }

    /// Whether this candidate, the newest of its partition, provably lacks an entry that `other` has committed. Raft rules
    /// that out, unless a disk was rolled back.
    pub(super) fn has_forked_from(&self, other: &Candidate) -> bool {
        let (Some(committed), Some(last)) = (other.replay.committed, self.replay.last) else {
            return false;
        };
        let own = || {
            let entry = self
                .survivor
                .log
                .as_ref()
                .ok()?
                .entry(self.replica, committed.index)
                .ok()??;
            decode::<peer::Entry>("entry", entry).ok()?.log_id
        };
        // An earlier term may be the rest of a log that a checkpoint has superseded.
        last.index < committed.index || own().is_some_and(|own| rank(&own) > rank(&committed))
    }

    /// Whether this candidate, the newest of `all`, provably has every acknowledged write: the voters that are
    /// missing or corrupt cannot have committed anything by themselves.
    pub(super) fn is_complete(&self, all: &[Candidate]) -> bool {
        let is_intact = |candidate: &&Candidate| {
            candidate.use_state
                && candidate.replay.corruption.is_none()
                && candidate.survivor.warning().is_none()
        };
        let intact: BTreeSet<u64> = all
            .iter()
            .filter(is_intact)
            .map(|candidate| candidate.replica.0)
            .collect();
        let lacks_majority =
            |voters: &[u64]| voters.iter().filter(|id| !intact.contains(id)).count() * 2 <= voters.len();
        let memberships = &self.replay.memberships;
        // A joint membership commits only with a majority of each of its voter sets.
        !memberships.is_empty()
            && memberships
                .iter()
                .all(|membership| membership.configs.iter().any(|set| lacks_majority(&set.replicas)))
    }
}
