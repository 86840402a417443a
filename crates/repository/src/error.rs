//! Repository errors, classified by what the caller should do next.

use std::error::Error as StdError;
use std::fmt;

use keyring::KeyId;
use types::ClusterId;

/// A failed operation on a repository object or a local file.
#[derive(Debug, thiserror::Error)]
pub struct Error {
    /// The operation, as a verb phrase that follows "cannot".
    pub operation: &'static str,
    /// The name of the object or file.
    pub object: String,
    /// The class of failure.
    pub cause: Cause,
    /// The object store's own error, with credentials removed, followed by any advice.
    #[source]
    pub source: Option<Box<dyn StdError + Send + Sync>>,
}

/// The class of a repository failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// Authentication or authorization failed.
    Credentials,
    /// The object store rejected the request and would do so again, as for a wrong region or a skewed clock.
    Rejected,
    /// The repository is rate limiting requests.
    Throttled,
    /// The request timed out. It may still have taken effect.
    Timeout,
    /// The repository is unreachable, or returned an error that fits no other class.
    Unavailable,
    /// The repository or the local disk is out of space.
    Full,
    /// The object does not exist.
    Missing,
    /// The object or file is corrupt, with a description.
    Corrupt(String),
    /// The object has a format that this build cannot read.
    Format {
        /// The object's format version.
        found: u32,
        /// The newest format version that this build reads.
        known: u32,
    },
    /// The object is encrypted with a key that the handle lacks.
    MissingKey(KeyId),
    /// The object belongs to another cluster.
    Foreign(ClusterId),
    /// The attempt's intent expired and a sweep revoked it. Start a new attempt.
    Revoked,
    /// A sweep is deleting the object.
    PendingDeletion,
    /// A local failure, such as a disk error, with its message.
    Local(String),
    /// The request or the configuration is invalid.
    Invalid(String),
}

impl Cause {
    /// Whether retrying the same request later may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Cause::Throttled | Cause::Timeout | Cause::Unavailable => true,
            Cause::Credentials
            | Cause::Rejected
            | Cause::Full
            | Cause::Missing
            | Cause::Corrupt(_)
            | Cause::Format { .. }
            | Cause::MissingKey(_)
            | Cause::Foreign(_)
            | Cause::Revoked
            | Cause::PendingDeletion
            | Cause::Local(_)
            | Cause::Invalid(_) => false,
        }
    }

    /// Returns the metric label value.
    pub fn label(&self) -> &'static str {
        match self {
            Cause::Credentials => "credentials",
            Cause::Rejected => "rejected",
            Cause::Throttled => "throttled",
            Cause::Timeout => "silent",
            Cause::Unavailable => "unavailable",
            Cause::Full => "full",
            Cause::Missing => "missing",
            Cause::Corrupt(_) => "damaged",
            Cause::Format { .. } => "format",
            Cause::MissingKey(_) => "key",
            Cause::Foreign(_) => "foreign",
            Cause::Revoked => "revoked",
            Cause::PendingDeletion => "leaving",
            Cause::Local(_) => "local",
            Cause::Invalid(_) => "invalid",
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::Credentials => f.write_str("access denied"),
            Cause::Rejected => f.write_str("request rejected"),
            Cause::Throttled => f.write_str("the repository is throttling requests"),
            Cause::Timeout => f.write_str("request timed out; its outcome is unknown"),
            Cause::Unavailable => f.write_str("repository request failed"),
            Cause::Full => f.write_str("no space left"),
            Cause::Missing => f.write_str("not found"),
            Cause::Corrupt(detail) => write!(f, "corrupt: {detail}"),
            Cause::Format { found, known } => {
                write!(f, "unsupported format {found}; this build reads up to {known}")
            }
            Cause::MissingKey(id) => write!(
                f,
                "it is encrypted with key {id}, which must be in `auth.keyring` on a controller, or in `--keyring`"
            ),
            Cause::Foreign(cluster) => write!(f, "it belongs to cluster {cluster}"),
            Cause::Revoked => f.write_str("the attempt expired and was revoked by garbage collection"),
            Cause::PendingDeletion => f.write_str("garbage collection is deleting it"),
            Cause::Local(text) | Cause::Invalid(text) => f.write_str(text),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}: {}", self.operation, self.object, self.reason())
    }
}

impl Error {
    /// Describes the cause and the object store's own error, without the operation and the object.
    pub fn reason(&self) -> String {
        match &self.source {
            Some(source) => format!("{} ({source})", self.cause),
            None => self.cause.to_string(),
        }
    }

    /// Describes the error in at most `max_bytes`, keeping its start and the advice at its end. An object
    /// store's error omits the object, so that the same failure reads the same for every partition.
    pub fn summary(&self, max_bytes: usize) -> String {
        const ELLIPSIS: &str = " ... ";
        let text = match self.source {
            Some(_) => format!("cannot {} ...: {}", self.operation, self.reason()),
            None => self.to_string(),
        };
        if text.len() <= max_bytes {
            return text;
        }
        let kept = max_bytes.saturating_sub(ELLIPSIS.len());
        let head = text.floor_char_boundary(kept * 3 / 5);
        let tail = text.ceil_char_boundary(text.len() - (kept - head));
        format!("{}{ELLIPSIS}{}", &text[..head], &text[tail..])
    }

    /// Creates an error without a source.
    pub fn new(operation: &'static str, object: impl fmt::Display, cause: Cause) -> Error {
        Error {
            operation,
            object: object.to_string(),
            cause,
            source: None,
        }
    }
}
