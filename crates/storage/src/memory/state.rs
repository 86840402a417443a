//! The in-memory partition stores: a durable image plus unflushed commits, of which a crash may lose a
//! suffix.

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use machine::record::key::{Kind, PREFIX_BYTES};
use machine::view::Visit;
use machine::{Change, View, ViewError};
use types::injected_bug::{self, InjectedBug};
use types::{PartitionId, ReplicaId};

use super::disk::{Chooser, MemoryDisk};
use crate::image::{FILE, Image};
use crate::{
    AppliedPosition, Checkpoint, IncomingCheckpoint, PartitionStore, PartitionStores, PointView,
    ScratchState, corrupt, invalid_input, view_error,
};

/// Above this many unflushed commits, the oldest become durable, as in a background flush.
const MAX_UNFLUSHED_COMMITS: usize = 4096;

/// One replica's state on the disk.
#[derive(Default)]
pub(super) struct StateDisk {
    durable: Arc<Image>,
    current: Arc<Image>,
    tail: VecDeque<(Vec<Change>, AppliedPosition)>,
    open: Weak<()>,
    pub(super) is_corrupt: bool,
}

impl StateDisk {
    fn persist(&mut self, commits: usize) {
        let durable = Arc::make_mut(&mut self.durable);
        for (changes, applied) in self.tail.drain(..commits) {
            durable.commit(&changes, &applied);
        }
    }

    pub(super) fn durable(&self) -> Option<AppliedPosition> {
        self.durable.applied.clone()
    }

    /// Returns a state with the durable contents of this one.
    pub(super) fn copy(&self) -> StateDisk {
        StateDisk {
            durable: self.durable.clone(),
            current: self.durable.clone(),
            is_corrupt: self.is_corrupt,
            ..StateDisk::default()
        }
    }

    pub(super) fn crash(&mut self, choose: Chooser<'_>) {
        let kept = choose(self.tail.len() + 1);
        self.persist(kept);
        self.tail.clear();
        self.current = self.durable.clone();
        self.open = Weak::new();
    }
}

pub(super) struct MemoryStores {
    pub(super) disk: Arc<MemoryDisk>,
    pub(super) boot: u64,
}

impl PartitionStores for MemoryStores {
    fn open(&self, partition: PartitionId, replica: ReplicaId) -> io::Result<Arc<dyn PartitionStore>> {
        let id = (partition, replica);
        let busy = format!("replica {replica} of partition {partition} is already open");
        let open = Arc::new(());
        self.disk.with(self.boot, |disk| {
            let state = disk.states.entry(id).or_default();
            if state.open.strong_count() > 0 {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, busy));
            }
            if state.is_corrupt {
                return Err(corrupt(format!(
                    "the state of replica {replica} of partition {partition} is corrupt"
                )));
            }
            state.open = Arc::downgrade(&open);
            Ok(())
        })?;
        Ok(Arc::new(MemoryStore {
            disk: self.disk.clone(),
            boot: self.boot,
            id,
            _open: open,
        }))
    }

    fn remove(&self, partition: PartitionId, replica: ReplicaId) -> io::Result<()> {
        self.disk.with(self.boot, |disk| {
            let open = disk
                .states
                .get(&(partition, replica))
                .is_some_and(|state| state.open.strong_count() > 0);
            if open {
                let text = format!(
                    "cannot remove replica {replica} of partition {partition}: close its store first"
                );
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
            }
            disk.states.remove(&(partition, replica));
            Ok(())
        })
    }

    fn list(&self) -> io::Result<Vec<(PartitionId, ReplicaId)>> {
        self.disk
            .with(self.boot, |disk| Ok(disk.states.keys().copied().collect()))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.with(self.boot, |disk| Ok(disk.free_bytes))
    }
}

struct MemoryStore {
    disk: Arc<MemoryDisk>,
    boot: u64,
    id: (PartitionId, ReplicaId),
    _open: Arc<()>,
}

impl MemoryStore {
    fn with<T>(&self, action: impl FnOnce(&mut StateDisk) -> io::Result<T>) -> io::Result<T> {
        let (partition, replica) = self.id;
        let corrupt_error = || {
            corrupt(format!(
                "the state of replica {replica} of partition {partition} is corrupt"
            ))
        };
        self.disk.with(self.boot, |disk| {
            disk.read_error()?;
            action(
                disk.states
                    .get_mut(&self.id)
                    .filter(|state| !state.is_corrupt)
                    .ok_or_else(corrupt_error)?,
            )
        })
    }

    fn image(&self) -> Result<Arc<Image>, ViewError> {
        self.with(|state| Ok(state.current.clone())).map_err(view_error)
    }
}

/// A view in which each read sees the latest commit.
struct LatestView<'a>(&'a MemoryStore);

impl View for LatestView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.image()?.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.0.image()?.scan(from, to, reverse, visit)
    }
}

/// A point-in-time view, or the error that prevented creating it.
struct PointInTimeView(Result<Arc<Image>, ViewError>);

impl View for PointInTimeView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.as_ref().map_err(Clone::clone)?.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.0
            .as_ref()
            .map_err(Clone::clone)?
            .scan(from, to, reverse, visit)
    }
}

impl PartitionStore for MemoryStore {
    fn latest(&self) -> Box<dyn View + Send + '_> {
        Box::new(LatestView(self))
    }

    fn point(&self) -> Arc<dyn PointView> {
        Arc::new(PointInTimeView(self.image()))
    }

    fn commit(&self, changes: &[Change], applied: &AppliedPosition) -> io::Result<()> {
        if changes.iter().any(|change| change.key.len() < 2) {
            return Err(invalid_input("record key must be at least 2 bytes long"));
        }
        self.with(|state| {
            Arc::make_mut(&mut state.current).commit(changes, applied);
            state.tail.push_back((changes.to_vec(), applied.clone()));
            if state.tail.len() > MAX_UNFLUSHED_COMMITS {
                state.persist(MAX_UNFLUSHED_COMMITS / 2);
            }
            Ok(())
        })
    }

    fn applied(&self) -> io::Result<Option<AppliedPosition>> {
        self.with(|state| Ok(state.current.applied.clone()))
    }

    fn flush(&self) -> io::Result<()> {
        if let Some(error) = self.disk.with(self.boot, |disk| Ok(disk.sync_error()))? {
            return Err(io::Error::other(error));
        }
        self.with(|state| {
            state.persist(state.tail.len());
            Ok(())
        })
    }

    fn checkpoint(&self) -> io::Result<Arc<dyn Checkpoint>> {
        self.flush()?;
        let mut image = self.with(|state| Ok(state.current.clone()))?;
        if injected_bug::is_enabled(InjectedBug::SessionsNotSent) {
            let sessions = Kind::Session as u8..=Kind::SessionIdle as u8;
            let records = &mut Arc::make_mut(&mut image).records;
            records.retain(|key, _| !sessions.contains(&key[PREFIX_BYTES - 1]));
        }
        if let Some(alter) = self.disk.with(self.boot, |disk| Ok(disk.checkpoint_fault))? {
            Arc::make_mut(&mut image).records.values_mut().for_each(alter);
        }
        image.into_checkpoint()
    }

    fn install(&self, incoming: Box<dyn IncomingCheckpoint>) -> io::Result<()> {
        let foreign = || invalid_input("cannot install a checkpoint received by another store");
        let incoming = incoming
            .into_any()
            .downcast::<MemoryIncoming>()
            .map_err(|_| foreign())?;
        if incoming.id != self.id {
            return Err(foreign());
        }
        let image = incoming
            .image
            .ok_or_else(|| invalid_input("cannot install an unfinished checkpoint"))?;
        self.disk.with(self.boot, |disk| {
            let state = disk.states.entry(self.id).or_default();
            state.current = Arc::new(image);
            state.durable = state.current.clone();
            state.tail.clear();
            state.is_corrupt = false;
            Ok(())
        })
    }

    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>> {
        Ok(Box::new(MemoryIncoming {
            disk: self.disk.clone(),
            id: self.id,
            file: Vec::new(),
            image: None,
        }))
    }

    fn size_bytes(&self) -> u64 {
        let size = |image: &Image| {
            image
                .records
                .iter()
                .map(|(key, value)| (key.len() + value.len()) as u64)
                .sum()
        };
        self.with(|state| Ok(size(&state.current))).unwrap_or(0)
    }
}

impl ScratchState for Image {
    fn commit(&mut self, changes: &[Change]) -> io::Result<()> {
        Image::commit(self, changes, &AppliedPosition::default());
        Ok(())
    }
}

struct MemoryIncoming {
    disk: Arc<MemoryDisk>,
    id: (PartitionId, ReplicaId),
    file: Vec<u8>,
    image: Option<Image>,
}

impl IncomingCheckpoint for MemoryIncoming {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        if name != FILE {
            return Err(invalid_input(format!(
                "{name:?} is not a valid checkpoint file name"
            )));
        }
        if offset != self.file.len() as u64 {
            return Err(invalid_input(format!(
                "{name}: cannot write at offset {offset}, expected offset {}",
                self.file.len()
            )));
        }
        self.image = None;
        self.file.extend_from_slice(data);
        let flips = self.disk.with_any_boot(|disk| {
            let flips = disk.pending_flips > 0;
            disk.pending_flips = disk.pending_flips.saturating_sub(1);
            flips
        });
        if let Some(byte) = self.file.last_mut().filter(|_| flips) {
            *byte ^= 1;
        }
        Ok(())
    }

    fn finish(&mut self) -> io::Result<AppliedPosition> {
        let image = Image::decode(&self.file)?;
        let applied = image.applied.clone().unwrap_or_default();
        self.image = Some(image);
        Ok(applied)
    }

    fn view(&self) -> io::Result<Box<dyn View + Send + '_>> {
        let unfinished = || invalid_input("cannot read an unfinished checkpoint");
        let image = self.image.clone().ok_or_else(unfinished)?;
        Ok(Box::new(PointInTimeView(Ok(Arc::new(image)))))
    }

    fn into_scratch(self: Box<Self>) -> io::Result<Box<dyn ScratchState>> {
        if self.image.is_none() && !self.file.is_empty() {
            return Err(invalid_input("cannot change an unfinished checkpoint"));
        }
        Ok(Box::new(self.image.unwrap_or_default()))
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any + Send> {
        self
    }
}
