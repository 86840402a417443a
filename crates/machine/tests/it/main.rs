//! Model tests of the state machine.

mod model;
mod snapshots;
