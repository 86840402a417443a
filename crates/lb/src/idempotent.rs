//! The request path for requests with an idempotency key (see `journal`).
//!
//! Such a request is buffered, journaled and only then forwarded. It runs to completion even if the client
//! disconnects, and is retried on another instance if the connection to the first one breaks.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use tokio::time::sleep;

use crate::body::{ResponseBody, UpstreamBody};
use crate::head;
use crate::journal::{Claim, JournalConfig, Registration, StoredRequest, StoredResponse};
use crate::load::InFlightGuard;
use crate::proxy::{Proxy, UpstreamResponse};
use crate::rejection::Rejection;

/// Maximum attempts, so that a request that crashes instances cannot take down all of them.
const MAX_ATTEMPTS: u32 = 3;
/// Interval between scans for orphaned requests, and between renewals of the claim lease.
const ORPHAN_SCAN_INTERVAL: Duration = Duration::from_secs(3);

impl Proxy {
    /// Handles a request that has an idempotency key.
    pub async fn handle_idempotent(
        self: &Arc<Self>,
        key: &str,
        rules: JournalConfig,
        head: Parts,
        body: Incoming,
        in_flight: InFlightGuard,
    ) -> Result<Response<ResponseBody>, Rejection> {
        let content = Limited::new(body, rules.bytes).collect().await;
        let content = content.map_err(|error| {
            if error.is::<LengthLimitError>() {
                Rejection::TooLarge(rules.bytes)
            } else {
                Rejection::BadRequest("the request body is incomplete or malformed")
            }
        })?;
        let stored_request = StoredRequest::new(&head, content.to_bytes());
        let max_wait = self.table.borrow().held.1;
        match self.journal.begin(&rules, key, &stored_request, max_wait).await? {
            Registration::Completed(stored) => Ok(stored.replayed()),
            Registration::Claimed(claim) => {
                let proxy = self.clone();
                let finished = async move {
                    let result = proxy.finish(&rules, claim, &stored_request).await;
                    drop(in_flight);
                    result
                };
                let finished = self.tasks.spawn(finished).await;
                finished.unwrap_or(Err(Rejection::Aborted))
            }
        }
    }

    /// Executes a claimed request and records the outcome in the journal.
    async fn finish(
        &self,
        rules: &JournalConfig,
        claim: Claim,
        stored_request: &StoredRequest,
    ) -> Result<Response<ResponseBody>, Rejection> {
        let done = self.execute(rules, stored_request).await;
        match &done {
            Ok((_, Some(stored))) => claim.complete(rules, stored).await,
            Err(Rejection::Stopping) => claim.release(rules).await,
            Ok((_, None)) | Err(_) => claim.discard(rules).await,
        }
        done.map(|(response, _)| response)
    }

    /// Forwards the request with retries. Returns the response and its journal entry. A transient
    /// failure has no entry, so that a retry executes the request again.
    async fn execute(
        &self,
        rules: &JournalConfig,
        stored_request: &StoredRequest,
    ) -> Result<(Response<ResponseBody>, Option<StoredResponse>), Rejection> {
        for _ in 0..MAX_ATTEMPTS {
            let request = stored_request.request().ok_or(Rejection::Aborted)?;
            let upstream = match self.forward_once(request).await {
                Err(Rejection::Aborted) => continue,
                upstream => upstream?,
            };
            let is_final = !is_transient(upstream.response.status());
            if let Some((response, stored)) = buffer_response(upstream, rules.bytes, stored_request).await {
                return Ok((response, is_final.then_some(stored)));
            }
        }
        Err(Rejection::Aborted)
    }

    /// Renews claims and finishes the requests that other load balancers abandoned. Runs until dropped.
    pub async fn finish_orphans(self: Arc<Self>) {
        loop {
            sleep(ORPHAN_SCAN_INTERVAL).await;
            let Some(rules) = self.table.borrow().journal.clone() else {
                continue;
            };
            Box::pin(self.journal.keep_alive()).await;
            let orphans = match Box::pin(self.journal.claim_orphans(&rules)).await {
                Ok(orphans) => orphans,
                Err(error) => {
                    tracing::debug!(%error, "failed to scan for orphaned requests");
                    continue;
                }
            };
            for (claim, stored_request) in orphans {
                tracing::info!("finishing an orphaned request");
                let proxy = self.clone();
                let rules = rules.clone();
                self.tasks.spawn(async move {
                    // No client is waiting. A retry finds the response in the journal.
                    let _ = proxy.finish(&rules, claim, &stored_request).await;
                });
            }
        }
    }
}

/// Returns whether the same request may succeed later, once the service has recovered or has granted access.
fn is_transient(status: StatusCode) -> bool {
    status.is_server_error()
        || matches!(
            status,
            StatusCode::UNAUTHORIZED
                | StatusCode::FORBIDDEN
                | StatusCode::REQUEST_TIMEOUT
                | StatusCode::TOO_EARLY
                | StatusCode::TOO_MANY_REQUESTS
        )
}

/// Buffers a response for the journal. A body longer than `max_bytes` is streamed to the client instead, and
/// journaled without its body. Returns `None` if the connection to the instance breaks.
async fn buffer_response(
    upstream: UpstreamResponse,
    max_bytes: usize,
    request: &StoredRequest,
) -> Option<(Response<ResponseBody>, StoredResponse)> {
    let UpstreamResponse {
        mut response,
        connection,
        in_flight,
        ..
    } = upstream;
    head::to_client(&mut response, None);
    let (head, body) = response.into_parts();
    let head = Response::from_parts(head, ());
    let mut upstream_body = UpstreamBody::new(body, connection, in_flight, None);
    let mut content = BytesMut::new();
    while let Some(frame) = upstream_body.frame().await {
        // Trailers are dropped. They matter only for gRPC, which is never journaled.
        content.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
        if content.len() > max_bytes {
            let stored = StoredResponse::new(request, &head, None);
            upstream_body.put_back(content.freeze());
            return Some((head.map(|()| ResponseBody::Streamed(upstream_body)), stored));
        }
    }
    let content = content.freeze();
    let stored = StoredResponse::new(request, &head, Some(content.clone()));
    Some((head.map(|()| ResponseBody::buffered(content)), stored))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_final_responses_are_journaled() {
        let is_transient = |code| is_transient(StatusCode::from_u16(code).unwrap());
        assert!(
            [401, 403, 408, 425, 429, 500, 502, 503, 504]
                .into_iter()
                .all(is_transient)
        );
        assert!(![200, 201, 303, 400, 402, 404, 409].into_iter().any(is_transient));
    }
}
