//! Shared test fixtures: an in-memory partition driven by the real state machine, and the model of a service on it.

pub mod agent;
pub mod programs;
pub mod random;
pub mod world;

use machine::command::{BATCH_FORMAT, Batch};
use machine::outcome::CommandResult;
use machine::{Command, LogPosition, MemView};

/// The state of one partition.
#[derive(Default)]
pub struct Partition {
    /// The applied state.
    pub view: MemView,
    index: u64,
    /// Number of commands that skip the invariant check between two that run it.
    pub skipped_checks: u64,
}

impl Partition {
    /// Returns the number of commands applied.
    pub fn changes(&self) -> u64 {
        self.index
    }

    /// Applies a command with both the partition clock and the wall clock at `clock_ms`, then checks the
    /// state machine's invariants. The check is far slower than the command, so long tests set
    /// `skipped_checks`.
    pub fn apply(&mut self, clock_ms: u64, command: Command) -> Option<CommandResult> {
        self.apply_in_format(BATCH_FORMAT, clock_ms, command)
    }

    /// Like [`Partition::apply`], for a batch of the given format.
    pub fn apply_in_format(&mut self, format: u32, clock_ms: u64, command: Command) -> Option<CommandResult> {
        self.index += 1;
        let batch = Batch {
            format,
            clock_ms,
            wall_ms: clock_ms,
            commands: vec![command],
        };
        let stamp = LogPosition {
            term: 1,
            index: self.index,
        };
        let mut outcome = service_machine::MACHINE
            .apply(&self.view, stamp, &batch)
            .expect("an in-memory view cannot fail");
        self.view.commit(&outcome.changes);
        if self.index.is_multiple_of(self.skipped_checks + 1) {
            let faults = service_machine::MACHINE
                .check(&self.view)
                .expect("an in-memory view cannot fail");
            assert_eq!(faults, Vec::<String>::new());
        }
        outcome.replies.pop().and_then(|reply| reply.result)
    }
}
