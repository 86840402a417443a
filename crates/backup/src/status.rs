//! Maps repository and restore errors to gRPC statuses.

use tonic::{Code, Status};

use crate::restore::RestoreError;

/// Converts a repository error to a gRPC status.
pub fn repository_status(error: repository::Error) -> Status {
    use repository::Cause as C;
    let code = match &error.cause {
        C::Credentials => Code::PermissionDenied,
        // The outcome is unknown: the request may have taken effect.
        C::Throttled | C::Timeout | C::Unavailable => Code::Unavailable,
        C::Missing => Code::NotFound,
        C::Corrupt(_) | C::Format { .. } | C::Foreign(_) => Code::DataLoss,
        C::Rejected | C::MissingKey(_) | C::Full | C::Revoked | C::PendingDeletion | C::Invalid(_) => {
            Code::FailedPrecondition
        }
        C::Local(_) => Code::Internal,
    };
    Status::new(code, error.to_string())
}

/// Converts a restore error to a gRPC status.
pub fn restore_status(error: RestoreError) -> Status {
    let text = error.to_string();
    match error {
        RestoreError::Repository(error) => repository_status(error),
        RestoreError::AmbiguousCluster { .. } => Status::invalid_argument(text),
        RestoreError::NotFound { .. } => Status::not_found(text),
        RestoreError::UnusableSet { before, source, .. } => {
            let status = repository_status(source);
            let before = before.map_or(String::new(), |set| format!("; try the previous set, {set}"));
            Status::new(status.code(), format!("{text}: {}{before}", status.message()))
        }
        RestoreError::Archive(source) => Status::data_loss(format!("{text}: {source}")),
        RestoreError::NotCovered { .. } => Status::out_of_range(text),
        RestoreError::Plan(_) | RestoreError::InsufficientSpace { .. } => Status::failed_precondition(text),
        RestoreError::Directory(source) => Status::internal(format!("{text}: {source}")),
        RestoreError::Disk { source, .. } => Status::internal(format!("{text}: {source}")),
    }
}
