//! Repairs the bookkeeping files at a start, so that damage to one of them needs no operator.
//!
//! None of these files holds a vote or an entry. Those that only help to recognize an old disk may go, because every restart
//! asks the other voters where their logs end.

use super::{DataDir, IDENTITY, IDENTITY_COPY, Identity, IdentityError};

/// The files that a node writes again when it needs them.
const DISPENSABLE: [&str; 4] = ["stopped", "peers", "gone", "log-made"];
/// More starts than an older copy of a directory is likely to have missed.
const MISSED_BOOTS: u64 = 1 << 20;

/// A boot count above any that the peers know. The time makes it exceed an earlier skip that the directory has forgotten too.
pub(super) fn skipped_boots(boots: u64, wall_ms: u64) -> u64 {
    boots.saturating_add(MISSED_BOOTS).max(wall_ms / 1000)
}

impl DataDir {
    /// Repairs what is damaged, and counts a start. Returns the new boot count.
    pub(crate) fn begin_boot(&self, identity: &Identity, wall_ms: u64) -> Result<u64, IdentityError> {
        for name in DISPENSABLE.into_iter().chain(["boots"]) {
            if let Err(error @ IdentityError::Corrupt { .. }) = self.read(name) {
                tracing::warn!(%error, "replacing a damaged file");
                self.remove(name)?;
            }
        }
        // The copy is written after the counter, so it shows that there has been one.
        if !self.exists("boots") && self.exists(IDENTITY_COPY) {
            self.set_boots(skipped_boots(0, wall_ms))?;
        }
        let boots = self.increment_boots()?;
        for name in [IDENTITY, IDENTITY_COPY] {
            let found = self.read_identity(name);
            if let Err(error) = &found {
                tracing::warn!(%error, "replacing a damaged file");
            }
            if found.ok().flatten() != Some(*identity) {
                self.write_identity(name, identity)?;
            }
        }
        Ok(boots)
    }
}
