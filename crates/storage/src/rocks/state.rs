//! The partition store of one replica: its current generation, and the atomic switch to a new one.
//!
//! ```text
//! install:  rename R-N.incoming to R-7  ->  open R-7  ->  write marker R.current = 7  ->  retire R-6
//!                                                         (fsync, rename, fsync)
//! ```
//!
//! Writing the marker is the commit point. A crash before it leaves `R-6` current. Leftover
//! directories are removed at the next startup.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use machine::replay::{LARGE_VALUES_FORMAT, SEPARATE_HISTORY_FORMAT};
use machine::view::Visit;
use machine::{Change, View, ViewError};
use parking_lot::{Mutex, RwLock};

use super::checkpoint::{RocksCheckpoint, RocksIncoming};
use super::files;
use super::generation::{Generation, PointInTimeView};
use super::open::{ReplicaHandles, ReplicaPaths};
use super::options::{FailPoint, PartitionResources};
use super::reclaim;
use crate::{AppliedPosition, Checkpoint, IncomingCheckpoint, PartitionStore, PointView, invalid_input};

pub(super) struct RocksStore {
    pub(super) shared: Arc<PartitionResources>,
    pub(super) paths: ReplicaPaths,
    pub(super) slot: Arc<Mutex<ReplicaHandles>>,
    current: RwLock<Arc<Generation>>,
    installing: Mutex<()>,
    next_checkpoint: AtomicU64,
}

impl RocksStore {
    pub(super) fn new(
        shared: Arc<PartitionResources>,
        paths: ReplicaPaths,
        slot: Arc<Mutex<ReplicaHandles>>,
        generation: Arc<Generation>,
    ) -> RocksStore {
        RocksStore {
            shared,
            paths,
            slot,
            current: RwLock::new(generation),
            installing: Mutex::new(()),
            next_checkpoint: AtomicU64::new(1),
        }
    }

    fn current(&self) -> Arc<Generation> {
        self.current.read().clone()
    }

    /// Returns an unused checkpoint path. Checkpoints of earlier processes were removed at startup.
    fn checkpoint_dir(&self, kind: &str) -> PathBuf {
        self.paths
            .checkpoint(self.next_checkpoint.fetch_add(1, Ordering::Relaxed), kind)
    }

    fn switch(&self, generation: Arc<Generation>) -> io::Result<()> {
        self.shared.options.fail_point(FailPoint::BeforeMarker)?;
        self.paths.write_marker(generation.number)?;
        self.shared.options.fail_point(FailPoint::AfterMarker)?;
        self.slot.lock().track(&generation);
        let old = std::mem::replace(&mut *self.current.write(), generation);
        old.retire();
        Ok(())
    }
}

/// A view in which each read uses the current generation.
struct LatestView<'a>(&'a RocksStore);

impl View for LatestView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.current().get(key)
    }

    fn get_live_event(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.current().get_live_event(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.0.current().scan(from, to, reverse, visit)
    }
}

impl PartitionStore for RocksStore {
    fn latest(&self) -> Box<dyn View + Send + '_> {
        Box::new(LatestView(self))
    }

    fn point(&self) -> Arc<dyn PointView> {
        Arc::new(PointInTimeView::new(self.current()))
    }

    fn commit(&self, changes: &[Change], applied: &AppliedPosition) -> io::Result<()> {
        self.shared.options.fail_point(FailPoint::BeforeCommit)?;
        self.current().commit(changes, applied)?;
        self.shared.options.fail_point(FailPoint::AfterCommit)
    }

    fn applied(&self) -> io::Result<Option<AppliedPosition>> {
        self.current().database.applied()
    }

    fn flush(&self) -> io::Result<()> {
        self.current().database.flush()
    }

    fn checkpoint(&self) -> io::Result<Arc<dyn Checkpoint>> {
        let generation = self.current();
        if generation.database.applied()?.is_none() {
            return Err(invalid_input(
                "cannot create checkpoint: nothing has been committed",
            ));
        }
        let dir = self.checkpoint_dir("checkpoint");
        Ok(Arc::new(RocksCheckpoint::create(&self.shared, &generation, dir)?))
    }

    fn capture(&self, small_bytes: u64) -> io::Result<Arc<dyn Checkpoint>> {
        match self.current().image(small_bytes)? {
            Some(image) => Arc::new(image).into_checkpoint(),
            None => self.checkpoint(),
        }
    }

    fn quarantine(&self) -> io::Result<Option<PathBuf>> {
        let Some(dir) = self.paths.quarantine_path()? else {
            return Ok(None);
        };
        RocksCheckpoint::create(&self.shared, &self.current(), dir.clone())?.keep();
        Ok(Some(dir))
    }

    fn install(&self, incoming: Box<dyn IncomingCheckpoint>) -> io::Result<()> {
        let incoming = RocksIncoming::downcast(incoming, &self.paths)?;
        let _one_at_a_time = self.installing.lock();
        let number = self.current().number + 1;
        let dir = self.paths.generation(number);
        files::remove_dir(&dir)?;
        incoming.rename(&dir)?;
        let generation = Arc::new(Generation::open(&self.shared, dir, number, false)?);
        self.switch(generation.clone())
            .inspect_err(|_| generation.retire_unless_current(&self.paths))
    }

    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>> {
        Ok(Box::new(RocksIncoming::begin(
            &self.shared,
            self.checkpoint_dir("incoming"),
        )?))
    }

    fn allow_format(&self, batch_format: u32) {
        let generation = self.current.read();
        if batch_format >= LARGE_VALUES_FORMAT {
            generation.blobs.allow();
        }
        if batch_format >= SEPARATE_HISTORY_FORMAT {
            generation.history.allow();
        }
    }

    fn maintain(&self) {
        self.current().maintain();
    }

    fn size_bytes(&self) -> u64 {
        self.current().database.size_bytes()
    }

    fn removed_bytes(&self) -> u64 {
        self.current()
            .database
            .families()
            .map(|family| reclaim::removed_bytes(&family))
            .sum()
    }

    fn reclaim(&self, should_continue: &dyn Fn() -> bool) -> bool {
        let generation = self.current();
        // If the free space is unknown, nothing is rewritten.
        let free_bytes = &|| super::files::free_bytes(&generation.database.dir).unwrap_or(0);
        generation.reclaim(&reclaim::Bounds {
            should_continue,
            free_bytes,
        })
    }
}
