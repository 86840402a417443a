//! The digests by which an agent knows what a group's member has been given. `group::files` describes them. All functions block.

use std::path::Path;
use std::{fs, io};

use crate::secrets;

pub const STARTED: &str = "started";
pub const RECONFIGURED: &str = "reconfigured";
pub const ROLE: &str = "role";
pub const DIGESTS: [&str; 3] = [STARTED, RECONFIGURED, ROLE];

/// Stores a digest under one of the names above. It is private, because it could confirm a guess at a secret.
pub fn write_digest(dir: &Path, name: &str, digest: u64) -> io::Result<()> {
    secrets::write_private(&dir.join(name), digest.to_string().as_bytes(), "")
}

/// Returns a stored digest, if there is one.
pub fn read_digest(dir: &Path, name: &str) -> Option<u64> {
    fs::read_to_string(dir.join(name)).ok()?.parse().ok()
}
