//! Integration tests of the raft crate, over real stores and a loopback network.
#![allow(clippy::unwrap_used)]

mod batching;
mod bootstrap;
mod checkpoints;
mod cluster;
mod elections;
mod flaky;
mod kit;
mod known_bugs;
mod links;
mod members;
mod offers;
mod parallel;
mod power;
mod quick;
mod quiescence;
mod reads;
mod reclaim;
mod requests;
mod rocks;
mod search;
mod single;
mod stopwatch;
mod storage_errors;
mod suite;
mod traffic;
mod transfer;
mod wall_clock;
