//! Deterministic simulation of a whole cluster on one thread.
//!
//! The real server code and tonic run over turmoil's simulated network, with in-memory disks that can crash.
//! A seed determines the entire run. There are three modes:
//!
//! - [`run`] simulates full controllers under random faults. Start reading there.
//! - [`messages`] simulates only Raft, which covers far more elections and membership changes.
//! - [`steps`] crashes controllers after each log entry of each service operation.
//!
//! Nothing may read a real clock or real entropy once a run has started. Each process runs one seed.

pub mod batch;
pub mod clock;
pub mod controller;
pub mod convergence;
pub mod fault;
pub mod invariant;
pub mod layout;
pub mod leaders;
pub mod members;
pub mod messages;
pub mod net;
pub mod plan;
pub mod repository;
pub mod restored;
pub mod revocation;
pub mod run;
pub mod scenario;
pub mod steps;
pub mod survival;
pub mod trace;
pub mod world;
