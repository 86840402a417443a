//! Commands for snapshot jobs: create, watch, jobs and cancel.

use super::values::{self, LogIndex, Range};
use super::{Session, now_ms, table};
use crate::args::label;
use crate::failure::{Failure, Result};
use crate::progress::job::follow;
use holdfast_client::SnapshotJobId;
use holdfast_client::{ErrorKind, NewSnapshot, SnapshotJobStream, v1};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(clap::Args, Debug)]
pub struct Create {
    /// Partitions to snapshot, such as 0-63,70 [default: all]
    #[arg(long, value_delimiter = ',', value_name = "RANGE,...")]
    partitions: Vec<Range>,
    /// Snapshot only the partitions that hold this namespace
    #[arg(short, long)]
    namespace: Option<String>,
    /// Wait until each snapshot includes this log index; PARTITION=INDEX applies to one partition
    #[arg(long, value_delimiter = ',', value_name = "INDEX,...")]
    min_log_id: Vec<LogIndex>,
    /// Label to store with the set; may be repeated
    #[arg(long, value_parser = label, value_name = "NAME=VALUE")]
    label: Vec<(String, String)>,
    /// Publish the set although the repository lacks the cluster's earlier ones, as after a move to an empty one
    #[arg(long, conflicts_with_all = ["partitions", "namespace"])]
    new_repository: bool,
    /// Wait for the job to end and show the result of each partition
    #[arg(long)]
    wait: bool,
}

#[derive(Serialize)]
struct List {
    jobs: Vec<v1::SnapshotJob>,
}

/// The JSON output for a job.
#[derive(Serialize)]
struct JobResult {
    job: u64,
    /// 0 until the set is published.
    set: u64,
    /// The set that lacks the partitions without a quorum, if one was published.
    #[serde(skip_serializing_if = "Option::is_none")]
    partial_set: Option<u64>,
    partitions: Vec<PartitionResult>,
}

#[derive(Serialize)]
struct PartitionResult {
    partition: u32,
    node: u64,
    log_id: u64,
    bytes_sent: u64,
    bytes_reused: u64,
    ms: u64,
    /// Why the snapshot failed. Empty if it succeeded or is still pending.
    error: String,
}

impl JobResult {
    fn new(job: &v1::SnapshotJob) -> JobResult {
        let part = |task: &v1::SnapshotTask| PartitionResult {
            partition: task.partition,
            node: task.node,
            log_id: task.log_index,
            bytes_sent: task.bytes_sent,
            bytes_reused: task.bytes_reused,
            ms: task.ms,
            error: table::failure_reason(task).unwrap_or_default(),
        };
        JobResult {
            job: job.id,
            set: job.set,
            partial_set: Some(job.partial_set).filter(|set| *set != 0),
            partitions: job.tasks.iter().map(part).collect(),
        }
    }
}

impl Create {
    fn request(self) -> Result<NewSnapshot> {
        let partitions = values::partitions(&self.partitions);
        let (min_log_index, min_log_indexes) = values::minima(&self.min_log_id)?;
        let mut named = min_log_indexes.keys();
        if let Some(extra) = named.find(|id| !partitions.is_empty() && !partitions.contains(id)) {
            return Err(Failure::usage(format!(
                "--min-log-id names partition {extra}, which is not in --partitions"
            ))
            .with_hint("add it to --partitions, or remove it from --min-log-id"));
        }
        let mut labels = BTreeMap::new();
        for (name, value) in self.label {
            if let Some(before) = labels.insert(name.clone(), value) {
                return Err(
                    Failure::usage(format!("duplicate --label {name}, already set to {before:?}"))
                        .with_hint("specify each label once"),
                );
            }
        }
        if self.new_repository {
            let (name, value) = backup::NEW_REPOSITORY_LABEL;
            labels.insert(name.to_owned(), value.to_owned());
        }
        Ok(NewSnapshot {
            partitions,
            namespace: self.namespace.unwrap_or_default(),
            min_log_index,
            min_log_indexes,
            labels,
        })
    }
}

/// `holdfast snapshot create`.
pub async fn create(session: &Session, args: Create) -> Result {
    let wait = args.wait;
    let (first, stream) = begin(session, args.request()?).await?;
    if wait {
        return end(session, &follow(first, stream).await?);
    }
    let id = first.id;
    session.output.done(&JobResult::new(&first), id.to_string())?;
    if first.ended_ms != 0 {
        return check_result(&first);
    }
    eprintln!("the job is running; follow it with: holdfast snapshot watch {id}");
    Ok(())
}

/// Starts a job and returns its first status. After a Ctrl-C before that, the job may or may not exist.
async fn begin(session: &Session, new: NewSnapshot) -> Result<(v1::SnapshotJob, SnapshotJobStream)> {
    let started = session.call(async {
        let mut stream = session.cluster.create_snapshot(new).await?;
        let first = stream.next().await?;
        Ok((first, stream))
    });
    let started = tokio::select! {
        started = started => started?,
        _ = tokio::signal::ctrl_c() => {
            return Err(Failure::unavailable("interrupted before the snapshot job's ID was received")
                .with_hint("check whether it started: holdfast snapshot jobs"));
        }
    };
    require_first(started)
}

/// Requires the first message, which every job stream must have.
fn require_first(
    (first, stream): (Option<v1::SnapshotJob>, SnapshotJobStream),
) -> Result<(v1::SnapshotJob, SnapshotJobStream)> {
    let empty = || {
        Failure::unavailable("the snapshot job's stream ended without a status")
            .with_hint("check whether it started: holdfast snapshot jobs")
    };
    Ok((first.ok_or_else(empty)?, stream))
}

/// `holdfast snapshot watch`.
pub async fn watch(session: &Session, job: SnapshotJobId) -> Result {
    let watched = session.call(async {
        let mut stream = session.cluster.watch_snapshot_job(job).await?;
        let first = stream.next().await?;
        Ok((first, stream))
    });
    let (first, stream) = require_first(watched.await.map_err(unknown)?)?;
    end(session, &follow(first, stream).await?)
}

/// `holdfast snapshot jobs`.
pub async fn list(session: &Session, running: bool) -> Result {
    let list = List {
        jobs: session.call(session.cluster.snapshot_jobs(running)).await?,
    };
    session
        .output
        .show(&list, |output| table::jobs(output, &list.jobs, now_ms()))
}

/// `holdfast snapshot cancel`.
pub async fn cancel(session: &Session, job: SnapshotJobId) -> Result {
    let after = session.call(session.cluster.cancel_snapshot_job(job)).await;
    let after = after.map_err(unknown)?;
    session
        .output
        .done(&after, format!("snapshot job {job} is {}", after.state))?;
    if after.state() == v1::SnapshotState::Cancelled {
        return Ok(());
    }
    Err(Failure::failed(format!("snapshot job {job} was not cancelled"))
        .with_hint(too_late(job, after.state())))
}

/// The hint for a job that is too far along to be cancelled.
fn too_late(job: SnapshotJobId, state: v1::SnapshotState) -> String {
    match state {
        v1::SnapshotState::Publishing => {
            format!("it is already publishing its set; follow it with: holdfast snapshot watch {job}")
        }
        _ => "it had already ended; check its result with: holdfast snapshot list".to_owned(),
    }
}

/// Adds a hint to NotFound, which is also returned for jobs that are no longer retained.
fn unknown(error: holdfast_client::Error) -> Failure {
    let missing = error.kind == ErrorKind::NotFound;
    let failure = Failure::from(error);
    if missing {
        failure.with_hint("list them with: holdfast snapshot jobs")
    } else {
        failure
    }
}

/// Prints a finished job, and fails if the job failed.
fn end(session: &Session, job: &v1::SnapshotJob) -> Result {
    session
        .output
        .show(&JobResult::new(job), |output| table::job(output, job))?;
    check_result(job)
}

/// Fails unless a finished job snapshotted every partition. The error groups partitions by cause.
fn check_result(job: &v1::SnapshotJob) -> Result {
    let mut failed: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for task in &job.tasks {
        if let Some(reason) = table::failure_reason(task) {
            failed.entry(reason).or_default().push(task.partition);
        }
    }
    if failed.is_empty() && job.state() == v1::SnapshotState::Done {
        return Ok(());
    }
    let id = job.id;
    let state = &job.state;
    if failed.is_empty() {
        let reason = if job.error.is_empty() {
            "no reason was reported"
        } else {
            &job.error
        };
        return Err(Failure::failed(format!("snapshot job {id} {state}: {reason}"))
            .with_hint("check its result with: holdfast snapshot list"));
    }
    let each = failed
        .iter()
        .map(|(reason, partitions)| format!("{}: {reason}", values::ranges(partitions)));
    let each = each.collect::<Vec<String>>().join("; ");
    let mut all: Vec<u32> = failed.into_values().flatten().collect();
    all.sort_unstable();
    let message = format!(
        "{} of {} partition snapshots failed: {each}",
        all.len(),
        job.tasks.len()
    );
    if job.partial_set != 0 {
        return Err(Failure::failed(message).with_hint(format!(
            "set {} restores the namespaces of the other partitions, but no cluster; see: holdfast status",
            job.partial_set
        )));
    }
    Err(Failure::failed(message).with_hint(format!(
        "retry them with: holdfast snapshot create --wait --partitions {}",
        values::ranges(&all)
    )))
}

#[cfg(test)]
mod tests;
