//! Integration tests that run complete controllers in this process, with real ports and disks.

mod controller;
mod etcd;
mod registry;
mod rules;
