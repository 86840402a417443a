//! Integrity checks of a partition's state, before it is published and after it is downloaded.

use std::io;

use machine::record::state;
use machine::{View, ViewError};
use repository::Manifest;
use storage::{Checkpoint, IncomingCheckpoint};

/// Recomputes the state hash from every record of a copy that is about to be published. Fails with
/// `InvalidData` if it differs from the stored hash, in which case another replica should be used. Blocks.
pub(super) fn verify_checkpoint(checkpoint: &dyn Checkpoint) -> io::Result<()> {
    check_state_hash(&*checkpoint.view(), checkpoint.compute_state_hash())
}

/// Opens a downloaded snapshot, checks it against the manifest and recomputes the state hash from every
/// record. Fails with `InvalidData` on a mismatch. Blocks.
pub(crate) fn verify_download(incoming: &mut dyn IncomingCheckpoint, manifest: &Manifest) -> io::Result<()> {
    verify_for_restore(incoming, manifest)?;
    let view = incoming.view()?;
    check_state_hash(&*view, state::recompute(&*view))
}

/// Like [`verify_download`], but does not recompute the state hash. That was done before publishing, and the file
/// hashes prove that the records have not changed since.
pub(crate) fn verify_for_restore(
    incoming: &mut dyn IncomingCheckpoint,
    manifest: &Manifest,
) -> io::Result<()> {
    let applied = incoming.open()?;
    if (&applied.log_id, &applied.membership) != (&manifest.log_id, &manifest.membership) {
        return mismatch("log id or membership does not match the manifest");
    }
    let log_id = raft::convert::log_id_from_bytes(&applied.log_id);
    let log_id = log_id.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    if raft::convert::log_id_to_proto(&log_id).index != manifest.index {
        return mismatch("log index does not match the snapshot's name");
    }
    let view = incoming.view()?;
    let state = state::read(&*view).map_err(view_error)?;
    if manifest.state_hash != state.digest().to_be_bytes()[..] {
        return mismatch("state hash does not match the manifest");
    }
    Ok(())
}

fn check_state_hash(view: &dyn View, computed: Result<u128, ViewError>) -> io::Result<()> {
    if computed.map_err(view_error)? != state::read(view).map_err(view_error)?.records_hash() {
        return mismatch("records do not match the stored state hash");
    }
    Ok(())
}

fn mismatch(text: &str) -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

fn view_error(error: ViewError) -> io::Error {
    if error.is_corruption() {
        io::Error::new(io::ErrorKind::InvalidData, error)
    } else {
        io::Error::other(error)
    }
}
