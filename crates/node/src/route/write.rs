//! Proposes writes: on the local replica if it leads, and otherwise through the leader's node.

use std::time::Duration;

use bytes::Bytes;
use machine::command::{Body, Properties};
use machine::outcome::{CommandResult, Empty, RefusalKind, Reply};
use machine::query::QueryKind;
use machine::record::meta::Location;
use machine::{Command, Query};
use prost::Message;
use proto::peer::Kind;
use raft::{Priority, ReadPoint};
use tokio::time::Instant;
use types::epoch::CLUSTER_VERSION_OLDEST;
use types::injected_bug::{self, InjectedBug};
use types::{ClusterVersion, NodeId, PartitionId, ReplicaId};

use super::{Proposed, RetryPolicy, Target, unknown_leader};
use crate::admission::BUSY_RETRY_MS;
use crate::attempt::{AttemptError, decode};
use crate::core::Core;
use crate::error::ServerError;
use crate::request;

impl Core {
    /// Commits a command through the leader, and waits until the local replica, if any, has applied it. A command for a
    /// key space goes to the partition that now has its slot, which need not be `partition`.
    pub async fn propose(
        &self,
        partition: PartitionId,
        mut command: Command,
    ) -> Result<Proposed, ServerError> {
        if command.principal.is_empty() {
            command.principal = request::principal();
        }
        let properties = self
            .machine
            .properties(&command)
            .ok_or_else(|| ServerError::Internal {
                text: "cannot propose a command of an unknown kind".to_owned(),
            })?;
        let policy = if command.client_id != 0 || properties.is_idempotent {
            RetryPolicy::Idempotent
        } else {
            RetryPolicy::Never
        };
        let mut attempts = 0;
        let command = &command;
        let proposed = self.follow_slot(partition, command.slot, |location| {
            attempts += 1;
            let is_retry = attempts > 1;
            async move {
                if is_retry {
                    Box::pin(self.check_served(location, command)).await?;
                }
                self.propose_to(location, command, properties, policy).await
            }
        });
        match proposed.await {
            // A refusal may have followed a try whose outcome is unknown.
            Err(error) if attempts > 1 && policy == RetryPolicy::Idempotent => Err(error.after_write()),
            result => result,
        }
    }

    /// Fails while the command's slot is still not served. A read finds that out without a log entry.
    async fn check_served(&self, location: Location, command: &Command) -> Result<(), ServerError> {
        let query = Query {
            slot: command.slot,
            namespace: command.namespace,
            kind: Some(QueryKind::Namespace(Empty {})),
            ..Query::default()
        };
        match self.query_applied_at(location, query).await {
            Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Moved => {
                Err(ServerError::Refused(refusal))
            }
            _ => Ok(()),
        }
    }

    async fn propose_to(
        &self,
        location: Location,
        command: &Command,
        properties: Properties,
        policy: RetryPolicy,
    ) -> Result<Proposed, ServerError> {
        let partition = location.partition;
        let mut proposed = self
            .with_leader(partition, policy, |target, remaining| {
                let command = command.clone();
                async move {
                    match target {
                        Target::Local(replica) => {
                            self.propose_local(&replica, command, properties, remaining).await
                        }
                        Target::Remote(node) => {
                            self.propose_remote(partition, node, command, properties, remaining)
                                .await
                        }
                        Target::Unknown => Err(unknown_leader()),
                    }
                }
            })
            .await?;
        proposed.location = location;
        match proposed.reply.result {
            Some(CommandResult::Refused(refusal)) => Err(ServerError::Refused(refusal)),
            _ => Ok(proposed),
        }
    }

    /// Executes a command on the local replica, which is expected to be the leader.
    pub(crate) async fn propose_local(
        &self,
        replica: &raft::Replica,
        command: Command,
        properties: Properties,
        remaining: Duration,
    ) -> Result<Proposed, AttemptError> {
        match &command.body {
            Some(Body::LeaseRenew(leases)) if leases.covered && command.writable.is_none() => {
                Box::pin(self.renew_local(replica, &command, &leases.ids, properties, remaining)).await
            }
            _ => self.log_local(replica, command, properties, remaining).await,
        }
    }

    /// Appends a command to the local leader's log, and waits until it is applied.
    pub(super) async fn log_local(
        &self,
        replica: &raft::Replica,
        command: Command,
        properties: Properties,
        remaining: Duration,
    ) -> Result<Proposed, AttemptError> {
        let partition = replica.partition();
        self.check_version(properties.min_cluster_version)?;
        if self.disk_guard.is_full() && properties.adds_data {
            return Err(AttemptError::Final(ServerError::NoSpace {
                text: self.disk_guard.reject_write(),
            }));
        }
        // Urgent commands (lease renewals) bypass admission control. They have their own bounded queue.
        let admitted = (!properties.is_urgent).then(|| self.admission.try_admit(partition));
        let admitted = admitted
            .transpose()
            .map_err(|retry_ms| self.reject_busy(partition, retry_ms))?;
        let priority = if properties.is_urgent {
            Priority::Urgent
        } else {
            Priority::Normal
        };
        self.metrics.count_write(command.slot);
        let namespace = command.namespace;
        let started = Instant::now();
        let done = replica
            .propose_with_priority(command, priority, remaining)
            .await
            .map_err(|error| AttemptError::from_propose(partition, error))?;
        let latency = started.elapsed();
        self.metrics.record_commit(partition, latency);
        if let Some(admitted) = admitted {
            admitted.record_latency(latency);
        }
        if let Some(CommandResult::Refused(refusal)) = &done.reply.result
            && refusal.kind() == RefusalKind::NoSpace
        {
            let quota_bytes = refusal.detail as u64;
            self.metrics
                .quota_rejections
                .lock()
                .insert(namespace, quota_bytes);
        }
        Ok(Proposed {
            location: Location::default(),
            term: done.term,
            leader: done.leader,
            index: done.index,
            reply: done.reply,
        })
    }

    fn reject_busy(&self, partition: PartitionId, retry_ms: u64) -> AttemptError {
        self.metrics.refused_busy.inc();
        AttemptError::Final(ServerError::Busy { partition, retry_ms })
    }

    /// Rejects a command that needs a newer cluster version, because some nodes could not apply it. See
    /// `docs/design/upgrades.md`.
    fn check_version(&self, since: ClusterVersion) -> Result<(), AttemptError> {
        if since <= CLUSTER_VERSION_OLDEST {
            return Ok(());
        }
        let version = self.map().version();
        if since > version {
            let text = format!("requires cluster version {since}, but it is {version}; upgrade all nodes");
            return Err(AttemptError::Final(ServerError::Unavailable { text }));
        }
        Ok(())
    }

    async fn propose_remote(
        &self,
        partition: PartitionId,
        node: NodeId,
        command: Command,
        properties: Properties,
        remaining: Duration,
    ) -> Result<Proposed, AttemptError> {
        let deadline = Instant::now() + remaining;
        let response = self
            .forward_write(partition, node, &command, properties, remaining)
            .await?;
        let response = decode::<proto::peer::Proposed>(response)?;
        self.record_leader(partition, node, response.term);
        // The write has been applied, so no error from here on may cause a retry.
        let reply = decode::<Reply>(response.reply)?;
        let term = response.term;
        let leader = ReplicaId(response.leader);
        let index = response.index;
        let point = ReadPoint { term, leader, index };
        self.wait_local_apply(partition, point, deadline).await?;
        Ok(Proposed {
            location: Location::default(),
            term,
            leader,
            index,
            reply,
        })
    }

    /// Forwards a write to the leader, unless the partition's forwarding window is full.
    async fn forward_write(
        &self,
        partition: PartitionId,
        node: NodeId,
        command: &Command,
        properties: Properties,
        remaining: Duration,
    ) -> Result<Bytes, AttemptError> {
        let pending = async {
            let body = Bytes::from(command.encode_to_vec());
            if injected_bug::is_enabled(InjectedBug::ForwardTwice) {
                let _ = self
                    .send(node, Kind::Propose, partition, body.clone(), remaining)
                    .await;
            }
            self.send(node, Kind::Propose, partition, body, remaining).await
        };
        // Urgent commands bypass the window, just as they bypass admission control at the leader.
        if properties.is_urgent {
            return pending.await;
        }
        let entered = self.windows.try_acquire(partition);
        let permit = entered.ok_or_else(|| self.reject_busy(partition, BUSY_RETRY_MS))?;
        let response = pending.await;
        match &response {
            Ok(_) => permit.accepted(),
            Err(AttemptError::Final(ServerError::Busy { .. })) => permit.rejected(),
            Err(_) => {}
        }
        response
    }

    /// Waits until the local replica, if it is serving, has applied `point`. A stopped replica is not an
    /// error: the write is committed, and that replica will serve no more reads.
    async fn wait_local_apply(
        &self,
        partition: PartitionId,
        response: ReadPoint,
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        let Some(replica) = self.replica(partition).filter(|_| self.is_local(partition)) else {
            return Ok(());
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        match replica.wait_committed(response, remaining).await {
            Ok(()) | Err(raft::ReadError::Stopped | raft::ReadError::NotLeader { .. }) => Ok(()),
            Err(_) => Err(AttemptError::Final(ServerError::Timeout {
                text: format!(
                    "committed at index {}, but the local replica has not applied it yet",
                    response.index
                ),
            })),
        }
    }
}
