//! Integration tests of the raft crate. They run on virtual time, unless they are about threads or RocksDB.
#![allow(clippy::unwrap_used)]

mod amnesia;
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
mod storage_errors;
mod suite;
mod traffic;
mod transfer;
mod wall_clock;
