//! `holdfast snapshot`: create, jobs, watch, cancel, list, show, diff, verify, pin, unpin, prune, schedule, limits.

mod diff;
mod job;
mod limits;
mod schedule;
mod set;
mod table;
mod values;
mod verify;

use super::{Session, now_ms};
use crate::failure::{Failure, Result};
use clap::Subcommand;
use holdfast_client::SnapshotJobId;
use holdfast_client::{ErrorKind, v1};

pub use values::Set;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast snapshot create --wait            snapshot all partitions and wait for the result
  holdfast snapshot list                     list snapshot sets
  holdfast snapshot verify --set latest      read a set back and verify its checksums
  holdfast snapshot schedule --interval 1h --keep 24

A snapshot job takes one snapshot per partition; together they form a set. A set is named by its ID or `latest`.
A set that lacks a partition without a quorum is partial, and is never `latest`.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Snapshot,
}

#[derive(Subcommand, Debug)]
pub enum Snapshot {
    /// Snapshot all or selected partitions
    #[command(after_help = "\
Examples:
  holdfast snapshot create                   start a job and print its ID
  holdfast snapshot create --wait            wait for it; Ctrl-C does not cancel the job
  holdfast snapshot create --partitions 0-63,70 --label why=upgrade --wait
  holdfast snapshot create --partitions 5 --min-log-id 1200 --wait
  holdfast snapshot create --wait -o json | jq .set

Exit status with --wait: 0 all partitions succeeded; 1 some failed; 3 the outcome is unknown.")]
    Create(job::Create),
    /// List running and recent snapshot jobs
    #[command(after_help = "\
Examples:
  holdfast snapshot jobs
  holdfast snapshot jobs --running -o json")]
    Jobs {
        /// List only running jobs
        #[arg(long)]
        running: bool,
    },
    /// Follow a job until it ends, like `create --wait`
    #[command(after_help = "\
Examples:
  holdfast snapshot jobs                     list job IDs
  holdfast snapshot watch 12")]
    Watch {
        /// Job ID
        job: SnapshotJobId,
    },
    /// Cancel a job; snapshots that it has already published are kept
    #[command(after_help = "\
Examples:
  holdfast snapshot jobs --running           list job IDs
  holdfast snapshot cancel 12")]
    Cancel {
        /// Job ID
        job: SnapshotJobId,
    },
    /// List the snapshot sets in the repository, and the times that can be restored
    #[command(after_help = "\
Examples:
  holdfast snapshot list
  holdfast snapshot list -o json | jq '.sets[-1].id'")]
    List,
    /// Show a set and its partition snapshots
    #[command(after_help = "\
Examples:
  holdfast snapshot show latest
  holdfast snapshot show 7 -o json")]
    Show {
        /// Set ID, or `latest`
        set: Set,
    },
    /// Show the partitions in which two sets differ
    #[command(after_help = "\
Examples:
  holdfast snapshot diff 6 latest
  holdfast snapshot diff 6 7 -o json | jq .equal")]
    Diff {
        /// First set ID, or `latest`
        a: Set,
        /// Second set ID, or `latest`
        b: Set,
    },
    /// Read a set back, verify its checksums, open the data and compare the state hash
    #[command(after_help = "\
Examples:
  holdfast snapshot verify                   verify the latest set in full
  holdfast snapshot verify --set latest --sample 10%
  holdfast snapshot verify --set 7 --partitions 0-3

Exit status: 0 the set is intact; 1 it is corrupt; 3 part of it could not be read, or there was not enough disk
space to open it.")]
    Verify(verify::Verify),
    /// Exempt a set from retention
    #[command(after_help = "\
Examples:
  holdfast snapshot pin latest
  holdfast snapshot pin 7                    keep it until `holdfast snapshot unpin 7`")]
    Pin {
        /// Set ID, or `latest`
        set: Set,
    },
    /// Subject a pinned set to retention again
    #[command(after_help = "\
Examples:
  holdfast snapshot unpin 7")]
    Unpin {
        /// Set ID, or `latest`
        set: Set,
    },
    /// Delete the sets and files that the retention policy does not keep
    #[command(after_help = "\
Examples:
  holdfast snapshot prune --dry-run          show what would be deleted
  holdfast snapshot prune")]
    Prune {
        /// Show what would be deleted without deleting it
        #[arg(long)]
        dry_run: bool,
    },
    /// Show or change the schedule and retention of automatic snapshots
    #[command(after_help = "\
Examples:
  holdfast snapshot schedule                 show the schedules
  holdfast snapshot schedule --interval 1h --keep 24 --keep-for 7d
  holdfast snapshot schedule --window 22:30-6
  holdfast snapshot schedule --namespace team-a --entries 100000 --bytes 1GiB
  holdfast snapshot schedule --namespace team-a --remove

Omitted settings are unchanged. A schedule takes no snapshots unless --interval, --entries or --bytes is set.")]
    Schedule(schedule::Schedule),
    /// Show or change the cluster-wide limit on concurrent partition snapshots
    #[command(after_help = "\
Examples:
  holdfast snapshot limits                   show the limit
  holdfast snapshot limits --concurrency 8   running snapshots are not interrupted

Each controller also limits its own snapshots, and lowers that limit under client load.")]
    Limits(limits::Limits),
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    match args.command {
        Snapshot::Create(args) => job::create(&session, args).await,
        Snapshot::Jobs { running } => job::list(&session, running).await,
        Snapshot::Watch { job } => job::watch(&session, job).await,
        Snapshot::Cancel { job } => job::cancel(&session, job).await,
        Snapshot::List => set::list(&session).await,
        Snapshot::Show { set } => set::show(&session, set).await,
        Snapshot::Diff { a, b } => diff::run(&session, a, b).await,
        Snapshot::Verify(args) => verify::run(&session, args).await,
        Snapshot::Pin { set } => set::pin(&session, set, true).await,
        Snapshot::Unpin { set } => set::pin(&session, set, false).await,
        Snapshot::Prune { dry_run } => set::prune(&session, dry_run).await,
        Snapshot::Schedule(args) => schedule::run(&session, args).await,
        Snapshot::Limits(args) => limits::run(&session, args).await,
    }
}

/// Resolves a set. Callers use its ID from then on, because `latest` can change at any time.
async fn find(session: &Session, set: Set) -> Result<v1::SnapshotSet> {
    let number = match set {
        Set::Latest => None,
        Set::Number(number) => Some(number),
    };
    let found = session.call(session.cluster.snapshot_set(number)).await;
    found.map_err(|error| {
        let missing = error.kind == ErrorKind::NotFound;
        let failure = Failure::from(error);
        match set {
            Set::Latest if missing => failure.with_hint("create one: holdfast snapshot create --wait"),
            Set::Number(_) if missing => failure.with_hint("list them with: holdfast snapshot list"),
            Set::Latest | Set::Number(_) => failure,
        }
    })
}

/// Resolves a set, and fails if its metadata is corrupt.
async fn read(session: &Session, set: Set) -> Result<v1::SnapshotSet> {
    let found = find(session, set).await?;
    if found.damage.is_empty() {
        return Ok(found);
    }
    Err(
        Failure::failed(format!("set {} is corrupt: {}", found.id, found.damage))
            .with_hint("an earlier set may be intact: holdfast snapshot list"),
    )
}
