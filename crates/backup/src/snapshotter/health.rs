//! Repository health probes.
//!
//! The repository is probed at startup, hourly and after any failed request, so that a failure is known
//! before the next snapshot needs it. While it is failing, it is probed every few seconds to detect recovery.
//!
//! A store that denies only deletes is reported too, but it can still take snapshots.
//!
//! Repository health must never affect whether clients are served.

use std::sync::Arc;
use std::time::Duration;

use env::Env;
use node::Config;
use repository::{Cause, Error, Repository};
use tokio::time::{Instant, MissedTickBehavior, interval};
use types::ClusterId;

use super::Snapshotter;
use crate::config::{SnapshotsConfig, repository_config};

/// Interval between probes while the repository is failing, and between checks for newly failed requests.
const PROBE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between probes while the repository is healthy.
const PROBE_INTERVAL: Duration = Duration::from_secs(3600);
/// Request timeout and retry budget of a probe, in milliseconds. It is short because a user may be waiting.
const PROBE_TIMEOUT_MS: u64 = 10_000;

/// Why this node cannot use the repository.
#[derive(Debug, Clone)]
pub struct RepositoryFailure {
    /// The message for operators.
    pub text: String,
    /// Whether snapshots will fail until an operator intervenes.
    pub permanent: bool,
    /// When the repository started failing.
    pub since: Instant,
}

/// Probes the repository periodically. Never returns.
pub(crate) async fn monitor_health(snapshotter: Arc<Snapshotter>) {
    let mut ticker = interval(PROBE_RETRY_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut probed_at = None::<Instant>;
    let mut failures = 0;
    loop {
        ticker.tick().await;
        // Only the meta partition tells whether a repository may be created.
        if snapshotter
            .core()
            .is_some_and(|core| core.map().cluster.is_none())
        {
            continue;
        }
        let before = std::mem::replace(&mut failures, snapshotter.failed_requests());
        let recent = probed_at.is_some_and(|at| at.elapsed() < PROBE_INTERVAL);
        if recent && failures == before && snapshotter.last_failure().is_none() {
            continue;
        }
        probed_at = Some(Instant::now());
        snapshotter.probe_repository().await;
    }
}

impl Snapshotter {
    /// Probes the repository now. Returns the failure if this node cannot use it.
    pub async fn probe_repository(self: &Arc<Self>) -> Option<RepositoryFailure> {
        let snapshotter = self.clone();
        let probing = async move {
            let repository = snapshotter.probe().await?;
            Ok(snapshotter.probe_deletes(&repository).await)
        };
        if let Ok(found) = self.spawn(probing).await {
            self.record_probe(found);
        }
        self.last_failure()
    }

    /// Returns the repository for an attempt. If the latest probe found a permanent failure, it probes again,
    /// so that the attempt fails before it reads a whole partition. Must be called on the snapshot runtime.
    pub(super) async fn checked_repository(&self) -> Result<Repository, Error> {
        if self.last_failure().is_some_and(|failure| failure.permanent)
            && let Err(error) = self.probe().await
            && !error.cause.is_transient()
        {
            return Err(error);
        }
        let repository = self.repository().await?;
        self.check_lineage_for_job(&repository).await?;
        Ok(repository)
    }

    /// Returns the failure found by the latest probe.
    pub fn last_failure(&self) -> Option<RepositoryFailure> {
        self.last_failure.lock().clone()
    }

    /// Returns the number of failed repository requests, excluding "not found".
    fn failed_requests(&self) -> u64 {
        let failures = self.counts().failures.into_iter();
        let relevant = failures.filter(|(cause, _)| *cause != Cause::Missing.label());
        relevant.map(|(_, count)| count).sum()
    }

    /// Tests reads, writes and the lineage. Returns a handle with the timeouts of a probe.
    async fn probe(&self) -> Result<Repository, Error> {
        let settings = with_timeout(&self.settings, PROBE_TIMEOUT_MS);
        // This also tests write access.
        let repository = self.prepare(&settings).await?;
        // Open the shared handle, so that the first snapshot does not have to.
        self.repository().await?;
        let repository = repository.with_keys(self.keys().await?);
        self.check_lineage(&repository).await?;
        Ok(repository)
    }

    /// Returns the error if the store denies deletes. A directory that can be written allows them.
    async fn probe_deletes(&self, repository: &Repository) -> Option<Error> {
        if self.store.is_some() || self.settings.is_directory() {
            return None;
        }
        let prober = *self.prober.get_or_init(|| self.env.rng.next_u64());
        repository.check_delete(prober).await.err()
    }

    /// Records the result of [`Snapshotter::probe`] and, if that succeeded, of the delete.
    fn record_probe(&self, found: Result<Option<Error>, Error>) {
        let found = match found {
            Ok(None) => None,
            Ok(Some(error)) if !error.cause.is_transient() => {
                let url = &self.settings.url;
                let reason = error.reason();
                Some((
                    format!("expired snapshots cannot be deleted from {url}: {reason}"),
                    false,
                ))
            }
            Ok(Some(error)) | Err(error) => Some((
                describe_failure(&self.settings, &error),
                !error.cause.is_transient(),
            )),
        };
        self.record_health(found);
    }

    /// Reports a permanent failure that was found outside a probe. The probes that follow notice when it has ended.
    pub(super) fn record_unusable(&self, error: &Error) {
        self.record_health(Some((describe_failure(&self.settings, error), true)));
    }

    /// `found` has the text of a failure, and whether that is permanent.
    fn record_health(&self, found: Option<(String, bool)>) {
        let mut failure = self.last_failure.lock();
        match (found, failure.take()) {
            (None, None) => {}
            (None, Some(before)) => {
                let s = before.since.elapsed().as_secs();
                tracing::info!(s, "snapshot repository recovered");
            }
            (Some((text, permanent)), before) => {
                let now = RepositoryFailure {
                    text,
                    permanent,
                    since: before.as_ref().map_or_else(Instant::now, |before| before.since),
                };
                if before.is_none_or(|before| before.text != now.text) {
                    tracing::warn!(why = now.text, "snapshot repository is unusable");
                }
                *failure = Some(now);
            }
        }
    }
}

fn with_timeout(settings: &repository::Config, timeout_ms: u64) -> repository::Config {
    repository::Config {
        request_ms: timeout_ms,
        retry_budget_ms: timeout_ms,
        ..settings.clone()
    }
}

fn describe_failure(settings: &repository::Config, error: &Error) -> String {
    format!("{} cannot be used: {}", settings.url, error.reason())
}

/// Checks whether the configured repository is accessible with this process's environment, and returns the
/// error message if not. This is a single read-only probe.
pub async fn check_repository(config: &Config, snapshots: &SnapshotsConfig, env: &Env) -> Option<String> {
    let settings = with_timeout(&repository_config(config, snapshots)?, PROBE_TIMEOUT_MS / 2);
    match Repository::open(&settings, ClusterId::default(), env).await {
        Ok(_) => None,
        // The node will create it.
        Err(error) if error.cause == Cause::Missing => None,
        Err(error) => Some(describe_failure(&settings, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::directory_url;

    #[tokio::test]
    async fn failure_is_reported_until_recovery() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("here");
        let elsewhere = directory.path().join("elsewhere");
        let settings = SnapshotsConfig {
            repository: directory_url(&path).expect("UTF-8 path"),
            ..SnapshotsConfig::default()
        };
        let config = Config::default();
        let env = Env::production();
        let snapshotter = Snapshotter::start(
            &config,
            &settings,
            std::sync::Weak::new(),
            ClusterId(1),
            &env,
            None,
            Arc::default(),
        )
        .expect("a repository");
        assert!(snapshotter.probe_repository().await.is_none());
        std::fs::rename(&path, &elsewhere).expect("moved");
        let failure = snapshotter
            .probe_repository()
            .await
            .expect("the repository is missing");
        assert!(failure.permanent && failure.text.contains("/here cannot be used: not found"));
        assert!(!path.exists(), "the probe recreated the repository");
        assert_eq!(
            snapshotter.probe_repository().await.expect("still missing").since,
            failure.since
        );
        std::fs::rename(&elsewhere, &path).expect("moved back");
        assert!(snapshotter.probe_repository().await.is_none());
    }
}
