//! Calls of another application's entities.
//!
//! That application has another log, so it cannot store its response in this journal. Each try is therefore an effect, and all
//! have one request ID, for which the callee runs once. The call is tried for as long as its outcome is unknown.

use super::{RunOptions, Steps, check_writable, no_route};
use crate::client::deadline;
use crate::error::Outcome;
use crate::limits::{ENTITY_REQUEST_ID_BYTES, retry_delay_ms};
use crate::request::payload_digest;
use crate::v1::{self, JournalStepKind as Kind};
use crate::{ErrorKind, Invocation, check_call};
use std::time::Duration;

/// How long one try waits for the response.
const TRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The result of a try that has got none. It is no JSON. An error would count as one that the handler has seen.
const UNANSWERED: &[u8] = b"?";

impl Steps {
    /// Makes a durable call in `application`, which is `NAME` or `NAMESPACE/NAME`.
    pub(crate) async fn call_application(
        &self,
        invocation: &Invocation,
        application: &str,
        mut call: v1::EntityCall,
    ) -> Outcome {
        check_writable(invocation)?;
        check_call(&call)?;
        call.traceparent.clone_from(&invocation.traceparent);
        call.tracestate.clone_from(&invocation.tracestate);
        let name = format!("{application} {} {}", call.entity, call.method);
        let asked = v1::JournalStep {
            kind: Kind::JournalRun.into(),
            method: name[..name.floor_char_boundary(ENTITY_REQUEST_ID_BYTES)].to_owned(),
            digest: payload_digest(format!("{name} {}", payload_digest(&call.payload)).as_bytes()),
            ..Default::default()
        };
        if let Steps::Cluster(_, journal) = self {
            call.request_id = journal.keys().for_post(&asked);
        }
        let mut tries = 0;
        loop {
            let response = self.try_call(application, &asked, &call).await?;
            if response != UNANSWERED {
                return Ok(response);
            }
            let backoff = v1::JournalStep {
                kind: Kind::JournalBackoff.into(),
                delay_ms: retry_delay_ms(tries),
                cancelable: matches!(self, Steps::Cluster(_, journal) if journal.is_cancellable()),
                ..asked.clone()
            };
            match self {
                Steps::Cluster(_, journal) => journal.sleep(backoff).await?,
                Steps::Rehearsal(rehearsal) => drop(rehearsal.step(backoff).await?),
                Steps::Kit(_) | Steps::Unrecorded(_) => return Ok(response),
            }
            tries += 1;
        }
    }

    async fn try_call(&self, application: &str, asked: &v1::JournalStep, call: &v1::EntityCall) -> Outcome {
        let journal = match self {
            Steps::Cluster(_, journal) => journal,
            Steps::Kit(run) => return run.call_application(asked.clone(), call.clone()).await,
            Steps::Rehearsal(rehearsal) => return rehearsal.step(asked.clone()).await,
            Steps::Unrecorded(_) => return Err(no_route()),
        };
        let options = RunOptions {
            attempts: Some(1),
            timeout: Some(TRY_TIMEOUT),
            times_itself: true,
            concurrency: None,
        };
        let router = &journal.router_for(application);
        let send = |_, limit| async move {
            match router.call_with_class(call.clone(), deadline(limit)).await {
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Exhausted) => {
                    Ok(UNANSWERED.to_vec())
                }
                outcome => outcome,
            }
        };
        journal.run(asked.clone(), options, send).await
    }
}
