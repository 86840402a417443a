//! The kernel's configuration, with one struct per TOML section. [`validate()`] reports all errors together.

mod sizing;
mod tls;
mod validate;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use sizing::Sizing;
pub use telemetry::TracingConfig;
pub use tls::{TlsConfig, TlsMode};
pub use validate::{InvalidSetting, validate};

/// The sections of the configuration that the kernel reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    /// `[node]`
    pub node: NodeConfig,
    /// `[listen]`
    pub listen: Listen,
    /// `[advertise]`
    pub advertise: Advertise,
    /// `[tls]`
    pub tls: TlsConfig,
    /// `[cluster]`
    pub cluster: ClusterConfig,
    /// `[raft]`
    pub raft: RaftConfig,
    /// `[limits]`
    pub limits: Limits,
    /// `[storage]`
    pub storage: StorageConfig,
    /// `[tracing]`
    pub tracing: TracingConfig,
}

/// `[node]`: the node's name, zone, id, data directory and threads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// Display name of the node, at most 128 bytes. Default: `node-<id>`.
    pub name: String,
    /// The node's zone: nodes that may fail together, such as those of one rack or availability zone, have the same one.
    /// At most 63 letters, digits, dots, dashes or underscores. Default: none.
    pub zone: String,
    /// Node id to request when joining. It is ignored once the node has an identity. Default: the cluster
    /// assigns one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    /// Directory for all persistent data. Put it on the disk with the lowest fsync latency. Default:
    /// `holdfast-data`.
    pub data_dir: PathBuf,
    /// Number of worker threads, up to 256. Several let partitions apply in parallel, but add cross-thread
    /// wake-ups to each write. Default: 0, which lets [`Sizing`] derive it.
    pub worker_threads: usize,
}

impl Default for NodeConfig {
    fn default() -> NodeConfig {
        NodeConfig {
            name: String::new(),
            zone: String::new(),
            id: None,
            data_dir: PathBuf::from("holdfast-data"),
            worker_threads: 0,
        }
    }
}

/// `[listen]`: the addresses to bind, as `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Listen {
    /// Address of the etcd v3 and `holdfast.v1` gRPC APIs. Default: `127.0.0.1:2379`.
    pub client: String,
    /// Address for traffic between controllers. Do not expose it to clients. Default: `127.0.0.1:2380`.
    pub peer: String,
    /// Address of the HTTP port, which serves metrics, health and the console. Default: `127.0.0.1:2381`.
    pub http: String,
    /// Lets ports beyond loopback serve callers without TLS or authorization, who can then run commands on every host.
    /// TLS on the client port then does not turn authorization on. Default: false.
    pub insecure: bool,
}

impl Default for Listen {
    fn default() -> Listen {
        Listen {
            client: "127.0.0.1:2379".into(),
            peer: "127.0.0.1:2380".into(),
            http: "127.0.0.1:2381".into(),
            insecure: false,
        }
    }
}

/// `[advertise]`: the addresses at which clients and peers reach this node, as `host:port`. An address is
/// required if its counterpart in `[listen]` is a wildcard, such as `0.0.0.0`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Advertise {
    /// Address that clients connect to. Default: `listen.client`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// Address that other controllers connect to. Default: `listen.peer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// Address at which the HTTP port is reached. Default: `listen.http`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
}

/// `[cluster]`: the cluster to join.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Peer addresses (`host:port`) of existing nodes to join through. Once the node has an identity, it
    /// uses them only to find peers that have moved to new addresses. Default: none.
    pub join: Vec<String>,
    /// Id of the cluster to join, in hexadecimal. Joining any other cluster fails. Default: any cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_id: Option<String>,
    /// Name or id of a dead node whose replicas are replaced as soon as this node has joined. It is ignored once the node
    /// has an identity. Default: a dead node at the same peer address, if there is one.
    pub replaces: String,
}

/// `[raft]`: election timing and log retention. Shorter times detect a dead leader sooner, but increase idle
/// load and cause spurious elections on slow hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftConfig {
    /// Interval between a leader's heartbeats, in milliseconds. Default: 300.
    pub heartbeat_ms: u64,
    /// Minimum election timeout, in milliseconds. It must be at least three heartbeat intervals.
    /// Default: 900.
    pub election_min_ms: u64,
    /// Maximum election timeout, in milliseconds. It must exceed `election_min_ms`. Default: 1150.
    pub election_max_ms: u64,
    /// How long voters that have all just restarted wait for the missing ones before they elect a
    /// leader, in milliseconds. A missing one may have writes that a rolled-back disk has lost. Default: 60000.
    pub cold_start_wait_ms: u64,
    /// Number of applied entries at which a replica's log is purged. A lower value saves disk space, but a
    /// replica that lags behind the purged log needs a full state transfer. Default: 50000.
    pub log_entries: u64,
    /// Size at which a replica's log is purged, in bytes. Default: 25165824 (24 MiB).
    pub log_bytes: u64,
    /// Number of applied entries that a purge retains for slightly lagging replicas. It must be less than
    /// `log_entries`. Default: 10000.
    pub log_entries_kept: u64,
}

impl Default for RaftConfig {
    fn default() -> RaftConfig {
        RaftConfig {
            heartbeat_ms: 300,
            election_min_ms: 900,
            election_max_ms: 1150,
            cold_start_wait_ms: 60_000,
            log_entries: types::limits::LOG_ENTRIES_BEFORE_PURGE,
            log_bytes: types::limits::LOG_BYTES_BEFORE_PURGE,
            log_entries_kept: types::limits::LOG_ENTRIES_KEPT,
        }
    }
}

/// `[limits]`: timeouts, overload protection and the intervals of background checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Maximum time that a request waits for a leader and its response, in milliseconds. A higher value hides
    /// longer outages from clients. Default: 5000.
    pub request_timeout_ms: u64,
    /// Maximum number of writes in flight per partition on this node. Further writes are rejected; lease
    /// renewals are exempt. A higher value costs memory and latency under overload. Default: 8192.
    pub partition_queue: usize,
    /// Free space on the data disk below which writes are rejected, in bytes. A lower value risks filling the
    /// disk. Default: 268435456 (256 MiB).
    pub disk_reserve_bytes: u64,
    /// Total rate at which this node sends full state transfers to lagging replicas, in bytes per second.
    /// While the node is busy with clients, sending, receiving and fetching share a quarter of this rate, but
    /// at least 4 MB/s. A higher value restores replicas sooner and increases client latency. Default:
    /// 60000000, about half of a 1 Gbit/s link.
    pub transfer_bytes_per_second: u64,
    /// Total size of the large read results that the node builds or holds until its clients have received
    /// them, in bytes. Further large reads wait. The node needs up to twice this much memory for them. It must
    /// be at least 268435456 (256 MiB), the size of the largest result. Default: 402653184 (384 MiB).
    pub read_memory_bytes: u64,
    /// Maximum number of concurrent requests per client connection. Default: 4096.
    pub streams_per_connection: u32,
    /// Interval between progress notifications on idle watches that request them, in milliseconds. A lower
    /// value sends more messages and lets clients resume from a more recent revision. Default: 600000 (10
    /// minutes), as in etcd.
    pub watch_progress_ms: u64,
    /// Interval at which a partition's leader compares the state hashes of its replicas, in milliseconds. A
    /// lower value detects divergence sooner and sends more messages. Default: 60000 (1 minute).
    pub compare_replicas_ms: u64,
    /// Period in which the node reads all its stored data once to detect latent corruption, in milliseconds.
    /// A lower value detects it sooner and reads more. Default: 86400000 (1 day).
    pub scrub_ms: u64,
    /// Maximum time that each phase of a shutdown waits, in milliseconds: transferring leaderships, draining
    /// client requests (at most 2 s), stopping background tasks and stopping Raft. Default: 5000.
    pub drain_timeout_ms: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            request_timeout_ms: 5000,
            partition_queue: types::limits::PARTITION_QUEUE,
            disk_reserve_bytes: types::limits::DISK_RESERVE_BYTES,
            transfer_bytes_per_second: types::limits::TRANSFER_BYTES_PER_SECOND,
            read_memory_bytes: types::limits::LARGE_READS_NODE_BYTES,
            streams_per_connection: types::limits::STREAMS_PER_CONNECTION,
            watch_progress_ms: types::limits::WATCH_PROGRESS_MS,
            compare_replicas_ms: types::limits::COMPARE_REPLICAS_MS,
            scrub_ms: types::limits::SCRUB_MS,
            drain_timeout_ms: 5000,
        }
    }
}

/// `[storage]`: memory budgets of the storage engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StorageConfig {
    /// Size of the block cache shared by all partitions, in bytes. The cache also uses whatever part of
    /// `write_buffers_bytes` is free. A higher value speeds up reads of cold keys. Default: 0, which lets
    /// [`Sizing`] derive it.
    pub cache_bytes: usize,
    /// Total size of all partitions' write buffers (memtables), in bytes. A lower value causes many small
    /// flushes. Default: 0, which lets [`Sizing`] derive it.
    pub write_buffers_bytes: usize,
}

impl Config {
    /// The advertised client address, as `host:port`.
    pub fn advertised_client(&self) -> &str {
        self.advertise.client.as_deref().unwrap_or(&self.listen.client)
    }

    /// The advertised peer address, as `host:port`.
    pub fn advertised_peer(&self) -> &str {
        self.advertise.peer.as_deref().unwrap_or(&self.listen.peer)
    }

    /// The advertised HTTP address, as `host:port`.
    pub fn advertised_http(&self) -> &str {
        self.advertise.http.as_deref().unwrap_or(&self.listen.http)
    }
}
