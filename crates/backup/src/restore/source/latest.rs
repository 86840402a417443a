//! The default source of a restore, and the backups of services that go with it.

use env::Env;
use proto::v1;
use repository::{Cause, Keys, Repository};
use types::ClusterId;

use super::{RestoreSource, SetSelector};
use crate::backups::list_in;
use crate::restore::{RestoreError, Scope};

impl RestoreSource {
    /// The latest state that the repository has: the end of the log archive, unless the newest set is later.
    pub(crate) async fn newest(
        repository: Repository,
        url: &str,
        scope: Scope,
    ) -> Result<RestoreSource, RestoreError> {
        let set = RestoreSource::from_set(repository.clone(), url, scope, SetSelector::Latest).await?;
        match RestoreSource::from_archive(repository, url, scope, u64::MAX, None).await {
            Ok(replayed) if replayed.wall_ms() >= set.wall_ms() => Ok(replayed),
            Ok(_) | Err(RestoreError::NotCovered { .. }) => Ok(set),
            // The latest set is readable, so only older ones can have a retired key.
            Err(RestoreError::Repository(error)) if matches!(error.cause, Cause::MissingKey(_)) => Ok(set),
            Err(error) => Err(error),
        }
    }

    /// The time of the state that it restores, in Unix milliseconds.
    pub fn wall_ms(&self) -> u64 {
        self.time_ms().unwrap_or(self.set().created_wall_ms)
    }

    /// The clusters that its cluster was restored from, and that one.
    fn lineage(&self) -> Vec<u64> {
        let ancestors = self.map().cluster.iter().flat_map(|cluster| &cluster.ancestors);
        ancestors.copied().chain([self.repository.cluster().0]).collect()
    }

    /// Of several clusters in a repository, the one that has replaced all others: it descends from them, and none has taken a set
    /// since. A trial restore beside a running cluster is therefore never chosen.
    pub async fn successor(
        url: &str,
        keys: impl Fn() -> Keys,
        clusters: &[ClusterId],
        env: &Env,
    ) -> Option<ClusterId> {
        let mut sources = Vec::new();
        for cluster in clusters {
            let repository = RestoreSource::open(url, keys(), Some(*cluster), env).await.ok()?;
            match RestoreSource::newest(repository, url, Scope::Cluster).await {
                // A restore that has ended before its first set.
                Err(RestoreError::NotFound { .. }) => {}
                found => sources.push(found.ok()?),
            }
        }
        let replaces = |source: &RestoreSource, other: &RestoreSource| {
            let restored_ms = source
                .map()
                .cluster
                .as_ref()
                .map_or(0, |cluster| (cluster.restore_epoch + 1) * 1000);
            let id = other.repository.cluster();
            id == source.repository.cluster()
                || (source.lineage().contains(&id.0) && other.wall_ms() <= restored_ms)
        };
        let found = sources
            .iter()
            .find(|source| sources.iter().all(|other| replaces(source, other)))?;
        Some(found.repository.cluster())
    }

    /// Makes the new cluster forget all hosts, and restore the data of their services to `time_ms`, or with `u64::MAX` as far as
    /// possible.
    pub fn without_hosts(self, time_ms: u64) -> RestoreSource {
        RestoreSource {
            data_time_ms: Some(time_ms),
            ..self
        }
    }

    /// The backup of each service that comes closest to a time.
    pub async fn service_backups(&self, time_ms: u64) -> Result<Vec<v1::Backup>, RestoreError> {
        let repository = self.repository.requiring_encryption(false);
        Ok(list_in(&repository, &self.lineage(), time_ms).await?)
    }
}
