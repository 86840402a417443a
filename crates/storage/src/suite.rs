//! Conformance suite for store implementations. Each case takes a [`Fixture`] and panics on a violation. Both
//! implementations run all [`CASES`] in their tests.

mod disk;
mod log;
mod random;
mod state;

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::{Disk, LogStore, PartitionStores, WriteCallback};

/// A disk on which stores can be opened repeatedly.
pub trait Fixture {
    /// Opens the log. Any log opened earlier must have been dropped, or must predate a crash.
    fn log(&mut self) -> io::Result<Arc<dyn LogStore>>;
    /// Opens the partition stores, under the same condition.
    fn stores(&mut self) -> io::Result<Arc<dyn PartitionStores>>;
    /// Simulates at least a process crash. Stores that are still open must no longer be used.
    fn crash(&mut self);
}

/// Named test cases for a [`Disk`]. Each needs an empty disk.
pub const DISK_CASES: &[(&str, DiskCase)] = &[
    ("small files are replaced, read and removed", disk::files),
    ("the lock is exclusive", disk::lock),
    ("stores are bound to their first owner", disk::owner),
    ("stores can be removed, and small files stay", disk::removal),
];

/// A test case for a [`Disk`]. Its argument returns the same disk on every call.
pub type DiskCase = fn(&dyn Fn() -> Arc<dyn Disk>);

/// A test case for the stores.
pub type Case = fn(&mut dyn Fixture);

/// Named test cases for the stores.
pub const CASES: &[(&str, Case)] = &[
    (
        "log: entries of two replicas are readable immediately",
        log::entries_are_readable_immediately,
    ),
    ("log: reads are limited by size and range", log::reads_are_bounded),
    (
        "log: truncated entries are removed and can be replaced",
        log::truncates,
    ),
    ("log: truncating everything", log::truncates_everything),
    ("log: purge removes entries and records the id", log::purges),
    ("log: purging past the end", log::purges_past_the_end),
    (
        "log: votes and committed ids of two replicas",
        log::votes_and_committed,
    ),
    ("log: removing a replica leaves the other", log::removes),
    ("log: callbacks fire in order", log::callbacks_in_order),
    ("log: gaps are rejected", log::gaps_are_rejected),
    (
        "log: acknowledged writes survive a crash",
        log::acknowledged_survives_a_crash,
    ),
    ("log: random histories match a model", random::log_matches_model),
    ("state: get and scan in both directions", state::reads),
    (
        "state: point-in-time views do not change",
        state::points_do_not_change,
    ),
    (
        "state: data and applied position are atomic",
        state::data_and_position_are_atomic,
    ),
    (
        "state: a crash loses a suffix, never what was flushed",
        state::crash_loses_a_suffix,
    ),
    (
        "state: a checkpoint is immutable and installs elsewhere",
        state::checkpoint_installs_elsewhere,
    ),
    (
        "state: a capture installs elsewhere, small or not",
        state::a_capture_installs_elsewhere,
    ),
    (
        "state: a replica bootstraps from a checkpoint",
        state::bootstraps_from_checkpoint,
    ),
    (
        "state: incomplete or corrupt checkpoints are rejected",
        state::bad_checkpoints_are_rejected,
    ),
    (
        "state: invalid checkpoint file names are rejected",
        state::invalid_names_are_rejected,
    ),
    ("state: open once, list, remove", state::opens_once_lists_removes),
    ("state: partitions are isolated", state::partitions_are_isolated),
];

/// Runs every case on a fresh fixture.
pub fn run(mut fresh: impl FnMut() -> Box<dyn Fixture>) {
    for (name, case) in CASES {
        eprintln!("{name}");
        case(&mut *fresh());
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a callback and the channel that receives its result.
fn done() -> (WriteCallback, Receiver<io::Result<()>>) {
    let (sender, receiver) = channel();
    let done: WriteCallback = Box::new(move |result| {
        // The receiver may have been dropped.
        sender.send(result).unwrap_or_default();
    });
    (done, receiver)
}

/// Starts a write and waits for its result.
fn wait(start: impl FnOnce(WriteCallback)) -> io::Result<()> {
    let (done, receiver) = done();
    start(done);
    receiver.recv_timeout(TIMEOUT).expect("the callback fires")
}

/// Like [`wait`], but panics if the write fails.
fn durable(start: impl FnOnce(WriteCallback)) {
    wait(start).expect("the write succeeds");
}
