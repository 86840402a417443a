//! The records that lead from an idempotency token to its job.

use bytes::Bytes;

/// Key of the record for a job's idempotency token.
pub fn token(token: &str) -> Bytes {
    format!("token/{token}").into()
}

/// Like [`token`], for a job in [`Family::RememberedJob`].
pub fn remembered_token(token: &str) -> Bytes {
    format!("~token/{token}").into()
}

/// Key of the record that lists such a job by the end of its retention.
pub fn job_expiry(until_ms: u64, job: u64) -> Bytes {
    format!("~until/{until_ms:016x}/{job:016x}").into()
}

/// Maps an idempotency token to its job.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Token {
    #[prost(uint64, tag = "1")]
    pub job: u64,
}
