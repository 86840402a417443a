//! From commands to log entries: one task per replica drains its queue into batches.
//!
//! Must never: propose a command again whose fate is unknown, or answer one before its entry is applied here.

mod queue;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::command::batch_format;
use machine::{Batch, Command, Outcome, Reply};
use openraft::errors::{ClientWriteError, ForwardToLeader};
use openraft::raft::ClientWriteResult;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;
use types::limits::{ENTRIES_IN_FLIGHT, ENTRY_ALONE_MS, KEY_BYTES, REQUEST_BYTES};
use types::{NodeId, ReplicaId};

use crate::error::ProposeError;
use crate::replica::Group;
use crate::types::{EncodedBatch, ReplicaNode, Respond, TypeConfig};

pub(crate) use queue::{Queue, Queued, queue};

/// Largest encoded command: a client's largest request, and room for what this cluster adds to it.
const COMMAND_BYTES: usize = REQUEST_BYTES + KEY_BYTES;

/// A command that was applied, and where.
#[derive(Debug, Clone, PartialEq)]
pub struct Proposed {
    /// Term of its entry.
    pub term: u64,
    /// The replica that led then.
    pub leader: ReplicaId,
    /// Index of its entry.
    pub index: u64,
    /// What the machine answered.
    pub reply: Reply,
}

pub(crate) type ProposeResult = Result<Proposed, ProposeError>;

/// A command in the queue.
pub(crate) struct Proposal {
    command: Command,
    size_bytes: usize,
    answer: oneshot::Sender<ProposeResult>,
}

/// Queues `command` and waits for its reply.
pub(crate) async fn propose(
    group: &Group,
    queue: &Queue,
    command: Command,
    deadline: Duration,
) -> ProposeResult {
    if group.leads().is_none() {
        return Err(not_leader(group));
    }
    let size_bytes = command.encoded_len();
    if size_bytes > COMMAND_BYTES {
        return Err(ProposeError::TooLarge);
    }
    let (answer, answered) = oneshot::channel();
    queue.push(Proposal {
        command,
        size_bytes,
        answer,
    })?;
    match timeout(deadline, answered).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(ProposeError::Unknown(
            "the replica stopped before the entry was applied".into(),
        )),
        Err(_) => Err(ProposeError::Unknown("deadline exceeded".into())),
    }
}

fn not_leader(group: &Group) -> ProposeError {
    ProposeError::NotLeader {
        leader: group.leader().map(|(_, node)| node),
    }
}

/// Entries of one group on their way: what bounds them, and what the next one waits for.
pub(crate) struct InFlight {
    /// Not answered yet.
    unanswered: Arc<Semaphore>,
    /// Not committed yet.
    uncommitted: Arc<Semaphore>,
}

impl Default for InFlight {
    fn default() -> Self {
        let permits = || Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT));
        InFlight {
            unanswered: permits(),
            uncommitted: permits(),
        }
    }
}

/// Leave to propose one entry.
struct Leave {
    unanswered: OwnedSemaphorePermit,
    uncommitted: OwnedSemaphorePermit,
}

impl InFlight {
    /// Leave to propose one entry more. What comes while entries are not committed yet waits for them and goes in one entry,
    /// which costs as much as each of four small ones would; but not for long, or commands would wait for two rounds where
    /// a round is slow. Once they are committed the next one goes, and is on its way to the disks while they are applied.
    async fn leave(&self) -> Leave {
        const OPEN: &str = "the semaphore is never closed";
        let alone = self
            .uncommitted
            .clone()
            .acquire_many_owned(ENTRIES_IN_FLIGHT as u32);
        let permits = match timeout(Duration::from_millis(ENTRY_ALONE_MS), alone).await {
            Ok(all) => all,
            Err(_) => self.uncommitted.clone().acquire_owned().await,
        };
        let uncommitted = permits.expect(OPEN).split(1).expect("at least one was acquired");
        let unanswered = self.unanswered.clone().acquire_owned().await.expect(OPEN);
        Leave {
            unanswered,
            uncommitted,
        }
    }
}

/// Waits until every entry proposed here was answered. While the result is held, commands wait in the queue.
pub(crate) async fn pause(group: &Group) -> OwnedSemaphorePermit {
    let unanswered = group.in_flight.unanswered.clone();
    let all = unanswered.acquire_many_owned(ENTRIES_IN_FLIGHT as u32);
    all.await.expect("the semaphore is never closed")
}

/// Runs until the queue's senders are gone or the group stops.
pub(crate) async fn run(group: Arc<Group>, mut queue: Queued) {
    let mut first = None;
    loop {
        let next = match first.take() {
            Some(proposal) => Some(proposal),
            None => queue.next().await,
        };
        let Some(next) = next else { return };
        // Before the rest is taken: what queues up while all entries are in flight becomes one batch. And not before
        // there is something to propose: who waits for all permits waits for entries only.
        let leave = group.in_flight.leave().await;
        let (proposals, rest) = queue.collect(next);
        first = rest;
        if !submit(&group, proposals, leave).await {
            queue.close();
        }
    }
}

/// Proposes one entry. False if the group has stopped.
async fn submit(group: &Arc<Group>, mut proposals: Vec<Proposal>, leave: Leave) -> bool {
    // Whoever gave up waiting was told "unknown"; not proposing at all is the better of the two fates.
    proposals.retain(|proposal| !proposal.answer.is_closed());
    if proposals.is_empty() {
        return true;
    }
    let Some(leader) = group.leads() else {
        for proposal in proposals {
            let _ = proposal.answer.send(Err(not_leader(group)));
        }
        return true;
    };
    let mut commands = Vec::with_capacity(proposals.len());
    let mut answers = Vec::with_capacity(proposals.len());
    for proposal in proposals {
        commands.push(proposal.command);
        answers.push(proposal.answer);
    }
    group.counters.count_batch(commands.len());
    let batch = Batch {
        format: batch_format(group.host.cluster_version()),
        clock_ms: group.clock.now_ms(Some(leader.term)),
        wall_ms: group.clock.wall_ms(),
        commands,
    };
    let data = EncodedBatch(Bytes::from(batch.encode_to_vec()));
    let respond = Respond::new(move |result| {
        distribute(result, answers);
        drop(leave.unanswered);
    });
    let respond = respond.holding(leave.uncommitted);
    // Bound to this leadership: the clock it is stamped with means nothing in another term.
    group
        .raft
        .write(data)
        .with_leader(leader)
        .responder(respond)
        .await
        .is_ok()
}

fn distribute(result: ClientWriteResult<TypeConfig>, answers: Vec<oneshot::Sender<ProposeResult>>) {
    match result {
        Ok(done) => {
            let outcome: Arc<Outcome> = done.data;
            let (led, index) = (done.log_id.leader_id, done.log_id.index);
            for (answer, reply) in answers.into_iter().zip(&outcome.replies) {
                let _ = answer.send(Ok(Proposed {
                    term: led.term,
                    leader: ReplicaId(led.node_id),
                    index,
                    reply: reply.clone(),
                }));
            }
        }
        Err(error) => {
            let error = propose_error(error);
            for answer in answers {
                let _ = answer.send(Err(error.clone()));
            }
        }
    }
}

fn propose_error(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        // Refused before anything was appended.
        ClientWriteError::ForwardToLeader(to) => ProposeError::NotLeader {
            leader: leader_node(&to),
        },
        // Appended, then this replica lost its leadership: another leader may still commit it.
        ClientWriteError::LogEntryDiscarded(_) => {
            ProposeError::Unknown("leadership moved while it was pending".into())
        }
        other => ProposeError::Unknown(other.to_string()),
    }
}

/// The node that a refusal points to.
pub(crate) fn leader_node(to: &ForwardToLeader<TypeConfig>) -> Option<NodeId> {
    to.leader_node.map(|ReplicaNode { node }| NodeId(node))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn what_comes_meanwhile_waits_for_the_entry_before_it_but_not_for_long() {
        let in_flight = InFlight::default();
        let first = in_flight.leave().now_or_never().expect("nothing is on its way");
        let mut second = Box::pin(in_flight.leave());
        assert!(second.as_mut().now_or_never().is_none(), "one is on its way");
        let Leave {
            unanswered,
            uncommitted,
        } = first;
        drop(uncommitted);
        let second = second.now_or_never().expect("it is committed");
        drop(unanswered);

        let begun = Instant::now();
        let third = in_flight.leave().await;
        assert!(begun.elapsed() >= Duration::from_millis(ENTRY_ALONE_MS));
        assert_eq!(in_flight.unanswered.available_permits(), ENTRIES_IN_FLIGHT - 2);
        let mut more = Vec::new();
        while in_flight.unanswered.available_permits() > 0 {
            more.push(in_flight.leave().await);
        }
        let mut beyond = Box::pin(in_flight.leave());
        let waited = timeout(Duration::from_millis(3 * ENTRY_ALONE_MS), &mut beyond).await;
        assert!(waited.is_err(), "no more than {ENTRIES_IN_FLIGHT}");
        drop((second, third, more));
        drop(beyond.await);
    }

    #[test]
    fn who_is_refused_is_told_which_node_leads() {
        let to = ForwardToLeader::new(3, ReplicaNode { node: 5 });
        assert_eq!(leader_node(&to), Some(NodeId(5)));
        assert_eq!(leader_node(&ForwardToLeader::empty()), None);
    }

    #[tokio::test]
    async fn no_more_are_committed_and_not_answered_than_may_be_on_their_way() {
        let in_flight = InFlight::default();
        let mut committed = Vec::new();
        for _ in 0..ENTRIES_IN_FLIGHT {
            committed.push(in_flight.leave().await.unanswered);
        }
        assert!(in_flight.leave().now_or_never().is_none());
        committed.pop();
        assert!(in_flight.leave().now_or_never().is_some());
    }
}
