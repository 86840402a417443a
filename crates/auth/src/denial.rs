//! The reasons that a request is not allowed, and their statuses.

use node::ServerError;
use node::status::{INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY};
use tonic::Status;

/// The reason that a request is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The caller presented no credential, and needs one.
    #[error("authentication is required: present a client certificate or a token that has {0}")]
    Anonymous(String),
    /// The credential is unknown, expired or revoked.
    #[error("authentication failed: {0}")]
    InvalidCredential(String),
    /// The caller lacks a permission.
    #[error("permission denied: {principal} lacks {missing}")]
    Missing {
        /// The caller.
        principal: String,
        /// The permission.
        missing: String,
    },
    /// This node cannot decide now. The request can be sent again.
    #[error("{0}")]
    Undecided(&'static str),
}

impl Denial {
    /// The status for `holdfast.v1`.
    pub fn status(&self) -> Status {
        let text = self.to_string();
        match self {
            Denial::Anonymous(_) | Denial::InvalidCredential(_) => Status::unauthenticated(text),
            Denial::Missing { .. } => Status::permission_denied(text),
            Denial::Undecided(_) => ServerError::Unavailable { text }.into(),
        }
    }

    /// The status for the etcd API. Clients match on etcd's messages, so the reason goes into the metadata.
    pub fn etcd_status(&self) -> Status {
        let error = match self {
            Denial::Anonymous(_) => USER_EMPTY,
            Denial::InvalidCredential(_) => INVALID_AUTH_TOKEN,
            Denial::Missing { .. } => PERMISSION_DENIED,
            Denial::Undecided(_) => return self.status(),
        };
        error.status(&self.to_string())
    }
}
