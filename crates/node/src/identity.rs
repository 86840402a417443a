//! The data directory's identity, lock and bookkeeping files.
//!
//! Raft is safe only if a node remembers its votes and acknowledged entries. A directory that was wiped,
//! copied or partly deleted breaks that assumption. These files let the node, or its peers during the
//! handshake, detect such a directory. Each is checksummed and replaced atomically. See
//! `docs/design/membership.md`.
//!
//! ```text
//! DATA/identity   cluster id, node id and incarnation; written once, by init, join or restore
//! DATA/identity-copy  the same, so that damage to one of the two needs no operator
//! DATA/joining    the incarnation of a pending join, so that a retry gets the same node id
//! DATA/boots      number of process starts; incremented and synced before any Raft message is sent
//! DATA/stopped    the log's sequence number at the last clean stop
//! DATA/outdated   exists from when peers find the directory to be an older copy until its log is replaced
//! DATA/first      pending work of the first start: bootstrap the cluster, or open the assigned meta replica
//! DATA/peers      last known peer addresses, for a start at which the map is unreadable
//! DATA/log-made   exists once the Raft log has been created
//! DATA/gone       tombstones of the replicas removed from this node
//! DATA/foreign    exists after another cluster has dialed this node as its peer; see module `fork_guard`
//! DATA/restoring  exists while a restore fills the directory; all other files are invalid until then
//! DATA/LOCK       locked by the running process
//! ```
//!
//! Invariants:
//!
//! - An identity never changes, and is never created in a directory that already holds a node's state.
//! - `first` is written before `identity`, so a crash cannot leave an identity without its pending work.
//! - A node whose log has disappeared, or is shorter than at its last clean stop, never opens its replicas again.

mod clean_stop;
mod file;
mod repair;
mod restoring;
mod stopped;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use storage::Disk;
use storage::rocks::{DirDisk, Options};
use types::{ClusterId, Incarnation, NodeId, ReplicaId};

use file::Record;
pub use stopped::StoppedNode;

/// Format version of these files.
const FORMAT: u64 = 1;
const IDENTITY: &str = "identity";
const IDENTITY_COPY: &str = "identity-copy";
/// Maximum number of replica tombstones retained.
const MAX_TOMBSTONES: usize = 4096;

/// The reason that a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process holds the lock.
    #[error("data directory {} is in use by another process", .0.display())]
    InUse(PathBuf),
    /// A file is malformed or fails its checksum.
    #[error("{} is corrupt: {text}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        text: String,
    },
    /// A file has an unsupported format version.
    #[error("{} has format {found}, this build reads {FORMAT}", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u64,
    },
    /// The directory already has an identity.
    #[error("{} already belongs to node {node} of cluster {cluster}", path.display())]
    Exists {
        /// The directory.
        path: PathBuf,
        /// The existing cluster id.
        cluster: ClusterId,
        /// The existing node id.
        node: NodeId,
    },
    /// The directory has state but no identity. The file was deleted, or directories were mixed up.
    #[error("{} holds a node's state but no identity file; restore the file, or start from an empty directory", .0.display())]
    MissingIdentity(PathBuf),
    /// A restore into the directory did not finish.
    #[error("{} holds an incomplete restore; run the restore again, or delete the directory", .0.display())]
    IncompleteRestore(PathBuf),
    /// A restore requires an empty directory.
    #[error("{} is not empty: it contains {name}", path.display())]
    NotEmpty {
        /// The directory.
        path: PathBuf,
        /// One of its entries.
        name: String,
    },
    /// The Raft log was created earlier and is now missing.
    #[error(
        "the Raft log in {} is missing",
        .0.display()
    )]
    LogMissing(PathBuf),
    /// An I/O operation failed.
    #[error("cannot {operation} {}", path.display())]
    Io {
        /// The operation, as a verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// The identity of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The node's id.
    pub node: NodeId,
    /// The random id chosen when the directory was created.
    pub incarnation: Incarnation,
}

/// The data partitions of a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Partitioning {
    /// Their initial number.
    pub partitions: u32,
    /// Whether the balancer splits and merges them.
    pub is_automatic: bool,
}

impl Partitioning {
    /// A number that stays until an operator changes it.
    pub fn fixed(partitions: u32) -> Partitioning {
        Partitioning {
            partitions,
            is_automatic: false,
        }
    }

    /// The number that an operator has `named`, or else an `initial` one that the balancer may change.
    pub fn named_or(named: Option<u32>, initial: u32) -> Partitioning {
        Partitioning {
            partitions: named.unwrap_or(initial),
            is_automatic: named.is_none(),
        }
    }
}

/// The pending work of a node's first start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirstStart {
    /// Bootstrap a new cluster.
    Bootstrap(Partitioning),
    /// Open the assigned meta replica and wait for the cluster map.
    Join {
        /// The meta replica assigned at the join.
        replica: ReplicaId,
        /// The peers to contact until the map arrives.
        peers: Vec<(NodeId, String)>,
    },
}

/// A data directory, locked until dropped.
pub struct DataDir {
    disk: Arc<dyn Disk>,
    tombstone_lock: parking_lot::Mutex<()>,
    _lock: Box<dyn Any + Send + Sync>,
}

impl std::fmt::Debug for DataDir {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DataDir({})", self.path().display())
    }
}

impl DataDir {
    /// Creates the directory if needed and locks it.
    pub fn lock(path: &Path) -> Result<DataDir, IdentityError> {
        DataDir::lock_disk(Arc::new(DirDisk::new(path, Options::default())))
    }

    /// Locks the data directory on `disk`.
    pub fn lock_disk(disk: Arc<dyn Disk>) -> Result<DataDir, IdentityError> {
        match disk.lock() {
            Ok(lock) => Ok(DataDir {
                disk,
                tombstone_lock: parking_lot::Mutex::default(),
                _lock: lock,
            }),
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                Err(IdentityError::InUse(disk.path().to_owned()))
            }
            Err(source) => Err(IdentityError::Io {
                operation: "lock",
                path: disk.path().to_owned(),
                source,
            }),
        }
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        self.disk.path()
    }

    fn read(&self, name: &str) -> Result<Option<Record>, IdentityError> {
        Record::read(&*self.disk, name)
    }

    /// Whether a file may exist, whatever its content.
    fn exists(&self, name: &str) -> bool {
        !matches!(self.disk.read(name), Ok(None))
    }

    fn write(&self, name: &str, record: &Record) -> Result<(), IdentityError> {
        record.write(&*self.disk, name)
    }

    /// Reads the identity, if there is one, or else its copy. Fails if the directory holds state without an identity,
    /// or an incomplete restore.
    pub fn identity(&self) -> Result<Option<Identity>, IdentityError> {
        if self.is_restoring()? {
            return Err(IdentityError::IncompleteRestore(self.path().to_owned()));
        }
        let damage = match self.read_identity(IDENTITY) {
            Ok(None) if self.disk.is_used() => IdentityError::MissingIdentity(self.path().to_owned()),
            Err(corrupt @ IdentityError::Corrupt { .. }) => corrupt,
            read => return read,
        };
        let copy = self.read_identity(IDENTITY_COPY).ok().flatten();
        copy.ok_or(damage).map(Some)
    }

    fn read_identity(&self, name: &str) -> Result<Option<Identity>, IdentityError> {
        let Some(record) = self.read(name)? else {
            return Ok(None);
        };
        Ok(Some(Identity {
            cluster: ClusterId(record.number("cluster", 16)?),
            node: NodeId(record.number("node", 10)?),
            incarnation: Incarnation(record.number("incarnation", 16)?),
        }))
    }

    /// Writes the identity and the pending work of the first start. Fails if an identity already exists.
    pub fn create(&self, identity: &Identity, first: &FirstStart) -> Result<(), IdentityError> {
        if let Some(old) = self.identity()? {
            return Err(IdentityError::Exists {
                path: self.path().to_owned(),
                cluster: old.cluster,
                node: old.node,
            });
        }
        let mut record = Record::new("first");
        match first {
            FirstStart::Bootstrap(partitioning) => {
                record.set("found", partitioning.partitions);
                if partitioning.is_automatic {
                    record.set("automatic", 1);
                }
            }
            FirstStart::Join { replica, peers } => {
                record.set("open", replica);
                for (node, address) in peers {
                    record.set("peer", format!("{node} {address}"));
                }
            }
        }
        self.write("first", &record)?;
        self.write_identity(IDENTITY, identity)
    }

    fn write_identity(&self, name: &str, identity: &Identity) -> Result<(), IdentityError> {
        let mut record = Record::new(name);
        record.set("cluster", identity.cluster);
        record.set("node", identity.node);
        record.set("incarnation", format!("{:016x}", identity.incarnation.0));
        self.write(name, &record)
    }

    /// Returns the incarnation to send in a join request, storing `fresh` on the first call. It survives
    /// restarts, so that a repeated request gets the same node id.
    pub fn join_incarnation(&self, fresh: Incarnation) -> Result<Incarnation, IdentityError> {
        if let Some(record) = self.read("joining")? {
            return Ok(Incarnation(record.number("incarnation", 16)?));
        }
        let mut record = Record::new("joining");
        record.set("incarnation", format!("{:016x}", fresh.0));
        self.write("joining", &record)?;
        Ok(fresh)
    }

    /// Returns the pending work of the first start, if any.
    pub fn first_start(&self) -> Result<Option<FirstStart>, IdentityError> {
        let Some(record) = self.read("first")? else {
            return Ok(None);
        };
        if record.has("found") {
            return Ok(Some(FirstStart::Bootstrap(Partitioning {
                partitions: record.number_as("found", 10)?,
                is_automatic: record.has("automatic"),
            })));
        }
        Ok(Some(FirstStart::Join {
            replica: ReplicaId(record.number("open", 10)?),
            peers: parse_peers(&record),
        }))
    }

    /// Records that the first start has completed.
    pub fn finish_first_start(&self) -> Result<(), IdentityError> {
        self.remove("first")?;
        self.remove("joining")
    }

    fn remove(&self, name: &str) -> Result<(), IdentityError> {
        self.disk.remove(name).map_err(|source| IdentityError::Io {
            operation: "remove",
            path: self.path().join(name),
            source,
        })
    }

    /// Durably records that a replica was removed, so that it is never reopened, even if a stale map lists
    /// it.
    pub fn add_tombstone(&self, replica: ReplicaId) -> Result<(), IdentityError> {
        let _one = self.tombstone_lock.lock();
        let mut tombstones = self.tombstones()?;
        if tombstones.contains(&replica) {
            return Ok(());
        }
        tombstones.push(replica);
        let mut record = Record::new("gone");
        // Old tombstones can be dropped, because a stale map lags by at most a few hundred moves.
        for replica in tombstones.iter().rev().take(MAX_TOMBSTONES).rev() {
            record.set("replica", replica);
        }
        self.write("gone", &record)
    }

    /// Returns the replicas that were removed from this node.
    pub fn tombstones(&self) -> Result<Vec<ReplicaId>, IdentityError> {
        let record = self.read("gone")?;
        let Some(record) = record else {
            return Ok(Vec::new());
        };
        // Skipping an unparsable id could allow exactly that replica to be reopened.
        let ids = record.all("replica").map(|id| match id.parse() {
            Ok(id) => Ok(id),
            Err(_) => Err(record.corrupt(&format!("{id:?} is not a replica id"))),
        });
        ids.collect()
    }

    /// Fails if the Raft log was created and is now missing. It held the votes, so this node must never vote
    /// again.
    pub fn check_log(&self) -> Result<(), IdentityError> {
        // The marker may have been deleted along with the log.
        let created = self.read("log-made")?.is_some() || self.first_start()?.is_none();
        if created && !self.disk.has_log() {
            Err(IdentityError::LogMissing(self.path().to_owned()))
        } else {
            Ok(())
        }
    }

    /// Records that the Raft log has been created.
    pub fn mark_log_created(&self) -> Result<(), IdentityError> {
        match self.read("log-made")? {
            Some(_) => Ok(()),
            None => self.write("log-made", &Record::new("log-made")),
        }
    }

    /// Whether this node has refused clients at its last start, because another cluster called it.
    pub(crate) fn was_called_by_another_cluster(&self) -> bool {
        self.exists("foreign")
    }

    pub(crate) fn set_called_by_another_cluster(&self, is_called: bool) -> Result<(), IdentityError> {
        if is_called {
            return self.write("foreign", &Record::new("foreign"));
        }
        self.remove("foreign")
    }

    /// Stores the peers' addresses, for a start at which the map is unreadable.
    pub fn store_peers(&self, peers: &[(NodeId, String)]) -> Result<(), IdentityError> {
        // This is called for every change of the map, and few of those concern a node.
        if self.stored_peers().is_ok_and(|stored| stored == peers) {
            return Ok(());
        }
        let mut record = Record::new("peers");
        for (node, address) in peers {
            record.set("peer", format!("{node} {address}"));
        }
        self.write("peers", &record)
    }

    /// Returns the stored peer addresses.
    pub fn stored_peers(&self) -> Result<Vec<(NodeId, String)>, IdentityError> {
        Ok(self
            .read("peers")?
            .map(|record| parse_peers(&record))
            .unwrap_or_default())
    }

    /// Returns the stored peer addresses and, during the first start, those received at the join.
    pub fn initial_peers(&self) -> Result<Vec<(NodeId, String)>, IdentityError> {
        let mut peers = self.stored_peers()?;
        if let Some(FirstStart::Join { peers: received, .. }) = self.first_start()? {
            peers.extend(received);
        }
        Ok(peers)
    }

    /// Durably increments the boot counter and returns its new value.
    pub fn increment_boots(&self) -> Result<u64, IdentityError> {
        let boots = match self.read("boots")? {
            Some(record) => {
                let boots = record.number("boots", 10)?.checked_add(1);
                boots.ok_or_else(|| record.corrupt("the boot counter overflows"))?
            }
            None => 1,
        };
        self.set_boots(boots)?;
        Ok(boots)
    }

    /// Durably sets the boot counter.
    pub(crate) fn set_boots(&self, boots: u64) -> Result<(), IdentityError> {
        let mut record = Record::new("boots");
        record.set("boots", boots);
        self.write("boots", &record)
    }
}

fn parse_peers(record: &Record) -> Vec<(NodeId, String)> {
    record
        .all("peer")
        .filter_map(|text| text.split_once(' '))
        .filter_map(|(node, address)| Some((node.parse().ok()?, address.to_owned())))
        .collect()
}
