//! The result of checking a history.

use crate::history::MalformedHistory;

/// The result of a check. Only `Valid` passes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<V> {
    /// The history satisfies the checked property.
    Valid,
    /// The history violates the property, with evidence.
    Violated(V),
    /// The check was inconclusive: the search was too large or evidence is missing.
    Unknown(String),
}

impl<V> Verdict<V> {
    /// Whether the check passed.
    pub fn is_valid(&self) -> bool {
        matches!(self, Verdict::Valid)
    }

    /// Whether the check found a violation.
    pub fn is_violated(&self) -> bool {
        matches!(self, Verdict::Violated(_))
    }
}

/// A malformed history proves nothing about the system under test.
impl<V> From<MalformedHistory> for Verdict<V> {
    fn from(malformed: MalformedHistory) -> Self {
        Verdict::Unknown(malformed.to_string())
    }
}
