//! The test kit's side of a caller's requests.

use super::Store;
use super::records::{Message, Request};
use crate::error::to_response;
use crate::v1::{self, EntityCallKind};
use crate::{Error, ErrorKind, Invocation, check_call};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

impl Store {
    pub fn result(&self, entity: &str, request_id: &str) -> Result<v1::EntityResult, Error> {
        let records = self.records.lock();
        if let Some((_, task)) = records
            .clock
            .task_of(entity)
            .filter(|(_, task)| task.request_id == request_id)
        {
            return Ok(v1::EntityResult {
                state: v1::RequestState::RequestRunning.into(),
                error: Some(Error::new(ErrorKind::Unavailable, "the request is still running").into()),
                progress: task.progress.clone(),
                ..Default::default()
            });
        }
        let request = records.requests.get(&(entity.to_owned(), request_id.to_owned()));
        let unknown = || {
            Error::new(
                ErrorKind::Invalid,
                format!("{entity} has not stored request {request_id:?}"),
            )
        };
        let (state, outcome) = match request.ok_or_else(unknown)?.result.clone() {
            Some(outcome) => (v1::RequestState::RequestDone, outcome),
            None => (
                v1::RequestState::RequestPending,
                Err(Error::new(
                    ErrorKind::Unavailable,
                    "the request waits in the mailbox",
                )),
            ),
        };
        let v1::OwnerResponse { payload, error, .. } = to_response(outcome);
        Ok(v1::EntityResult {
            state: state.into(),
            payload,
            error,
            progress: Vec::new(),
        })
    }

    pub async fn cancel(&self, entity: &str, request_id: &str) -> Result<(), Error> {
        if self.change(|records| records.clock.cancel_request(entity, request_id)) {
            self.settle().await;
            return Ok(());
        }
        let not_pending = || {
            Error::new(
                ErrorKind::Invalid,
                format!("{entity} has no request {request_id:?} that is pending or running"),
            )
        };
        self.records
            .lock()
            .cancel(entity, request_id)
            .then_some(())
            .ok_or_else(not_pending)
    }

    pub async fn call(self: &Arc<Self>, call: v1::EntityCall, deadline: Instant) -> Result<Vec<u8>, Error> {
        check_call(&call)?;
        let turn = self.records.lock().entry(&call.entity).turn.clone();
        let timed_out = |_| Error::new(ErrorKind::Unavailable, format!("{} is busy", call.entity));
        let _turn = match call.kind() {
            EntityCallKind::CallDurable => Some(timeout_at(deadline, turn.lock()).await.map_err(timed_out)?),
            _ => None,
        };
        let is_read_only = matches!(call.kind(), EntityCallKind::CallRead | EntityCallKind::CallStale);
        let is_remembered = !is_read_only && !call.request_id.is_empty() && call.step.is_none();
        let is_send = call.kind() == EntityCallKind::CallSend;
        let key = (call.entity.clone(), call.request_id.clone());
        let digest = crate::request::digest(&call);
        if is_remembered && let Some(first) = self.records.lock().requests.get(&key) {
            return crate::error::from_response(crate::request::repeat(&first.response, digest));
        }
        let outcome = if call.kind() == EntityCallKind::CallSignal {
            self.change(|records| records.signal(call))?;
            self.settle().await;
            Ok(Vec::new())
        } else if is_send {
            let message = Message {
                entity: call.entity,
                method: call.method,
                payload: call.payload,
                request_id: call.request_id,
                ..Message::default()
            };
            self.records.lock().send(message, call.delay_ms);
            Ok(Vec::new())
        } else {
            let mut invocation = Invocation {
                entity: call.entity,
                state: None,
                method: call.method,
                payload: call.payload,
                sender: call.chain.last().cloned().unwrap_or_default(),
                timer: String::new(),
                request_id: call.request_id,
                chain: call.chain,
                traceparent: call.traceparent,
                tracestate: call.tracestate,
                deadline,
                is_read_only,
                router: None,
            };
            let running = self.start(&mut invocation, false);
            self.run(invocation, running.1).await
        };
        let is_stopped = matches!(&outcome, Err(error) if error.kind == ErrorKind::Stopped);
        if is_remembered && !is_stopped {
            let response = v1::OwnerResponse {
                request_digest: digest,
                ..to_response(outcome.clone())
            };
            let request = Request {
                response: prost::Message::encode_to_vec(&response),
                result: (!is_send).then(|| outcome.clone()),
            };
            self.records.lock().requests.insert(key, request);
        }
        outcome
    }
}
