//! `holdfast recover`: creates a new cluster from the data directories of the surviving controllers, without
//! contacting any of them.

use super::restore::{self, Created, Target};
use super::snapshot::Set;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, date};
use crate::progress::{self, WaitNotice};
use backup::restore::recover::{PartitionReport, RecoverError, Recovery, Report, SourceKind};
use backup::restore::{RestoreError, SetSelector};
use env::Env;
use node::identity::IdentityError;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast recover --from /var/lib/holdfast --dry-run           show what is recovered and what may be lost
  holdfast recover --from /var/lib/holdfast --data-dir /var/lib/holdfast-new
  holdfast recover --from node-1 --from node-4 --repository s3://bucket/prefix --data-dir new
  holdfast recover --from node-1 --accept-lost 3,7 --data-dir new

Use this only if a majority of controllers is lost permanently. Stop the survivors first, and copy their data directories
to one host. They are only read. Each partition comes from its most up-to-date replica, including the entries that are only
in its Raft log, or from the snapshot set if that is newer.

As after `holdfast restore`, the new cluster starts with one controller that holds all data, and others join it with empty
data directories. It has a new cluster ID and rejects the old controllers. Keys and leases are preserved, revisions jump
forward, resumed watches fail as compacted, and writes from old sessions are rejected.")]
pub struct Args {
    /// Data directory of a surviving controller; repeat for each survivor
    #[arg(long, value_name = "DIR", required = true, num_args = 1..)]
    from: Vec<PathBuf>,
    /// Data directory of the new cluster's first controller; must be empty or not exist
    #[arg(long, value_name = "DIR", required_unless_present = "dry_run")]
    data_dir: Option<PathBuf>,
    /// Snapshot repository for partitions that have no newer surviving replica: a URL or a local directory
    #[arg(long, value_name = "URL", value_parser = restore::repository)]
    repository: Option<String>,
    /// Set ID in the repository [default: latest]
    #[arg(long, value_name = "SET", requires = "repository")]
    set: Option<Set>,
    /// Keyring file for an encrypted set
    #[arg(long, value_name = "FILE", requires = "repository")]
    keyring: Option<PathBuf>,
    /// Accept a set that is not encrypted, although the keyring cannot authenticate it
    #[arg(long, requires = "keyring")]
    allow_plaintext: bool,
    /// Start these partitions empty if they have neither a surviving replica nor a snapshot
    #[arg(long, value_name = "PARTITION,...", value_delimiter = ',')]
    accept_lost: Vec<u32>,
    /// Show what would be recovered without writing anything
    #[arg(long)]
    dry_run: bool,
}

/// The JSON output of a recovery.
#[derive(Serialize)]
struct Done<'a> {
    from: &'a Report,
    #[serde(flatten)]
    created: Created,
}

/// Runs the command.
pub async fn run(args: &Args, output: &Output) -> Result {
    if let Some(data_dir) = &args.data_dir {
        check_outside(data_dir, &args.from)?;
    }
    let target = Target::new(args.data_dir.as_deref(), args.dry_run)?;
    let selector = match args.set {
        Some(Set::Number(set)) => SetSelector::Number(types::SnapshotSetId(set.0)),
        Some(Set::Latest) | None => SetSelector::Latest,
    };
    let env = Env::production();
    let keys = restore::keys(args.keyring.as_deref())?;
    let planning = Recovery::plan(
        args.from.clone(),
        args.repository.as_deref().map(|url| (url, keys, selector)),
        &env,
    );
    let recovery = WaitNotice::new()
        .on("the replicas to be verified", planning)
        .await
        .map_err(failure)?;
    if args.keyring.is_some()
        && !args.allow_plaintext
        && let Some(set) = recovery.set_contents()
    {
        restore::require_encrypted(&set)?;
    }
    let report = recovery.report();
    for warning in &report.warnings {
        eprintln!("warning: {warning}");
    }
    let mut done = Done {
        from: report,
        created: Created::default(),
    };
    let Some(target) = target else {
        return output.show(&done, |output| match &report.lost()[..] {
            [] => table(output, report),
            lost => format!("{}\n{}", table(output, report), lost_hint(lost)),
        });
    };
    output.table_only(|output| table(output, report))?;
    let copied = Arc::default();
    let work = recovery.run(&args.accept_lost, &target.host, &copied);
    let recovered = progress::bytes("recovering", &copied, report.bytes(), work).await;
    let identity = recovered.map_err(|error| target.abandon(failure(error)))?;
    done.created = target.created(&identity);
    output.done(
        &done,
        restore::next(identity.cluster, target.path(), report.partitions.len()),
    )
}

/// Rejects a target that is, or is inside, one of the survivors.
fn check_outside(data_dir: &Path, survivors: &[PathBuf]) -> Result {
    let absolute = std::path::absolute(data_dir).unwrap_or_default();
    let existing = absolute
        .ancestors()
        .find_map(|path| path.canonicalize().ok())
        .unwrap_or_default();
    let contains = |survivor: &&PathBuf| {
        survivor
            .canonicalize()
            .is_ok_and(|path| existing.starts_with(path))
    };
    match survivors.iter().find(contains) {
        Some(survivor) => Err(Failure::usage(format!(
            "--data-dir must be outside {}, which is never modified",
            survivor.display()
        ))
        .with_hint("recover into another directory, and move it into place afterwards")),
        None => Ok(()),
    }
}

fn table(output: &Output, report: &Report) -> String {
    let header = [
        "PARTITION",
        "SOURCE",
        "LAST INDEX",
        "FROM LOG",
        "MAY BE LOST",
        "NAMESPACES",
    ];
    let rows = report
        .partitions
        .iter()
        .map(|partition| row(partition, report.set));
    let complete = report
        .partitions
        .iter()
        .filter(|partition| partition.complete)
        .count();
    let mut text = output.table(&header, rows.collect());
    text.push_str(&format!(
        "\n\n{complete} of {} partitions provably have every acknowledged write",
        report.partitions.len()
    ));
    if complete + report.lost().len() < report.partitions.len() {
        text.push_str(
            "\nthe lost controllers may have acknowledged writes that the survivors never received",
        );
    }
    text
}

fn row(partition: &PartitionReport, set: Option<u64>) -> Vec<Text> {
    let source = match partition.source {
        SourceKind::Survivor => partition.data_dir.clone().unwrap_or_default(),
        SourceKind::Snapshot => format!("set {}", set.unwrap_or_default()),
        SourceKind::Lost => "none".to_owned(),
    };
    let loss = match partition.source {
        SourceKind::Lost => Text::styled("everything", Severity::Bad),
        _ if partition.complete => Text::styled("nothing", Severity::Good),
        _ if partition.until_ms == 0 => Text::styled("any write", Severity::Warn),
        _ => Text::styled(
            format!("writes after {} UTC", date(partition.until_ms)),
            Severity::Warn,
        ),
    };
    let namespaces = partition
        .namespaces
        .iter()
        .map(|namespace| match namespace.revision {
            Some(revision) => format!("{} at revision {revision}", namespace.namespace),
            None => namespace.namespace.clone(),
        });
    let namespaces = match partition.id {
        0 => "(cluster map)".to_owned(),
        _ => namespaces.collect::<Vec<_>>().join("\n"),
    };
    vec![
        cell(partition.id),
        cell(source),
        cell(partition.index),
        cell(partition.log_entries),
        loss,
        cell(namespaces),
    ]
}

fn lost_hint(lost: &[u32]) -> String {
    let lost: Vec<String> = lost.iter().map(u32::to_string).collect();
    format!(
        "for the partitions without a source, add more survivors or --repository URL, or start them empty with --accept-lost {}",
        lost.join(",")
    )
}

fn failure(error: RecoverError) -> Failure {
    let failure = Failure::failed(holdfast_client::chain(&error));
    match error {
        RecoverError::Identity(IdentityError::InUse(_)) => failure.with_hint("stop that controller first"),
        RecoverError::Identity(_) | RecoverError::Unreadable { .. } => {
            failure.with_hint("repair or copy that directory, or leave it out of --from")
        }
        RecoverError::NotDataDir(_) => failure.with_hint("--from takes the --data-dir of `holdfast serve`"),
        RecoverError::OtherCluster { .. } => failure.with_hint("list only directories of one cluster"),
        RecoverError::Forked { .. } => failure.with_hint("list only the directories of the history to keep"),
        RecoverError::NoMap(_) => failure.with_hint("add more survivors, or --repository URL"),
        RecoverError::TooNew(_) => failure.with_hint("use the version of Holdfast that the controllers ran"),
        RecoverError::Lost(lost) => failure.with_hint(lost_hint(&lost)),
        RecoverError::Restore(RestoreError::Repository(_) | RestoreError::NotFound { .. }) => {
            failure.with_hint("check --repository, --set and --keyring, or recover without them")
        }
        RecoverError::Restore(error) => restore::failure(error),
    }
}
