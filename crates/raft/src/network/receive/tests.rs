//! Tests of disk space admission, slow installations and rejected snapshots.

use std::any::Any;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Condvar;
use proto::peer::{LogId, SnapshotMeta as WireMeta};
use storage::memory::MemoryDisk;
use storage::{AppliedPosition, Checkpoint, PointView};
use testkit::{Wait, eventually, pass_time, virtual_env};

use super::super::tests::{Process, StubHandler, propose};
use super::*;
use crate::peer::tests::in_memory::{FakeClock, test_env};

mod transfers;

fn begin(meta: WireMeta, vote: &Vote, files: Vec<FileSize>) -> Bytes {
    convert::encode(&CheckpointBegin {
        vote: Some(convert::vote_to_proto(vote)),
        meta: Some(meta),
        files,
        elsewhere: None,
    })
}

fn begin_of(size_bytes: u64) -> Bytes {
    begin_of_files(&[("STATE", size_bytes)])
}

fn begin_of_files(files: &[(&str, u64)]) -> Bytes {
    let meta = WireMeta {
        last_log_id: Some(LogId::default()),
        membership: Some(convert::stored_membership_to_proto(&Default::default())),
        snapshot_id: "a".into(),
    };
    let files = files.iter().map(|(name, size_bytes)| FileSize {
        name: (*name).into(),
        size_bytes: *size_bytes,
    });
    begin(
        meta,
        &convert::vote_from_proto(&Default::default()),
        files.collect(),
    )
}

#[tokio::test(start_paused = true)]
async fn overflowing_sizes_are_rejected() {
    let receiving = SnapshotReceiver::new(Env::production(), Arc::new(|| Ok(1000)));
    let store = MemoryDisk::new()
        .stores()
        .open(PartitionId(1), ReplicaId(2))
        .expect("opened");
    let body = begin_of_files(&[("a", u64::MAX), ("b", 2)]);
    let begun = receiving.begin((PartitionId(1), ReplicaId(2)), store, body).await;
    assert_eq!(
        begun.map_err(|status| status.code()),
        Err(tonic::Code::ResourceExhausted)
    );
}

#[tokio::test(start_paused = true)]
async fn space_is_reserved_until_idle_transfer_expires() {
    let clock = Arc::new(FakeClock::default());
    let env = Env {
        clock: clock.clone(),
        ..Env::production()
    };
    let receiving = Arc::new(SnapshotReceiver::new(env, Arc::new(|| Ok(1000))));
    let stores = MemoryDisk::new().stores();
    let at = |partition: u32| (PartitionId(partition), ReplicaId(2));
    let begin = |partition: u32, bytes: u64| {
        let store = stores.open(PartitionId(partition), ReplicaId(2)).expect("opened");
        let receiving = receiving.clone();
        async move {
            let begun = receiving.begin(at(partition), store, begin_of(bytes)).await;
            begun
                .map(|begun| {
                    convert::decode::<CheckpointBegun>("begun", begun)
                        .expect("decoded")
                        .transfer_id
                })
                .map_err(|status| status.code())
        }
    };
    assert_eq!(begin(1, 1001).await, Err(tonic::Code::ResourceExhausted));
    let first = begin(1, 600).await.expect("accepted");
    assert_eq!(
        begin(2, 401).await,
        Err(tonic::Code::ResourceExhausted),
        "the space is reserved"
    );
    begin(2, 400).await.expect("both fit");
    *clock.0.lock() += TRANSFER_IDLE_TIMEOUT;
    // The sweep loops forever, but its first pass runs immediately.
    let _ = tokio::time::timeout(Duration::from_millis(50), sweep(Arc::downgrade(&receiving))).await;
    assert!(
        receiving.transfers.lock().is_empty(),
        "idle transfers are dropped"
    );
    let chunk = convert::encode(&CheckpointChunk {
        transfer_id: first,
        name: "STATE".into(),
        ..CheckpointChunk::default()
    });
    let late = receiving.chunk(at(1), chunk).await.expect_err("expired");
    assert_eq!(late.code(), tonic::Code::Aborted);
    begin(3, 1000).await.expect("the space was released");
}

/// Blocks installations until it is opened.
#[derive(Default)]
struct Gate {
    open: Mutex<bool>,
    opened: Condvar,
}

/// A store whose incoming checkpoints block on a gate when they are finished.
struct GatedStore {
    store: Arc<dyn PartitionStore>,
    gate: Arc<Gate>,
}

struct GatedIncoming {
    incoming: Box<dyn IncomingCheckpoint>,
    gate: Arc<Gate>,
}

impl IncomingCheckpoint for GatedIncoming {
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        self.incoming.write(name, offset, data)
    }

    fn finish(&mut self) -> io::Result<AppliedPosition> {
        self.gate
            .opened
            .wait_while(&mut self.gate.open.lock(), |open| !*open);
        self.incoming.finish()
    }

    fn view(&self) -> io::Result<Box<dyn machine::View + Send + '_>> {
        self.incoming.view()
    }

    fn into_scratch(self: Box<Self>) -> io::Result<Box<dyn storage::ScratchState>> {
        self.incoming.into_scratch()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any + Send> {
        self.incoming.into_any()
    }
}

impl PartitionStore for GatedStore {
    fn latest(&self) -> Box<dyn machine::View + Send + '_> {
        self.store.latest()
    }

    fn point(&self) -> Arc<dyn PointView> {
        self.store.point()
    }

    fn commit(&self, changes: &[machine::Change], applied: &AppliedPosition) -> io::Result<()> {
        self.store.commit(changes, applied)
    }

    fn applied(&self) -> io::Result<Option<AppliedPosition>> {
        self.store.applied()
    }

    fn flush(&self) -> io::Result<()> {
        self.store.flush()
    }

    fn checkpoint(&self) -> io::Result<Arc<dyn Checkpoint>> {
        self.store.checkpoint()
    }

    fn install(&self, incoming: Box<dyn IncomingCheckpoint>) -> io::Result<()> {
        self.store.install(incoming)
    }

    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>> {
        Ok(Box::new(GatedIncoming {
            incoming: self.store.receive()?,
            gate: self.gate.clone(),
        }))
    }

    fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }
}

/// Sends a group its own checkpoint. It already has that state and responds with its vote. The clock is
/// real, because a paused one does not advance while a thread waits at the gate.
#[tokio::test]
async fn installation_is_polled_until_complete() {
    let process = Process::start(1, crate::Timing::default()).await;
    let at = (PartitionId(0), ReplicaId(1));
    let replica = process.node.bootstrap(at.0, at.1).await.expect("bootstrapped");
    eventually("it is leader", || replica.is_leader()).await;
    assert!(propose(&process, 0).await);
    let raft = replica.group().raft.clone();
    let checkpoint = replica.store().checkpoint().expect("checkpoint");
    let (log_id, membership) = convert::decode_applied(&checkpoint.applied()).expect("applied");
    let meta = WireMeta {
        last_log_id: Some(convert::log_id_to_proto(&log_id)),
        membership: Some(convert::stored_membership_to_proto(&membership)),
        snapshot_id: "a".into(),
    };
    let file = checkpoint.files().remove(0);
    let data = checkpoint.read(&file.name, 0, usize::MAX).expect("read");
    let vote = raft.metrics().borrow_watched().vote;
    let size = FileSize {
        name: file.name.clone(),
        size_bytes: data.len() as u64,
    };
    let begin = begin(meta, &vote, vec![size]);
    let gate = Arc::new(Gate::default());
    let store = Arc::new(GatedStore {
        store: replica.store(),
        gate: gate.clone(),
    });
    let receiving = SnapshotReceiver::new(Env::production(), Arc::new(|| Ok(u64::MAX)));
    let begun = receiving
        .begin(at, store.clone(), begin.clone())
        .await
        .expect("begun");
    let begun: CheckpointBegun = convert::decode("begun", begun).expect("decoded");
    let chunk = CheckpointChunk {
        transfer_id: begun.transfer_id,
        name: file.name.clone(),
        offset: 0,
        hash: xxhash_rust::xxh3::xxh3_64(&data),
        data: data.clone(),
    };
    receiving
        .chunk(at, convert::encode(&chunk))
        .await
        .expect("accepted");
    let end = convert::encode(&CheckpointEnd {
        transfer_id: begun.transfer_id,
    });
    let poll_end = || async {
        let done = receiving
            .end(at, raft.clone(), Arc::<StubHandler>::default(), end.clone())
            .await
            .expect("no failure");
        convert::decode::<CheckpointDone>("done", done).expect("decoded")
    };
    assert_eq!(poll_end().await.vote, None, "still installing");
    // Resume as after a lost connection. No data has to be sent again.
    let resumed = receiving.begin(at, store.clone(), begin).await.expect("resumed");
    let resumed: CheckpointBegun = convert::decode("begun", resumed).expect("decoded");
    assert_eq!(
        (resumed.transfer_id, resumed.received.len()),
        (begun.transfer_id, 1)
    );
    *gate.open.lock() = true;
    gate.opened.notify_all();
    let installed = async || poll_end().await.vote.ok_or("still installing");
    let done = Wait::DEFAULT.until_ok("it is installed", installed).await;
    assert_eq!(convert::vote_from_proto(&done), vote);
    assert_eq!(poll_end().await.vote, Some(done), "polling is idempotent");
}

/// An empty checkpoint whose last applied entry has this term and index.
fn state_at(term: u64, index: u64, like: &dyn PartitionStore) -> Arc<dyn Checkpoint> {
    let applied = like.applied().expect("readable").expect("some");
    let (mut log_id, membership) = convert::decode_applied(&applied).expect("decoded");
    log_id.leader_id.term = term;
    log_id.index = index;
    let store = MemoryDisk::new().stores().open(PartitionId(0), ReplicaId(1));
    let store = store.expect("opened");
    store
        .commit(&[], &convert::encode_applied(&log_id, &membership))
        .expect("committed");
    store.checkpoint().expect("checkpoint")
}

/// Sends a checkpoint as a leader with this vote would. Returns the receiver's vote.
async fn send(replica: &crate::Replica, vote: &Vote, checkpoint: &dyn Checkpoint) -> Result<Vote, Status> {
    let at = (PartitionId(0), ReplicaId(1));
    let raft = replica.group().raft.clone();
    let receiving = SnapshotReceiver::new(virtual_env(), Arc::new(|| Ok(u64::MAX)));
    let (log_id, membership) = convert::decode_applied(&checkpoint.applied()).expect("applied");
    let meta = WireMeta {
        last_log_id: Some(convert::log_id_to_proto(&log_id)),
        membership: Some(convert::stored_membership_to_proto(&membership)),
        snapshot_id: "a".into(),
    };
    let file = checkpoint.files().remove(0);
    let data = checkpoint.read(&file.name, 0, usize::MAX).expect("read");
    let size = FileSize {
        name: file.name.clone(),
        size_bytes: data.len() as u64,
    };
    let begun = receiving
        .begin(at, replica.store(), begin(meta, vote, vec![size]))
        .await?;
    let begun: CheckpointBegun = convert::decode("begun", begun)?;
    let chunk = CheckpointChunk {
        transfer_id: begun.transfer_id,
        name: file.name,
        offset: 0,
        hash: xxhash_rust::xxh3::xxh3_64(&data),
        data,
    };
    receiving.chunk(at, convert::encode(&chunk)).await?;
    let end = convert::encode(&CheckpointEnd {
        transfer_id: begun.transfer_id,
    });
    loop {
        let done = receiving
            .end(at, raft.clone(), Arc::<StubHandler>::default(), end.clone())
            .await?;
        let done: CheckpointDone = convert::decode("done", done)?;
        if let Some(vote) = done.vote {
            return Ok(convert::vote_from_proto(&vote));
        }
    }
}

/// Starts a single-replica group and commits some entries.
async fn committed() -> (Process, crate::Replica) {
    let process = Process::start(1, crate::Timing::default()).await;
    let replica = process.node.bootstrap(PartitionId(0), ReplicaId(1)).await;
    let replica = replica.expect("bootstrapped");
    eventually("it is leader", || replica.is_leader()).await;
    for _ in 0..5 {
        assert!(propose(&process, 0).await);
    }
    (process, replica)
}

/// openraft 1892: a snapshot that would roll back the state, or that comes from a deposed leader, is ignored.
#[tokio::test(start_paused = true)]
async fn stale_or_deposed_leader_snapshot_is_ignored() {
    let (process, replica) = committed().await;
    let own = replica.group().raft.metrics().borrow_watched().vote;
    let store = replica.store();
    let applied = replica.status().applied;
    let before = store.applied().expect("readable");
    let deposed = Vote::new_committed(own.leader_id.term - 1, 2);
    let cases = [
        (own, own.leader_id.term, applied - 2),
        (own, own.leader_id.term, applied),
        (deposed, own.leader_id.term - 1, applied + 100),
    ];
    for (vote, term, index) in cases {
        let checkpoint = state_at(term, index, &*store);
        let response = send(&replica, &vote, &*checkpoint).await;
        assert_eq!(response.expect("a response"), own, "the vote is unchanged");
        assert_eq!(store.applied().expect("readable"), before);
    }
    assert!(propose(&process, 0).await, "the group still works");
}

/// No correct leader sends a snapshot that conflicts with committed entries. The Raft core panics, which ends
/// the process in production, and the state is left unchanged.
#[tokio::test(start_paused = true)]
async fn snapshot_conflicting_with_committed_log_is_not_installed() {
    let (_process, replica) = committed().await;
    let store = replica.store();
    let applied = replica.status().applied;
    let before = store.applied().expect("readable");
    let checkpoint = state_at(9, applied - 2, &*store);
    let response = send(&replica, &Vote::new_committed(9, 2), &*checkpoint).await;
    assert!(response.is_err(), "{response:?}");
    let core = replica.group().raft.with_raft_state(|_| ()).await;
    assert!(core.is_err(), "the core is still running");
    assert_eq!(store.applied().expect("readable"), before);
}

/// How long a fetch is throttled at its start.
const THROTTLED_TIME: Duration = Duration::from_secs(7);

/// A handler whose fetches never complete. It counts the fetches and their throttled time.
#[derive(Default)]
struct HangingFetcher(AtomicU64, Mutex<Duration>);

#[async_trait::async_trait]
impl RequestHandler for HangingFetcher {
    async fn handle(
        &self,
        from: types::NodeId,
        kind: proto::peer::Kind,
        partition: PartitionId,
        body: Bytes,
        id: Bytes,
    ) -> Result<Bytes, Status> {
        RequestHandler::handle(&StubHandler::default(), from, kind, partition, body, id).await
    }

    async fn handle_stream(
        &self,
        from: types::NodeId,
        kind: proto::peer::Kind,
        partition: PartitionId,
        body: Bytes,
        out: tokio::sync::mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        RequestHandler::handle_stream(&StubHandler::default(), from, kind, partition, body, out).await
    }

    async fn join(&self, request: proto::peer::JoinRequest) -> Result<proto::peer::JoinReply, Status> {
        RequestHandler::join(&StubHandler::default(), request).await
    }

    async fn fetch(
        &self,
        _: PartitionId,
        _: &str,
        _: Box<dyn IncomingCheckpoint>,
    ) -> io::Result<Box<dyn IncomingCheckpoint>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        *self.1.lock() += THROTTLED_TIME;
        std::future::pending().await
    }

    fn throttled_time(&self) -> Duration {
        *self.1.lock()
    }
}

#[tokio::test(start_paused = true)]
async fn fetch_times_out_or_is_cancelled() {
    let stores = MemoryDisk::new().stores();
    let store = stores.open(PartitionId(1), ReplicaId(2)).expect("opened");
    let snapshot = FileSize {
        name: "copy".into(),
        size_bytes: 10 * MIN_FETCH_BYTES_PER_SECOND,
    };
    for abandoned in [false, true] {
        let (waiting, cancelled) = oneshot::channel();
        let waiting = (!abandoned).then_some(waiting);
        let began = tokio::time::Instant::now();
        let incoming = store.receive().expect("received");
        let fetched = fetch(
            &HangingFetcher::default(),
            PartitionId(1),
            snapshot.clone(),
            incoming,
            cancelled,
        )
        .await;
        let status = fetched.err().expect("the fetch fails");
        assert_eq!(status.code(), tonic::Code::Aborted);
        let expected = if abandoned {
            Duration::ZERO
        } else {
            FETCH_BASE_TIMEOUT + Duration::from_secs(10) + THROTTLED_TIME
        };
        let elapsed = began.elapsed();
        assert!(
            elapsed >= expected && elapsed < expected + Duration::from_secs(1),
            "{elapsed:?}"
        );
        drop(waiting);
    }
}

/// A repository snapshot is the same under any leader. Only the recipient of the result changes.
#[tokio::test(start_paused = true)]
async fn new_leader_resumes_running_fetch() {
    let (_process, replica) = committed().await;
    let at = (PartitionId(0), ReplicaId(1));
    let raft = replica.group().raft.clone();
    let receiving = SnapshotReceiver::new(virtual_env(), Arc::new(|| Ok(u64::MAX)));
    let handler = Arc::new(HangingFetcher::default());
    let poll_end = async |term: u64, name: &str| {
        let meta = WireMeta {
            last_log_id: Some(LogId::default()),
            membership: Some(convert::stored_membership_to_proto(&Default::default())),
            snapshot_id: format!("{term}"),
        };
        let begin = convert::encode(&CheckpointBegin {
            vote: Some(convert::vote_to_proto(&Vote::new_committed(term, 2))),
            meta: Some(meta),
            files: Vec::new(),
            elsewhere: Some(FileSize {
                name: name.into(),
                size_bytes: 5,
            }),
        });
        let begun = receiving.begin(at, replica.store(), begin).await.expect("begun");
        let begun: CheckpointBegun = convert::decode("begun", begun).expect("decoded");
        let end = convert::encode(&CheckpointEnd {
            transfer_id: begun.transfer_id,
        });
        let done = receiving.end(at, raft.clone(), handler.clone(), end).await;
        let done: CheckpointDone = convert::decode("done", done.expect("no failure")).expect("decoded");
        assert_eq!(done.vote, None, "still fetching");
        let vote = *receiving.transfers.lock()[&at].vote.lock();
        (vote.leader_id.term, handler.0.load(Ordering::Relaxed))
    };
    assert_eq!(poll_end(5, "copy").await, (5, 1));
    assert_eq!(poll_end(6, "copy").await, (6, 1), "the fetch is reused");
    assert_eq!(poll_end(7, "newer").await, (7, 2));
}

#[test]
fn disk_errors_map_to_status_codes() {
    let code = |kind: io::ErrorKind| disk_status(io::Error::from(kind)).code();
    assert_eq!(code(io::ErrorKind::StorageFull), tonic::Code::ResourceExhausted);
    assert_eq!(code(io::ErrorKind::InvalidData), tonic::Code::DataLoss);
    assert_eq!(code(io::ErrorKind::PermissionDenied), tonic::Code::Internal);
}
