//! Configuration of the snapshot repository and of the resources that snapshots may use.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use types::{PartitionId, limits};

use crate::permit::PermitBounds;
use crate::repository::local_directory;
use crate::retention::Retention;

/// S3's minimum size for every part of a multipart upload except the last.
const PART_BYTES_MIN: usize = 5 * 1024 * 1024;
/// See [`Config::inline_bytes_of`].
const META_INLINE_FACTOR: u64 = 8;

/// Settings for a repository and for one node's use of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// `file:///path`, `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix` or `memory:///`.
    /// All nodes must share the same repository.
    pub url: String,
    /// Store options, such as `aws_endpoint`, `aws_region` and `aws_access_key_id`. They take precedence over
    /// the `AWS_*`, `GOOGLE_*` and `AZURE_*` environment variables.
    pub options: BTreeMap<String, String>,
    /// Request timeout in milliseconds. A higher value detects dead connections later.
    pub request_ms: u64,
    /// Backoff before the first retry, in milliseconds. It doubles up to `retry_max_ms`, and jitter shortens
    /// it by up to half.
    pub retry_initial_ms: u64,
    /// Maximum backoff, in milliseconds.
    pub retry_max_ms: u64,
    /// How long a request is retried after its first failure, in milliseconds. A higher value lets an attempt
    /// survive longer outages, but keeps its checkpoint on disk for longer.
    pub retry_budget_ms: u64,
    /// Part size in bytes for files larger than this. Memory use is at most one part per upload permit.
    pub part_bytes: usize,
    /// Total bytes of a partition's smallest files that are stored inline in its manifest. A higher value
    /// saves requests for small partitions, but inline files are uploaded again with every snapshot.
    pub inline_bytes: u64,
    /// Maximum files, or parts of one file, in flight per partition. The node's permits also apply.
    pub concurrency: usize,
    /// Time after which a sweep revokes an attempt that has not renewed its intent, in milliseconds. A higher
    /// value keeps the files of dead attempts for longer.
    pub intent_ttl_ms: u64,
    /// Minimum age before garbage collection deletes an object, in milliseconds.
    pub grace_ms: u64,
    /// Which snapshots and sets are kept.
    pub retention: Retention,
    /// Limits on the partitions that are read and hashed concurrently, which uses disk and CPU.
    pub export: PermitBounds,
    /// Limits on the files or parts that are transferred concurrently, which uses the network.
    pub upload: PermitBounds,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            url: "memory:///".into(),
            options: BTreeMap::new(),
            request_ms: 30_000,
            retry_initial_ms: 100,
            retry_max_ms: 10_000,
            retry_budget_ms: 2 * 60 * 1000,
            part_bytes: 8 * 1024 * 1024,
            inline_bytes: 96 * 1024,
            concurrency: 8,
            intent_ttl_ms: 60 * 60 * 1000,
            grace_ms: 60 * 60 * 1000,
            retention: Retention::default(),
            export: PermitBounds { min: 1, max: 8 },
            upload: PermitBounds { min: 1, max: 16 },
        }
    }
}

impl Config {
    /// The inline budget of a partition. That of the meta partition is larger, because it grows with the number of partitions,
    /// and each set would otherwise wait for the sequential requests that its files need.
    pub fn inline_bytes_of(&self, partition: PartitionId) -> u64 {
        let factor = if partition == PartitionId::META {
            META_INLINE_FACTOR
        } else {
            1
        };
        self.inline_bytes
            .saturating_mul(factor)
            .min(limits::SNAPSHOT_INLINE_BYTES)
    }

    /// Whether the repository is a directory, on a local disk or on a mount that may hang.
    pub fn is_directory(&self) -> bool {
        url::Url::parse(&self.url).is_ok_and(|url| url.scheme() == "file")
    }

    /// Returns the space that snapshots must leave free on the disk of `data_dir`: `reserve_bytes`, plus a
    /// margin if the repository is on the same disk.
    pub fn min_free_bytes(&self, data_dir: &Path, reserve_bytes: u64) -> u64 {
        let margin_bytes = if self.shares_disk(data_dir) {
            limits::SNAPSHOT_HEADROOM_BYTES
        } else {
            0
        };
        reserve_bytes.saturating_add(margin_bytes)
    }

    /// Whether the repository is a directory on the disk of `data_dir`. Assumes so if that is unknown.
    fn shares_disk(&self, data_dir: &Path) -> bool {
        let Some(directory) = local_directory(&self.url) else {
            return false;
        };
        // A path that does not exist yet will be on the disk of its nearest existing ancestor.
        let disk = |path: &Path| {
            let metadata = path.ancestors().find_map(|path| path.metadata().ok());
            metadata.map(|metadata| metadata.dev())
        };
        match (disk(&directory), disk(data_dir)) {
            (Some(first), Some(second)) => first == second,
            _ => true,
        }
    }

    /// Returns a message for each invalid setting.
    pub fn validate(&self) -> Vec<String> {
        let mut errors = Vec::new();
        let mut check = |invalid: bool, message: &str| {
            if invalid {
                errors.push(format!("snapshots: {message}"));
            }
        };
        check(url::Url::parse(&self.url).is_err(), "url is not a valid URL");
        check(self.request_ms == 0, "request_ms must be positive");
        check(self.retry_initial_ms == 0, "retry_initial_ms must be positive");
        check(
            self.retry_max_ms < self.retry_initial_ms,
            "retry_max_ms must be at least retry_initial_ms",
        );
        check(
            !(PART_BYTES_MIN..=limits::SNAPSHOT_PART_BYTES).contains(&self.part_bytes),
            "part_bytes must be between 5 MiB (the S3 minimum) and 64 MiB",
        );
        check(
            self.inline_bytes > limits::SNAPSHOT_INLINE_BYTES,
            "inline_bytes must be at most 1 MiB",
        );
        check(self.concurrency == 0, "concurrency must be at least 1");
        check(
            self.intent_ttl_ms < 4 * self.request_ms,
            "intent_ttl_ms must be at least four times request_ms, or live attempts would be revoked",
        );
        check(self.retention.last == 0, "retention.last must be at least 1");
        for (name, bounds) in [("export", self.export), ("upload", self.upload)] {
            check(
                bounds.min == 0 || bounds.max < bounds.min || bounds.max > limits::SNAPSHOT_PERMITS,
                &format!(
                    "{name} permits must satisfy 1 <= min <= max <= {}",
                    limits::SNAPSHOT_PERMITS
                ),
            );
        }
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_on_data_disk_needs_more_free_space() {
        let data = tempfile::tempdir().expect("a directory");
        let spare_bytes = |url: &str| {
            let config = Config {
                url: url.into(),
                ..Config::default()
            };
            config.min_free_bytes(&data.path().join("node-1/data"), 100)
        };
        let same_disk = format!("file://{}/not/there/yet", data.path().display());
        assert_eq!(spare_bytes(&same_disk), 100 + limits::SNAPSHOT_HEADROOM_BYTES);
        assert_eq!(spare_bytes("file:///proc/snapshots"), 100, "another disk");
        assert_eq!(spare_bytes("s3://bucket/folder"), 100);
    }

    #[test]
    fn validation_reports_every_invalid_setting() {
        assert_eq!(Config::default().validate(), Vec::<String>::new());
        let invalid = Config {
            url: "somewhere".into(),
            request_ms: 0,
            part_bytes: 1,
            export: PermitBounds { min: 0, max: 4 },
            ..Config::default()
        };
        let errors = invalid.validate();
        for name in ["url", "request_ms", "part_bytes", "export"] {
            assert!(
                errors.iter().any(|fault| fault.contains(name)),
                "{name}: {errors:?}"
            );
        }
    }
}
