//! Retry safety: classifies the failure of one attempt at one node, and encodes it for other nodes.
//!
//! A write must not be applied twice, and a failed attempt may have been executed. What module `route` does
//! next therefore depends on both the error and the request:
//!
//! ```text
//!                   read     idempotent or deduplicated write    other write
//! not executed      retry    retry                               retry
//! outcome unknown   retry    retry; may have been applied        fail with Timeout
//! final             fail     fail                                fail
//! ```
//!
//! Invariants:
//!
//! - `NoLeader`, `Unavailable` and `Busy` promise the client that its request had no effect. They become
//!   `Timeout` if an earlier attempt may have been applied.
//! - A gRPC code that does not prove that the request was not executed decodes as [`AttemptError::Unknown`].
//! - The codes and the numeric prefixes of the messages are part of the peer protocol.
//!
//! See `docs/design/request-path.md`.

use std::time::Duration;

use bytes::Bytes;
use machine::outcome::Refusal;
use prost::Message;
use raft::{ProposeError, ReadError, RequestError};
use tonic::{Code, Status};
use types::{NodeId, PartitionId};

use crate::admission::BUSY_RETRY_MS;
use crate::error::ServerError;

/// The failure of one attempt.
#[derive(Debug, Clone, PartialEq)]
pub enum AttemptError {
    /// The request was not executed, so any request can be retried after looking up the leader again.
    NotExecuted {
        /// The current leader, if the responding node knows it.
        leader: Option<NodeId>,
        /// The cause.
        text: String,
    },
    /// The request may have been executed. Reads can be retried; writes only if deduplicated or idempotent.
    Unknown(String),
    /// The error is returned to the caller without a retry.
    Final(ServerError),
}

impl AttemptError {
    /// Classifies the failure of a proposal to the local replica.
    pub fn from_propose(partition: PartitionId, error: ProposeError) -> AttemptError {
        match error {
            ProposeError::NotLeader { leader } => AttemptError::NotExecuted {
                leader,
                text: "the leader changed".into(),
            },
            ProposeError::Busy => AttemptError::Final(ServerError::Busy {
                partition,
                retry_ms: BUSY_RETRY_MS,
            }),
            ProposeError::TooLarge => AttemptError::Final(ServerError::TooLarge {
                text: "the command does not fit in a log entry".into(),
            }),
            ProposeError::Unknown(text) => AttemptError::Unknown(text),
            ProposeError::Stopped => AttemptError::NotExecuted {
                leader: None,
                text: "the local replica has stopped".into(),
            },
        }
    }

    /// Classifies the failure of a read on the local replica.
    pub fn from_read(error: ReadError) -> AttemptError {
        match error {
            ReadError::NotLeader { leader } => AttemptError::NotExecuted {
                leader,
                text: "the leader changed".into(),
            },
            ReadError::Deadline(text) => AttemptError::Unknown(text),
            ReadError::Stopped => AttemptError::NotExecuted {
                leader: None,
                text: "the local replica has stopped".into(),
            },
        }
    }

    /// Classifies the failure of a request to another node.
    pub fn from_request(partition: PartitionId, node: NodeId, error: RequestError) -> AttemptError {
        match error {
            RequestError::NotSent(text) => AttemptError::NotExecuted {
                leader: None,
                text: format!("node {node}: {text}"),
            },
            RequestError::Unknown(text) => AttemptError::Unknown(format!("node {node}: {text}")),
            RequestError::Refused { code, text } => AttemptError::from_wire(partition, code, text),
        }
    }

    /// Encodes the failure for the forwarding node, which decodes it with [`AttemptError::from_wire`].
    pub fn to_wire(&self) -> Status {
        match self {
            AttemptError::NotExecuted { leader, text } => {
                Status::failed_precondition(format!("{} {text}", leader.map_or(0, |node| node.0)))
            }
            AttemptError::Unknown(text) => Status::deadline_exceeded(text.clone()),
            AttemptError::Final(error) => match error {
                ServerError::Busy { .. } => Status::resource_exhausted("busy"),
                ServerError::TooLarge { text } => Status::out_of_range(text.clone()),
                ServerError::NoSpace { text } => Status::aborted(text.clone()),
                ServerError::Corrupt { text, .. } => Status::data_loss(text.clone()),
                ServerError::Invalid { text } => Status::invalid_argument(text.clone()),
                ServerError::Timeout { text } => Status::deadline_exceeded(text.clone()),
                ServerError::Unavailable { text } => Status::failed_precondition(format!("0 {text}")),
                ServerError::NoLeader { text, .. } => Status::failed_precondition(format!("0 {text}")),
                ServerError::UnknownPartition { .. } => Status::not_found(error.to_string()),
                ServerError::Refused(refusal) => {
                    Status::already_exists(format!("{} {} {}", refusal.kind, refusal.detail, refusal.text))
                }
                // Namespace names are resolved before a request is forwarded.
                ServerError::UnknownNamespace { .. } | ServerError::Internal { .. } => {
                    Status::internal(error.to_string())
                }
            },
        }
    }

    /// Decodes the error status returned by another node.
    pub fn from_wire(partition: PartitionId, code: Code, text: String) -> AttemptError {
        match code {
            Code::FailedPrecondition => {
                match text.split_once(' ').map(|(n, rest)| (n.parse::<u64>(), rest)) {
                    Some((Ok(node), rest)) => AttemptError::NotExecuted {
                        leader: Some(NodeId(node)).filter(|node| node.0 != 0),
                        text: rest.to_owned(),
                    },
                    _ => AttemptError::NotExecuted { leader: None, text },
                }
            }
            Code::ResourceExhausted => AttemptError::Final(ServerError::Busy {
                partition,
                retry_ms: BUSY_RETRY_MS,
            }),
            Code::OutOfRange => AttemptError::Final(ServerError::TooLarge { text }),
            Code::Aborted => AttemptError::Final(ServerError::NoSpace { text }),
            Code::DataLoss => AttemptError::Final(ServerError::Corrupt { partition, text }),
            Code::AlreadyExists => AttemptError::Final(parse_refusal(&text)),
            Code::InvalidArgument => AttemptError::Final(ServerError::Invalid { text }),
            Code::NotFound => AttemptError::NotExecuted { leader: None, text },
            Code::Internal | Code::Unimplemented => AttemptError::Final(ServerError::Internal { text }),
            // No other code proves that the request was not executed.
            _ => AttemptError::Unknown(text),
        }
    }
}

fn parse_refusal(text: &str) -> ServerError {
    let mut parts = text.splitn(3, ' ');
    let kind = parts.next().and_then(|kind| kind.parse().ok());
    let detail = parts.next().and_then(|detail| detail.parse().ok());
    match (kind, detail, parts.next()) {
        (Some(kind), Some(detail), Some(text)) => ServerError::Refused(Refusal {
            kind,
            detail,
            text: text.to_owned(),
        }),
        _ => ServerError::Internal {
            text: text.to_owned(),
        },
    }
}

/// Timeout of a single attempt of a request that is safe to retry.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Decodes a response from another node.
pub(crate) fn decode<M: Message + Default>(body: Bytes) -> Result<M, AttemptError> {
    M::decode(body).map_err(|error| {
        AttemptError::Final(ServerError::Internal {
            text: format!("cannot decode a peer's response: {error}"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(error: AttemptError) {
        let status = error.to_wire();
        assert_eq!(
            AttemptError::from_wire(PartitionId(3), status.code(), status.message().to_owned()),
            error
        );
    }

    #[test]
    fn errors_round_trip_through_the_wire_format() {
        check(AttemptError::NotExecuted {
            leader: Some(NodeId(7)),
            text: "the leader changed".into(),
        });
        check(AttemptError::NotExecuted {
            leader: None,
            text: "starting".into(),
        });
        check(AttemptError::Final(ServerError::Refused(Refusal {
            kind: 16,
            text: "lags 3 behind".into(),
            detail: 3,
        })));
        check(AttemptError::Unknown("no response".into()));
        check(AttemptError::Final(ServerError::Busy {
            partition: PartitionId(3),
            retry_ms: BUSY_RETRY_MS,
        }));
        check(AttemptError::Final(ServerError::NoSpace {
            text: "1 byte".into(),
        }));
        check(AttemptError::Final(ServerError::TooLarge {
            text: "2 MiB".into(),
        }));
        check(AttemptError::Final(ServerError::Corrupt {
            partition: PartitionId(3),
            text: "block".into(),
        }));
        check(AttemptError::Final(ServerError::Invalid { text: "no".into() }));
    }

    #[test]
    fn ambiguous_codes_decode_as_unknown_outcome() {
        for code in [
            Code::Unavailable,
            Code::Cancelled,
            Code::Unknown,
            Code::DeadlineExceeded,
        ] {
            assert!(
                matches!(
                    AttemptError::from_wire(PartitionId(1), code, String::new()),
                    AttemptError::Unknown(_)
                ),
                "{code}"
            );
        }
    }
}
