//! The methods for `holdfast.v1.Cluster`, and the macros with which all services send unary requests.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::stream::{MapStream, ProgressRequest, ProgressStream, ResponseStream};
use crate::{Client, v1};
use holdfast_api::id::{NodeId, PartitionId, ReplicaId};
use holdfast_api::v1::cluster_client::ClusterClient;

pub(crate) type Stub = ClusterClient<PinnedChannel>;

/// The settings for [`Client::put_namespace`]. A zero selects the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewNamespace {
    /// The name: 1 to 128 ASCII letters, digits, dots, dashes or underscores.
    pub name: String,
    /// The storage quota in bytes. Default: 8 GiB.
    pub quota_bytes: u64,
    /// The number of revisions that automatic compaction retains. Default: 1,000,000.
    pub retain_revisions: i64,
    /// The duration of history that automatic compaction retains, in milliseconds. Default: 1 hour.
    pub retain_ms: u64,
    /// Whether to fail instead of updating an existing namespace.
    pub create_only: bool,
}

impl NewNamespace {
    /// Returns the default settings for the namespace `name`.
    pub fn named(name: impl Into<String>) -> NewNamespace {
        NewNamespace {
            name: name.into(),
            ..NewNamespace::default()
        }
    }
}

/// Sends a request without a session, with retries. Used for reads and for writes that take no session.
macro_rules! read {
    ($client:ident, $name:literal, $method:ident, $message:expr) => {{
        let plan = $client.plan($name);
        let send = |mut stub: Stub, request| async move { stub.$method(request).await };
        $client.unary(plan, $message, send).await
    }};
}

/// Sends the request for a listing, which names the services that are unavailable instead of failing.
macro_rules! list_available {
    ($client:ident, $name:literal, $message:expr) => {{
        let mut plan = $client.plan($name);
        plan.allows_partial = true;
        let send = |mut stub: Stub, request| async move { stub.list(request).await };
        $client.unary(plan, $message, send).await
    }};
}

/// Sends a write in the client's session. `$message` is a closure that builds the request from the session.
macro_rules! write {
    ($client:ident, $name:literal, $method:ident, $message:expr) => {{
        let guard = $client.begin_write().await?;
        let mut plan = $client.plan($name);
        plan.is_deduplicated = true;
        let send = |mut stub: Stub, request| async move { stub.$method(request).await };
        let outcome = $client.unary(plan, ($message)(guard.session()), send).await;
        guard.finish(outcome)
    }};
}

/// Sends a write whose request has no `session` field, with the client's session in its metadata.
macro_rules! write_with_metadata {
    ($client:ident, $name:literal, $method:ident, $message:expr) => {{
        let guard = $client.begin_write().await?;
        let mut plan = $client.plan($name);
        plan.is_deduplicated = true;
        plan.session = guard.session();
        let send = |mut stub: Stub, request| async move { stub.$method(request).await };
        let outcome = $client.unary(plan, $message, send).await;
        guard.finish(outcome)
    }};
}

// These modules use the macros, so they must be declared after them.
mod access;
pub(crate) mod backups;
mod changes;
mod diagnostics;
mod entities;
pub(crate) mod entity_store;
mod guard;
pub(crate) mod hosts;
mod import;
mod instance_access;
pub(crate) mod instances;
pub(crate) mod jobs;
mod moves;
pub(crate) mod operations;
mod recovery;
mod replication;
mod routing;
mod secrets;
pub(crate) mod services;
mod sites;
pub(crate) mod snapshots;
pub(crate) mod stateful;
mod tasks;

impl Client {
    /// Returns a health summary as the serving node observes it. Works without a quorum. Read-only.
    pub async fn status(&self) -> Result<v1::StatusResponse, Error> {
        read!(self, "Status", status, v1::StatusRequest {})
    }

    /// Lists all nodes, including removed ones, with the serving node's failure detector state. Read-only.
    pub async fn nodes(&self) -> Result<Vec<v1::Node>, Error> {
        let response = read!(self, "ListNodes", list_nodes, v1::ListNodesRequest {})?;
        Ok(response.nodes)
    }

    /// Lists the given partitions, or all if `ids` is empty, with the state of their replicas. Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if a partition does not exist; `Invalid` if more than 1,025 are requested.
    pub async fn partitions(&self, ids: &[PartitionId]) -> Result<Vec<v1::Partition>, Error> {
        let partitions: Vec<u32> = ids.iter().map(|id| id.0).collect();
        let message = v1::ListPartitionsRequest { partitions };
        let response = read!(self, "ListPartitions", list_partitions, message)?;
        Ok(response.partitions)
    }

    /// Returns the serving node's copy of the cluster map, which may be stale: nodes, partitions, slots and
    /// namespaces at one revision. Read-only.
    pub async fn map(&self) -> Result<v1::Map, Error> {
        read!(self, "GetMap", get_map, v1::GetMapRequest {})
    }

    /// Streams the current cluster map, then each newer revision. The stream connects on the first call to
    /// [`MapStream::next`] and reconnects automatically. Read-only.
    pub fn watch_map(&self) -> MapStream {
        MapStream::new(self.clone())
    }

    /// Transfers leadership of a partition to `node`, and returns the new leader. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the partition does not exist; `Invalid` if the node holds no voting replica of it;
    /// `Refused` if that replica is lagging or unreachable.
    pub async fn transfer_leader(&self, partition: PartitionId, node: NodeId) -> Result<NodeId, Error> {
        let response = write!(self, "TransferLeader", transfer_leader, |session| {
            v1::TransferLeaderRequest {
                partition: partition.0,
                node: node.0,
                session,
            }
        })?;
        Ok(NodeId(response.leader_node))
    }

    /// Spreads partition leaders evenly over the nodes. In a dry run, or while the cluster is frozen, it only
    /// plans the transfers. A failed transfer is reported in the response, not as an error.
    ///
    /// Deduplicated: if the first attempt completed, the response to a retry lists no transfers.
    pub async fn balance(&self, dry_run: bool) -> Result<v1::BalanceResponse, Error> {
        let request = |session| v1::BalanceRequest { dry_run, session };
        if dry_run {
            return read!(self, "Balance", balance, request(None));
        }
        write!(self, "Balance", balance, request)
    }

    /// Suspends or resumes automatic rebalancing of leaders and replicas, and returns the new map revision.
    /// Failed replicas are still replaced while the cluster is frozen. Deduplicated.
    pub async fn set_frozen(&self, frozen: bool) -> Result<u64, Error> {
        let response = write!(self, "SetFrozen", set_frozen, |session| v1::SetFrozenRequest {
            frozen,
            session
        })?;
        Ok(response.map_revision)
    }

    /// Adds a voter or a learner of a partition on `node`. Returns once the cluster map has the replica,
    /// which then catches up in the background. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the partition or node does not exist; `Refused` if the node is draining or already holds
    /// a replica of the partition.
    pub async fn add_replica(
        &self,
        partition: PartitionId,
        node: NodeId,
        voter: bool,
    ) -> Result<v1::AddReplicaResponse, Error> {
        write!(self, "AddReplica", add_replica, |session| v1::AddReplicaRequest {
            partition: partition.0,
            node: node.0,
            voter,
            session
        })
    }

    /// Marks a learner as a voter, and returns the partition's new generation. The replica starts voting once
    /// it has caught up. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the partition or replica does not exist.
    pub async fn promote_replica(&self, partition: PartitionId, replica: ReplicaId) -> Result<u64, Error> {
        let response = write!(self, "PromoteReplica", promote_replica, |session| {
            v1::ReplicaRequest {
                partition: partition.0,
                replica: replica.0,
                session,
            }
        })?;
        Ok(response.generation)
    }

    /// Removes a replica from the cluster map, and returns the partition's new generation. The replica leaves
    /// the Raft group in the background. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the partition or replica does not exist; `Invalid` if it is the last voter.
    pub async fn remove_replica(&self, partition: PartitionId, replica: ReplicaId) -> Result<u64, Error> {
        let response = write!(self, "RemoveReplica", remove_replica, |session| {
            v1::ReplicaRequest {
                partition: partition.0,
                replica: replica.0,
                session,
            }
        })?;
        Ok(response.generation)
    }

    /// Moves a replica to another node while the partition keeps serving, and streams progress. The move is
    /// complete when the stream ends without an error, and continues if the stream is dropped.
    ///
    /// Deduplicated. Calling the method again reattaches to a move in progress.
    ///
    /// # Errors
    ///
    /// `Invalid` for partition 0 or identical nodes; `NotFound` if the partition, a node or the source
    /// replica does not exist; `Refused` if the target is draining, another move conflicts or the move is
    /// cancelled.
    pub async fn move_replica(
        &self,
        partition: PartitionId,
        from: NodeId,
        to: NodeId,
    ) -> Result<ProgressStream, Error> {
        let session = self.dedicated_session().await?;
        let request = v1::MoveReplicaRequest {
            partition: partition.0,
            from_node: from.0,
            to_node: to.0,
            session,
        };
        ResponseStream::start(self.clone(), ProgressRequest::Move(request)).await
    }

    /// Moves all leaders and then all data replicas off a node, and streams progress. The node is empty when
    /// the stream ends without an error. The drain continues if the stream is dropped.
    ///
    /// Deduplicated. Calling the method again reattaches to a drain in progress.
    ///
    /// # Errors
    ///
    /// `NotFound` if the node does not exist; `Invalid` if no other node is active.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use holdfast_client::NodeId;
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let mut drain = client.drain_node(NodeId(3)).await?;
    /// while let Some(progress) = drain.next().await? {
    ///     println!("{}/{}: {}", progress.done, progress.total, progress.text);
    /// }
    /// client.remove_node(NodeId(3)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn drain_node(&self, node: NodeId) -> Result<ProgressStream, Error> {
        let session = self.dedicated_session().await?;
        let request = v1::NodeRequest {
            node: node.0,
            session,
        };
        ResponseStream::start(self.clone(), ProgressRequest::Drain(request)).await
    }

    /// Makes a draining node eligible for replicas and leaders again, and returns the new map revision.
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the node does not exist; `Refused` if it was removed.
    pub async fn undrain_node(&self, node: NodeId) -> Result<u64, Error> {
        let response = write!(self, "UndrainNode", undrain_node, |session| v1::NodeRequest {
            node: node.0,
            session
        })?;
        Ok(response.map_revision)
    }

    /// Permanently removes a drained node, and returns the new map revision. The node's ID is never reused.
    /// Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the node never existed; `Refused` if it is active or still holds replicas.
    pub async fn remove_node(&self, node: NodeId) -> Result<u64, Error> {
        let response = write!(self, "RemoveNode", remove_node, |session| v1::NodeRequest {
            node: node.0,
            session
        })?;
        Ok(response.map_revision)
    }

    /// Lists all namespaces with their settings and usage. Read-only.
    pub async fn namespaces(&self) -> Result<Vec<v1::Namespace>, Error> {
        let response = read!(
            self,
            "ListNamespaces",
            list_namespaces,
            v1::ListNamespacesRequest {}
        )?;
        Ok(response.namespaces)
    }

    /// Creates a namespace, or replaces all settings of an existing one. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Invalid` for an invalid name or a negative `retain_revisions`; `Refused` if `create_only` is set and
    /// the name is taken; `Retry` if the cluster has 4,096 namespaces (each service counts as one).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use holdfast_client::NewNamespace;
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let settings = NewNamespace {
    ///     quota_bytes: 1 << 30,
    ///     ..NewNamespace::named("team-a")
    /// };
    /// let namespace = client.put_namespace(settings).await?;
    /// println!("stored in partition {}", namespace.partition);
    /// # Ok(()) }
    /// ```
    pub async fn put_namespace(&self, settings: NewNamespace) -> Result<v1::Namespace, Error> {
        let response = write!(self, "PutNamespace", put_namespace, |session| {
            v1::PutNamespaceRequest {
                name: settings.name.clone(),
                quota_bytes: settings.quota_bytes,
                retain_revisions: settings.retain_revisions,
                retain_ms: settings.retain_ms,
                session,
                create_only: settings.create_only,
            }
        })?;
        Ok(response.namespace.unwrap_or_default())
    }

    /// Gives a namespace a client port of its own on every node, or with 0 removes it. Idempotent.
    ///
    /// # Errors
    ///
    /// `NotFound` if it does not exist; `Invalid` if a node or another namespace uses the port.
    pub async fn set_namespace_port(&self, name: &str, port: u16) -> Result<v1::Namespace, Error> {
        let request = v1::SetNamespacePortRequest {
            name: name.to_owned(),
            client_port: port.into(),
        };
        read!(self, "SetNamespacePort", set_namespace_port, request)
    }

    /// Deletes a namespace with its keys, leases and snapshot schedule, and ends its watches. The name can be
    /// reused immediately. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if it does not exist; `Invalid` for `default`; `Refused` if it still has services.
    pub async fn delete_namespace(&self, name: &str) -> Result<v1::DeleteNamespaceResponse, Error> {
        write!(self, "DeleteNamespace", delete_namespace, |session| {
            v1::DeleteNamespaceRequest {
                name: name.to_owned(),
                session,
            }
        })
    }

    /// Compares the state hashes of all replicas of a partition at one log index. A mismatch is reported in
    /// the response, not as an error. It changes no data, so retries are safe.
    ///
    /// # Errors
    ///
    /// `NotFound` if the partition does not exist.
    pub async fn check_consistency(
        &self,
        partition: PartitionId,
    ) -> Result<v1::CheckConsistencyResponse, Error> {
        let message = v1::CheckConsistencyRequest {
            partition: partition.0,
        };
        read!(self, "CheckConsistency", check_consistency, message)
    }
}
