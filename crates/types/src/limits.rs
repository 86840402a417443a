//! All limits, and the defaults of the configurable ones. Exceeding a limit produces a clear error, never a
//! silent drop.

/// Maximum size of a client request, in bytes.
pub const REQUEST_BYTES: usize = 1536 * 1024;
/// Maximum size of a message of etcd's API that the server receives, in bytes. A larger one is refused unread.
pub const MESSAGE_BYTES: usize = 2 * 1024 * 1024;
/// Maximum size of a key, in bytes.
pub const KEY_BYTES: usize = 16 * 1024;
/// Maximum number of operations in one branch of a transaction. As in etcd, the operations of the enclosing
/// branches count too.
pub const TXN_OPERATIONS: usize = 1000;
/// Maximum nesting depth of a transaction.
pub const TXN_DEPTH: usize = 16;
/// Maximum number of commands in one log entry.
pub const BATCH_COMMANDS: usize = 1024;
/// Maximum total size of the commands batched into one log entry, in bytes.
pub const BATCH_BYTES: usize = 1024 * 1024;
/// Maximum number of commands queued per partition, and the default of `limits.partition_queue`. Further
/// commands are rejected with a retry hint. Urgent commands, such as lease renewals, are counted separately.
/// As many renewals per namespace may wait for a node's next batch.
pub const PARTITION_QUEUE: usize = 8192;
/// Maximum number of log entries per partition that are proposed but not yet applied.
pub const ENTRIES_IN_FLIGHT: usize = 4;
/// Maximum time that commands wait for earlier log entries so that they can be batched, in milliseconds. A
/// lower value produces more and smaller entries; a higher one adds latency when commits are slow.
pub const BATCH_DELAY_MS: u64 = 10;
/// Size of the in-memory buffer of recent watch events, in bytes per partition.
pub const WATCH_RING_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of responses buffered per watch stream. When the buffer is full, the stream's watches fall
/// back to reading history.
pub const WATCH_STREAM_BUFFER: usize = 256;
/// Size at which a watch response is sent without further batching, or fragmented, in bytes.
pub const WATCH_RESPONSE_BYTES: usize = 1024 * 1024;
/// Maximum size of one revision that a node without a replica receives for its watches, in bytes. For a
/// larger revision, each watch reads its own key range from history.
pub const WATCH_REVISION_BYTES: usize = 128 * 1024 * 1024;
/// Maximum total size of the previous key-values attached to the events of one revision, in bytes. For a
/// larger revision, each watch reads its own key range from history.
pub const WATCH_PREV_KV_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum amount of data that one write may return or change, in bytes, regardless of the request's own
/// size. It limits the key-values in the response (previous values and the results of a transaction's
/// ranges), and also the deleted keys plus the existing values that the write keeps. A larger response could
/// not be forwarded between nodes.
pub const WRITE_BUDGET_BYTES: u64 = 28 * 1024 * 1024;
/// Overhead that each deleted key counts against [`WRITE_BUDGET_BYTES`] in addition to its length, in bytes.
pub const DELETED_KEY_BYTES: u64 = 128;
/// Total write budget of one log entry, in bytes. Once its commands have used this much, each remaining
/// command is limited to [`REDUCED_WRITE_BUDGET_BYTES`].
pub const ENTRY_BUDGET_BYTES: u64 = 128 * 1024 * 1024;
/// Budget of one write after its log entry has exhausted [`ENTRY_BUDGET_BYTES`], in bytes. A single key-value
/// or key is always allowed.
pub const REDUCED_WRITE_BUDGET_BYTES: u64 = 64 * 1024;
/// Maximum total size of the key-values returned by one range request, or by all ranges of a read-only
/// transaction, in bytes.
pub const READ_BYTES: u64 = 256 * 1024 * 1024;
/// Size up to which a read's result counts as small, in bytes. Small results do not wait for large ones.
pub const SMALL_READ_BYTES: u64 = 4 * 1024 * 1024;
/// Total size of the small results that a node holds until its clients have received them, in bytes.
pub const SMALL_READS_NODE_BYTES: u64 = 128 * 1024 * 1024;
/// Total size of the larger results that a node builds or holds, in bytes. It is the default of
/// `limits.read_memory_bytes`.
pub const LARGE_READS_NODE_BYTES: u64 = 384 * 1024 * 1024;
/// Maximum number of range scans that a node runs concurrently. Further scans wait.
pub const SCANS_PER_NODE: usize = 32;
/// Maximum number of range scans that a node runs concurrently in one partition.
pub const SCANS_PER_PARTITION: usize = 8;
/// Number of records that a range may scan on the request's thread, before it moves to a blocking thread.
pub const SHORT_RANGE_RECORDS: usize = 256;
/// Total size of the history indexes that a node caches for watches that are catching up, in bytes.
pub const HISTORY_INDEX_BYTES: usize = 64 * 1024 * 1024;
/// Maximum number of watches on one stream.
pub const WATCHES_PER_STREAM: usize = 100_000;
/// Interval between progress notifications on an idle watch, in milliseconds. It is the default of
/// `limits.watch_progress_ms` and matches etcd's.
pub const WATCH_PROGRESS_MS: u64 = 10 * 60 * 1000;
/// Interval between consistency checks of a partition's replicas, in milliseconds. It is the default of
/// `limits.compare_replicas_ms`.
pub const COMPARE_REPLICAS_MS: u64 = 60 * 1000;
/// Period in which a node reads all its stored data once to detect corruption, in milliseconds. It is the
/// default of `limits.scrub_ms`.
pub const SCRUB_MS: u64 = 24 * 60 * 60 * 1000;
/// Maximum number of records that one history compaction step removes.
pub const COMPACT_STEP_RECORDS: usize = 2000;
/// Size of the keys and values, scanned or removed, after which a history compaction step ends, in bytes.
pub const COMPACT_STEP_BYTES: u64 = 4 * 1024 * 1024;
/// Maximum number of leases that one round of commands expires. If more are overdue, the next round follows
/// immediately.
pub const LEASES_PER_EXPIRY: usize = 4000;
/// Maximum number of leases per partition that a leader renews from memory. The renewals of others are logged.
pub const LEASES_RENEWED_IN_MEMORY: usize = 250_000;
/// Size that a live lease counts against its namespace's quota, in bytes. It matches etcd's `leaseOverhead`.
pub const LEASE_BYTES: u64 = 64;
/// Maximum lease TTL, in seconds. It matches etcd's.
pub const LEASE_TTL_MAX_S: i64 = 9_000_000_000;
/// Minimum lease TTL, in seconds. A shorter TTL is rounded up. The minimum is two ticks of the partition
/// clock, so that a leader change cannot consume the whole TTL.
pub const LEASE_TTL_MIN_S: i64 = 2;
/// Maximum number of concurrent HTTP/2 streams per client connection. It is the default of
/// `limits.streams_per_connection`.
pub const STREAMS_PER_CONNECTION: u32 = 4096;
/// Maximum size of one JSON request to the etcd gateway, in bytes.
pub const GATEWAY_REQUEST_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of fields and list items in one JSON request to the etcd gateway.
pub const GATEWAY_REQUEST_VALUES: usize = 65_536;
/// Maximum length of a client-supplied request id, in bytes. A longer id is replaced by a generated one.
pub const REQUEST_ID_BYTES: usize = 64;
/// Maximum number of failed requests that a node logs per second. Further failures are only counted.
pub const FAILURE_LOGS_PER_SECOND: usize = 20;
/// Maximum number of frames queued per peer and lane.
pub const LANE_QUEUE: usize = 8192;
/// Size of the frames in one lane message after which a new message is started, in bytes.
pub const LANE_MESSAGE_BYTES: usize = 1024 * 1024;
/// Size of one chunk of a state transfer on the bulk lane, in bytes.
pub const BULK_CHUNK_BYTES: usize = 512 * 1024;
/// Rate at which a node sends full state transfers to lagging replicas, in bytes per second. It is the
/// default of `limits.transfer_bytes_per_second`, and about half of a 1 Gbit/s link.
pub const TRANSFER_BYTES_PER_SECOND: u64 = 60 * 1000 * 1000;
/// Minimum size of a state that a lagging replica fetches from the snapshot repository, in bytes. The leader
/// can send a smaller one within a second. It is the default of `snapshots.fetch_bytes_min`.
pub const FETCH_BYTES_MIN: u64 = 32 * 1024 * 1024;
/// Size of a replica's Raft log at which its state is flushed and the log is purged, in bytes. It is the
/// default of `raft.log_bytes`.
pub const LOG_BYTES_BEFORE_PURGE: u64 = 24 * 1024 * 1024;
/// Number of entries in a replica's Raft log at which its state is flushed and the log is purged. It is the
/// default of `raft.log_entries`.
pub const LOG_ENTRIES_BEFORE_PURGE: u64 = 50_000;
/// Number of applied entries that a log purge retains for slightly lagging followers. It is the default of
/// `raft.log_entries_kept`.
pub const LOG_ENTRIES_KEPT: u64 = 10_000;
/// Minimum amount of garbage in a replica's files that triggers a compaction to reclaim disk space, in bytes.
pub const RECLAIM_BYTES: u64 = 16 * 1024 * 1024;
/// Threshold that replaces [`RECLAIM_BYTES`] while disk space is low, in bytes.
pub const RECLAIM_LOW_SPACE_BYTES: u64 = 1024 * 1024;
/// Minimum amount of purged entries in a node's shared Raft log that triggers a compaction to reclaim disk
/// space, in bytes.
pub const RECLAIM_LOG_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum amount written since the previous check, one second earlier, for a store to count as idle, in
/// bytes. A busier store is left to the compactions that its writes trigger.
pub const RECLAIM_IDLE_WRITE_BYTES: u64 = 1024 * 1024;
/// Size of the in-memory cache of recent log entries, in bytes per replica.
pub const LOG_CACHE_BYTES: usize = 2 * 1024 * 1024;
/// Total size of the log entry caches of all replicas on a node, in bytes.
pub const LOG_CACHE_NODE_BYTES: usize = 64 * 1024 * 1024;
/// Size of the data queued for the log writer at which callers must wait (backpressure), in bytes.
pub const LOG_QUEUE_BYTES: usize = 64 * 1024 * 1024;
/// Number of operations queued for the log writer at which callers must wait (backpressure).
pub const LOG_QUEUE_OPERATIONS: usize = 64 * 1024;
/// Maximum number of partitions in a cluster, excluding the meta partition.
pub const PARTITIONS: u32 = 1024;
/// Number of data partitions of a new cluster, unless its size is known: one for each of three controllers.
pub const DEFAULT_PARTITIONS: u32 = 3;
/// Maximum number of moves of slots in progress. A partition takes part in one at a time.
pub const MOVES_ACTIVE: usize = 16;
/// Number of moves of slots, in progress or finished, that the cluster remembers.
pub const MOVES_LISTED: usize = 32;
/// Number of aborted attempts after which a move of slots fails.
pub const MOVE_ATTEMPTS: u32 = 20;
/// Difference between the wall clocks of controllers up to which the cluster's time follows the fastest, in milliseconds.
/// A clock that is further from the majority's is ignored.
pub const CLOCK_SKEW_MS: u64 = 30_000;
/// Size of the log entries after which a segment of the log archive ends, in bytes.
pub const ARCHIVE_SEGMENT_BYTES: usize = 8 * 1024 * 1024;
/// Number of records after which a step of a move ends.
pub const MOVE_STEP_RECORDS: usize = 2000;
/// Size of the records after which a step of a move ends, in bytes.
pub const MOVE_STEP_BYTES: usize = 512 * 1024;
/// Size of the changed keys that a move may fall behind by before its attempt is aborted, in bytes.
pub const MOVE_BACKLOG_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of namespaces in a cluster.
pub const NAMESPACES: u32 = 4096;
/// Maximum number of hosts in a cluster.
pub const HOSTS: usize = 8192;
/// Maximum number of hosts below cluster version 15.
pub const OLDER_HOSTS: usize = 4096;
/// Maximum length of a namespace name, in bytes.
pub const NAMESPACE_NAME_BYTES: usize = 128;
/// Default storage quota of a namespace, in bytes of keys and values.
pub const NAMESPACE_QUOTA_BYTES: u64 = 8 * 1024 * 1024 * 1024;
/// Maximum number of `holdfast.v1` client sessions per partition.
pub const SESSIONS: usize = 100_000;
/// Idle time after which a client session expires, in milliseconds. Expiry is a logged command.
pub const SESSION_TTL_MS: u64 = 15 * 60 * 1000;
/// Free space on the data disk below which writes are rejected, in bytes. It is the default of
/// `limits.disk_reserve_bytes`.
pub const DISK_RESERVE_BYTES: u64 = 256 * 1024 * 1024;
/// Maximum free space above the disk reserve that is required for writes to resume at once, in bytes. The actual
/// margin is half the reserve if that is smaller.
pub const DISK_MARGIN_BYTES: u64 = 128 * 1024 * 1024;
/// Default number of voting replicas per partition, if the cluster has enough nodes.
pub const REPLICATION_FACTOR: usize = 3;
/// The other number of voting replicas that a cluster can be set to. The meta partition takes it whenever it can.
pub const HIGH_REPLICATION_FACTOR: usize = 5;
/// Default time after which the replicas of a silent node are replaced, in milliseconds.
pub const REPLACE_AFTER_MS: u64 = 10 * 60 * 1000;
/// Minimum of that time, in milliseconds.
pub const REPLACE_AFTER_MIN_MS: u64 = 5_000;
/// Time for which a lost node must be back before it receives replicas, in milliseconds. If replicas are replaced
/// sooner, that time applies.
pub const PROBATION_MS: u64 = 5 * 60 * 1000;
/// Number of replicas that one node receives at a time in place of lost ones.
pub const REPAIRS_PER_NODE: usize = 2;
/// Maximum length of a node's zone, in bytes.
pub const ZONE_BYTES: usize = 63;
/// Default number of revisions that automatic compaction retains in a namespace.
pub const RETAIN_REVISIONS: i64 = 1_000_000;
/// Default number of revisions that automatic compaction retains in a service's key space. It is low because
/// each revision may hold the service's entire desired state. A subscriber that lags further receives the
/// full state again.
pub const RETAIN_SERVICE_REVISIONS: i64 = 1_000;
/// Default age at which automatic compaction discards a namespace's history, in milliseconds.
pub const RETAIN_MS: u64 = 60 * 60 * 1000;
/// Size of the batches that a replica applies before it yields to other tasks, in bytes.
pub const APPLY_YIELD_BYTES: usize = 64 * 1024;
/// Number of records that a batch may read while it is applied on the runtime that all partitions share. Each
/// KiB of a record counts as one more. A more expensive batch is applied on a separate thread.
pub const APPLY_INLINE_RECORDS: usize = 4096;
/// Time after which a batch is moved to a separate thread although it has read few records, in milliseconds.
pub const APPLY_INLINE_MS: u64 = 20;
/// Maximum size of one read from the Raft log, for an append to a follower or for apply, in bytes.
pub const LOG_READ_BYTES: usize = 1024 * 1024;
/// Maximum number of log entries by which the target of a leadership transfer may lag.
pub const TRANSFER_LAG_ENTRIES: u64 = 64;
/// Maximum number of snapshot jobs retained, including unfinished ones. The oldest finished jobs are evicted
/// first.
pub const SNAPSHOT_JOBS: usize = 64;
/// Maximum number of unfinished snapshot jobs.
pub const SNAPSHOT_JOBS_OPEN: usize = 16;
/// Maximum total number of per-partition records of all retained snapshot jobs. Only finished jobs are
/// evicted to meet it.
pub const SNAPSHOT_PARTS: usize = 16 * 1024;
/// Default and maximum number of partitions that are snapshotted concurrently in the cluster. `holdfast
/// snapshot limits` can lower it.
pub const SNAPSHOT_ATTEMPTS: usize = 1024;
/// Number of failed attempts after which a snapshot job abandons a partition.
pub const SNAPSHOT_FAILURES: usize = 8;
/// Maximum number of labels on a snapshot job.
pub const SNAPSHOT_LABELS: usize = 16;
/// Maximum combined size of a snapshot label's name and value, in bytes.
pub const SNAPSHOT_LABEL_BYTES: usize = 256;
/// Maximum stored length of a snapshot's error message, in bytes.
pub const SNAPSHOT_TEXT_BYTES: usize = 256;
/// Maximum length of the hash that identifies a snapshot manifest, in bytes.
pub const MANIFEST_HASH_BYTES: usize = 64;
/// Minimum interval of a snapshot schedule, in milliseconds.
pub const SNAPSHOT_INTERVAL_MIN_MS: u64 = 10 * 1000;
/// Maximum number of nodes in a cluster, excluding removed ones.
pub const NODES: usize = 256;
/// Maximum number of alarms that clients have raised, in all namespaces together.
pub const ALARMS: usize = 256;
/// Free space above the disk reserve that is required to write a snapshot to a directory on the data disk, in
/// bytes. It leaves headroom for client writes.
pub const SNAPSHOT_HEADROOM_BYTES: u64 = 1024 * 1024 * 1024;
/// Maximum concurrency that can be configured for each kind of snapshot work on a node, in permits.
pub const SNAPSHOT_PERMITS: usize = 256;
/// Maximum size of one part of an upload to the snapshot repository, in bytes.
pub const SNAPSHOT_PART_BYTES: usize = 64 * 1024 * 1024;
/// Maximum total size of the small files inlined in a snapshot's manifest, in bytes.
pub const SNAPSHOT_INLINE_BYTES: u64 = 1024 * 1024;
/// Maximum size of a repository object that is read into memory, such as a manifest or an intent, in bytes.
/// It does not apply to data files.
pub const SNAPSHOT_MANIFEST_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum number of files in one snapshot of a partition.
pub const SNAPSHOT_FILES: usize = 50_000;
/// Size of the chunks in which a snapshot's data files are read, hashed and written, in bytes.
pub const SNAPSHOT_STEP_BYTES: usize = 1024 * 1024;
/// Maximum number of objects in one listing of a repository prefix.
pub const SNAPSHOT_LIST_OBJECTS: usize = 500_000;
/// Maximum number of objects that one sweep of a partition deletes. The next sweep continues with the rest.
pub const SNAPSHOT_SWEEP_OBJECTS: usize = 10_000;
/// Maximum number of concurrent repository requests of one sweep or verification.
pub const SNAPSHOT_CONCURRENT_REQUESTS: usize = 16;
/// Lifetime of the tombstone of a deleted snapshot or an abandoned attempt, in milliseconds. Nothing can be
/// published in its place until then. No request is assumed to be in flight, and no process to be paused, for
/// longer.
pub const SNAPSHOT_TOMBSTONE_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Approximate size of the records in one command of a namespace restore, in bytes. A larger value delays
/// concurrent writes for longer.
pub const RESTORE_STEP_BYTES: usize = 256 * 1024;
/// Time without progress after which a namespace restore is aborted, in milliseconds.
pub const RESTORE_IDLE_TIMEOUT_MS: u64 = 10 * 60 * 1000;
/// Maximum number of `etcdctl snapshot save` streams that a node serves concurrently.
pub const ETCD_SNAPSHOT_STREAMS: usize = 16;
/// Default time for which a host may be unreachable before its instances are rescheduled, in milliseconds. A
/// service can override it.
pub const HOST_GRACE_MS: u64 = 30 * 1000;
/// The range of `on_disconnect.stop_after`, in milliseconds.
pub const STOP_AFTER_MS: std::ops::RangeInclusive<u64> = 5000..=24 * 60 * 60 * 1000;
/// Maximum number of instances that one host starts concurrently.
pub const HOST_LAUNCHES: usize = 16;
/// Maximum number of deleted services that a host remembers in order to reject delayed assignments for them.
pub const HOST_DELETED_SERVICES: usize = 1000;
/// Maximum number of host failures (lost hosts and failed starts) that a service records.
pub const HOST_FAILURES: usize = 16;
/// Time for which placement avoids the location of a recorded host failure, in milliseconds.
pub const HOST_FAILURE_TTL_MS: u64 = 60 * 60 * 1000;
/// Maximum number of instances of a service.
pub const SERVICE_INSTANCES: u32 = 4096;
/// Maximum number of instances of a service with components, over all its groups.
pub const COMPONENT_INSTANCES: u32 = 131_072;
/// Maximum number of components of a service.
pub const COMPONENTS: usize = 32;
/// Maximum number of shards of a component.
pub const SHARDS: u32 = 32_768;
/// Maximum number of instances of one shard.
pub const GROUP_INSTANCES: u32 = 256;
/// Maximum number of TCP listeners of a service, counting one per shard.
pub const LISTENERS: u32 = 1024;
/// Maximum number of retained volumes listed per service, or per shard. Further directories stay on their hosts
/// and are listed as others are deleted.
pub const RETAINED_VOLUMES: usize = 4096;
/// Default time for which data that a stateless instance leaves behind is retained, in milliseconds.
pub const RETAIN_DATA_MS: u64 = 24 * 60 * 60 * 1000;
/// Interval between an agent's heartbeats, in milliseconds.
pub const HOST_HEARTBEAT_MS: u64 = 1000;
/// Number of recent versions retained per service. Older versions are also retained while they are in use.
pub const SERVICE_VERSIONS: u64 = 20;
/// Number of events retained per service.
pub const SERVICE_EVENTS: u64 = 256;
/// Number of change plans retained per service, including the open ones.
pub const SERVICE_PLANS: usize = 16;
/// Number of finished operations retained per service.
pub const SERVICE_OPERATIONS: usize = 32;
/// Maximum number of unfinished operations per service.
pub const SERVICE_OPERATIONS_OPEN: usize = 64;
/// Maximum number of attempts of a task's run.
pub const TASK_ATTEMPTS: u32 = 100;
/// Number of a task's latest attempts whose logs are kept.
pub const TASK_LOGS: usize = 10;
/// Maximum number of host mounts of a container.
pub const CONTAINER_MOUNTS: usize = 32;
/// Maximum number of a service's host names, and of the services that a container finds by name.
pub const HOST_NAMES: usize = 64;
/// Maximum number of patterns for the host names of a namespace.
pub const ALLOWED_HOST_NAMES: usize = 256;
/// Maximum number of patterns in each list of a namespace's allowances.
pub const ALLOWANCES: usize = 256;
/// Maximum number of a Pod's pull secrets, of its tolerations and of its annotations.
pub const POD_OPTIONS: usize = 32;
/// Number of a service's listen addresses for which conflicts with other services are reported.
pub const CLAIMED_ADDRESSES: usize = 64;
/// Number of listen addresses that stay with a namespace after their services are gone.
pub const RESERVED_ADDRESSES: usize = 1024;
/// Maximum number of queued or running jobs per service.
pub const JOBS_OPEN: u32 = 1000;
/// Number of finished jobs that a service lists.
pub const JOBS_FINISHED: usize = 100;
/// Time for which a finished job is remembered at least if its submitter has chosen the token, in milliseconds.
pub const JOB_CHOSEN_RETENTION_MS: u64 = 24 * 60 * 60 * 1000;
/// The same for a generated token.
pub const JOB_GENERATED_RETENTION_MS: u64 = 5 * 60 * 1000;
/// Size of a service's remembered jobs at which it accepts no further one with a token, in bytes.
pub const JOBS_REMEMBERED_BYTES: u64 = 512 * 1024 * 1024;
/// Maximum size of a job's input, and of its result, in bytes.
pub const JOB_BYTES: usize = 4096;
/// Maximum number of times that a job can be claimed. The job fails once this many workers have died while
/// running it.
pub const JOB_CLAIMS: u32 = 2;
/// Maximum stored length of the status message of an instance, an operation or a service, in bytes.
pub const SERVICE_TEXT_BYTES: usize = 512;
/// Maximum size of a service specification, in bytes.
pub const SPEC_BYTES: usize = 256 * 1024;
/// Maximum size of the data that an operation stores for its next step, or that a service's owner stores for
/// its autoscaler, in bytes.
pub const OPERATION_DATA_BYTES: usize = 64 * 1024;
/// Maximum number of failures per window that a restart budget (`restart.max`) can allow an instance. One
/// further failure exhausts the budget and is recorded too.
pub const RESTART_BUDGET_MAX: usize = 100;
/// Maximum duration of an exclusive claim on a service, in milliseconds.
pub const CLAIM_MS: u64 = 24 * 60 * 60 * 1000;
/// Minimum interval between two probes, in milliseconds.
pub const PROBE_PERIOD_MIN_MS: u64 = 100;
/// Width of the time buckets in which a service's load is aggregated, in milliseconds.
pub const LOAD_BUCKET_MS: u64 = 10 * 1000;
/// Number of load buckets retained per service.
pub const LOAD_BUCKETS: usize = 60;
/// Maximum number of distinct load reporters per service and bucket.
pub const LOAD_REPORTERS: usize = 256;
/// Maximum number of custom metrics in one load report.
pub const LOAD_CUSTOM_METRICS: usize = 16;
/// Versions in one load report.
pub const LOAD_VERSIONS: usize = 16;
/// Maximum number of client connections per load balancer.
pub const LB_CONNECTIONS: usize = 16 * 1024;
/// Maximum number of requests that a load balancer has in flight or queued.
pub const LB_REQUESTS: u32 = 32 * 1024;
/// Maximum number of idle connections that a load balancer keeps per instance.
pub const LB_IDLE_CONNECTIONS: usize = 256;
/// Number of decisions retained per autoscaler.
pub const SCALE_DECISIONS: usize = 20;
/// Maximum number of unfinished requests in a service's request journal.
pub const JOURNAL_REQUESTS: u32 = 10_000;
/// Maximum length of a journaled request's idempotency key, in bytes.
pub const JOURNAL_KEY_BYTES: usize = 255;
/// Maximum size of a journaled request, or of its response, in bytes.
pub const JOURNAL_BYTES: u64 = 1024 * 1024;
/// Maximum total size of a cluster's users, roles, bindings, tokens and secrets, in bytes.
pub const AUTH_BYTES: u64 = 64 * 1024 * 1024;
/// Size of a namespace's etcd users and roles at which no more can be added, in bytes.
pub const ETCD_AUTH_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of rules in a role, and of patterns in a rule.
pub const ROLE_RULES: usize = 64;
/// Maximum length of a subject or a pattern in a role or a binding, in bytes.
pub const ACCESS_NAME_BYTES: usize = 256;
/// Maximum lifetime of a service token, in milliseconds.
pub const TOKEN_TTL_MS: u64 = 3650 * 24 * 60 * 60 * 1000;
/// Number of changes that the audit log retains. It retains as many denials.
pub const AUDIT_ENTRIES: u64 = 10_000;
/// Maximum stored length of each text of an audit entry, in bytes.
pub const AUDIT_TEXT_BYTES: usize = 512;
/// Maximum number of distinct denials that a controller audits per second. Further ones are only counted.
pub const AUDIT_DENIALS_PER_SECOND: usize = 32;
/// Maximum size of a secret's value, in bytes.
pub const SECRET_BYTES: usize = 64 * 1024;
/// Number of a secret's newest versions that are retained even if no service refers to them.
pub const SECRET_VERSIONS: usize = 3;
/// Maximum number of secrets that a service or a component refers to.
pub const SECRET_REFS: usize = 32;
/// Maximum size of one chunk of a service's backup, before compression.
pub const BACKUP_CHUNK_BYTES: usize = 4 * 1024 * 1024;
/// Maximum size of one file of a database's archive.
pub const ARCHIVE_FILE_BYTES: usize = 80 * 1024 * 1024;
/// Maximum number of sites in a cluster.
pub const SITES: usize = 256;
/// Maximum number of sites that a service lists.
pub const SERVICE_SITES: usize = 64;
/// Maximum weight of a site.
pub const SITE_WEIGHT: u32 = 10_000;
/// Maximum number of labels of a site, and of a Kubernetes node selector.
pub const SITE_LABELS: usize = 32;
/// Maximum number of entries in each of a placement's `spread`, `colocate_with` and `separate_from`.
pub const PLACEMENT_TERMS: usize = 8;
/// Maximum length of a site's label, and of a pattern or a reason in a guard policy, in bytes.
pub const POLICY_TEXT_BYTES: usize = 256;
/// Maximum number of moves in one rebalance.
pub const REBALANCE_MOVES: usize = 256;
/// Maximum number of waves in a change plan.
pub const PLAN_WAVES: usize = 32;
/// Maximum number of the guard's cluster policies.
pub const GUARD_POLICIES: usize = 64;
/// Maximum size of a guard policy, in bytes.
pub const GUARD_POLICY_BYTES: usize = 8 * 1024;
/// Maximum number of patterns in each list of a guard policy.
pub const GUARD_PATTERNS: usize = 64;
/// Maximum number of freezes in a guard policy.
pub const GUARD_FREEZES: usize = 32;
/// Maximum length of a guard policy's window, and of a change plan's health gate, in milliseconds.
pub const GUARD_WINDOW_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// Maximum number of a service's overrides of the guard that have not expired.
pub const OVERRIDES: usize = 16;
/// Default lifetime of an override of the guard, in milliseconds.
pub const OVERRIDE_TTL_MS: u64 = 60 * 60 * 1000;
/// Maximum lifetime of an override of the guard, in milliseconds.
pub const OVERRIDE_TTL_MAX_MS: u64 = 24 * OVERRIDE_TTL_MS;
/// Maximum number of connections that the admission webhook serves. Further ones wait.
pub const WEBHOOK_CONNECTIONS: usize = 512;
/// Maximum number of admission reviews that the webhook handles concurrently. Further ones wait.
pub const WEBHOOK_REVIEWS: usize = 32;
/// Maximum size of an admission review, in bytes. It holds two versions of an object of up to 3 MiB.
pub const WEBHOOK_REQUEST_BYTES: usize = 7 * 1024 * 1024;
