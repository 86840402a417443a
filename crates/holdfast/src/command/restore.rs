//! `holdfast restore`: creates a new cluster from a snapshot set without contacting any controller, or
//! restores one namespace or service into a running cluster. Either can also come from an etcd snapshot.

pub mod import;
pub mod namespace;
pub mod recency;
mod replayed;

use super::snapshot::Set;
use crate::args::{point_in_time, timestamp};
use crate::failure::{Failure, Result};
use crate::output::{Output, cell, date, size, time};
use crate::progress;
use backup::restore::{Cause, Keys, RestoreError, RestoreSource, SetContents, SetSelector, restore};
use env::Env;
use node::identity::{DataDir, Identity};
use node::{Host, StartError};
use serde::Serialize;
use server::Config;
use server::config::directory_url;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use types::ClusterId;

#[derive(clap::Args, Debug)]
#[command(group(clap::ArgGroup::new("from_or_as").args(["from", "new_name", "in_place"]).multiple(true)))]
#[command(group(clap::ArgGroup::new("point").args(["to", "to_revision", "at", "set"]).multiple(true)))]
#[command(after_help = "\
Examples:
  holdfast restore --from file:///backup/holdfast --dry-run            show what would be restored
  holdfast restore --from file:///backup/holdfast --data-dir /var/lib/holdfast
  holdfast restore --from s3://bucket/prefix --at 2026-03-01T12:30 --data-dir /var/lib/holdfast
  holdfast restore --from s3://bucket/prefix --without-hosts --data-dir /var/lib/holdfast
  holdfast restore --from holdfast-dev/snapshots --data-dir again/node-1/data
  holdfast dev --nodes 3 --data-dir again                              start a local cluster from that directory
  holdfast restore --namespace team-a --as team-a-before               restore a namespace into the running cluster
  holdfast restore --namespace team-a --as team-a-before --to 2026-03-01T12:30:14
  holdfast restore --namespace team-a --as team-a-before --to-revision 5120
  holdfast restore --namespace team-a --in-place --to 2026-03-01T12:30:14
  holdfast restore --namespace team-a/web --as team-a/web-before       restore a service (always NAMESPACE/NAME)
  holdfast restore --from etcd.db --data-dir /var/lib/holdfast         import an etcd snapshot as a new cluster
  holdfast restore --from etcd.db --as team-a                          import it into the running cluster

A restored cluster starts with one controller that holds all data. Other controllers join it with empty data
directories and receive replicas. It has a new cluster ID, so the old cluster may keep running. Keys and leases are
preserved, revisions jump forward, resumed watches fail as compacted, and writes from old sessions are rejected.

A cluster is restored to the latest moment. --to and --to-revision replay less of the archived log. `holdfast snapshot list`
shows the times that can be restored. A time without a fraction includes its whole second.

With --namespace, a controller in --endpoints restores one namespace under an unused name: its keys, its leases
with their remaining TTL, and its etcd users and secrets, but not its sessions. Requests to it are rejected until the
restore completes. A restored service keeps its desired state and gets new instances. --from defaults to the cluster's
own repository; any other must be reachable from the controller. Ctrl-C aborts the restore.

--in-place replaces the keys and leases of the namespace itself, which keeps its settings, credentials, users and secrets.
It serves clients until the download has ended. After that, Ctrl-C does not stop the restore.

A file in --from is a snapshot that `etcdctl snapshot save` took of etcd 3.4, etcd 3.5 or Holdfast. Its keys, leases,
users and roles are preserved, and its revision jumps forward. It becomes the namespace `default` of a new cluster, or
with --as an empty or new namespace of the running one. The file is read by this command, not by a controller.

S3 is configured by AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT. After an interruption, the
same command starts again from scratch.")]
pub struct Args {
    /// Snapshot repository (a file://, s3://, gs:// or az:// URL, or a local directory), or an etcd snapshot file
    #[arg(long, value_name = "URL", value_parser = source, required_unless_present = "namespace")]
    from: Option<Source>,
    /// ID of the source cluster, if the repository holds snapshots of several
    #[arg(long, value_name = "ID")]
    cluster: Option<ClusterId>,
    /// Set ID, or `latest` [default: the latest; for a cluster, with all the archived log after it]
    #[arg(long, value_name = "SET", conflicts_with = "at")]
    set: Option<Set>,
    /// Use the latest set that existed at this UTC time, such as 2026-03-01T12:30
    #[arg(long, value_name = "TIME", value_parser = timestamp)]
    at: Option<u64>,
    /// Replay the archived log through this UTC time, such as 2026-03-01T12:30:14, or `latest`
    #[arg(long, value_name = "TIME", value_parser = point_in_time, conflicts_with = "at")]
    to: Option<u64>,
    /// Replay the archived log up to this revision of the namespace
    #[arg(
        long,
        value_name = "REVISION",
        value_parser = clap::value_parser!(i64).range(1..),
        requires = "namespace",
        conflicts_with_all = ["at", "to", "set", "dry_run"]
    )]
    to_revision: Option<i64>,
    /// Data directory of the first controller; must be empty or not exist
    #[arg(
        long,
        env = "HOLDFAST_DATA_DIR",
        value_name = "DIR",
        required_unless_present_any = ["dry_run", "namespace", "new_name"]
    )]
    data_dir: Option<PathBuf>,
    /// Keyring file for an encrypted set; with --namespace, the controller uses its own
    #[arg(long, value_name = "FILE", conflicts_with_all = ["namespace", "new_name"])]
    keyring: Option<PathBuf>,
    /// Accept a set that is not encrypted, although the keyring cannot authenticate it
    #[arg(long, requires = "keyring")]
    allow_plaintext: bool,
    /// Forget all hosts, and restore the data of their services from backups once new hosts have joined
    #[arg(long, conflicts_with_all = ["namespace", "new_name"])]
    without_hosts: bool,
    /// Restore only this namespace, or the service NAMESPACE/NAME, into the running cluster
    #[arg(short, long, value_name = "NAME", requires = "from_or_as")]
    pub namespace: Option<String>,
    /// Name of the restored namespace or service
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Replace the keys of the namespace itself; needs --to, --to-revision, --at or --set
    #[arg(long, requires_all = ["namespace", "point"], conflicts_with = "new_name")]
    pub in_place: bool,
    /// With --in-place and --set or --at, do not prompt for confirmation
    #[arg(long, requires = "in_place")]
    yes: bool,
    /// Show what would be restored without restoring it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    import: import::Options,
}

/// The value of `--from`.
#[derive(Clone, Debug)]
enum Source {
    Repository(String),
    EtcdSnapshot(PathBuf),
}

impl Args {
    /// The etcd snapshot in `--from`, if that names a file.
    pub fn file(&self) -> Option<&Path> {
        match &self.from {
            Some(Source::EtcdSnapshot(path)) => Some(path),
            Some(Source::Repository(_)) | None => None,
        }
    }

    /// The set that `--set` names, unless that is the latest.
    fn set_id(&self) -> Option<types::SnapshotSetId> {
        match self.set {
            None | Some(Set::Latest) => None,
            Some(Set::Number(set)) => Some(types::SnapshotSetId(set.0)),
        }
    }

    fn selector(&self) -> SetSelector {
        let set = self.set_id();
        match (self.to, self.at) {
            (Some(time_ms), _) => SetSelector::PointInTime { time_ms, set },
            (None, Some(wall_ms)) => SetSelector::Until(wall_ms),
            (None, None) if self.set.is_none() => SetSelector::Newest,
            (None, None) => set.map_or(SetSelector::Latest, SetSelector::Number),
        }
    }

    /// The repository in `--from`, or an empty string. Rejects the options that need a file.
    fn repository(&self) -> Result<&str> {
        let url = match &self.from {
            Some(Source::Repository(url)) => url,
            Some(Source::EtcdSnapshot(_)) | None => "",
        };
        if self.import != import::Options::default() {
            let text = "--partitions, --keep-revisions, --bump-revision and --skip-hash-check need an existing etcd snapshot file in --from";
            return Err(Failure::usage(text));
        }
        if self.namespace.is_some() != (self.new_name.is_some() || self.in_place) {
            return Err(
                Failure::usage(format!("{url} is not an existing etcd snapshot file"))
                    .with_hint("to restore from a repository, give --namespace with --as or --in-place"),
            );
        }
        Ok(url)
    }
}

/// The JSON output of a restore.
#[derive(Serialize)]
struct Done {
    from: SetContents,
    /// With `--without-hosts`.
    services: Vec<recency::Part>,
    #[serde(flatten)]
    created: Created,
}

/// The new cluster in the JSON output. All fields are `None` after a dry run.
#[derive(Serialize, Default)]
pub(super) struct Created {
    cluster_id: Option<u64>,
    node_id: Option<u64>,
    data_dir: Option<String>,
}

/// The data directory of a new cluster's first controller.
pub(super) struct Target {
    pub(super) host: Host,
    /// The directories that did not exist at first, innermost first.
    missing: Vec<PathBuf>,
}

impl Target {
    /// Checks that the directory is unused, so that a wrong path fails fast. A dry run has no target.
    pub(super) fn new(data_dir: Option<&Path>, dry_run: bool) -> Result<Option<Target>> {
        let Some(data_dir) = data_dir.filter(|_| !dry_run) else {
            return Ok(None);
        };
        let mut config = Config::default();
        config.node.data_dir = data_dir.to_owned();
        let host = Host::production(&config.kernel(), Env::production());
        DataDir::check_empty(&*host.disk).map_err(|error| failure(StartError::from(error).into()))?;
        let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
        let missing = data_dir.ancestors().take_while(is_missing).map(Path::to_owned);
        Ok(Some(Target {
            host,
            missing: missing.collect(),
        }))
    }

    pub(super) fn path(&self) -> &Path {
        self.host.disk.path()
    }

    /// Removes the directories that a failed command created, if they are empty.
    pub(super) fn abandon(&self, failure: Failure) -> Failure {
        let _ = self.missing.iter().try_for_each(std::fs::remove_dir);
        failure
    }

    pub(super) fn created(&self, identity: &Identity) -> Created {
        Created {
            cluster_id: Some(identity.cluster.0),
            node_id: Some(identity.node.0),
            data_dir: Some(self.path().display().to_string()),
        }
    }
}

fn source(text: &str) -> std::result::Result<Source, String> {
    let path = Path::new(text.strip_prefix("file://").unwrap_or(text));
    if path.exists() && !path.is_dir() {
        Ok(Source::EtcdSnapshot(path.to_owned()))
    } else {
        repository(text).map(Source::Repository)
    }
}

/// Accepts a URL, or converts a path to a `file://` URL.
pub(super) fn repository(text: &str) -> std::result::Result<String, String> {
    if text.contains("://") {
        return Ok(text.to_owned());
    }
    let directory = std::path::absolute(text).map_err(|error| error.to_string())?;
    directory_url(&directory).ok_or_else(|| "the path is not valid UTF-8".to_owned())
}

/// Reads the file in `--keyring`.
pub(super) fn keys(keyring: Option<&Path>) -> Result<Keys> {
    let keyring = keyring.map(keyring::Keyring::load).transpose();
    let keyring = keyring.map_err(|error| Failure::usage(format!("--keyring: {error}")))?;
    Ok(keyring.map_or(Keys::None, Keys::Decrypt))
}

/// Rejects a set that the keyring does not authenticate. An encrypted set accepts only encrypted snapshots and logs.
pub(super) fn require_encrypted(set: &SetContents) -> Result {
    if !set.key_ids.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "set {} is not encrypted, so anyone who can write to the repository could have forged it",
        set.set
    ))
    .with_hint("choose an encrypted set with --set, or pass --allow-plaintext if you trust this one"))
}

/// Finds what to restore. Of several clusters, it takes the one that has replaced the others.
pub(super) async fn find(
    url: &str,
    keyring: Option<&Path>,
    cluster: Option<ClusterId>,
    selector: SetSelector,
    env: &Env,
) -> Result<RestoreSource> {
    let found = match RestoreSource::find(url, keys(keyring)?, cluster, selector, env).await {
        Err(RestoreError::AmbiguousCluster { url, found }) => {
            match RestoreSource::successor(&url, || keys(keyring).unwrap_or_default(), &found, env).await {
                None => Err(RestoreError::AmbiguousCluster { url, found }),
                successor => RestoreSource::find(&url, keys(keyring)?, successor, selector, env).await,
            }
        }
        found => found,
    };
    found.map_err(failure)
}

/// Runs the command.
pub async fn run(args: &Args, output: &Output) -> Result {
    let env = Env::production();
    let from = args.repository()?;
    let target = Target::new(args.data_dir.as_deref(), args.dry_run)?;
    let mut source = find(from, args.keyring.as_deref(), args.cluster, args.selector(), &env).await?;
    let mut services = Vec::new();
    if args.without_hosts {
        let time_ms = args.to.or(args.at).unwrap_or(if args.set_id().is_some() {
            source.wall_ms()
        } else {
            u64::MAX
        });
        services = recency::of_services(&source, time_ms).await?;
        source = source.without_hosts(time_ms);
    }
    let mut from = source.contents();
    if args.keyring.is_some() && !args.allow_plaintext {
        require_encrypted(&from)?;
    }
    if from.restored_to_ms.is_some() {
        from.namespaces = replayed::namespaces(&source, &env).await.unwrap_or_else(|error| {
            eprintln!("warning: cannot list the namespaces at that time: {error}");
            Vec::new()
        });
    }
    for reason in &from.passed_over {
        eprintln!("skipped: {reason}");
    }
    if args.selector() == SetSelector::Latest
        && let Ok(Some(until_ms)) = source.archived_until_ms().await
    {
        eprintln!(
            "note: the log archive has the writes until {} UTC; without --set, they are restored too",
            date(until_ms)
        );
    }
    let mut done = Done {
        from,
        services,
        created: Created::default(),
    };
    let shown = |output: &Output| {
        table(output, &done.from, env.clock.wall_ms()) + &recency::table(output, &done.services)
    };
    let Some(target) = target else {
        return output.show(&done, shown);
    };
    output.table_only(shown)?;
    let fetched = Arc::default();
    let work = restore(&source, &target.host, &fetched);
    let restored = progress::bytes("restoring", &fetched, done.from.bytes + done.from.log_bytes, work).await;
    let identity = restored.map_err(|error| target.abandon(failure(error)))?;
    let next = next(identity.cluster, target.path(), done.from.partitions);
    done.created = target.created(&identity);
    output.done(&done, next)
}

fn table(output: &Output, from: &SetContents, now_ms: u64) -> String {
    let age = time(now_ms.saturating_sub(from.taken_ms));
    let mut rows = vec![
        vec![cell("source cluster"), cell(ClusterId(from.cluster_id))],
        vec![
            cell("taken"),
            cell(format!("{} UTC, {age} ago", date(from.taken_ms))),
        ],
        vec![cell("partitions"), cell(from.partitions)],
        vec![cell("size"), cell(size(from.bytes))],
    ];
    if let Some(time_ms) = from.restored_to_ms {
        rows.push(vec![cell("replayed through"), cell(replayed(time_ms))]);
        rows.push(vec![cell("archived log"), cell(size(from.log_bytes))]);
    }
    for id in &from.key_ids {
        rows.push(vec![cell("encrypted with key"), cell(id)]);
    }
    for (name, value) in &from.labels {
        rows.push(vec![cell("label"), cell(format!("{name}={value}"))]);
    }
    for keys in &from.namespaces {
        let name = &keys.namespace;
        let text = match (keys.revision, from.restored_to_ms) {
            (0, _) => format!("{name}, created after the set"),
            (revision, Some(_)) => format!("{name} at revision {revision} in the set"),
            (revision, None) => format!("{name} at revision {revision}"),
        };
        rows.push(vec![cell("namespace"), cell(text)]);
    }
    output.table(&[&format!("SET {}", from.set), ""], rows)
}

/// The time through which the log is replayed, to the millisecond.
fn replayed(time_ms: u64) -> String {
    format!("{}.{:03} UTC", date(time_ms), time_ms % 1000)
}

/// Describes how to start the restored cluster. `partitions` includes the meta partition.
pub(super) fn next(cluster: ClusterId, data_dir: &Path, partitions: usize) -> String {
    let shown = data_dir.display();
    let mut text = format!(
        "\ncluster {cluster} restored to {shown}; start it with: holdfast serve --config FILE --data-dir {shown}\n\
         other controllers join it with empty data directories, using cluster.join or --join HOST:PORT"
    );
    // Recognize the directory layout of `holdfast dev`.
    let dev = data_dir
        .ends_with("node-1/data")
        .then(|| data_dir.ancestors().nth(2));
    if let Some(dir) = dev.flatten() {
        let dir = if dir.as_os_str().is_empty() {
            Path::new(".")
        } else {
            dir
        };
        text.push_str(&format!(
            "\nor run it locally: holdfast dev --nodes 3 --partitions {} --data-dir {}",
            partitions.saturating_sub(1),
            dir.display()
        ));
    }
    text
}

pub(super) fn failure(error: RestoreError) -> Failure {
    let text = holdfast_client::chain(&error);
    match error {
        RestoreError::Repository(error) if error.cause.is_transient() => {
            Failure::unavailable(text).with_hint("nothing was restored; try again")
        }
        RestoreError::Repository(error) if matches!(error.cause, Cause::MissingKey(_)) => {
            Failure::failed(text).with_hint("pass the source cluster's keyring with --keyring FILE")
        }
        RestoreError::Repository(_) => Failure::failed(text)
            .with_hint("check --from; a running cluster prints its repository with: holdfast snapshot list"),
        RestoreError::AmbiguousCluster { .. } => {
            Failure::usage(text).with_hint("select one with --cluster ID")
        }
        RestoreError::NotFound { .. } => Failure::failed(text)
            .with_hint("run with --dry-run and without --set, --at and --cluster to see the latest set"),
        RestoreError::UnusableSet {
            before: Some(before), ..
        } => Failure::failed(text).with_hint(format!("the previous set may be intact: --set {before}")),
        RestoreError::UnusableSet { before: None, .. } => {
            Failure::failed(text).with_hint("there is no earlier set")
        }
        RestoreError::NotCovered { .. } => Failure::failed(text)
            .with_hint("--at TIME restores the latest set before a time, without the log"),
        RestoreError::Archive(_) => Failure::failed(text).with_hint(
            "nothing was restored; choose an earlier time, or a set without the log, as with --set latest",
        ),
        RestoreError::InsufficientSpace { .. } => {
            Failure::failed(text).with_hint("choose a --data-dir on a larger disk")
        }
        RestoreError::Plan(_) => Failure::failed(text),
        RestoreError::Directory(_) => Failure::failed(text).with_hint("choose an empty --data-dir"),
        RestoreError::Disk { .. } => Failure::failed(text)
            .with_hint("check the disk of --data-dir, or choose another; nothing was restored"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;
    use backup::restore::NamespaceRevision;

    #[test]
    fn paths_become_file_urls() {
        assert_eq!(repository("s3://b/f").as_deref(), Ok("s3://b/f"));
        assert_eq!(repository("/a b").as_deref(), Ok("file:///a%20b"));
        let relative = repository("snapshots").expect("a folder");
        assert!(
            relative.starts_with("file:///") && relative.ends_with("/snapshots"),
            "{relative}"
        );
    }

    #[test]
    fn table_describes_the_set() {
        let from = SetContents {
            cluster_id: 0xab,
            set: 7,
            taken_ms: 951_782_400_000,
            labels: [("why".to_owned(), "upgrade".to_owned())].into(),
            partitions: 17,
            bytes: 1536,
            namespaces: vec![NamespaceRevision {
                namespace: "default".to_owned(),
                revision: 40,
            }],
            passed_over: Vec::new(),
            key_ids: Vec::new(),
            restored_to_ms: Some(951_782_430_250),
            log_bytes: 0,
        };
        let text = table(&Output::new(Format::Table), &from, 951_782_460_000);
        for part in [
            "SET 7",
            "00000000000000ab",
            "2000-02-29 00:00:00 UTC, 60.0 s ago",
            "1.5 KiB",
            "why=upgrade",
            "2000-02-29 00:00:30.250 UTC",
            "default at revision 40",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn next_step_depends_on_the_directory() {
        let next = |dir: &str| next(ClusterId(1), Path::new(dir), 17);
        let text = next("/new/node-1/data");
        assert!(
            text.ends_with("holdfast dev --nodes 3 --partitions 16 --data-dir /new"),
            "{text}"
        );
        assert!(next("node-1/data").ends_with("--data-dir ."));
        let text = next("/var/lib/holdfast");
        assert!(
            text.contains("serve --config FILE --data-dir /var/lib/holdfast"),
            "{text}"
        );
        assert!(!text.contains("holdfast dev"), "{text}");
    }
}
