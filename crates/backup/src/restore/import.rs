//! Creates a new cluster whose namespace `default` holds an etcd snapshot.
//!
//! The records are produced by the same commands as in a running cluster, applied without a Raft log.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub use etcd_snapshot::{Error as SnapshotError, Snapshot, Steps, Summary};
use futures::future::BoxFuture;
use machine::command::{BATCH_FORMAT, Body, NamespaceSettings, Restore, RestoreStep};
use machine::outcome::CommandResult;
use machine::record::Space;
use machine::record::auth::Update;
use machine::record::kv::{self, KvRecord};
use machine::record::meta::{self, Bootstrap, Change, ClusterMap, Node};
use machine::{Batch, Command, LogPosition, MemView, View};
use node::identity::{Identity, Partitioning};
use node::{Host, meta_command};
use proto::v1;
use types::epoch::CLUSTER_VERSION;
use types::{PartitionId, limits};

use super::RestoreError;
use super::cluster::{self, FIRST_LOG_ID, NewCluster};
use super::source::space_of;
use crate::access;

/// Creates the first node of a new cluster with `partitions` data partitions, like [`super::restore`], and
/// returns it with the state of the imported namespace. `imported` counts up to [`Summary::bytes`].
pub fn import<'a>(
    snapshot: Snapshot,
    partitioning: Partitioning,
    bump_revision: bool,
    host: &'a Host,
    imported: &'a Arc<AtomicU64>,
) -> BoxFuture<'a, Result<(Identity, v1::ImportNamespaceResponse), RestoreError>> {
    Box::pin(async move {
        let disk = |partition| move |source| RestoreError::Disk { partition, source };
        let summary = snapshot.summary();
        let partitions = partitioning.partitions;
        let (records, mut map) = bootstrap(partitions, &snapshot).map_err(disk(PartitionId::META))?;
        if let Some(cluster) = &mut map.cluster {
            cluster.auto_partitioning = partitioning.is_automatic;
        }
        let space = space_of(&map.namespaces[0]);
        let settings = map.namespaces[0].configuration();
        let target = map.partition_of(space.slot);
        let mut namespace = kv::Namespace::default();
        let steps = snapshot.steps(bump_revision);
        let imported = imported.clone();
        let result = &mut namespace;
        let fill = move |cluster: NewCluster| async move {
            let written = cluster.build(PartitionId::META, FIRST_LOG_ID, move |cluster, store, applied| {
                store.commit(&records, applied)?;
                store.commit(&cluster.fence(PartitionId::META, &*store.latest())?, applied)
            });
            written.await.map_err(disk(PartitionId::META))?;
            for partition in (1..=partitions).map(PartitionId).filter(|id| *id != target) {
                let written = cluster.build(partition, FIRST_LOG_ID, |_, _, _| Ok(()));
                written.await.map_err(disk(partition))?;
            }
            let written = cluster.build(target, FIRST_LOG_ID, move |_, store, applied| {
                let commit = |body| store.commit(&apply(&*store.latest(), command(space, body))?, applied);
                commit(Body::NamespaceConfigure(settings))?;
                for (number, step) in (0..).zip(steps) {
                    let step = step.map_err(io::Error::other)?;
                    imported.fetch_add(step_bytes(&step), Ordering::Relaxed);
                    commit(Body::Restore(Restore {
                        token: 1,
                        number,
                        step: Some(step),
                    }))?;
                }
                kv::namespace(&*store.latest(), space).map_err(io::Error::other)
            });
            *result = written.await.map_err(disk(target))?;
            Ok::<(), RestoreError>(())
        };
        let origin = cluster::Origin {
            command: "holdfast restore",
            source: "an etcd snapshot".to_owned(),
            repository: None,
            data_time_ms: None,
        };
        // The latest version of a key is stored twice.
        let map = cluster::MapSource::Known(Box::new(map));
        let identity = cluster::create(host, map, origin, summary.bytes.saturating_mul(2), fill).await?;
        let kv::Namespace {
            revision,
            keys,
            leases,
            ..
        } = namespace;
        Ok((
            identity,
            v1::ImportNamespaceResponse {
                revision,
                keys,
                leases,
            },
        ))
    })
}

/// Returns the share of [`Summary::bytes`] that a step imports.
pub fn step_bytes(step: &RestoreStep) -> u64 {
    match step {
        RestoreStep::Fill(fill) => fill.records.iter().map(KvRecord::size_bytes).sum(),
        _ => 0,
    }
}

/// Returns the meta records and the map of a newly initialized cluster. Its ids are placeholders, which the
/// restore replaces.
fn bootstrap(partitions: u32, snapshot: &Snapshot) -> io::Result<(Vec<machine::Change>, ClusterMap)> {
    let summary = snapshot.summary();
    let version = CLUSTER_VERSION.0;
    let node = Some(Node {
        id: 1,
        incarnation: 1,
        version,
        ..Node::default()
    });
    let bootstrap = Change::Bootstrap(Bootstrap {
        cluster_id: 1,
        partitions,
        node,
        version,
    });
    let mut view = MemView::default();
    let mut records = apply(&view, meta_command(bootstrap))?;
    view.commit(&records);
    let mut map = meta::read(&view).map_err(io::Error::other)?;
    if let Some(auth) = access::auth_to_api(snapshot.auth().clone()) {
        let put = access::from_api(auth, map.namespaces[0].id).map_err(io::Error::other)?;
        let update = Change::UpdateAuth(Update {
            put,
            ..Update::default()
        });
        let changes = apply(&view, meta_command(update))?;
        records.retain(|old| changes.iter().all(|new| new.key != old.key));
        records.extend(changes);
    }
    let quota_bytes = (summary.bytes + summary.leases * limits::LEASE_BYTES).saturating_mul(2);
    if quota_bytes > limits::NAMESPACE_QUOTA_BYTES {
        map.namespaces[0].settings = Some(NamespaceSettings {
            quota_bytes,
            ..NamespaceSettings::default()
        });
    }
    Ok((records, map))
}

fn command(space: Space, body: Body) -> Command {
    Command {
        slot: u32::from(space.slot.0),
        namespace: space.namespace.0,
        body: Some(body),
        ..Command::default()
    }
}

/// Returns the changes of one command, and fails if it is rejected.
fn apply(view: &dyn View, command: Command) -> io::Result<Vec<machine::Change>> {
    let batch = Batch {
        format: BATCH_FORMAT,
        commands: vec![command],
        ..Batch::default()
    };
    let position = LogPosition {
        term: FIRST_LOG_ID.term,
        index: FIRST_LOG_ID.index,
    };
    let outcome = state_machine::MACHINE
        .apply(view, position, &batch)
        .map_err(io::Error::other)?;
    match &outcome.replies[0].result {
        Some(CommandResult::Refused(refusal)) => Err(io::Error::other(refusal.text.clone())),
        _ => Ok(outcome.changes),
    }
}
