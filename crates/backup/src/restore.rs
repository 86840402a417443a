//! Restores a cluster, a namespace or a service from a snapshot set, and from the log archive to a later time.
//!
//! A cluster restore runs offline, because the old cluster may no longer exist. It produces the data
//! directory of a cleanly stopped node that holds the only replica of every partition. That node starts
//! normally and others join it, so the server needs no restore mode.
//!
//! - `source` selects the set and reads its manifests. `scope` tells which partitions a restore needs.
//! - `timeline` tells which times can be restored, `replay` applies the archived log, and `revision` searches it.
//! - `cluster` creates the directory. `machine::restore` computes the changes that fence off the old cluster,
//!   and `raft::GroupBootstrap` starts each new Raft group.
//! - `partition` downloads and installs each partition.
//! - [`recover`] and [`import`] fill the directory from surviving data directories or an etcd snapshot instead.
//! - `namespace` downloads one namespace or service, which `crate::service` writes into a running cluster.
//!
//! Invariants:
//!
//! - No node can start from a partially restored directory. A marker file is created first and removed last
//!   (see `node::identity`).
//! - A failed restore removes what it wrote. If the process is killed, the next restore does so.
//! - Nothing in the repository is modified. The new epoch is added to it, if the credentials allow that.
//!
//! See `docs/design/restore.md`.

mod cluster;
pub mod import;
mod namespace;
mod partition;
pub mod recover;
mod replay;
mod revision;
mod scope;
mod source;
mod timeline;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::future::BoxFuture;
use node::Host;
use node::StartError;
use node::identity::Identity;
use types::{ClusterId, PartitionId};

pub use namespace::{DesiredService, FetchedNamespace};
pub(crate) use namespace::{fetch, preview};
pub(crate) use replay::Workspace;
pub use repository::{Cause, Keys};
pub(crate) use scope::Scope;
pub use source::{NamespaceLocation, NamespaceRevision, RestoreSource, SetContents, SetSelector};
pub(crate) use timeline::{Timeline, Window, owners};
pub use timeline::{first_second_ms, last_second_ms};

use cluster::MapSource;
use partition::ClusterRestore;

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A repository request failed for a reason unrelated to the set.
    #[error(transparent)]
    Repository(#[from] repository::Error),
    /// The repository holds several clusters, and none was selected.
    #[error("{url} has snapshots of {} clusters: {}", found.len(), join_ids(found))]
    AmbiguousCluster {
        /// The repository URL.
        url: String,
        /// The clusters in the repository.
        found: Vec<ClusterId>,
    },
    /// The requested cluster, set, namespace or service does not exist.
    #[error("{url} has no {what}")]
    NotFound {
        /// The repository URL.
        url: String,
        /// A description of what is missing.
        what: String,
    },
    /// The archived log is corrupt, or needs a newer build.
    #[error("cannot replay the log archive")]
    Archive(#[source] repository::Error),
    /// The set is corrupt, incomplete or in an unsupported format.
    #[error("set {set} cannot be restored")]
    UnusableSet {
        /// The set's number.
        set: u64,
        /// The newest older set that appears to be complete.
        before: Option<u64>,
        /// The cause, which names the affected object.
        source: repository::Error,
    },
    /// The log archive does not cover the requested time or revision.
    #[error("{requested} cannot be restored; {}", describe_nearest(nearest))]
    NotCovered {
        /// The time or the revision.
        requested: String,
        /// The nearest earlier and later ones that can be restored, if there are any.
        nearest: Vec<String>,
    },
    /// The new cluster cannot be planned.
    #[error(transparent)]
    Plan(#[from] machine::restore::PlanError),
    /// The disk has too little free space.
    #[error("not enough disk space: the restore needs {needed_bytes} bytes, but {free_bytes} are free")]
    InsufficientSpace {
        /// The space that the restore needs.
        needed_bytes: u64,
        /// The space available.
        free_bytes: u64,
    },
    /// The data directory or its stores could not be prepared.
    #[error(transparent)]
    Directory(#[from] StartError),
    /// A local disk operation failed.
    #[error("cannot write partition {partition}")]
    Disk {
        /// The partition being written.
        partition: PartitionId,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

fn describe_nearest(nearest: &[String]) -> String {
    match nearest {
        [] => "the log archive continues no snapshot set; it needs `snapshots.archive`".to_owned(),
        [only] => format!("the nearest that can is {only}"),
        all => format!("the nearest that can are {}", all.join(" and ")),
    }
}

fn join_ids(clusters: &[ClusterId]) -> String {
    let names: Vec<String> = clusters.iter().map(ClusterId::to_string).collect();
    names.join(", ")
}

/// Creates the first node of a new cluster in the host's data directory, which must be unused. On failure the
/// directory is left empty, and the leftovers of a killed restore are removed by the next call. `fetched`
/// counts the bytes downloaded.
pub fn restore<'a>(
    source: &'a RestoreSource,
    host: &'a Host,
    fetched: &'a Arc<AtomicU64>,
) -> BoxFuture<'a, Result<Identity, RestoreError>> {
    let fill = move |cluster: cluster::NewCluster| async move {
        let restore = ClusterRestore::new(source, &cluster, fetched.clone());
        let partitions = cluster
            .plan
            .replicas()
            .map(|(partition, _)| (partition, partition));
        restore.restore_all(partitions.collect()).await
    };
    let contents = source.contents();
    let replayed = contents.restored_to_ms.map(timeline::format_time);
    let replayed = replayed.map_or_else(String::new, |time| format!(", replayed through {time}"));
    let origin = cluster::Origin {
        command: "holdfast restore",
        source: format!(
            "set {} of cluster {}{replayed}",
            contents.set,
            ClusterId(contents.cluster_id)
        ),
        repository: Some(source.repository()),
        data_time_ms: source.data_time_ms,
    };
    Box::pin(async move {
        source.require_complete()?;
        cluster::create(host, MapSource::Set(source), origin, source.size_bytes(), fill).await
    })
}

/// Returns the namespaces that exist at the source's time. The meta partition is replayed in the host's data directory,
/// which must be empty, and which the caller deletes.
pub fn namespaces_at_time<'a>(
    source: &'a RestoreSource,
    scratch: &'a Host,
) -> BoxFuture<'a, Result<Vec<NamespaceRevision>, RestoreError>> {
    Box::pin(async move {
        let map = cluster::read_map(source, scratch).await?;
        Ok(source.namespaces_of(&map))
    })
}
