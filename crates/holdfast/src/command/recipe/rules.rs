//! The steps of `holdfast recipe test`, each with the rule that it checks.

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    Bootstrap,
    Switchover,
    Failover,
    BusyFailover,
    Restart,
    PowerLoss,
    InterruptedHooks,
    LonePrimary,
    EmptyReplicas,
    NewPassword,
    Reconfigure,
    InvalidConfiguration,
    Options,
    Backup,
    Restore,
    Drill,
    /// A random sequence, with its seed.
    #[serde(untagged)]
    Sequence(u64),
}

/// Each step, with the hooks that it exercises and their rule.
pub const STEPS: [(Step, &str, &str); 16] = [
    (
        Step::Bootstrap,
        "bootstrap, follow",
        "all members become ready, and only the primary accepts writes",
    ),
    (
        Step::Switchover,
        "fence, promote, follow",
        "no write is lost, and the old primary accepts no more",
    ),
    (
        Step::Failover,
        "fence, promote, follow",
        "a replica takes over, and the old primary rejoins",
    ),
    (
        Step::BusyFailover,
        "fence, promote, follow",
        "other users' queries, locks and administration neither delay a failover nor cost a write",
    ),
    (Step::Restart, "follow", "a rolling restart loses no write"),
    (
        Step::PowerLoss,
        "fence, promote, follow",
        "the group returns by itself, with the writes that it had",
    ),
    (
        Step::InterruptedHooks,
        "fence, promote, follow",
        "a hook that is killed succeeds when it runs again",
    ),
    (
        Step::LonePrimary,
        "promote",
        "a primary without a replica acknowledges no write",
    ),
    (
        Step::EmptyReplicas,
        "promote, follow",
        "a member without the data is not elected, and copies it again",
    ),
    (
        Step::NewPassword,
        "reconfigure",
        "all members take a new password, with or without a final line break",
    ),
    (
        Step::Reconfigure,
        "validate, reconfigure",
        "a change takes effect, and leaves no restart pending",
    ),
    (
        Step::InvalidConfiguration,
        "validate",
        "an invalid change is rejected before it reaches a member",
    ),
    (
        Step::Options,
        "fence, promote, follow",
        "each option is refused, or a failover still works",
    ),
    (Step::Backup, "dump", "a backup completes"),
    (
        Step::Restore,
        "load",
        "a restored service has the writes from before the backup",
    ),
    (Step::Drill, "load, check", "a restore drill passes"),
];

pub const SEQUENCE_HOOKS: &str = "all";
pub const SEQUENCE_RULE: &str =
    "no combination of changes loses a write, and the group then serves again by itself";

impl Step {
    pub fn name(self) -> String {
        if let Step::Sequence(seed) = self {
            return format!("sequence {seed}");
        }
        crate::output::json(&self)
            .as_str()
            .unwrap_or_default()
            .replace('_', " ")
    }
}
