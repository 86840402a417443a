//! Command failures: a message, a hint, and an exit status.

use holdfast_client::{Denial, ErrorKind};
use std::fmt;
use std::process::ExitCode;

/// The class of a failure, which determines the exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// 1: the operation failed.
    Failed,
    /// 2: invalid arguments or configuration. clap uses the same status.
    Usage,
    /// 3: the cluster is unreachable, or the outcome is unknown.
    Unavailable,
}

impl Outcome {
    /// The exit status.
    pub fn code(self) -> u8 {
        match self {
            Outcome::Failed => 1,
            Outcome::Usage => 2,
            Outcome::Unavailable => 3,
        }
    }
}

/// The error of a command.
#[derive(Debug)]
pub struct Failure {
    outcome: Outcome,
    message: String,
    hint: String,
    /// The exit status of a user's program, which replaces that of `outcome`.
    exit_status: Option<u8>,
}

/// The result of a command.
pub type Result<T = ()> = std::result::Result<T, Failure>;

impl Failure {
    /// The operation failed.
    pub fn failed(message: impl Into<String>) -> Failure {
        Failure {
            outcome: Outcome::Failed,
            message: message.into(),
            hint: String::new(),
            exit_status: None,
        }
    }

    /// The arguments or the configuration are invalid.
    pub fn usage(message: impl Into<String>) -> Failure {
        Failure {
            outcome: Outcome::Usage,
            message: message.into(),
            hint: String::new(),
            exit_status: None,
        }
    }

    /// The cluster is unreachable, or the outcome is unknown.
    pub fn unavailable(message: impl Into<String>) -> Failure {
        Failure {
            outcome: Outcome::Unavailable,
            message: message.into(),
            hint: String::new(),
            exit_status: None,
        }
    }

    /// Adds a hint that names the next step.
    pub fn with_hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = hint.into();
        self
    }

    /// Makes the process exit like a user's program that has failed.
    pub fn with_exit_status(mut self, status: i32) -> Failure {
        self.exit_status = u8::try_from(status).ok().filter(|status| *status != 0);
        self
    }

    /// The class of the failure.
    #[cfg(test)]
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Prints the failure to stderr and returns the exit status.
    pub fn report(&self) -> ExitCode {
        if !self.message.is_empty() {
            eprintln!("error: {self}");
        }
        if !self.hint.is_empty() {
            eprintln!("hint: {}", self.hint);
        }
        ExitCode::from(self.exit_status.unwrap_or(self.outcome.code()))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message.fmt(f)
    }
}

impl From<spec::Error> for Failure {
    fn from(error: spec::Error) -> Failure {
        Failure::usage(error.to_string())
            .with_hint("`holdfast service example` prints a file with every field")
    }
}
impl From<holdfast_client::Error> for Failure {
    fn from(error: holdfast_client::Error) -> Failure {
        let outcome = match error.kind {
            ErrorKind::Unavailable | ErrorKind::Unknown | ErrorKind::Retry | ErrorKind::SessionExpired => {
                Outcome::Unavailable
            }
            ErrorKind::Invalid
            | ErrorKind::NotFound
            | ErrorKind::Refused
            | ErrorKind::Denied
            | ErrorKind::Unsupported
            | ErrorKind::Corrupt
            | ErrorKind::Internal => Outcome::Failed,
        };
        let hint = match error.denial() {
            Some(denial) => denial_hint(denial).to_owned(),
            None if error.is_guard_denial() => guard_hint("SERVICE"),
            None => error.kind.advice().to_owned(),
        };
        Failure {
            outcome,
            message: error.to_string(),
            hint,
            exit_status: None,
        }
    }
}

/// The next steps after a denial by the guard.
pub fn guard_hint(service: impl fmt::Display) -> String {
    let way_out = override_hint(&service);
    format!("`holdfast guard status {service}` shows the rules; {way_out}")
}

/// The commands that exempt the caller from the guard of a service.
pub fn override_hint(service: impl fmt::Display) -> String {
    format!(
        "an exemption takes `holdfast guard override request {service} --reason TEXT` and then \
         `holdfast guard override approve {service} ID`"
    )
}

/// The next step after a denial.
fn denial_hint(denial: Denial) -> &'static str {
    match denial {
        Denial::Permission => {
            "`holdfast auth whoami` shows your roles; an administrator grants one with `holdfast auth bind`"
        }
        Denial::NoCredential => {
            "pass --cert and --key, --token-file or --context; explicit endpoints turn off the current context"
        }
        Denial::BadCredential => "ask an administrator for a new certificate or token",
        _ => "check --cacert, --cert and --key; explicit endpoints turn off the current context",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_map_to_exit_codes() {
        for (failure, code) in [
            (Failure::failed("x"), 1),
            (Failure::usage("x"), 2),
            (Failure::unavailable("x"), 3),
        ] {
            assert_eq!(failure.outcome().code(), code);
        }
    }
}
