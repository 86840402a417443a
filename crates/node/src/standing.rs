//! Tracks and reports whether this node's replicas can vouch for their logs: after a restart, and after a fork.
//! See `docs/design/storage.md`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raft::ColdStart;
use storage::LogStore;
use types::PartitionId;
use types::injected_bug::{self, InjectedBug};

use crate::config::Config;
use crate::core::Core;
use crate::identity::{DataDir, IdentityError};

/// Interval between the checks whether all replicas are confirmed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A wait is logged once in this many checks, and not at the first, because peers take a moment to connect.
const POLLS_PER_LOG: u32 = 10;

/// Classifies the start with the number `boots`.
pub(crate) fn cold_start(
    config: &Config,
    data: &DataDir,
    log: &dyn LogStore,
    boots: u64,
) -> Result<ColdStart, IdentityError> {
    if injected_bug::is_enabled(InjectedBug::LostTailTrusted) {
        // The start counts as an ordinary restart.
    } else if log.has_lost_tail() {
        return Ok(ColdStart::LostTail);
    }
    if injected_bug::is_enabled(InjectedBug::ColdStartSkipped) {
        return Ok(ColdStart::No);
    }
    if boots == 1 && data.first_start()?.is_some() {
        return Ok(ColdStart::No);
    }
    let wait = Duration::from_millis(config.raft.cold_start_wait_ms);
    Ok(ColdStart::Restart { wait })
}

fn is_confirmed(core: &Core) -> bool {
    core.raft().replicas().iter().all(raft::Replica::is_confirmed)
}

/// Records the log's length, so that the next start notices a shorter one. The replicas must be closed.
pub(crate) fn record_clean_stop(core: &Core, data: &DataDir) {
    if let Err(error) = data.record_clean_stop(core.raft().stores().log.sequence()) {
        tracing::warn!(%error, "failed to record the clean stop");
    }
}

/// Logs whom the replicas wait for. Completes once all are confirmed.
pub(crate) async fn run(core: Arc<Core>) {
    let mut polls = 0;
    while !is_confirmed(&core) {
        tokio::time::sleep(POLL_INTERVAL).await;
        polls += 1;
        if polls % POLLS_PER_LOG == 3
            && let Some(wait) = vote_wait(&core)
        {
            tracing::warn!("{wait}");
        }
    }
    let log = core.raft().stores().log;
    if log.has_lost_tail()
        && let Err(error) = log.forget_lost_tail()
    {
        tracing::warn!(%error, "failed to record that the replicas have made up for the dropped log write");
    }
}

/// Says which peers the replicas of leaderless groups wait for before they vote.
pub(crate) fn vote_wait(core: &Core) -> Option<String> {
    let replicas = core.raft().replicas();
    let leaderless = replicas.iter().filter(|replica| !replica.has_working_leader());
    let waits: Vec<raft::VoteWait> = leaderless.filter_map(raft::Replica::vote_wait).collect();
    let remaining = waits.first()?.remaining;
    let missing: BTreeSet<_> = waits.iter().flat_map(|wait| &wait.missing).collect();
    let missing: Vec<String> = missing.into_iter().map(|node| format!("node {node}")).collect();
    let (count, missing) = (waits.len(), missing.join(" and "));
    Some(match remaining {
        Some(remaining) => format!(
            "after a restart, {count} replicas wait another {} s for {missing} before they vote",
            remaining.as_secs()
        ),
        None => format!(
            "the log has dropped a damaged last write, so {count} replicas do not vote until {missing} is back; see the \
             runbook \"Corruption\""
        ),
    })
}

/// What `status` says about this node's replicas.
pub(crate) fn problems(core: &Core) -> Vec<String> {
    let replicas = core.raft().replicas();
    vote_wait(core)
        .into_iter()
        .chain(replicas.iter().filter_map(describe_fork))
        .collect()
}

fn describe_fork(replica: &raft::Replica) -> Option<String> {
    let fork = replica.fork()?;
    Some(format!(
        "replica {} of partition {} has forked and serves nothing: {fork}. It has acknowledged writes that the cluster \
         has lost; see the runbook \"Corruption\"",
        replica.replica_id(),
        replica.partition()
    ))
}

/// Stops serving from a replica that has forked, and copies its state, which a leader could overwrite after a restart.
pub(crate) async fn on_fork(core: Arc<Core>, partition: PartitionId) {
    let Some(replica) = core.replica(partition) else {
        return;
    };
    let Some(text) = describe_fork(&replica) else {
        return;
    };
    tracing::error!("{text}");
    core.update_serving();
    core.leaders().evict(partition);
    if partition == PartitionId::META {
        // Routing and authorization would follow the wrong history.
        core.refusal.refuse_permanently(text);
    }
    let store = replica.store();
    match core
        .env()
        .blocking
        .run(move || store.quarantine())
        .await
        .flatten()
    {
        Ok(Some(copy)) => {
            tracing::error!(%partition, copy = %copy.display(), "saved a copy of the forked replica")
        }
        Ok(None) => {}
        Err(error) => tracing::error!(%partition, %error, "failed to save a copy of the forked replica"),
    }
}
