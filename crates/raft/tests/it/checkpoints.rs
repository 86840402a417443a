//! Tests of how many checkpoints a leader creates and reads for members that are down or reject them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use machine::{Change, View};
use openraft::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine;
use raft::{ApplyProgress, StateMachine, StorageErrorHandler};
use storage::memory::MemoryDisk;
use storage::{
    AppliedPosition, Checkpoint, CheckpointFile, IncomingCheckpoint, PartitionStore, PartitionStores,
    PointView,
};
use types::{NodeId, PartitionId, ReplicaId};

use crate::kit::*;

/// Counts operations on the partition stores of a cluster.
#[derive(Default)]
pub struct StoreCounters {
    created: AtomicU64,
    /// Number of checkpoint listings, each of which reads the entire checkpoint.
    listed: AtomicU64,
    /// Overrides of the size (0 for the real one) and of the deleted bytes that each store reports.
    pub size_bytes: AtomicU64,
    pub removed_bytes: AtomicU64,
    /// Number of size queries and of compactions.
    pub size_queries: AtomicU64,
    pub reclaims: AtomicU64,
}

impl StoreCounters {
    /// Wraps `stores` so that their operations are counted.
    pub fn counted(self: &Arc<Self>, stores: Arc<dyn PartitionStores>) -> Arc<dyn PartitionStores> {
        let counters = self.clone();
        Arc::new(Counted {
            inner: stores,
            counters,
        })
    }

    /// The number of checkpoints created and listed.
    pub fn count(&self) -> (u64, u64) {
        (
            self.created.load(Ordering::SeqCst),
            self.listed.load(Ordering::SeqCst),
        )
    }
}

struct Counted<T: ?Sized> {
    inner: Arc<T>,
    counters: Arc<StoreCounters>,
}

impl PartitionStores for Counted<dyn PartitionStores> {
    fn open(&self, partition: PartitionId, replica: ReplicaId) -> io::Result<Arc<dyn PartitionStore>> {
        let inner = self.inner.open(partition, replica)?;
        let counters = self.counters.clone();
        Ok(Arc::new(Counted { inner, counters }))
    }

    fn remove(&self, partition: PartitionId, replica: ReplicaId) -> io::Result<()> {
        self.inner.remove(partition, replica)
    }

    fn list(&self) -> io::Result<Vec<(PartitionId, ReplicaId)>> {
        self.inner.list()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.inner.free_bytes()
    }
}

impl PartitionStore for Counted<dyn PartitionStore> {
    fn latest(&self) -> Box<dyn View + Send + '_> {
        self.inner.latest()
    }

    fn point(&self) -> Arc<dyn PointView> {
        self.inner.point()
    }

    fn commit(&self, changes: &[Change], applied: &AppliedPosition) -> io::Result<()> {
        self.inner.commit(changes, applied)
    }

    fn applied(&self) -> io::Result<Option<AppliedPosition>> {
        self.inner.applied()
    }

    fn flush(&self) -> io::Result<()> {
        self.inner.flush()
    }

    fn checkpoint(&self) -> io::Result<Arc<dyn Checkpoint>> {
        self.counters.created.fetch_add(1, Ordering::SeqCst);
        let inner = self.inner.checkpoint()?;
        let counters = self.counters.clone();
        Ok(Arc::new(Counted { inner, counters }))
    }

    fn install(&self, incoming: Box<dyn IncomingCheckpoint>) -> io::Result<()> {
        self.inner.install(incoming)
    }

    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>> {
        self.inner.receive()
    }

    fn size_bytes(&self) -> u64 {
        self.counters.size_queries.fetch_add(1, Ordering::SeqCst);
        match self.counters.size_bytes.load(Ordering::SeqCst) {
            0 => self.inner.size_bytes(),
            size_bytes => size_bytes,
        }
    }

    fn removed_bytes(&self) -> u64 {
        self.counters.removed_bytes.load(Ordering::SeqCst)
    }

    fn reclaim(&self, should_continue: &dyn Fn() -> bool) -> bool {
        assert!(should_continue(), "the replica is not stopped");
        self.counters.reclaims.fetch_add(1, Ordering::SeqCst);
        true
    }
}

impl Checkpoint for Counted<dyn Checkpoint> {
    fn applied(&self) -> AppliedPosition {
        self.inner.applied()
    }

    fn view(&self) -> Box<dyn View + Send + '_> {
        self.inner.view()
    }

    fn list(&self) -> io::Result<Vec<CheckpointFile>> {
        self.counters.listed.fetch_add(1, Ordering::SeqCst);
        self.inner.list()
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> io::Result<Bytes> {
        self.inner.read(name, offset, len)
    }
}

#[tokio::test(start_paused = true)]
async fn unavailable_member_causes_no_repeated_checkpoints() {
    let counters = Arc::new(StoreCounters::default());
    let setup = Setup {
        timing: relaxed_timing(),
        retention: minimal_retention(),
        counters: Some(counters.clone()),
        ..Setup::default()
    };
    let mut cluster = Cluster::with_setup(3, setup).await;
    cluster.form(&[1, 2, 3]).await;
    let leader = cluster.wait_leader().await;
    let stopped = (1..=3).find(|n| *n != leader).unwrap();
    let (created, listed) = counters.count();
    let assert_counts_hold = |what: &'static str, more: (u64, u64)| {
        let counters = counters.clone();
        let expected = (created + more.0, listed + more.1);
        holds_for(what, Duration::from_millis(1500), move || {
            counters.count() == expected
        })
    };

    cluster.kill(stopped).await;
    WAIT.until("the log is purged past the stopped member", async || {
        cluster.put_with_retry("k", "1").await;
        counters.count().0 != created
    })
    .await;
    assert_counts_hold("nothing is read for a node that is down", (1, 0)).await;

    cluster.boot(stopped).await;
    eventually("it is back", || {
        cluster.node(leader).is_connected(NodeId(stopped))
    })
    .await;
    assert_counts_hold("nothing is read for an unopened replica", (1, 0)).await;

    cluster.disks[&stopped].set_free_bytes(0);
    let reopened = cluster.node(stopped).open(P, replica_of(stopped)).await.unwrap();
    eventually("a fresh checkpoint is offered", || counters.count().1 > listed).await;
    assert_counts_hold("the same checkpoint is offered again", (2, 1)).await;

    cluster.disks[&stopped].set_free_bytes(1 << 40);
    let last = cluster.put_with_retry("last", "1").await;
    reopened.wait_applied(last.index, TIMEOUT).await.unwrap();
    assert_eq!(counters.count(), (created + 2, listed + 1));
    let events = &cluster.up[&stopped].events;
    assert_eq!(events.installed.load(Ordering::SeqCst), 1);
}

/// A store on its own disk and its state machine, whose group has not started yet.
fn machine(counters: &Arc<StoreCounters>) -> (Arc<dyn PartitionStore>, StateMachine, Arc<ApplyProgress>) {
    let events = Arc::new(RecordingListener::default());
    let replica = replica_of(1);
    let store = counters
        .counted(MemoryDisk::new().stores())
        .open(P, replica)
        .unwrap();
    let progress = ApplyProgress::new(virtual_env().clock);
    let errors = StorageErrorHandler::new(P, replica, events.clone());
    let opened = StateMachine::open(
        machine::Machine::CORE,
        P,
        store.clone(),
        events,
        progress.clone(),
        errors,
        env::Blocking::Pool,
    );
    (store, opened.unwrap(), progress)
}

/// Commits a record of `bytes` bytes as entry `index`.
fn commit(store: &dyn PartitionStore, index: u64, bytes: usize) {
    let log_id = raft::convert::log_id_from_proto(&proto::peer::LogId {
        index,
        ..proto::peer::LogId::default()
    });
    let change = Change {
        key: Bytes::from(format!("key {index}")),
        value: Some(vec![7; bytes].into()),
    };
    let applied = raft::convert::encode_applied(&log_id, &raft::types::StoredMembership::default());
    store.commit(&[change], &applied).unwrap();
}

#[tokio::test(start_paused = true)]
async fn checkpoint_in_use_is_shared_until_next_flush() {
    let counters = Arc::new(StoreCounters::default());
    let (store, mut machine, progress) = machine(&counters);
    commit(&*store, 1, 10);
    assert!(
        machine.get_current_snapshot().await.unwrap().is_none(),
        "no checkpoint during startup"
    );
    progress.serve();
    let mut copy = async |flush: bool| {
        if flush {
            let mut builder = machine.get_snapshot_builder().await;
            builder.build_snapshot().await.unwrap();
        }
        let copy = machine.get_current_snapshot().await.unwrap().unwrap();
        let index = copy.meta.last_log_id.unwrap().index;
        (copy, index, counters.count().0)
    };
    let (first, index, created) = copy(false).await;
    assert_eq!((index, created), (1, 1));
    commit(&*store, 2, 10);
    let (second, index, created) = copy(false).await;
    assert_eq!((index, created), (1, 1), "reused until the next flush");
    let (third, index, created) = copy(true).await;
    assert_eq!((index, created), (2, 2));
    drop((first, second, third));
    let (_last, index, created) = copy(false).await;
    assert_eq!((index, created), (2, 3), "the last one was released");
}

#[tokio::test(start_paused = true)]
async fn large_local_checkpoint_is_installed_completely() {
    let counters = Arc::new(StoreCounters::default());
    let [(source, mut from, serving), (target, mut into, _)] = [(); 2].map(|()| machine(&counters));
    (1..=5).for_each(|index| commit(&*source, index, 300_000));
    serving.serve();
    let copy = from.get_current_snapshot().await.unwrap().unwrap();
    into.install_snapshot(&copy.meta, copy.snapshot).await.unwrap();
    for index in 1..=5 {
        let found = target.latest().get(format!("key {index}").as_bytes()).unwrap();
        assert_eq!(found.map(|value| value.len()), Some(300_000));
    }
}
