//! Integration tests: a real agent and real processes, driven by a fake controller.

mod controller;
mod docker;
mod drivers;
mod groups;
mod host;
mod instances;
mod options;
mod probes;
mod processes;
mod resources;
mod restarts;
mod roles;
mod sandboxes;
mod setup;
mod volumes;
