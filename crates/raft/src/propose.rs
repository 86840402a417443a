//! Proposal batching: one task per replica drains the proposal queue into log entries.
//!
//! A log entry has a high fixed cost (a sync and a round trip per replica), so commands share entries, as in
//! group commit. While an entry is uncommitted, new commands accumulate for the next one. That entry is
//! proposed as soon as the previous one commits, so its replication overlaps the previous entry's apply. If
//! the commit takes longer than `BATCH_DELAY_MS`, entries are pipelined instead, up to `ENTRIES_IN_FLIGHT`,
//! so that a command does not wait for two round trips on a slow link.
//!
//! Invariants:
//!
//! - A command whose outcome is unknown is never proposed again.
//! - A proposal succeeds only after its entry has been applied locally.
//! - An entry is appended only under the leadership whose clock stamped it.

mod queue;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::command::BATCH_FORMAT;
use machine::{Batch, Command, Outcome, Reply};
use openraft::errors::{ClientWriteError, ForwardToLeader};
use openraft::raft::ClientWriteResult;
use prost::Message;
use telemetry::Span;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;
use types::limits::{BATCH_DELAY_MS, ENTRIES_IN_FLIGHT, KEY_BYTES, REQUEST_BYTES};
use types::{NodeId, ReplicaId};

use crate::error::ProposeError;
use crate::quiescence;
use crate::replica::Group;
use crate::types::{EncodedBatch, ProposalResponder, ReplicaNode, TypeConfig};

pub(crate) use queue::{ProposalReceiver, ProposalSender, queue};

/// Maximum size of an encoded command: the largest client request plus the fields that the server adds.
const MAX_COMMAND_BYTES: usize = REQUEST_BYTES + KEY_BYTES;
/// The same for a step of a move of slots, which can have two records of the largest size besides smaller ones.
const MAX_TRANSFER_BYTES: usize = 4 * REQUEST_BYTES;

/// The result of an applied command, with its position in the log.
#[derive(Debug, Clone, PartialEq)]
pub struct Proposed {
    /// Term of the entry.
    pub term: u64,
    /// The leader that proposed the entry.
    pub leader: ReplicaId,
    /// Index of the entry.
    pub index: u64,
    /// The state machine's reply.
    pub reply: Reply,
}

pub(crate) type ProposeResult = Result<Proposed, ProposeError>;

/// The order in which queued commands are proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// In the order of arrival.
    Normal,
    /// Ahead of all normal commands, through a queue of its own.
    Urgent,
}

/// A command in the queue.
pub(crate) struct Proposal {
    command: Command,
    priority: Priority,
    size_bytes: usize,
    responder: oneshot::Sender<ProposeResult>,
    /// The span of the command's current phase: queue, commit or apply.
    phase: Span,
}

/// Queues `command` and waits for its reply.
pub(crate) async fn propose(
    group: &Group,
    queue: &ProposalSender,
    command: Command,
    priority: Priority,
    deadline: Duration,
    span: &Span,
) -> ProposeResult {
    if group.own_leader_id().is_none() {
        return Err(not_leader(group));
    }
    let size_bytes = command.encoded_len();
    let max_bytes = match command.body {
        Some(machine::command::Body::Transfer(_)) => MAX_TRANSFER_BYTES,
        _ => MAX_COMMAND_BYTES,
    };
    if size_bytes > max_bytes {
        return Err(ProposeError::TooLarge);
    }
    let (responder, response) = oneshot::channel();
    queue.push(Proposal {
        command,
        priority,
        size_bytes,
        responder,
        phase: span.start_child("raft.queue"),
    })?;
    match timeout(deadline, response).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(ProposeError::Unknown(
            "the replica stopped before the entry was applied".into(),
        )),
        Err(_) => Err(ProposeError::Unknown(
            "deadline exceeded before the proposal was applied".into(),
        )),
    }
}

fn not_leader(group: &Group) -> ProposeError {
    ProposeError::NotLeader {
        leader: group.leader().map(|(_, node)| node),
    }
}

/// Limits the in-flight entries of one group and decides when the next one may be proposed.
pub(crate) struct InFlight {
    /// One permit is held per entry until its proposers have received their results.
    unapplied: Arc<Semaphore>,
    /// One permit is held per entry until it is committed.
    uncommitted: Arc<Semaphore>,
}

impl Default for InFlight {
    fn default() -> Self {
        let permits = || Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT));
        InFlight {
            unapplied: permits(),
            uncommitted: permits(),
        }
    }
}

/// Permission to propose one entry.
struct EntryPermit {
    unapplied: OwnedSemaphorePermit,
    uncommitted: OwnedSemaphorePermit,
}

impl InFlight {
    /// Waits until another entry may be proposed: until all earlier entries are committed or, after
    /// `BATCH_DELAY_MS`, until a pipeline slot is free.
    async fn acquire(&self) -> EntryPermit {
        const OPEN: &str = "the semaphore is never closed";
        let exclusive = self
            .uncommitted
            .clone()
            .acquire_many_owned(ENTRIES_IN_FLIGHT as u32);
        let permits = match timeout(Duration::from_millis(BATCH_DELAY_MS), exclusive).await {
            Ok(all) => all,
            Err(_) => self.uncommitted.clone().acquire_owned().await,
        };
        let uncommitted = permits
            .expect(OPEN)
            .split(1)
            .expect("at least one permit is held");
        let unanswered = self.unapplied.clone().acquire_owned().await.expect(OPEN);
        EntryPermit {
            unapplied: unanswered,
            uncommitted,
        }
    }
}

/// Waits until no entry is in flight. New commands stay queued while the returned permit is held.
pub(crate) async fn pause(group: &Group) -> OwnedSemaphorePermit {
    let unanswered = group.in_flight.unapplied.clone();
    let all = unanswered.acquire_many_owned(ENTRIES_IN_FLIGHT as u32);
    all.await.expect("the semaphore is never closed")
}

/// Batches and proposes commands until the queue's senders are dropped or the group stops.
pub(crate) async fn run(group: Arc<Group>, mut queue: ProposalReceiver) {
    let mut first = None;
    loop {
        let next = match first.take() {
            Some(proposal) => Some(proposal),
            None => queue.next().await,
        };
        let Some(next) = next else { return };
        // Acquire before collecting, so that everything queued during the wait joins this batch. Do not
        // acquire before a command is available, because `pause` must only wait for entries that are really
        // in flight.
        let permit = group.in_flight.acquire().await;
        quiescence::wake(&group).await;
        let (proposals, rest) = queue.collect(next);
        first = rest;
        if !submit(&group, proposals, permit).await {
            queue.close();
        }
    }
}

/// Proposes one entry. Returns false if the group has stopped.
async fn submit(group: &Arc<Group>, mut proposals: Vec<Proposal>, permit: EntryPermit) -> bool {
    // A caller that timed out was given an unknown outcome. Dropping its command is the better possibility.
    proposals.retain(|proposal| !proposal.responder.is_closed());
    if proposals.is_empty() {
        return true;
    }
    let Some(leader) = group.own_leader_id() else {
        for proposal in proposals {
            let _ = proposal.responder.send(Err(not_leader(group)));
        }
        return true;
    };
    let mut commands = Vec::with_capacity(proposals.len());
    let mut responders = Vec::with_capacity(proposals.len());
    let mut phases = Vec::new();
    for mut proposal in proposals {
        if proposal.phase.is_recording() {
            proposal.phase.advance("raft.commit");
            phases.push(proposal.phase);
        }
        commands.push(proposal.command);
        responders.push(proposal.responder);
    }
    group.counters.count_batch(commands.len());
    let batch = Batch {
        format: BATCH_FORMAT,
        clock_ms: group.clock.now_ms(Some(leader.term)),
        wall_ms: group.cluster_clock.now_ms(),
        commands,
    };
    let data = EncodedBatch(Bytes::from(batch.encode_to_vec()));
    let respond = ProposalResponder::new(move |result| {
        distribute(result, responders);
        drop(permit.unapplied);
    });
    let respond = respond.with_permit(permit.uncommitted).with_phases(phases);
    // Bind the write to this leadership: its clock stamp is meaningless under another leader.
    group
        .raft
        .write(data)
        .with_leader(leader)
        .responder(respond)
        .await
        .is_ok()
}

fn distribute(result: ClientWriteResult<TypeConfig>, responders: Vec<oneshot::Sender<ProposeResult>>) {
    match result {
        Ok(done) => {
            let outcome: Arc<Outcome> = done.data;
            let leader_id = done.log_id.leader_id;
            let index = done.log_id.index;
            for (responder, reply) in responders.into_iter().zip(&outcome.replies) {
                let _ = responder.send(Ok(Proposed {
                    term: leader_id.term,
                    leader: ReplicaId(leader_id.node_id),
                    index,
                    reply: reply.clone(),
                }));
            }
        }
        Err(error) => {
            let error = propose_error(error);
            for responder in responders {
                let _ = responder.send(Err(error.clone()));
            }
        }
    }
}

fn propose_error(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        // The proposal was rejected before anything was appended.
        ClientWriteError::ForwardToLeader(to) => ProposeError::NotLeader {
            leader: leader_node(&to),
        },
        // The entry was appended before this replica lost leadership. Another leader may still commit it.
        ClientWriteError::LogEntryDiscarded(_) => {
            ProposeError::Unknown("leadership moved while the proposal was pending".into())
        }
        other => ProposeError::Unknown(other.to_string()),
    }
}

/// The leader's node according to a forward-to-leader error.
pub(crate) fn leader_node(to: &ForwardToLeader<TypeConfig>) -> Option<NodeId> {
    to.leader_node.map(|ReplicaNode { node }| NodeId(node))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn next_entry_waits_for_commit_or_timeout() {
        let in_flight = InFlight::default();
        let first = in_flight.acquire().now_or_never().expect("nothing is in flight");
        let mut second = Box::pin(in_flight.acquire());
        assert!(second.as_mut().now_or_never().is_none(), "one is in flight");
        let EntryPermit {
            unapplied: unanswered,
            uncommitted,
        } = first;
        drop(uncommitted);
        let second = second.now_or_never().expect("the first entry is committed");
        drop(unanswered);

        let start = Instant::now();
        let third = in_flight.acquire().await;
        assert!(start.elapsed() >= Duration::from_millis(BATCH_DELAY_MS));
        assert_eq!(in_flight.unapplied.available_permits(), ENTRIES_IN_FLIGHT - 2);
        let mut more = Vec::new();
        while in_flight.unapplied.available_permits() > 0 {
            more.push(in_flight.acquire().await);
        }
        let mut over_limit = Box::pin(in_flight.acquire());
        let waited = timeout(Duration::from_millis(3 * BATCH_DELAY_MS), &mut over_limit).await;
        assert!(waited.is_err(), "at most {ENTRIES_IN_FLIGHT} in flight");
        drop((second, third, more));
        drop(over_limit.await);
    }

    #[test]
    fn forward_error_names_leader_node() {
        let to = ForwardToLeader::new(3, ReplicaNode { node: 5 });
        assert_eq!(leader_node(&to), Some(NodeId(5)));
        assert_eq!(leader_node(&ForwardToLeader::empty()), None);
    }

    #[tokio::test(start_paused = true)]
    async fn committed_but_unapplied_entries_count_as_in_flight() {
        let in_flight = InFlight::default();
        let mut committed = Vec::new();
        for _ in 0..ENTRIES_IN_FLIGHT {
            committed.push(in_flight.acquire().await.unapplied);
        }
        assert!(in_flight.acquire().now_or_never().is_none());
        committed.pop();
        assert!(in_flight.acquire().now_or_never().is_some());
    }
}
