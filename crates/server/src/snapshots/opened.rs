//! Whether a partition is what it says: before it goes to a repository, and when it was brought back from there.

use std::io;

use machine::record::state;
use machine::{View, ViewError};
use snapshot::Manifest;
use storage::{Checkpoint, Incoming};
use types::epoch::SNAPSHOTS_SUMMED_SINCE;

/// Computes the machine's hash anew from every record of a copy that is to be published. `InvalidData`: it is not the one that the
/// copy says, and another replica should be taken. Blocks.
pub(super) fn check_frozen(checkpoint: &dyn Checkpoint) -> io::Result<()> {
    check_sum(&*checkpoint.view(), checkpoint.sum())
}

/// Opens what has come, and computes the machine's hash anew from every record. `InvalidData`: it is something else. Blocks.
pub(crate) fn compare(incoming: &mut dyn Incoming, manifest: &Manifest) -> io::Result<()> {
    open(incoming, manifest)?;
    let view = incoming.view()?;
    check_sum(&*view, state::recompute(&*view))
}

/// The same, but records are not read again that were summed before they were published: their files have the same hashes now.
pub(crate) fn recognise(incoming: &mut dyn Incoming, manifest: &Manifest) -> io::Result<()> {
    match manifest.cluster_version >= SNAPSHOTS_SUMMED_SINCE.0 {
        true => open(incoming, manifest),
        false => compare(incoming, manifest),
    }
}

fn open(incoming: &mut dyn Incoming, manifest: &Manifest) -> io::Result<()> {
    let applied = incoming.open()?;
    if (&applied.log_id, &applied.membership) != (&manifest.log_id, &manifest.membership) {
        return differs("its log id or membership is not what the manifest says");
    }
    let log_id = raft::convert::log_id_from_bytes(&applied.log_id);
    let log_id = log_id.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    if raft::convert::log_id_out(&log_id).index != manifest.index {
        return differs("its log index is not that of its name");
    }
    let view = incoming.view()?;
    let state = state::read(&*view).map_err(unreadable)?;
    if manifest.state_hash != state.digest().to_be_bytes()[..] {
        return differs("its hash is not what the manifest says");
    }
    Ok(())
}

fn check_sum(view: &dyn View, sum: Result<u128, ViewError>) -> io::Result<()> {
    if sum.map_err(unreadable)? != state::read(view).map_err(unreadable)?.sum() {
        return differs("its records do not have the hash that it says");
    }
    Ok(())
}

fn differs(text: &str) -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

fn unreadable(error: ViewError) -> io::Error {
    match error.is_damage() {
        true => io::Error::new(io::ErrorKind::InvalidData, error),
        false => io::Error::other(error),
    }
}
