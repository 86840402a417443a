//! Reads a snapshot repository the way a restore would, without the cluster: downloads each snapshot, opens
//! it as a state machine and queries its contents.

use std::fmt::Display;
use std::sync::Arc;

use async_trait::async_trait;
use checker::revision::KvPair;
use checker::snapshots::{self as model, Snapshot};
use machine::command::{KeyValue, RangeRequest};
use machine::query::{Query, QueryKind, QueryResult};
use machine::record::{Space, session, snapshot as records, state};
use machine::{View, ViewError, execute_query};
use proto::v1;
use repository::{Manifest, Permits, QueuePosition, Repository, SnapshotId};
use storage::{IncomingCheckpoint, PartitionStores};
use types::ReplicaId;

use super::requests::REQUEST_LABEL;

/// Direct access to a snapshot repository, with the means to open and restore its snapshots.
#[derive(Clone)]
pub struct RepositoryAccess {
    /// The repository, scoped to an arbitrary cluster.
    pub repository: Repository,
    /// Scratch storage for downloaded snapshots.
    pub stores: Arc<dyn PartitionStores>,
    /// Restores clusters from the repository.
    pub restorer: Arc<dyn ClusterRestorer>,
}

/// The state to which a cluster is restored.
#[derive(Debug, Clone, Copy)]
pub enum RestorePoint {
    /// That of a snapshot set.
    Set(u64),
    /// That at a time, in Unix milliseconds.
    Time(u64),
}

/// Restores a cluster from the repository, as an operator would.
#[async_trait]
pub trait ClusterRestorer: Send + Sync {
    /// Restores a cluster, replacing the previous one, and returns its client endpoint as `host:port`. The
    /// cluster may not be serving yet.
    async fn restore_cluster(&self, point: RestorePoint) -> Result<String, String>;
    /// Stops the restored cluster.
    async fn stop_cluster(&self);
}

/// A placeholder id for the scratch stores, which never become replicas.
const SCRATCH_REPLICA: ReplicaId = ReplicaId(1);
/// Maximum number of snapshots read per partition, newest first.
const MAX_SNAPSHOTS_READ: usize = 40;
/// The number of chunks downloaded concurrently.
const CONCURRENT_CHUNKS: usize = 8;

fn error_text(error: impl Display) -> String {
    error.to_string()
}

impl RepositoryAccess {
    /// Lists all sets and snapshots, including the key-values of `space`.
    pub(super) async fn read(&self, space: &v1::Namespace) -> Result<model::RepositoryContents, String> {
        let mut found = model::RepositoryContents::default();
        for cluster in self.repository.clusters().await.map_err(error_text)? {
            let repository = self.repository.for_cluster(cluster);
            let sets = repository.sets().await.map_err(error_text)?.into_iter();
            let intact = sets.filter(|set| set.content.is_ok());
            found.sets.extend(intact.map(|set| set.id.number));
            for partition in repository.partitions().await.map_err(error_text)? {
                let ids = repository.snapshot_ids(partition).await.map_err(error_text)?;
                for id in ids.into_iter().take(MAX_SNAPSHOTS_READ) {
                    found.snapshots.push(self.open(&repository, id, space).await);
                }
            }
        }
        Ok(found)
    }

    async fn open(&self, repository: &Repository, id: SnapshotId, space: &v1::Namespace) -> Snapshot {
        let mut snapshot = Snapshot {
            name: id.to_string(),
            index: id.index,
            ..Snapshot::default()
        };
        let opened = match self.fetch(repository, id).await {
            Ok((incoming, manifest)) => verify_and_read(incoming, &manifest, space, &mut snapshot),
            Err(text) => Err(text),
        };
        snapshot.damage = opened.err();
        snapshot
    }

    async fn fetch(
        &self,
        repository: &Repository,
        id: SnapshotId,
    ) -> Result<(Box<dyn IncomingCheckpoint>, Manifest), String> {
        let permits = Permits::new(CONCURRENT_CHUNKS);
        let download = repository.download(id, &permits, QueuePosition::FIRST);
        let mut download = download.await.map_err(error_text)?;
        let store = self
            .stores
            .open(id.partition, SCRATCH_REPLICA)
            .map_err(error_text)?;
        let incoming = store.receive().map_err(error_text)?;
        let (incoming, downloaded) = download.run(incoming).await;
        downloaded.map_err(error_text)?;
        Ok((incoming, download.manifest().clone()))
    }
}

/// Verifies a downloaded snapshot against its manifest and reads its contents into `snapshot`.
fn verify_and_read(
    mut incoming: Box<dyn IncomingCheckpoint>,
    manifest: &Manifest,
    space: &v1::Namespace,
    snapshot: &mut Snapshot,
) -> Result<(), String> {
    let applied = incoming.finish().map_err(error_text)?;
    if (&applied.log_id, &applied.membership) != (&manifest.log_id, &manifest.membership) {
        return Err("log id or membership does not match the manifest".into());
    }
    let view = incoming.view().map_err(error_text)?;
    let state = state::read(&*view).map_err(error_text)?;
    if state.index > manifest.index || state.digest().to_be_bytes()[..] != manifest.state_hash[..] {
        return Err(format!(
            "state at log index {} does not match the manifest",
            state.index
        ));
    }
    if state::recompute(&*view).map_err(error_text)? != state.records_hash() {
        return Err("state hash mismatch: records are missing or modified".into());
    }
    if manifest.partition == space.partition {
        snapshot.space = Some(pairs(&*view, space)?);
    }
    (snapshot.jobs, snapshot.sessions) = requests(&*view).map_err(error_text)?;
    Ok(())
}

/// Returns a key space's revision and all its key-values.
fn pairs(view: &dyn View, space: &v1::Namespace) -> Result<(i64, Vec<KvPair>), String> {
    let everything = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    let query = Query {
        slot: space.slot,
        namespace: space.id,
        kind: Some(QueryKind::Range(everything)),
        ..Query::default()
    };
    let result = execute_query(view, &query).map_err(error_text)?;
    match result.result {
        Some(QueryResult::Range(range)) => Ok((result.revision, range.kvs.iter().map(pair).collect())),
        other => Err(format!("unexpected result for a range query: {other:?}")),
    }
}

fn pair(kv: &KeyValue) -> KvPair {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    KvPair {
        key: text(&kv.key),
        value: text(&kv.value),
        created: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

/// Pairs of a session id and a sequence number.
type Requests = Vec<(u64, u64)>;

/// Returns the requests that started the snapshot's jobs, and the last sequence number of their sessions.
fn requests(view: &dyn View) -> Result<(Requests, Requests), ViewError> {
    let mut jobs = Requests::new();
    for job in records::jobs(view)? {
        let mut labels = job.labels.iter().filter(|label| label.key == REQUEST_LABEL);
        let request = labels.find_map(|label| {
            let (session, seq) = label.value.split_once('.')?;
            Some((session.parse().ok()?, seq.parse().ok()?))
        });
        jobs.extend(request);
    }
    let mut sessions = Requests::new();
    for (session, _) in &jobs {
        let record = session::read(view, Space::PARTITION, *session)?;
        sessions.extend(record.map(|record| (*session, record.last_seq)));
    }
    sessions.sort_unstable();
    sessions.dedup();
    Ok((jobs, sessions))
}
