//! The session that deduplicates retried writes. The client sends the writes of a session one at a time,
//! because the cluster retains only the most recent results and rejects an older sequence number.

use crate::error::{Error, ErrorKind};

use crate::{Client, v1};
use tokio::sync::{Mutex, MutexGuard};

/// The client's shared session, which its first write opens.
#[derive(Default)]
pub(crate) struct SharedSession {
    state: Mutex<Option<SessionState>>,
}

pub(crate) struct SessionState {
    client_id: u64,
    last_seq: u64,
}

/// Permission to send one write. The next write waits until the guard is dropped.
pub(crate) struct WriteGuard<'a> {
    state: MutexGuard<'a, Option<SessionState>>,
    session: v1::Session,
}

impl WriteGuard<'_> {
    /// Returns the session ID and sequence number that all attempts of this write carry.
    pub(crate) fn session(&self) -> Option<v1::Session> {
        Some(self.session)
    }

    /// Returns the write's outcome. An expired session is discarded, so that the next write opens a new one.
    /// This write is not repeated in the new session, because an earlier attempt may have been applied.
    pub(crate) fn finish<A>(mut self, outcome: Result<A, Error>) -> Result<A, Error> {
        if matches!(&outcome, Err(error) if error.kind == ErrorKind::SessionExpired) {
            *self.state = None;
        }
        outcome
    }
}

impl Client {
    /// Waits for earlier writes, opens the session if necessary and allocates the next sequence number.
    pub(crate) async fn begin_write(&self) -> Result<WriteGuard<'_>, Error> {
        let mut state = self.inner.session.state.lock().await;
        if state.is_none() {
            let client_id = self.open_session().await?.client_id;
            *state = Some(SessionState {
                client_id,
                last_seq: 0,
            });
        }
        let open = state.as_mut().ok_or_else(|| {
            Error::new(
                ErrorKind::Internal,
                "OpenSession",
                "the session is missing after it was opened",
            )
        })?;
        open.last_seq += 1;
        let session = v1::Session {
            client_id: open.client_id,
            seq: open.last_seq,
        };
        Ok(WriteGuard { state, session })
    }

    /// Opens a session for one long-running write, so that it does not block the client's other writes.
    pub(crate) async fn dedicated_session(&self) -> Result<Option<v1::Session>, Error> {
        let client_id = self.open_session().await?.client_id;
        Ok(Some(v1::Session { client_id, seq: 1 }))
    }

    /// Opens a session for use with the generated stubs. The client's own methods manage their sessions
    /// themselves. Safe to retry, because an unused session expires.
    ///
    /// # Errors
    ///
    /// `Retry` if 100,000 sessions are open.
    pub async fn open_session(&self) -> Result<v1::OpenSessionResponse, Error> {
        let plan = self.plan("OpenSession");
        let send = |mut stub: crate::call::Stub, request| async move { stub.open_session(request).await };
        self.unary(plan, v1::OpenSessionRequest {}, send).await
    }
}
