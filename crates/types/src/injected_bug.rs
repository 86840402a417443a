//! Injected bugs, which verify that the tests detect the kinds of bug that similar systems have had.
//!
//! They are compiled in only by `HOLDFAST_PLANTED=1 cargo build`, and must have no effect in any other build.
//! A process can enable one of them by name. See `docs/design/simulation.md`.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Whether this build contains the injected bugs.
pub const COMPILED_IN: bool = option_env!("HOLDFAST_PLANTED").is_some();

/// Index of the enabled bug in [`ALL`]. An index past the end means that none is enabled.
static ENABLED: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Generates the enum and the table of command-line names from one list.
macro_rules! injected_bugs {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A bug that can be injected.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum InjectedBug {
            $($(#[$doc])* $variant,)*
        }

        /// All injected bugs, with their command-line names.
        pub const ALL: &[(InjectedBug, &str)] = &[$((InjectedBug::$variant, $name),)*];
    };
}

injected_bugs! {
    /// An append is acknowledged before it is synced.
    AckBeforeSync = "ack-before-sync",
    /// A vote is granted before it is synced.
    VoteNotSynced = "vote-not-synced",
    /// State changes and the applied log id are not committed atomically.
    AppliedApart = "applied-apart",
    /// A leader serves reads without confirming its leadership.
    StaleRead = "stale-read",
    /// A follower acknowledges entries before it has appended them.
    FollowerAcksEarly = "follower-acks-early",
    /// A forwarded write is sent twice.
    ForwardTwice = "forward-twice",
    /// Some writes do not advance the revision.
    RevisionStuck = "revision-stuck",
    /// A key space's revision sometimes decreases, so that later revisions are reused.
    RevisionBack = "revision-back",
    /// A range delete skips its last key.
    LastKeySpared = "last-key-spared",
    /// A transaction's comparison treats a modified key as unmodified.
    CompareIgnored = "compare-ignored",
    /// One replica skips a change that the others apply.
    ReplicaDiffers = "replica-differs",
    /// A watcher misses some events.
    WatchGap = "watch-gap",
    /// A watcher receives some events twice.
    WatchTwice = "watch-twice",
    /// A put does not return the previous key-value.
    PreviousForgotten = "previous-forgotten",
    /// A lease expires after half its TTL.
    LeaseEarly = "lease-early",
    /// A new leader ignores that its predecessor may have renewed leases from memory.
    LeaseRenewalForgotten = "lease-renewal-forgotten",
    /// A partition serves slots that have moved away.
    OwnershipUnchecked = "ownership-unchecked",
    /// The clock of a slot jumps ahead when it moves.
    SlotClockJumps = "slot-clock-jumps",
    /// A segment of the log archive claims to continue its predecessor although entries are missing.
    ArchiveGapHidden = "archive-gap-hidden",
    /// A node does not adopt the time in the messages that it receives.
    TimeNotCarried = "time-not-carried",
    /// An election extends a lease beyond its cover.
    LeaseOutlivesCover = "lease-outlives-cover",
    /// Leases use the wall clock.
    LeaseByWallClock = "lease-by-wall-clock",
    /// The lease clock pauses after each leader change.
    LeaseReset = "lease-reset",
    /// The lease clock keeps running on a leader that has lost its quorum.
    ClockWithoutQuorum = "clock-without-quorum",
    /// A watcher receives events out of order.
    WatchReordered = "watch-reordered",
    /// A state transfer omits the sessions that deduplicate retries.
    SessionsNotSent = "sessions-not-sent",
    /// A leader counts an append as acknowledged although no response arrived.
    QuorumMiscounted = "quorum-miscounted",
    /// A log truncation is not persisted.
    CutNotPersisted = "cut-not-persisted",
    /// Compaction removes some live keys.
    CompactedAlive = "compacted-alive",
    /// A membership change that is rejected during a leadership transfer is retried forever without a delay.
    MembershipSpin = "membership-spin",
    /// A group's timer fires early and busy-loops until its deadline.
    EarlyTick = "early-tick",
    /// A snapshot is published before its files are uploaded.
    PublishedEarly = "published-early",
    /// A snapshot's permit is sometimes not released after publishing.
    PermitLost = "permit-lost",
    /// A snapshot reports a log index that is one too high.
    SnapshotOneOff = "snapshot-one-off",
    /// A sweep deletes pinned snapshot sets.
    PinIgnored = "pin-ignored",
    /// Hosts receive the assignments for a service's next step before the step is committed.
    OrdersBeforeStep = "orders-before-step",
    /// A host ignores the fencing token and accepts stale assignments.
    FenceIgnored = "fence-ignored",
    /// A state transfer omits a service's id counters.
    NumbersNotSent = "numbers-not-sent",
    /// Instance failure counts are reset when a service gets a new owner.
    FailuresReset = "failures-reset",
    /// A host erases the data of an instance that is missing from its assignments.
    ErasedByOmission = "erased-by-omission",
    /// A failover promotes a replica before enough replicas are fenced.
    PromotedUnfenced = "promoted-unfenced",
    /// A failover believes the position of a replica that has restarted.
    RestartTrusted = "restart-trusted",
    /// A failover promotes the replica with the lowest position.
    LaggardPromoted = "laggard-promoted",
    /// An asynchronous primary is stopped for a restart while a departing replica could succeed it.
    PrimaryStoppedEarly = "primary-stopped-early",
    /// A raised `acks` is taken to cover the writes from before, which a lagging replica lacks.
    BacklogForgotten = "backlog-forgotten",
    /// The removal of a shard is final before its instances have stopped, so an abort brings it back empty.
    ShardRemovedEarly = "shard-removed-early",
    /// A shard whose forced removal was just taken back can be abandoned again without force.
    AbandonedAgain = "abandoned-again",
    /// A volume can be attached to an instance that a primary then overwrites.
    AttachOverwrites = "attach-overwrites",
    /// A node keeps trusting its copy of the access policy although it cannot confirm it.
    StalePolicyTrusted = "stale-policy-trusted",
    /// The permits of one step are not counted against each other.
    PermitNotCounted = "permit-not-counted",
    /// A permit ends when its instance stops, instead of when that is ready again.
    PermitExpires = "permit-expires",
    /// An instance that is unavailable without a permit does not count against the budgets of its zone, site or service.
    FailuresNotCounted = "failures-not-counted",
    /// A change plan starts a wave before the health gate and the approval that precede it.
    WaveSkipped = "wave-skipped",
    /// An entity's update is applied whatever its epoch and version.
    EntityUnfenced = "entity-unfenced",
    /// A repeated request id changes an entity again.
    EntityRequestRepeated = "entity-request-repeated",
    /// A member's copy of an entity is confirmed although the member was deposed.
    EntityStaleRead = "entity-stale-read",
    /// Some processed messages stay in their mailbox.
    EntityMessageKept = "entity-message-kept",
    /// A callee's commit does not reach the caller's journal.
    EntityStepUnrecorded = "entity-step-unrecorded",
    /// A primary that its agent has restarted takes its role again without a controller.
    RestartPromoted = "restart-promoted",
    /// An agent restarts an instance only while it is attached to a controller.
    RestartNeedsController = "restart-needs-controller",
    /// The instances of silent hosts are replaced, however many those are.
    SilenceTakenForDeath = "silence-taken-for-death",
    /// A lost node does not count when the number of voters is decided.
    LostShrinksGroup = "lost-shrinks-group",
    /// A replica replaces a voter before it has caught up.
    PromotedEarly = "promoted-early",
    /// Rebalancing moves a voter whatever that does to the zones.
    RebalanceIgnoresZones = "rebalance-ignores-zones",
    /// The meta leader removes a silent node instead of marking it as lost.
    LostNodeRemoved = "lost-node-removed",
    /// The status counts unreachable voters among those that would survive a failure.
    DeadVotersCounted = "dead-voters-counted",
    /// A namespace's Raft term and index start anew when it moves.
    TermRestarts = "term-restarts",
    /// A follower accepts a commit hint from any leader of its term.
    HintByTerm = "hint-by-term",
    /// A node whose log has dropped its tail waits for its peers no longer than after any crash.
    LostTailTrusted = "lost-tail-trusted",
    /// After a restart, replicas vote without waiting for the missing voters.
    ColdStartSkipped = "cold-start-skipped",
    /// A replica that has not heard from all voters campaigns in a term that its disk may have forgotten.
    TermReused = "term-reused",
    /// A replica follows a leader that lacks an entry which the replica has committed.
    ForkIgnored = "fork-ignored",
    /// A snapshot job uses a repository that holds another history of the cluster.
    LineageUnchecked = "lineage-unchecked",
    /// A node relies on its own wall clock although the majority contradicts it.
    WrongClockTrusted = "wrong-clock-trusted",
    /// A transaction is decoded before it is compared with the limits.
    DecodedUnchecked = "decoded-unchecked",
}

/// Enables the named bug in this process. Fails if the name is unknown or the build has no injected bugs.
pub fn enable(name: &str) -> Result<(), String> {
    if !COMPILED_IN {
        return Err("this build has no injected bugs; rebuild it with HOLDFAST_PLANTED=1".into());
    }
    let names = || ALL.iter().map(|(_, name)| *name);
    let found = names().position(|known| known == name);
    let index = found.ok_or_else(|| {
        format!(
            "unknown injected bug `{name}`; valid names: {}",
            names().collect::<Vec<_>>().join(", ")
        )
    })?;
    ENABLED.store(index, Ordering::Relaxed);
    Ok(())
}

/// Returns whether `bug` is enabled. In a normal build this is constant `false`, so the guarded code is
/// optimized away.
#[inline]
pub fn is_enabled(bug: InjectedBug) -> bool {
    COMPILED_IN
        && ALL
            .get(ENABLED.load(Ordering::Relaxed))
            .is_some_and(|(enabled, _)| *enabled == bug)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bugs_can_be_enabled_only_if_compiled_in() {
        assert_eq!(enable("stale-read").is_ok(), COMPILED_IN);
        assert_eq!(is_enabled(InjectedBug::StaleRead), COMPILED_IN);
        assert!(enable("no-such-bug").is_err());
    }
}
