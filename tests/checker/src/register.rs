//! Sequential model of a single key: a register with read, write, compare-and-swap and delete.

use serde::{Deserialize, Serialize};

use crate::linear::Model;

/// A request to a register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Reads the value.
    Read,
    /// Sets the value.
    Write(u64),
    /// Sets the value to `to` if it equals `from`.
    Cas {
        /// The expected value; `None` expects an empty register.
        from: Option<u64>,
        /// The new value.
        to: u64,
    },
    /// Clears the value.
    Delete,
}

/// A response from a register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The value read.
    Value(Option<u64>),
    /// The write or delete succeeded.
    Done,
    /// Whether the compare-and-swap set the value.
    Swapped(bool),
}

/// The register's sequential specification.
#[derive(Debug, Clone, Copy, Default)]
pub struct Register;

impl Model for Register {
    type Request = Request;
    type Response = Response;
    type State = Option<u64>;

    fn initial(&self) -> Option<u64> {
        None
    }

    fn step(
        &self,
        state: &Option<u64>,
        request: &Request,
        response: Option<&Response>,
    ) -> Option<Option<u64>> {
        let (next, expected) = match request {
            Request::Read => (*state, Response::Value(*state)),
            Request::Write(value) => (Some(*value), Response::Done),
            Request::Delete => (None, Response::Done),
            Request::Cas { from, to } if from == state => (Some(*to), Response::Swapped(true)),
            Request::Cas { .. } => (*state, Response::Swapped(false)),
        };
        response
            .is_none_or(|response| *response == expected)
            .then_some(next)
    }
}
