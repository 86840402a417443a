//! Tests that run the `sim` program.

mod determinism;
mod steps;
