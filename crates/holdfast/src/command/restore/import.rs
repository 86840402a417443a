//! `holdfast restore --from FILE`: imports an etcd snapshot as a new cluster, or as a namespace of a running
//! one. The whole file is validated before anything is written.

use super::super::Session;
use super::super::signals::Signals;
use super::super::snapshot::Set;
use super::{Args, Created, Target};
use crate::failure::{Failure, Result};
use crate::output::{Output, cell, count, size};
use crate::progress::{self, WaitNotice};
use backup::restore::import::{Snapshot, SnapshotError, import, step_bytes};
use backup::service::import::to_api;
use env::Env;
use holdfast_client::v1::{self, import_namespace_request::Step};
use node::identity::Partitioning;
use serde::Serialize;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use types::limits::DEFAULT_PARTITIONS;

/// The namespace that the snapshot becomes in a new cluster.
const DEFAULT_NAMESPACE: &str = "default";

/// The options that apply only to an etcd snapshot.
#[derive(clap::Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Options for an etcd snapshot")]
pub struct Options {
    /// Number of data partitions, which turns automatic splits and merges off [default: 3 at first, then automatic]
    #[arg(long, conflicts_with_all = ["namespace", "new_name"], value_parser = clap::value_parser!(u32)
        .range(1..=i64::from(types::limits::PARTITIONS)))]
    partitions: Option<u32>,
    /// Advance the revision past any that a client can have seen, and compact [default]
    #[arg(long)]
    bump_revision: bool,
    /// Continue at the snapshot's revision, with its history; only for a migration with no write after the snapshot
    #[arg(long, conflicts_with = "bump_revision")]
    keep_revisions: bool,
    /// Do not verify the checksum; needed for member/snap/db from etcd's data directory, which has none
    #[arg(long)]
    skip_hash_check: bool,
}

/// The JSON output of an import.
#[derive(Serialize)]
struct Done {
    from: Contents,
    /// The target namespace.
    namespace: String,
    /// Its state after the import. `None` after a dry run.
    imported: Option<v1::ImportNamespaceResponse>,
    #[serde(flatten)]
    created: Created,
}

/// What the file contains.
#[derive(Serialize)]
struct Contents {
    file: String,
    revision: i64,
    compact_revision: i64,
    events: u64,
    leases: u64,
    bytes: u64,
    auth_enabled: bool,
    users: usize,
    roles: usize,
}

impl Contents {
    fn new(path: &Path, snapshot: &Snapshot) -> Contents {
        let summary = snapshot.summary();
        Contents {
            file: path.display().to_string(),
            revision: summary.revision,
            compact_revision: summary.compact_revision,
            events: summary.events,
            leases: summary.leases,
            bytes: summary.bytes,
            auth_enabled: summary.auth_enabled,
            users: snapshot.auth().users.len(),
            roles: snapshot.auth().roles.len(),
        }
    }
}

/// Runs the command. The cluster is contacted only if it is the target.
pub async fn run(session: Session, args: Args) -> Result {
    let path = args.file().expect("the caller has checked --from");
    let output = &session.output;
    let namespace = target_namespace(&args)?;
    let target = Target::new(
        args.data_dir.as_deref().filter(|_| namespace.is_none()),
        args.dry_run,
    )?;
    let mut snapshot = open(path, !args.import.skip_hash_check).await?;
    let from = Contents::new(path, &snapshot);
    let revision = from.revision;
    let bytes = from.bytes;
    let mut done = Done {
        from,
        namespace: namespace.unwrap_or(DEFAULT_NAMESPACE).to_owned(),
        imported: None,
        created: Created::default(),
    };
    if args.dry_run {
        return output.show(&done, |output| table(output, &done.from));
    }
    output.table_only(|output| table(output, &done.from))?;
    let sent = Arc::default();
    let bump = !args.import.keep_revisions;
    if bump {
        // Passes the revisions of an earlier restore of this file too.
        snapshot.advance_to(machine::restore::revision_before_jump(crate::command::now_ms()));
    }
    let mut next = String::new();
    let imported = match target {
        Some(target) => {
            let partitioning = Partitioning::named_or(args.import.partitions, DEFAULT_PARTITIONS);
            let work = import(snapshot, partitioning, bump, &target.host, &sent);
            let created = progress::bytes("importing", &sent, bytes, work).await;
            let (identity, imported) = created.map_err(|error| target.abandon(super::failure(error)))?;
            done.created = target.created(&identity);
            next = super::next(
                identity.cluster,
                target.path(),
                partitioning.partitions as usize + 1,
            );
            imported
        }
        None => {
            let work = upload(&session, &done.namespace, path, snapshot, bump, &sent);
            progress::bytes("importing", &sent, bytes, work).await?
        }
    };
    if !bump && imported.revision >= revision + 1_000_000_000 {
        eprintln!(
            "warning: the namespace was used before, so its revision jumped and the history was compacted"
        );
    }
    let keys = count(imported.keys as usize, "key");
    let leases = count(imported.leases as usize, "lease");
    let text = format!(
        "\nnamespace {} has {keys} and {leases} at revision {}{next}",
        done.namespace, imported.revision
    );
    done.imported = Some(imported);
    output.done(&done, text)
}

/// Returns the namespace of the running cluster to import into, or `None` for a new cluster.
fn target_namespace(args: &Args) -> Result<Option<&str>> {
    if args.cluster.is_some()
        || args.at.is_some()
        || args.to.is_some()
        || args.to_revision.is_some()
        || args.keyring.is_some()
        || args.without_hosts
        || matches!(args.set, Some(Set::Number(_)))
    {
        return Err(Failure::usage(
            "--keyring, --cluster, --set, --at, --to, --to-revision and --without-hosts need a repository, but --from is a file",
        ));
    }
    let namespace = args.new_name.as_deref().or(args.namespace.as_deref());
    if args.new_name.is_some()
        && args
            .namespace
            .as_deref()
            .is_some_and(|name| name != DEFAULT_NAMESPACE)
    {
        return Err(
            Failure::usage("an etcd snapshot has no namespaces to select from")
                .with_hint("remove --namespace"),
        );
    }
    let from_environment = std::env::var_os("HOLDFAST_DATA_DIR").map(Into::into);
    if namespace.is_some() && args.data_dir != from_environment {
        return Err(Failure::usage(
            "--data-dir creates a new cluster, which cannot be combined with a namespace",
        )
        .with_hint("to import into the running cluster, remove --data-dir"));
    }
    Ok(namespace)
}

async fn open(path: &Path, check_hash: bool) -> Result<Snapshot> {
    if !path.is_file() {
        return Err(Failure::usage(format!(
            "{} is not a regular file",
            path.display()
        )));
    }
    let owned = path.to_owned();
    let opening = Env::production()
        .blocking
        .run(move || Snapshot::open(File::open(owned)?, check_hash));
    let opened = WaitNotice::new().on("the file to be verified", opening).await;
    opened
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| file_failure(path, &error))
}

fn file_failure(path: &Path, error: &SnapshotError) -> Failure {
    Failure::failed(format!("cannot import {}: {error}", path.display())).with_hint(match error {
        SnapshotError::Io(_) => "check the file's permissions and its disk",
        SnapshotError::NotSnapshot(_) => {
            "--from takes a file from `etcdctl snapshot save`, or a snapshot repository"
        }
        SnapshotError::MissingChecksum => "if it is member/snap/db of a stopped etcd, add --skip-hash-check",
        SnapshotError::Truncated { .. } | SnapshotError::Corrupt(_) => {
            "copy the file again, or take a new snapshot"
        }
        SnapshotError::TooLarge(_) => {
            "delete or shrink that key in the source, compact its history, and take a new snapshot"
        }
    })
}

/// Sends the steps to the cluster. Aborts the import on an error or a signal.
async fn upload(
    session: &Session,
    namespace: &str,
    path: &Path,
    snapshot: Snapshot,
    bump_revision: bool,
    sent: &AtomicU64,
) -> Result<v1::ImportNamespaceResponse> {
    let token = Env::production().rng.nonzero();
    let mut signals = Signals::new()?;
    let mut begun = false;
    let mut auth = backup::auth_to_api(snapshot.auth().clone());
    let send = |number, step| {
        let request = v1::ImportNamespaceRequest {
            namespace: namespace.to_owned(),
            token,
            number,
            step: Some(step),
        };
        session.call(session.cluster.import_namespace(request))
    };
    let send_all = async {
        let mut last = v1::ImportNamespaceResponse::default();
        for (number, step) in (0..).zip(snapshot.steps(bump_revision)) {
            let step = step.map_err(|error| file_failure(path, &error))?;
            let bytes = step_bytes(&step);
            last = send(number, to_api(step, &mut auth)).await?;
            sent.fetch_add(bytes, Ordering::Relaxed);
            begun = true;
        }
        Ok(last)
    };
    let result = tokio::select! {
        result = send_all => result,
        signal = signals.next() => Err(Failure::failed(format!("the import was interrupted by {signal}"))
            .with_hint("the same command starts again from scratch")),
    };
    if result.is_err()
        && begun
        && let Err(error) = send(0, Step::Abort(v1::ImportEnd {})).await
    {
        eprintln!("warning: cannot abort the import, which will time out instead: {error}");
    }
    result
}

fn table(output: &Output, from: &Contents) -> String {
    let rows = vec![
        vec![cell("revision"), cell(from.revision)],
        vec![cell("compact revision"), cell(from.compact_revision)],
        vec![cell("puts and deletes"), cell(from.events)],
        vec![cell("leases"), cell(from.leases)],
        vec![cell("users"), cell(from.users)],
        vec![cell("roles"), cell(from.roles)],
        vec![
            cell("authentication"),
            cell(if from.auth_enabled { "enabled" } else { "disabled" }),
        ],
        vec![cell("size"), cell(size(from.bytes))],
    ];
    output.table(&["ETCD SNAPSHOT", &from.file], rows)
}
