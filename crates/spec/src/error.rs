//! Errors in service files, and suggestions for unknown fields.

use std::fmt;
use std::path::{Path, PathBuf};

/// Field names that other orchestrators use, each with Holdfast's equivalent.
const SYNONYMS: [(&str, &str); 9] = [
    ("replicas", "instances"),
    ("count", "instances"),
    ("env", "environment"),
    ("args", "command"),
    ("depends_on", "after"),
    ("gpus", "devices"),
    ("spot", "preemptible"),
    ("clusters", "sites"),
    ("window", "per"),
];

/// Minimum Jaro similarity, from 0 to 1, for a known field to be suggested.
const MIN_SIMILARITY: f64 = 0.75;

/// The reason a service file could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file could not be read.
    #[error("cannot read {}: {cause}", .path.display())]
    Read { path: PathBuf, cause: std::io::Error },
    /// The file is for SkyServe.
    #[error("{} looks like a SkyServe file; convert it with `holdfast service convert {}`", .path.display(), .argument.display())]
    SkyServe { path: PathBuf, argument: PathBuf },
    /// The file is invalid. Displays one line per error.
    #[error("{}", list(.path, .errors))]
    Invalid { path: PathBuf, errors: Vec<FieldError> },
}

fn list(path: &Path, errors: &[FieldError]) -> String {
    let lines = errors.iter().map(|error| format!("{}:{error}", path.display()));
    lines.collect::<Vec<_>>().join("\n")
}

/// An error at one position in a service file. Displays as `LINE: FIELD: MESSAGE`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct FieldError {
    /// Line number, starting at 1. 0 until the field has been located.
    pub line: usize,
    /// A path such as `readiness.period` or `downtime[0].from`. Empty if the error is not about one field.
    pub field: String,
    pub message: String,
}

impl FieldError {
    /// An error in a field whose line is not known yet.
    pub(crate) fn new(field: &str, message: impl fmt::Display) -> FieldError {
        FieldError {
            line: 0,
            field: field.to_owned(),
            message: message.to_string(),
        }
    }

    /// Prefixes the field with the path of its table.
    pub(crate) fn within(self, table: &str) -> FieldError {
        FieldError {
            field: crate::parse::child(table, &self.field),
            ..self
        }
    }

    /// A syntax error.
    pub(crate) fn at(line: usize, message: impl fmt::Display) -> FieldError {
        FieldError {
            line,
            ..FieldError::new("", message)
        }
    }

    pub(crate) fn is_unknown_field(&self) -> bool {
        self.message.starts_with(UNKNOWN_FIELD)
    }

    /// Converts a deserialization error. Adds a suggestion if the field is unknown.
    pub(crate) fn from_serde(error: &serde_path_to_error::Error<serde_json::Error>) -> FieldError {
        let path = error.path().to_string();
        let field = if path == "." { "" } else { &path };
        let message = error.inner().to_string();
        // serde exposes the expected names only in its message.
        let unknown = message.strip_prefix(UNKNOWN_FIELD);
        match unknown.and_then(|rest| rest.rsplit_once("`, expected ")) {
            Some((name, expected)) => FieldError::new(
                field,
                format!("{UNKNOWN_FIELD}{field}`; {}", suggest(name, expected)),
            ),
            None => FieldError::new(field, message),
        }
    }
}

/// The start of serde's message for an unknown field, and of ours.
const UNKNOWN_FIELD: &str = "unknown field `";

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.field.is_empty() || self.is_unknown_field() {
            write!(f, "{}: {}", self.line, self.message)
        } else {
            write!(f, "{}: {}: {}", self.line, self.field, self.message)
        }
    }
}

/// Suggests the closest of the backquoted names in `expected`, or lists them all.
fn suggest(name: &str, expected: &str) -> String {
    let known: Vec<&str> = expected.split('`').skip(1).step_by(2).collect();
    let similarity = |known: &str| {
        if SYNONYMS.contains(&(name, known)) {
            1.0
        } else {
            strsim::jaro(name, known)
        }
    };
    match known
        .iter()
        .max_by(|a, b| similarity(a).total_cmp(&similarity(b)))
    {
        Some(closest) if similarity(closest) >= MIN_SIMILARITY => format!("did you mean `{closest}`?"),
        _ => format!("expected one of `{}`", known.join("`, `")),
    }
}
