//! The whole state machine: the core in crate `machine`, with every extension. Code that applies a cluster's log, or
//! checks its records, must use this one, because a machine without an extension cannot decode that extension's commands.

use machine::Machine;

/// The state machine that controllers run.
pub const MACHINE: Machine = Machine {
    services: Some(service_machine::EXTENSION),
    entities: Some(entity_machine::EXTENSION),
};
