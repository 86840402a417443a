//! Fuzz targets for everything that Holdfast reads from clients, peers, disks and config files. Each target
//! passes arbitrary bytes to the production code. A panic is a bug.
//!
//! The same targets run in two ways:
//!
//! - [`blind`]: up to a million deterministic mutations per target in a regular build, run by `make test`.
//! - `fuzz-targets`: coverage-guided fuzzing with libFuzzer, through `python3 -m tests fuzz`.
//!
//! Inputs that found a bug are saved in `found/TARGET/`, and inputs that reached new code in
//! `corpus/TARGET/`. `make test` replays both.

pub mod blind;
pub mod input;
pub mod mutate;
pub mod target;

pub use target::{TARGETS, Target};
