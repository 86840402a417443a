//! Requests to an agent that callers are waiting for, and the commands whose streams it has yet to open.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use proto::v1;
use proto::v1::host_query::What;
use tokio::sync::oneshot;

use super::HostConnection;
use node::rpc::RpcStream;

/// Maximum number of queries in flight per host.
const MAX_QUERIES: usize = 64;
/// How long a host may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct Queries {
    last_id: u64,
    pub(super) unsent: VecDeque<v1::HostQuery>,
    waiting: BTreeMap<u64, oneshot::Sender<v1::HostAnswer>>,
    sessions: BTreeMap<u64, PendingSession>,
}

/// A user's side of a command, until the agent has opened its own.
pub struct PendingSession {
    /// What the user sends.
    pub inputs: RpcStream<v1::ExecInput>,
    /// Takes what the agent sends.
    pub outputs: oneshot::Sender<tonic::Streaming<v1::ExecOutput>>,
}

impl HostConnection {
    /// Sends a query to the agent. Returns `None` if it does not answer in time.
    pub async fn query(&self, what: What) -> Option<v1::HostAnswer> {
        let (sender, answer) = oneshot::channel();
        {
            let queries = &mut self.outbox.lock().queries;
            queries.waiting.retain(|_, waiting| !waiting.is_closed());
            queries
                .unsent
                .retain(|query| queries.waiting.contains_key(&query.id));
            if queries.waiting.len() >= MAX_QUERIES {
                return None;
            }
            queries.last_id += 1;
            let id = queries.last_id;
            queries.waiting.insert(id, sender);
            queries.unsent.push_back(v1::HostQuery { id, what: Some(what) });
        }
        self.notify.notify_one();
        tokio::select! {
            () = self.closed() => None,
            answer = tokio::time::timeout(QUERY_TIMEOUT, answer) => answer.ok()?.ok(),
        }
    }

    /// Delivers an agent's answer.
    pub fn complete_query(&self, answer: v1::HostAnswer) {
        let waiting = self.outbox.lock().queries.waiting.remove(&answer.id);
        if let Some(waiting) = waiting {
            // The caller may have given up.
            let _ = waiting.send(answer);
        }
    }

    /// Keeps a session for the agent.
    pub fn offer_session(&self, id: u64, session: PendingSession) {
        let sessions = &mut self.outbox.lock().queries.sessions;
        sessions.retain(|_, other| !other.outputs.is_closed());
        sessions.insert(id, session);
    }

    /// Removes a session, and returns it if its user is still waiting.
    pub fn take_session(&self, id: u64) -> Option<PendingSession> {
        let session = self.outbox.lock().queries.sessions.remove(&id);
        session.filter(|session| !session.outputs.is_closed())
    }
}
