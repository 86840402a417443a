//! Errors that prevent the agent from running.

use std::path::PathBuf;

use crate::files::FileError;

/// A fatal agent error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid. Holds all validation errors.
    #[error("{}", .0.join("; "))]
    Config(Vec<String>),
    /// Another agent has locked the data directory.
    #[error("data directory {} is in use by another agent", .0.display())]
    InUse(PathBuf),
    /// The data directory is unusable. The agent cannot run without it, because it might start instances
    /// twice.
    #[error(transparent)]
    File(#[from] FileError),
    /// Neither copy of the host's id can be read.
    #[error(
        "cannot read the host's id; restore that file, or remove it to register as a new host, whose instances start without their data"
    )]
    Identity(#[source] FileError),
    /// The controller addresses or the credentials are invalid.
    #[error("invalid controller addresses or credentials")]
    Controllers(#[source] holdfast_client::Error),
}
