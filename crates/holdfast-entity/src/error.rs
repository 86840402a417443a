//! The errors of calls, classified by what the caller should do next.

use crate::v1::{self, EntityErrorKind};

/// Encloses `EntityError.class_info` at the start of a message while that is inside the crate, because [`Error`](struct@Error) cannot
/// gain a field without breaking the programs that construct it.
const CLASS_DELIMITER: char = '\u{1}';

/// The class of an [`Error`](struct@Error).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// The outcome is unknown. Retry with the same request ID.
    Unavailable,
    /// The member does not own the entity. A [`Router`](crate::Router) retries, and never returns this.
    NotOwner,
    /// The handler rejected the call and changed nothing.
    Rejected,
    /// The handler failed or timed out and changed nothing.
    Failed,
    /// The entity is stopped.
    Stopped,
    /// The call is malformed, something in it or in its effects is too large, or the service is no application.
    Invalid,
    /// The owner's code has no such type or method.
    Unimplemented,
    /// A queue, a mailbox or the quota is full. Retry later with the same request ID.
    Exhausted,
    /// The entity is waiting for the caller, directly or through others.
    Cycle,
    /// The entity's state has a newer schema than the owner's code.
    Schema,
    /// The caller lacks a credential or a permission.
    Denied,
}

const KINDS: [(ErrorKind, EntityErrorKind); 11] = [
    (ErrorKind::Unavailable, EntityErrorKind::ErrorUnavailable),
    (ErrorKind::NotOwner, EntityErrorKind::ErrorNotOwner),
    (ErrorKind::Rejected, EntityErrorKind::ErrorRejected),
    (ErrorKind::Failed, EntityErrorKind::ErrorFailed),
    (ErrorKind::Stopped, EntityErrorKind::ErrorStopped),
    (ErrorKind::Invalid, EntityErrorKind::ErrorInvalid),
    (ErrorKind::Unimplemented, EntityErrorKind::ErrorUnimplemented),
    (ErrorKind::Exhausted, EntityErrorKind::ErrorExhausted),
    (ErrorKind::Cycle, EntityErrorKind::ErrorCycle),
    (ErrorKind::Schema, EntityErrorKind::ErrorSchema),
    (ErrorKind::Denied, EntityErrorKind::ErrorDenied),
];

impl From<EntityErrorKind> for ErrorKind {
    fn from(kind: EntityErrorKind) -> ErrorKind {
        let found = KINDS.iter().find(|(_, wire)| *wire == kind);
        found.map_or(ErrorKind::Unavailable, |(kind, _)| *kind)
    }
}

impl From<ErrorKind> for EntityErrorKind {
    fn from(kind: ErrorKind) -> EntityErrorKind {
        let found = KINDS.iter().find(|(known, _)| *known == kind);
        found.map_or(EntityErrorKind::ErrorUnavailable, |(_, wire)| *wire)
    }
}

/// Why a call did not succeed, or why a member has stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// What to do next.
    pub kind: ErrorKind,
    /// A description for people.
    pub message: String,
}

impl Error {
    /// Creates an error.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error {
            kind,
            message: message.into(),
        }
    }

    /// Returns whether this is the rejection with which a cancelled step or request ends.
    pub fn is_cancelled(&self) -> bool {
        self.kind == ErrorKind::Rejected && self.message == crate::limits::CANCELLED
    }

    /// Returns whether this is the rejection with which [`Context::wait_for`](crate::Context::wait_for) ends at its timeout.
    pub fn is_timed_out(&self) -> bool {
        self.kind == ErrorKind::Rejected && self.message == crate::limits::TIMED_OUT
    }

    /// Separates the class of another SDK's rejection from its message.
    fn split_class(&self) -> (&str, &str) {
        let rest = self
            .message
            .strip_prefix(CLASS_DELIMITER)
            .filter(|_| self.kind == ErrorKind::Rejected);
        rest.and_then(|rest| rest.split_once(CLASS_DELIMITER))
            .unwrap_or(("", &self.message))
    }

    /// Returns the error as a Rust program sees it.
    pub(crate) fn without_class(self) -> Error {
        Error::new(self.kind, self.split_class().1)
    }

    /// Returns whether another try of a step could end differently.
    pub(crate) fn is_transient(&self) -> bool {
        !matches!(
            self.kind,
            ErrorKind::Rejected | ErrorKind::Invalid | ErrorKind::Cycle
        )
    }

    /// Shortens the message to the length that is stored.
    pub(crate) fn truncated(mut self) -> Error {
        self.message.truncate(
            self.message
                .floor_char_boundary(crate::limits::ENTITY_ERROR_BYTES),
        );
        self
    }
}

impl From<v1::EntityError> for Error {
    fn from(error: v1::EntityError) -> Error {
        Error::new(error.kind().into(), error.message)
    }
}

/// Like the conversion, but keeps the class.
pub(crate) fn with_class(error: v1::EntityError) -> Error {
    match error.class_info.as_str() {
        "" => error.into(),
        class => Error::new(
            error.kind().into(),
            format!("{CLASS_DELIMITER}{class}{CLASS_DELIMITER}{}", error.message),
        ),
    }
}

impl From<Error> for v1::EntityError {
    fn from(error: Error) -> v1::EntityError {
        let (class, message) = error.split_class();
        v1::EntityError {
            kind: EntityErrorKind::from(error.kind).into(),
            message: message.to_owned(),
            class_info: class.to_owned(),
        }
    }
}

impl From<holdfast_client::Error> for Error {
    fn from(error: holdfast_client::Error) -> Error {
        use holdfast_client::ErrorKind as Kind;
        if let Some(kind) = error.entity_kind() {
            return Error::new(kind.into(), error.message);
        }
        let kind = match error.kind {
            Kind::Invalid | Kind::NotFound | Kind::Refused => ErrorKind::Invalid,
            Kind::Denied => ErrorKind::Denied,
            Kind::Unsupported => ErrorKind::Unimplemented,
            Kind::Retry
            | Kind::Unavailable
            | Kind::Unknown
            | Kind::SessionExpired
            | Kind::Corrupt
            | Kind::Internal => ErrorKind::Unavailable,
        };
        Error::new(kind, error.to_string())
    }
}

/// The outcome of a call.
pub(crate) type Outcome = Result<Vec<u8>, Error>;

pub(crate) fn to_response(outcome: Outcome) -> v1::OwnerResponse {
    match outcome {
        Ok(payload) => v1::OwnerResponse {
            payload,
            ..Default::default()
        },
        Err(error) => v1::OwnerResponse {
            error: Some(error.into()),
            ..Default::default()
        },
    }
}

pub(crate) fn from_response(response: v1::OwnerResponse) -> Outcome {
    response
        .error
        .map_or(Ok(response.payload), |error| Err(with_class(error)))
}
