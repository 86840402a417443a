//! Every bound in one place. A bound that is hit gives a clear error, never a silent drop.

/// Largest client request, in bytes.
pub const REQUEST_BYTES: usize = 1536 * 1024;
/// Largest message that is read at all, in bytes: one beyond [`REQUEST_BYTES`] gets etcd's refusal, one beyond this
/// that of the transport.
pub const MESSAGE_BYTES: usize = 16 * 1024 * 1024;
/// Largest key, in bytes.
pub const KEY_BYTES: usize = 16 * 1024;
/// Most operations in one branch of a transaction, together with those of the branches it is nested in, as in etcd.
pub const TXN_OPERATIONS: usize = 1000;
/// Deepest nesting of transactions.
pub const TXN_DEPTH: usize = 16;
/// Commands that one log entry carries at most.
pub const BATCH_COMMANDS: usize = 1024;
/// Bytes of commands that one log entry carries at most.
pub const BATCH_BYTES: usize = 1024 * 1024;
/// Commands waiting for a partition before new ones are refused with a retry hint; those that go first are counted apart.
pub const PARTITION_QUEUE: usize = 8192;
/// Log entries of one partition proposed and not yet applied.
pub const ENTRIES_IN_FLIGHT: usize = 4;
/// How long commands wait for the entries before theirs, to go together in one, in milliseconds. Less: more, smaller
/// entries. More: commands wait longer where an entry takes long.
pub const ENTRY_ALONE_MS: u64 = 10;
/// Bytes of recent events kept in memory per partition for watchers.
pub const WATCH_RING_BYTES: usize = 4 * 1024 * 1024;
/// Responses buffered for one watch stream before its watches read history instead.
pub const WATCH_STREAM_BUFFER: usize = 256;
/// Bytes of one watch response before it is cut (fragment) or sent on its own.
pub const WATCH_RESPONSE_BYTES: usize = 1024 * 1024;
/// Bytes of one revision that a node without a replica takes in for its watches. Of a larger one, each watch reads
/// from history what concerns it.
pub const WATCH_REVISION_BYTES: usize = 128 * 1024 * 1024;
/// Bytes of previous pairs that the events of one revision carry. Of a larger one, each watch reads from history what
/// concerns it.
pub const WATCH_PREVIOUS_BYTES: u64 = 16 * 1024 * 1024;
/// Bytes that a write may grow to, however small it is: the pairs in its answer, previous ones and those that a
/// transaction's ranges find; and the keys that it deletes with the values that it keeps. No more would pass between two
/// nodes.
pub const GROWN_BYTES: u64 = 28 * 1024 * 1024;
/// What each key counts in [`GROWN_BYTES`] when it is deleted, beside its length.
pub const DELETED_KEY_BYTES: u64 = 128;
/// Bytes that the commands of one log entry grow to before each of the rest has [`GROWN_SMALL_BYTES`] only.
pub const GROWN_ENTRY_BYTES: u64 = 128 * 1024 * 1024;
/// See [`GROWN_ENTRY_BYTES`]. One pair, or one key, always passes.
pub const GROWN_SMALL_BYTES: u64 = 64 * 1024;
/// Bytes of pairs that one read holds: those of a range, or of all ranges of a transaction.
pub const READ_BYTES: u64 = 256 * 1024 * 1024;
/// Watches on one stream.
pub const WATCHES_PER_STREAM: usize = 100_000;
/// Milliseconds between notices of progress on quiet watches, unless configured otherwise (etcd's default).
pub const WATCH_PROGRESS_MS: u64 = 10 * 60 * 1000;
/// Milliseconds between comparisons of the replicas of a partition, unless configured otherwise.
pub const COMPARE_REPLICAS_MS: u64 = 60 * 1000;
/// Milliseconds in which a node reads all that it stores, unless configured otherwise.
pub const SCRUB_MS: u64 = 24 * 60 * 60 * 1000;
/// Records removed by one compaction step.
pub const COMPACT_STEP_RECORDS: usize = 2000;
/// Bytes of keys and values, looked at or removed, after which a compaction step ends.
pub const COMPACT_STEP_BYTES: u64 = 4 * 1024 * 1024;
/// Leases expired by one command batch.
pub const LEASES_PER_EXPIRY: usize = 1000;
/// Bytes that a lease counts against its namespace's quota while it lives (etcd's `leaseOverhead`).
pub const LEASE_BYTES: u64 = 64;
/// Longest lease, in seconds (etcd's bound).
pub const LEASE_TTL_MAX_S: i64 = 9_000_000_000;
/// Shortest lease, in seconds: twice the tick, so that a leader change cannot use it up.
pub const LEASE_TTL_MIN_S: i64 = 2;
/// Concurrent HTTP/2 streams of one client connection.
pub const STREAMS_PER_CONNECTION: u32 = 4096;
/// Longest id that a client gives a request, in bytes.
pub const REQUEST_ID_BYTES: usize = 64;
/// Failed requests that are logged in a second; the rest is counted.
pub const FAILURES_LOGGED: usize = 20;
/// Requests one node forwards to one peer and has not yet an answer to.
pub const FORWARDS_IN_FLIGHT: usize = 16 * 1024;
/// Frames queued for one lane to one peer.
pub const LANE_QUEUE: usize = 8192;
/// Bytes of frames that one lane message carries before the next begins.
pub const LANE_MESSAGE_BYTES: usize = 1024 * 1024;
/// Chunk of a partition's files on the bulk lane.
pub const BULK_CHUNK_BYTES: usize = 512 * 1024;
/// Bytes a second that a node sends of whole states to replicas that are far behind, unless configured otherwise: half of what
/// a link of 1 Gbit/s carries.
pub const TRANSFER_BYTES_PER_SECOND: u64 = 60 * 1000 * 1000;
/// Smallest state that such a replica gets from the repository, in bytes, unless configured otherwise. A smaller one is sent to it
/// within a second.
pub const FETCH_BYTES_MIN: u64 = 32 * 1024 * 1024;
/// Log bytes of one replica after which it is flushed and purged.
pub const LOG_BYTES_BEFORE_PURGE: u64 = 24 * 1024 * 1024;
/// Log entries of one replica after which it is flushed and purged.
pub const LOG_ENTRIES_BEFORE_PURGE: u64 = 50_000;
/// Applied entries kept in the log for followers that lag a little.
pub const LOG_ENTRIES_KEPT: u64 = 10_000;
/// Bytes of a replica's files that must be of no use before they are compacted only to give them back.
pub const RECLAIM_BYTES: u64 = 16 * 1024 * 1024;
/// The same where the disk is short.
pub const RECLAIM_SHORT_BYTES: u64 = 1024 * 1024;
/// The same of the log of all replicas.
pub const RECLAIM_LOG_BYTES: u64 = 64 * 1024 * 1024;
/// Bytes written since the last look, a second ago, with which files are left to be compacted for what is written.
pub const RECLAIM_CALM_BYTES: u64 = 1024 * 1024;
/// Bytes of recent log entries kept in memory per replica.
pub const LOG_CACHE_BYTES: usize = 2 * 1024 * 1024;
/// Bytes of recent log entries kept in memory for all replicas of a node together.
pub const LOG_CACHE_NODE_BYTES: usize = 64 * 1024 * 1024;
/// Bytes waiting for the log's writer before callers wait too.
pub const LOG_QUEUE_BYTES: usize = 64 * 1024 * 1024;
/// Operations waiting for the log's writer before callers wait too.
pub const LOG_QUEUE_OPERATIONS: usize = 64 * 1024;
/// Partitions of one cluster.
pub const PARTITIONS: u32 = 1024;
/// Namespaces of one cluster.
pub const NAMESPACES: u32 = 4096;
/// Hosts of one cluster.
pub const HOSTS: usize = 4096;
/// Longest namespace name, in bytes.
pub const NAMESPACE_NAME_BYTES: usize = 128;
/// Bytes of keys and values that a namespace may hold unless its quota says otherwise.
pub const NAMESPACE_QUOTA_BYTES: u64 = 8 * 1024 * 1024 * 1024;
/// Sessions of the native API per partition.
pub const SESSIONS: usize = 100_000;
/// A session that was silent for this long expires, by a logged command.
pub const SESSION_TTL_MS: u64 = 15 * 60 * 1000;
/// Free bytes on the data disk below which writes are refused.
pub const DISK_RESERVE_BYTES: u64 = 256 * 1024 * 1024;
/// Free bytes above the reserve at which writes are taken again, at most.
pub const DISK_MARGIN_BYTES: u64 = 128 * 1024 * 1024;
/// Replicas of a partition that vote, when there are nodes enough.
pub const REPLICATION_FACTOR: usize = 3;
/// Revisions kept before automatic compaction, unless the namespace says otherwise.
pub const RETAIN_REVISIONS: i64 = 1_000_000;
/// The same of a service's records, each revision of which may hold all that is wanted of it. Whoever lags behind further is
/// told everything again.
pub const RETAIN_SERVICE_REVISIONS: i64 = 1_000;
/// Milliseconds of history kept before automatic compaction, unless the namespace says otherwise.
pub const RETAIN_MS: u64 = 60 * 60 * 1000;
/// Bytes of batches applied in one go before other tasks get their turn.
pub const APPLY_YIELD_BYTES: usize = 64 * 1024;
/// Bytes of log entries read in one go, for one append to a follower or for apply.
pub const LOG_READ_BYTES: usize = 1024 * 1024;
/// Entries that the target of a planned leader transfer may be behind.
pub const TRANSFER_LAG_ENTRIES: u64 = 64;
/// Snapshot jobs kept, those under way included. The oldest that are over go first.
pub const SNAPSHOT_JOBS: usize = 64;
/// Snapshot jobs under way.
pub const SNAPSHOT_JOBS_OPEN: usize = 16;
/// Partitions that the snapshot jobs kept are about, all together, unless those under way are about more.
pub const SNAPSHOT_PARTS: usize = 16 * 1024;
/// Partitions that are taken at once in the whole cluster, unless an operator wants fewer (`holdfast snapshot limits`).
pub const SNAPSHOT_ATTEMPTS: usize = 1024;
/// Failures after which a snapshot job gives a partition up.
pub const SNAPSHOT_FAILURES: usize = 8;
/// Labels of a snapshot job.
pub const SNAPSHOT_LABELS: usize = 16;
/// Bytes of one such label, name and value together.
pub const SNAPSHOT_LABEL_BYTES: usize = 256;
/// Bytes kept of what is said about a failed snapshot.
pub const SNAPSHOT_TEXT_BYTES: usize = 256;
/// Bytes of the hash that names a manifest.
pub const MANIFEST_HASH_BYTES: usize = 64;
/// Shortest interval of a snapshot schedule, in milliseconds.
pub const SNAPSHOT_INTERVAL_MIN_MS: u64 = 10 * 1000;
/// Nodes of one cluster, removed ones not counted.
pub const NODES: usize = 256;
/// Free bytes on the data disk, above its reserve, below which no snapshot goes into a folder of the same disk: what clients write
/// has to find room long after.
pub const SNAPSHOT_ROOM_BYTES: u64 = 1024 * 1024 * 1024;
/// Permits for one kind of snapshot work on one node.
pub const SNAPSHOT_PERMITS: usize = 256;
/// Largest part of a file that is sent to a repository at once, in bytes.
pub const SNAPSHOT_PART_BYTES: usize = 64 * 1024 * 1024;
/// Bytes of small files that stand in a snapshot's manifest, at most.
pub const SNAPSHOT_INLINE_BYTES: u64 = 1024 * 1024;
/// Largest object that is read whole from a repository, in bytes: manifests, intents. Data files have no such bound.
pub const SNAPSHOT_MANIFEST_BYTES: u64 = 16 * 1024 * 1024;
/// Files of one snapshot of a partition.
pub const SNAPSHOT_FILES: usize = 50_000;
/// Bytes of a data file that are read, hashed or written in one go.
pub const SNAPSHOT_STEP_BYTES: usize = 1024 * 1024;
/// Objects of one folder of a repository that are looked at together.
pub const SNAPSHOT_LISTED: usize = 500_000;
/// Objects that one sweep of a partition removes; the next removes the rest.
pub const SNAPSHOT_SWEPT: usize = 10_000;
/// Requests of a sweep, or of a check, that are under way at once.
pub const SNAPSHOT_LOOKS: usize = 16;
/// Where a snapshot was removed, or an attempt declared dead, nothing is published for so long, in milliseconds: no request is
/// on its way longer, and no process is paused longer.
pub const SNAPSHOT_VOID_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Bytes of records that one step of a namespace's restore carries, about. More: writes beside it wait longer.
pub const RESTORE_STEP_BYTES: usize = 256 * 1024;
/// A namespace's restore that was silent for so long is given up, in milliseconds.
pub const RESTORE_SILENT_MS: u64 = 10 * 60 * 1000;
/// Without news of a host for so long, its instances are placed elsewhere, unless the service says otherwise, in milliseconds.
pub const HOST_GRACE_MS: u64 = 30 * 1000;
/// Starts of instances that one host has under way.
pub const HOST_LAUNCHES: usize = 16;
/// Services that are gone for good, and that a host remembers so as to refuse what is said of them late.
pub const HOST_GONE: usize = 1000;
/// Losses of hosts, and starts that failed there, that a service remembers.
pub const HOST_TROUBLES: usize = 16;
/// For so long their places are avoided, in milliseconds.
pub const HOST_TROUBLE_MS: u64 = 60 * 60 * 1000;
/// Instances of one service.
pub const SERVICE_INSTANCES: u32 = 4096;
/// Versions of a service that are kept, beside those that something is of.
pub const SERVICE_VERSIONS: u64 = 20;
/// Events of a service that are kept.
pub const SERVICE_EVENTS: u64 = 256;
/// Operations of a service that are over and kept.
pub const SERVICE_OPERATIONS: usize = 32;
/// Operations of a service that are under way.
pub const SERVICE_OPERATIONS_OPEN: usize = 64;
/// Jobs of a service that wait or are being done.
pub const JOBS_OPEN: u32 = 1000;
/// Jobs of a service that are over and kept.
pub const JOBS_OVER: usize = 100;
/// Bytes of what a job says to its worker, and of what comes of it.
pub const JOB_BYTES: usize = 4096;
/// Workers that may die with a job: it is not claimed again after that.
pub const JOB_CLAIMS: u32 = 2;
/// Bytes kept of what is said about an instance, an operation or a service.
pub const SERVICE_TEXT_BYTES: usize = 512;
/// Bytes of a service's specification.
pub const SPEC_BYTES: usize = 256 * 1024;
/// Bytes that an operation keeps for its next step, and an owner for its autoscaler.
pub const OPERATION_DATA_BYTES: usize = 64 * 1024;
/// Failures in its window that a budget can allow an instance. One more ends it, and is kept too.
pub const RESTARTS_COUNTED: usize = 100;
/// Longest time for which nobody else can claim a service, in milliseconds.
pub const CLAIM_MS: u64 = 24 * 60 * 60 * 1000;
/// Shortest time between two probes, in milliseconds.
pub const PROBE_PERIOD_MIN_MS: u64 = 100;
/// Length of the pieces in which load is counted, in milliseconds.
pub const LOAD_BUCKET_MS: u64 = 10 * 1000;
/// Such pieces that are kept.
pub const LOAD_BUCKETS: usize = 60;
/// Who reports load of one service, within one piece.
pub const LOAD_REPORTERS: usize = 256;
/// Measures of their own that a report has.
pub const LOAD_MEASURES: usize = 16;
/// Connections that a load balancer takes from clients.
pub const LB_CONNECTIONS: usize = 16 * 1024;
/// Requests that a load balancer has under way or holds.
pub const LB_REQUESTS: u32 = 32 * 1024;
/// Connections to one instance that a load balancer keeps for later.
pub const LB_UNUSED_CONNECTIONS: usize = 256;
/// Decisions of an autoscaler that are kept.
pub const SCALE_DECISIONS: usize = 20;
/// Unfinished requests that a service records.
pub const JOURNAL_REQUESTS: u32 = 10_000;
/// Longest name of a request that is to be finished once.
pub const JOURNAL_NAME_BYTES: usize = 255;
/// Bytes of one such request, or of its answer.
pub const JOURNAL_BYTES: u64 = 1024 * 1024;
