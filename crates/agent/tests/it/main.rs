//! Integration tests: a real agent and real processes, driven by a fake controller.

mod artifacts;
mod controller;
mod disk;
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
mod templates;
mod volumes;
