//! Creates the data directory of a new cluster's first node. Restore, recovery and import differ only in where
//! the partitions' records come from.

use std::io;
use std::sync::Arc;

use env::Blocking;
use machine::record::meta::{self, ClusterMap};
use machine::record::slot_set::{SlotSet, all_slots};
use machine::restore::{self, Occasion, Plan};
use machine::{Change, MemView, View};
use node::identity::{DataDir, Identity};
use node::stores::open_stores;
use node::{Host, StartError};
use proto::peer;
use raft::GroupBootstrap;
use repository::{Permits, Repository};
use storage::{AppliedPosition, PartitionStore, Stores};
use types::{ClusterId, Incarnation, NodeId, PartitionId, ReplicaId};

use super::{RestoreError, RestoreSource, Workspace, owners};
use crate::revocations::LatestCredentials;

/// The position of a partition that continues no earlier Raft log.
pub(super) const FIRST_LOG_ID: peer::LogId = peer::LogId {
    term: 1,
    replica: 0,
    index: 1,
};

/// The open stores of the new node, and the plan for its cluster.
#[derive(Clone)]
pub(super) struct NewCluster {
    pub(super) stores: Stores,
    pub(super) blocking: Blocking,
    pub(super) plan: Arc<Plan>,
    map: Arc<ClusterMap>,
    credentials: Arc<LatestCredentials>,
    /// The slots that start empty although their partition has a source.
    pub(super) lost_slots: SlotSet,
}

/// Where a new cluster's data comes from.
pub(super) struct Origin<'a> {
    /// The command, for the audit log.
    pub(super) command: &'static str,
    /// A description of the data, for the audit log.
    pub(super) source: String,
    /// The repository in which the epochs of restores are recorded.
    pub(super) repository: Option<&'a Repository>,
    /// If the hosts are lost too, the time to which their services' data is restored.
    pub(super) data_time_ms: Option<u64>,
}

/// The map of the cluster that the new one succeeds. It must have a cluster record.
pub(super) enum MapSource<'a> {
    Known(Box<ClusterMap>),
    /// That of a set or, if the source has a time, that of the meta partition at the time.
    Set(&'a RestoreSource),
}

/// Stands in for a replica while the meta partition is replayed, because the real id is derived from the result.
const SCRATCH_REPLICA: ReplicaId = ReplicaId(0);
/// Repository requests in flight during that replay.
const SCRATCH_CONCURRENCY: usize = 8;

impl MapSource<'_> {
    async fn read(self, stores: &Stores, blocking: Blocking) -> Result<ClusterMap, RestoreError> {
        let source = match self {
            MapSource::Known(map) => return Ok(*map),
            MapSource::Set(source) if source.time_ms().is_none() => return Ok(source.map().clone()),
            MapSource::Set(source) => source,
        };
        let partition = PartitionId::META;
        let partitions = stores.partitions.clone();
        let workspace = Workspace {
            receive: Arc::new(move || partitions.receive(partition, SCRATCH_REPLICA)),
            check: Arc::new(|_| Ok(())),
            blocking,
            permits: Permits::new(SCRATCH_CONCURRENCY),
            fetched: Arc::default(),
        };
        let records = workspace.load(source, partition).await?;
        let partitions = stores.partitions.clone();
        let read = blocking.run(move || {
            let map = meta::read(&*records).map_err(io::Error::other)?;
            drop(records);
            partitions.remove(partition, SCRATCH_REPLICA).map(|()| map)
        });
        let mut map = read
            .await
            .flatten()
            .map_err(|source| RestoreError::Disk { partition, source })?;
        // The logs of the other partitions need not be archived.
        let needed = owners(&map);
        map.partitions
            .retain(|known| needed.contains(&PartitionId(known.id)));
        Ok(map)
    }
}

/// Reads the map at the source's time, with the host's data directory as scratch space.
pub(super) async fn read_map(source: &RestoreSource, host: &Host) -> Result<ClusterMap, RestoreError> {
    let identity = Identity {
        cluster: source.repository().cluster(),
        node: restore::FIRST_NODE,
        incarnation: Incarnation::default(),
    };
    let blocking = host.env.blocking;
    let stores = open_stores(host, &identity).await?;
    let map = MapSource::Set(source).read(&stores, blocking).await;
    // Closing the log store blocks until its writer thread exits.
    let _ = blocking.run(move || drop(stores)).await;
    map
}

/// Plans the new cluster, with an epoch above every recorded one, and records that epoch.
async fn plan(
    host: &Host,
    identity: &Identity,
    map: &ClusterMap,
    origin: Origin<'_>,
) -> Result<Plan, RestoreError> {
    let env = &host.env;
    let mut occasion = Occasion {
        cluster: identity.cluster,
        incarnation: identity.incarnation,
        wall_ms: env.clock.wall_ms(),
        last_epoch: 0,
        command: origin.command,
        source: origin.source,
    };
    if let Some(repository) = origin.repository {
        occasion.last_epoch = repository.last_restore_epoch().await?;
    }
    let plan = Plan::new(map.clone(), &occasion)?;
    // Credentials that can only read must suffice for a restore. The clock then orders the epochs.
    if let Some(repository) = origin.repository
        && let Err(error) = repository.record_restore_epoch(plan.jump().to).await
    {
        tracing::warn!(%error, "failed to record the restore epoch");
    }
    Ok(match origin.data_time_ms {
        Some(time_ms) => plan.without_hosts(time_ms),
        None => plan,
    })
}

/// Creates a cluster that succeeds the one with this `map`. `fill` writes every partition.
/// On failure the directory is left empty.
pub(super) async fn create<E, F>(
    host: &Host,
    map: MapSource<'_>,
    origin: Origin<'_>,
    needed_bytes: u64,
    fill: impl FnOnce(NewCluster) -> F,
) -> Result<Identity, E>
where
    E: From<RestoreError>,
    F: Future<Output = Result<(), E>>,
{
    let directory = |error| RestoreError::from(StartError::from(error));
    // Check before locking, so that no lock file is created in a directory that is used for something else.
    DataDir::check_empty(&*host.disk).map_err(directory)?;
    let blocking = host.env.blocking;
    let identity = Identity {
        cluster: ClusterId(host.env.rng.nonzero()),
        node: restore::FIRST_NODE,
        incarnation: Incarnation(host.env.rng.nonzero()),
    };
    node::fd_limit::raise_limit();
    let data = DataDir::lock_disk(host.disk.clone()).map_err(directory)?;
    data.begin_restore().map_err(directory)?;
    let filled = async {
        let stores = open_stores(host, &identity).await.map_err(RestoreError::from)?;
        let disk = |source| RestoreError::Disk {
            partition: PartitionId::META,
            source,
        };
        let free_bytes = stores.partitions.free_bytes().map_err(disk)?;
        if free_bytes < needed_bytes {
            return Err(RestoreError::InsufficientSpace {
                needed_bytes,
                free_bytes,
            }
            .into());
        }
        let map = map.read(&stores, blocking).await?;
        let credentials = match origin.repository {
            Some(repository) => LatestCredentials::read(repository)
                .await
                .map_err(RestoreError::from)?,
            None => LatestCredentials::default(),
        };
        let plan = plan(host, &identity, &map, origin).await?;
        let filled = fill(NewCluster {
            stores: stores.clone(),
            blocking,
            plan: Arc::new(plan),
            map: Arc::new(map),
            credentials: Arc::new(credentials),
            lost_slots: SlotSet::default(),
        })
        .await;
        // Closing the log store blocks until its writer thread exits.
        blocking.run(move || drop(stores)).await.map_err(disk)?;
        filled
    };
    if let Err(error) = filled.await {
        if let Err(cleanup_error) = data.abandon_restore() {
            tracing::warn!(error = %cleanup_error, "cleanup failed; the next restore will retry it");
        }
        return Err(error);
    }
    data.finish_restore(&identity).map_err(directory)?;
    Ok(identity)
}

impl NewCluster {
    /// Returns a partition's only replica.
    pub(super) fn replica(&self, partition: PartitionId) -> io::Result<ReplicaId> {
        let found = self.plan.replicas().find(|(id, _)| *id == partition);
        found
            .map(|(_, replica)| replica)
            .ok_or_else(|| io::Error::other("the partition is not in the cluster map"))
    }

    /// Returns the Raft state of a partition whose records are at `position`.
    pub(super) fn bootstrap(
        &self,
        partition: PartitionId,
        position: &AppliedPosition,
    ) -> io::Result<GroupBootstrap> {
        Ok(GroupBootstrap::new(
            position,
            self.replica(partition)?,
            self.plan.node(),
        )?)
    }

    /// Returns the changes that fence off the old cluster, for a partition with the records in `view`.
    pub(super) fn fence(&self, partition: PartitionId, view: &dyn View) -> io::Result<Vec<Change>> {
        self.fence_without(partition, view, &self.lost_slots)
    }

    fn fence_without(
        &self,
        partition: PartitionId,
        view: &dyn View,
        lost: &SlotSet,
    ) -> io::Result<Vec<Change>> {
        let changes = match partition {
            PartitionId::META => self
                .credentials
                .revocations(view)
                .and_then(|revocations| self.plan.cluster(view, &revocations)),
            _ => restore::partition(view, &self.map, partition, lost, self.plan.jump()),
        };
        changes.map_err(io::Error::other)
    }

    /// Returns the records of a partition whose data is lost.
    pub(super) fn lost(&self, partition: PartitionId) -> io::Result<Vec<Change>> {
        self.fence_without(partition, &MemView::default(), &all_slots().collect())
    }

    /// Creates a partition whose log continues after `last`; see [`NewGroup::build`].
    pub(super) async fn build<T: Send + 'static>(
        &self,
        partition: PartitionId,
        last: peer::LogId,
        write: impl FnOnce(&NewCluster, &dyn PartitionStore, &AppliedPosition) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let group = NewGroup {
            partition,
            replica: self.replica(partition)?,
            node: self.plan.node(),
            last,
        };
        let cluster = self.clone();
        let write =
            move |store: &dyn PartitionStore, applied: &AppliedPosition| write(&cluster, store, applied);
        group.build(&self.stores, self.blocking, write).await
    }
}

/// A Raft group with one replica, whose log continues after `last`.
pub(super) struct NewGroup {
    pub(super) partition: PartitionId,
    pub(super) replica: ReplicaId,
    pub(super) node: NodeId,
    pub(super) last: peer::LogId,
}

impl NewGroup {
    /// Creates the replica durably. `write` runs on a blocking thread and commits the records to the empty store, at the
    /// position that it is given.
    pub(super) async fn build<T: Send + 'static>(
        self,
        stores: &Stores,
        blocking: Blocking,
        write: impl FnOnce(&dyn PartitionStore, &AppliedPosition) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let position = AppliedPosition {
            log_id: raft::convert::encode(&self.last),
            ..AppliedPosition::default()
        };
        let bootstrap = GroupBootstrap::new(&position, self.replica, self.node)?;
        let applied = bootstrap.applied().clone();
        let partitions = stores.partitions.clone();
        let written = blocking.run(move || {
            let store = partitions.open(self.partition, self.replica)?;
            store.commit(&[], &applied)?;
            let result = write(&*store, &applied)?;
            store.flush().map(|()| result)
        });
        let result = written.await.flatten()?;
        bootstrap.write(&*stores.log).await.map(|()| result)
    }
}
