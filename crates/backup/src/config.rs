//! The `[snapshots]` configuration section. Repository settings that it does not expose keep the defaults of
//! [`repository::Config`].

use std::path::Path;

use node::Config;
use repository::{PermitBounds, Retention};
use serde::{Deserialize, Serialize};
use types::limits;

/// The `[snapshots]` section: where snapshots are stored and which resources they may use.
///
/// Credentials and connection settings are read from the environment (`AWS_*`, `GOOGLE_*` or `AZURE_*`), which
/// keeps secrets out of the configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SnapshotsConfig {
    /// URL of the snapshot repository: `file:///path`, `s3://bucket/prefix`, `gs://bucket/prefix` or
    /// `az://container/prefix`. All nodes must use the same URL and reach the same storage through it.
    /// Default: empty. If it is empty, a standalone node (one with a loopback peer address and no
    /// `cluster.join`) uses `snapshots` in its data directory, and any other node takes no snapshots.
    pub repository: String,
    /// Lower bound on the number of partitions that this node reads and hashes concurrently. The limit adapts
    /// to client latency between this value and `exports_max`. Separately, the same limit applies to the parts
    /// of backups of services that this node transfers. Must be at least 1. Default: 1.
    pub exports_min: usize,
    /// Upper bound on the number of partitions that this node reads and hashes concurrently. A higher value
    /// uses more disk bandwidth and CPU. Must be between `exports_min` and 256. Default: 8.
    pub exports_max: usize,
    /// Lower bound on the number of files, or parts of files, that this node transfers concurrently to or
    /// from the repository. The limit adapts to client latency and repository backpressure between this value
    /// and `uploads_max`. Must be at least 1. Default: 1.
    pub uploads_min: usize,
    /// Upper bound on the number of files, or parts of files, that this node transfers concurrently. Each
    /// transfer uses network bandwidth and up to 8 MiB of memory. Must be between `uploads_min` and 256.
    /// Default: 16.
    pub uploads_max: usize,
    /// Number of most recent snapshot sets that garbage collection keeps. The cluster's snapshot schedule can
    /// override it, and a namespace's schedule can raise it. Must be at least 1. Default: 24, and with the log archive
    /// also all sets of the last 7 days.
    pub keep_last: usize,
    /// Minimum snapshot size, in bytes, for a lagging replica to download its state from the repository, if a
    /// recent enough snapshot exists. The leader sends smaller states directly. A lower value causes more
    /// repository requests. Default: 33554432 (32 MiB).
    pub fetch_bytes_min: u64,
    /// How long a repository request is retried after its first transient failure, in milliseconds. After
    /// that, the partition's snapshot starts over. A higher value lets a snapshot survive longer outages, but
    /// keeps its checkpoint on the data disk for longer. Default: 120000 (two minutes).
    pub retry_budget_ms: u64,
    /// Encrypts new snapshots and backups with the first key of `auth.keyring`. Encrypted ones can be read with their
    /// key whether or not this is set. Default: true if there is a keyring.
    pub encrypt: Option<bool>,
    /// Archives the committed Raft logs to the repository, so that the cluster can be restored to any time since a set,
    /// and takes a set every hour unless a schedule has an interval. Default: true if `repository` is set.
    pub archive: Option<bool>,
    /// Interval at which each partition's log is archived, in milliseconds, from 100 to 600000. The loss of the whole
    /// cluster loses about that much time. A lower value causes more repository requests. Default: 5000.
    pub archive_interval_ms: u64,
    /// Size up to which a replica keeps its log while that cannot be archived, in bytes. Beyond it, or when the disk runs
    /// low, the log is purged and the archive has a gap. Default: 1073741824 (1 GiB).
    pub archive_backlog_bytes: u64,
}

impl Default for SnapshotsConfig {
    fn default() -> SnapshotsConfig {
        let defaults = repository::Config::default();
        SnapshotsConfig {
            repository: String::new(),
            exports_min: defaults.export.min,
            exports_max: defaults.export.max,
            uploads_min: defaults.upload.min,
            uploads_max: defaults.upload.max,
            keep_last: defaults.retention.last,
            fetch_bytes_min: limits::FETCH_BYTES_MIN,
            retry_budget_ms: defaults.retry_budget_ms,
            encrypt: None,
            archive: None,
            archive_interval_ms: 5000,
            archive_backlog_bytes: 1 << 30,
        }
    }
}

/// How far back a cluster with the log archive can be restored, unless its retention is configured.
const DEFAULT_HISTORY_MS: u64 = 7 * 24 * 3600 * 1000;

impl SnapshotsConfig {
    /// Whether the node archives its logs.
    pub fn archives(&self) -> bool {
        self.archive.unwrap_or(!self.repository.is_empty())
    }

    /// Returns the key and a message for each invalid setting.
    pub fn validate(&self) -> Vec<(&'static str, String)> {
        let mut errors = Vec::new();
        let schemes = ["file:///", "s3://", "s3a://", "gs://", "az://"];
        let host = self.repository.split('/').nth(2).unwrap_or_default();
        if host.contains('@') {
            let text = "must not contain credentials; set them in the environment".to_owned();
            errors.push(("repository", text));
        } else if !self.repository.is_empty()
            && !schemes.iter().any(|scheme| self.repository.starts_with(scheme))
        {
            let text = format!(
                "must be file:///path, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix, got '{}'",
                self.repository
            );
            errors.push(("repository", text));
        }
        let bounds = [
            ("exports_max", self.exports_min, self.exports_max),
            ("uploads_max", self.uploads_min, self.uploads_max),
        ];
        for (key, min, max) in bounds {
            if min == 0 || max < min || max > limits::SNAPSHOT_PERMITS {
                let limit = limits::SNAPSHOT_PERMITS;
                errors.push((
                    key,
                    format!("must satisfy 1 <= min <= max <= {limit}, got min {min} and max {max}"),
                ));
            }
        }
        if !(100..=600_000).contains(&self.archive_interval_ms) {
            let text = format!("must be between 100 and 600000, got {}", self.archive_interval_ms);
            errors.push(("archive_interval_ms", text));
        }
        if self.keep_last == 0 {
            errors.push(("keep_last", "must be at least 1".to_owned()));
        }
        errors
    }
}

/// Returns the repository configuration for a node with these settings, or `None` if it takes no snapshots.
pub fn repository_config(config: &Config, settings: &SnapshotsConfig) -> Option<repository::Config> {
    let url = match settings.repository.as_str() {
        "" => default_repository_url(config)?,
        // No object store reads a query or a fragment. One may hold a token, and errors and responses quote the URL.
        url => url.split(['?', '#']).next().unwrap_or(url).to_owned(),
    };
    let bounds = |min, max| PermitBounds { min, max };
    Some(repository::Config {
        url,
        export: bounds(settings.exports_min, settings.exports_max),
        upload: bounds(settings.uploads_min, settings.uploads_max),
        retention: Retention {
            last: settings.keep_last,
            age_ms: if settings.archives() && settings.keep_last == Retention::default().last {
                DEFAULT_HISTORY_MS
            } else {
                0
            },
        },
        retry_budget_ms: settings.retry_budget_ms,
        ..repository::Config::default()
    })
}

/// Returns the URL of `snapshots` in the data directory, but only for a standalone node, because other nodes
/// could not read that directory.
fn default_repository_url(config: &Config) -> Option<String> {
    let address = config.advertised_peer();
    let loopback = ["127.", "localhost:", "[::1]:"];
    let standalone = config.cluster.join.is_empty() && loopback.iter().any(|host| address.starts_with(host));
    let directory = std::path::absolute(config.node.data_dir.join("snapshots")).ok()?;
    directory_url(&directory).filter(|_| standalone)
}

/// Converts an absolute path to a percent-encoded `file://` URL. Returns `None` if the path is not UTF-8.
pub fn directory_url(directory: &Path) -> Option<String> {
    let mut url = "file://".to_owned();
    for byte in directory.to_str()?.bytes() {
        match byte {
            b'/' | b'.' | b'-' | b'_' | b'~' => url.push(char::from(byte)),
            _ if byte.is_ascii_alphanumeric() => url.push(char::from(byte)),
            _ => url.push_str(&format!("%{byte:02X}")),
        }
    }
    Some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_credentials_are_rejected_and_not_echoed() {
        for (repository, errors) in [
            ("s3://key:secret@bucket/folder", 1),
            ("http://key:secret@bucket", 1),
            ("s3://bucket/a@b", 0),
        ] {
            let config = SnapshotsConfig {
                repository: repository.to_owned(),
                ..SnapshotsConfig::default()
            };
            let found = config.validate();
            assert_eq!(found.len(), errors, "{found:?}");
            assert!(!format!("{found:?}").contains("secret"), "{found:?}");
        }
    }

    #[test]
    fn a_token_in_the_query_is_dropped() {
        let settings = SnapshotsConfig {
            repository: "az://container/prefix?sig=secret".to_owned(),
            ..SnapshotsConfig::default()
        };
        let found = repository_config(&Config::default(), &settings).expect("a repository");
        assert_eq!(found.url, "az://container/prefix");
    }

    #[test]
    fn only_standalone_node_has_default_repository() {
        let url = |peer: &str, join: &[&str], repository: &str| {
            let mut config = Config::default();
            config.node.data_dir = "/a b".into();
            config.listen.peer = peer.to_owned();
            config.cluster.join = join.iter().map(|&address| address.to_owned()).collect();
            let settings = SnapshotsConfig {
                repository: repository.to_owned(),
                ..SnapshotsConfig::default()
            };
            repository_config(&config, &settings).map(|found| found.url)
        };
        assert_eq!(
            url("127.0.0.1:2380", &[], "").as_deref(),
            Some("file:///a%20b/snapshots")
        );
        assert_eq!(url("127.0.0.1:2380", &["127.0.0.1:9"], ""), None);
        assert_eq!(url("node-1:9", &[], ""), None);
        assert_eq!(url("node-1:9", &[], "s3://b/f").as_deref(), Some("s3://b/f"));
    }
}
