//! Randomized and exhaustive tests that compare each checker with a brute-force search.

mod appends;
mod leases;
mod millions;
#[path = "../../src/numbers.rs"]
mod numbers;
mod revisions;
mod tiny;
mod watches;
