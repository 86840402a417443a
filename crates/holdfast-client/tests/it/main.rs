//! Tests of the client against scripted fake servers.

#[macro_use]
mod cluster;
mod credentials;
mod retry;
mod services;
mod sites;
mod snapshots;
