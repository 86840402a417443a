//! An instance's part in its group: topology, rendered files, role and lifecycle hooks.
//!
//! One task per running start (`supervisor`) receives the instance's assignment and reports a
//! [`GroupStatus`]. A failover is safe only if a reported fence is final, so these invariants hold:
//!
//! - The task sees an assignment only after it is persisted. A restarted agent never acts on an older term.
//! - At most one hook runs at a time, and a change of term or action cancels it.
//! - All processes of earlier hooks are gone before a hook starts. Their tag depends only on the instance, so
//!   this includes hooks of an earlier agent or start. A late `promote` therefore cannot undo a `fence`.
//! - An action is reported only by a probe that started after its hook succeeded, with the term and round
//!   that were current at that time (`role`).
//!
//! ```text
//! persist -> cancel hook -> write files -> kill leftovers -> hook -> probe -> report
//! ```

mod archiver;
pub mod files;
pub mod hooks;
pub mod lag;
mod metrics;
mod probe_output;
mod publisher;
mod role;
pub mod supervisor;
pub mod topology;
mod witness;

use std::time::Duration;

use proto::v1::{ArchiveStatus, GroupAssignment, RoleStatus, RunningHook, TaskStatus};

use crate::secrets::HeldSecrets;
use crate::variables::Environment;
use metrics::Metrics;
use topology::Topology;

/// Everything that an instance's hooks and files depend on.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupInput {
    pub assignment: GroupAssignment,
    pub topology: Topology,
    pub environment: Environment,
    pub secrets: HeldSecrets,
    /// Whether `secrets` and `environment` are still those of an earlier version, which do not fit the assigned files.
    pub awaits_secrets: bool,
    /// The only user that may read the files, if they can contain secrets and their directory admits other users.
    pub owner: Option<String>,
}

/// The group's part of an instance's status. See `InstanceFact`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupStatus {
    pub role: Option<RoleStatus>,
    pub task: Option<TaskStatus>,
    pub needs_restart: bool,
    pub applied_version: u64,
    pub hook_error: String,
    pub running_hook: Option<RunningHook>,
    pub archive: Option<ArchiveStatus>,
    pub metrics: Metrics,
}

/// Returns the exponential backoff after `attempts` attempts.
fn backoff((min, max): (Duration, Duration), attempts: u32) -> Duration {
    let factor = 2_u32.saturating_pow(attempts.saturating_sub(1));
    min.saturating_mul(factor).min(max)
}

/// Returns the longest prefix of at most `bytes` bytes.
fn truncated(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

/// Shortens a message to at most `bytes` bytes. It is cut between words if possible, and marked with an ellipsis.
fn abbreviated(text: &str, bytes: usize) -> String {
    const ELLIPSIS: &str = " ...";
    if text.len() <= bytes {
        return text.to_owned();
    }
    let start = truncated(text, bytes.saturating_sub(ELLIPSIS.len()));
    let words = start.rsplit_once(' ').map_or(start, |(words, _)| words);
    format!("{words}{ELLIPSIS}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_message_is_cut_between_words() {
        let text = "hook follow failed: connection refused";
        assert_eq!(abbreviated(text, text.len()), text);
        assert_eq!(abbreviated(text, 30), "hook follow failed: ...");
        assert_eq!(abbreviated("éééééé", 9), "éé ...");
    }
}
