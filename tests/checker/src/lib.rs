//! Consistency checkers for recorded histories of client operations.
//!
//! Two independent checkers cover the key-value store. [`revision`] replays the writes in the order of the
//! revisions in their responses; it runs in O(n log n), so it can check every operation of a long run.
//! [`linear`] ignores revisions and searches for any linearization. The other checkers each cover one
//! workload. A [`Verdict`] is valid, violated or inconclusive, and an inconclusive one does not pass.
//!
//! This crate must not do I/O, read a clock or use randomness: the same history always gets the same verdict.

pub mod append;
pub mod bank;
pub mod counter;
pub mod database;
pub mod edn;
pub mod history;
pub mod lease;
pub mod ledger;
pub mod linear;
pub mod lock;
pub mod membership;
pub mod monotonic;
#[cfg(test)]
mod numbers;
pub mod page;
pub mod register;
pub mod revision;
pub mod set;
pub mod snapshots;
pub mod starts;
pub mod transitions;
pub mod unique;
mod verdict;
pub mod watch;

pub use verdict::Verdict;
