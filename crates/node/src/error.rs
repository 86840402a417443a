//! The errors of the request path. Module `status` maps them to gRPC statuses.

use machine::outcome::Refusal;
use types::PartitionId;
use types::stored_text::reword;

/// The reason that a request failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ServerError {
    /// The namespace does not exist.
    #[error("namespace '{name}' does not exist")]
    UnknownNamespace {
        /// The requested name.
        name: String,
    },
    /// The partition does not exist.
    #[error("partition {partition} does not exist")]
    UnknownPartition {
        /// The requested partition.
        partition: PartitionId,
    },
    /// No leader was found before the deadline. This step of the request had no effect; see
    /// [`ServerError::after_write`].
    #[error("partition {partition} has no leader: {text}")]
    NoLeader {
        /// The partition.
        partition: PartitionId,
        /// The error of the last attempt.
        text: String,
    },
    /// The partition is overloaded. The request was rejected without effect and can be retried.
    #[error("too many requests for partition {partition}, retry after {retry_ms} ms")]
    Busy {
        /// The partition.
        partition: PartitionId,
        /// Suggested delay before a retry, in milliseconds.
        retry_ms: u64,
    },
    /// The deadline passed or the connection failed while the request was in flight. The outcome is
    /// *unknown*.
    #[error("request timed out, its outcome is unknown: {text}")]
    Timeout {
        /// What the request was waiting for.
        text: String,
    },
    /// The request is larger than a limit.
    #[error("request is too large: {text}")]
    TooLarge {
        /// The limit and the size.
        text: String,
    },
    /// The leader's disk is nearly full, so writes are rejected before it fills up.
    #[error("no space: {text}")]
    NoSpace {
        /// The free space and the reserve.
        text: String,
    },
    /// This node cannot serve the request now, because it is starting, stopping, recovering or not yet a
    /// member. This step of the request had no effect; see [`ServerError::after_write`].
    #[error("unavailable: {text}")]
    Unavailable {
        /// The cause.
        text: String,
    },
    /// The local replica's state cannot be read.
    #[error("the local replica of partition {partition} is corrupt: {text}")]
    Corrupt {
        /// The partition.
        partition: PartitionId,
        /// The underlying read error.
        text: String,
    },
    /// The state machine rejected the request and changed nothing.
    #[error("refused: {}", reword(&.0.text))]
    Refused(Refusal),
    /// The request is malformed.
    #[error("invalid request: {text}")]
    Invalid {
        /// The validation error.
        text: String,
    },
    /// A bug in the server.
    #[error("internal error: {text}")]
    Internal {
        /// Details for a bug report.
        text: String,
    },
}

impl ServerError {
    /// Whether a retry may succeed shortly. This includes timeouts, so the caller must make sure that the
    /// request is safe to repeat.
    pub fn is_transient(&self) -> bool {
        match self {
            ServerError::NoLeader { .. }
            | ServerError::Busy { .. }
            | ServerError::Timeout { .. }
            | ServerError::Unavailable { .. } => true,
            ServerError::UnknownNamespace { .. }
            | ServerError::UnknownPartition { .. }
            | ServerError::TooLarge { .. }
            | ServerError::NoSpace { .. }
            | ServerError::Corrupt { .. }
            | ServerError::Refused(_)
            | ServerError::Invalid { .. }
            | ServerError::Internal { .. } => false,
        }
    }

    /// Converts the error for a request in which an earlier step may have had an effect. Errors that promise
    /// "not executed" become [`ServerError::Timeout`], whose outcome is unknown.
    pub fn after_write(self) -> ServerError {
        match self {
            ServerError::NoLeader { text, .. } | ServerError::Unavailable { text } => {
                ServerError::Timeout { text }
            }
            ServerError::Busy { .. } => ServerError::Timeout {
                text: self.to_string(),
            },
            ServerError::UnknownNamespace { .. }
            | ServerError::UnknownPartition { .. }
            | ServerError::Timeout { .. }
            | ServerError::TooLarge { .. }
            | ServerError::NoSpace { .. }
            | ServerError::Corrupt { .. }
            | ServerError::Refused(_)
            | ServerError::Invalid { .. }
            | ServerError::Internal { .. } => self,
        }
    }
}
