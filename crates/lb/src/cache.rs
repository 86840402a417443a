//! The endpoint cache and its file, which lets a restarted load balancer serve before any controller
//! responds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use env::Env;
use holdfast_client::v1;
use holdfast_file::WriteOptions;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

/// Delay before retrying a write, and the longest pause between two writes.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Everything that a restarted load balancer needs in order to serve.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EndpointCache {
    /// The service, as `NAMESPACE/NAME`.
    #[prost(string, tag = "1")]
    pub service: String,
    /// All endpoints, sorted by instance id, and the traffic settings.
    #[prost(message, required, tag = "2")]
    pub latest: v1::EndpointsChange,
    /// The address bound for each listen address with port 0, to be reused after a restart.
    #[prost(btree_map = "string, string", tag = "3")]
    pub bound: BTreeMap<String, String>,
}

impl EndpointCache {
    /// Applies a change from a controller. Returns false, and ignores the change, if it is older than the
    /// cache.
    pub fn apply(&mut self, change: &v1::EndpointsChange) -> bool {
        let cache = &mut self.latest;
        let same = cache.space == change.space;
        if same && change.revision < cache.revision {
            return false;
        }
        cache.space = change.space;
        cache.revision = change.revision;
        cache.whole = true;
        if change.traffic.is_some() {
            cache.traffic.clone_from(&change.traffic);
        }
        let endpoints = &mut cache.endpoints;
        if change.whole || !same {
            endpoints.clear();
        }
        for endpoint in &change.endpoints {
            match endpoints.binary_search_by_key(&endpoint.instance, |other| other.instance) {
                Ok(index) => endpoints[index] = endpoint.clone(),
                Err(index) => endpoints.insert(index, endpoint.clone()),
            }
        }
        if !change.gone.is_empty() {
            let gone = BTreeSet::from_iter(&change.gone);
            endpoints.retain(|endpoint| !gone.contains(&endpoint.instance));
        }
        true
    }
}

/// The file that persists the endpoint cache.
#[derive(Clone, Debug)]
pub struct CacheFile {
    path: PathBuf,
}

impl CacheFile {
    /// Locates the file in `dir`, creating the directory if needed, and removes what interrupted writes have left there.
    pub fn in_dir(dir: &Path) -> io::Result<CacheFile> {
        CacheFile::named(dir, "endpoints")
    }

    /// Like [`CacheFile::in_dir`] for a file with other content.
    pub fn named(dir: &Path, name: &str) -> io::Result<CacheFile> {
        dir.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        holdfast_file::remove_temporaries(dir);
        Ok(CacheFile { path: dir.join(name) })
    }

    /// Reads the cache for `service`. Returns an empty cache if the file is missing, corrupt or for another
    /// service. Controllers will resend everything.
    pub fn read(&self, service: &str) -> EndpointCache {
        let empty = EndpointCache {
            service: service.to_owned(),
            ..EndpointCache::default()
        };
        match self.decode::<EndpointCache>() {
            Ok(None) => empty,
            Ok(Some(cache)) if cache.service == service => cache,
            Ok(Some(cache)) => {
                tracing::warn!(
                    path = %self.path.display(), of = cache.service,
                    "ignoring another service's endpoint cache"
                );
                empty
            }
            Err(error) => {
                tracing::warn!(path = %self.path.display(), error, "failed to read the endpoint cache");
                empty
            }
        }
    }

    /// Returns the file's message, or `None` if there is no file.
    pub fn decode<M: Message + Default>(&self) -> Result<Option<M>, String> {
        match fs::read(&self.path) {
            Ok(bytes) => unseal(&bytes).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Writes the message in `cache` whenever it changes.
    pub async fn persist(self, mut cache: watch::Receiver<impl Message>, env: Env) {
        while cache.changed().await.is_ok() {
            let started = Instant::now();
            let content = cache.borrow_and_update().encode_to_vec();
            // Encoding a large service takes milliseconds, during which no change can be applied.
            let pause = RETRY_DELAY.min(started.elapsed() * 50);
            let file = self.clone();
            let written = env.blocking.run(move || file.write(&content)).await;
            if let Err(error) = written.and_then(|written| written) {
                tracing::warn!(%error, "failed to save endpoints; a restart will need a controller");
                cache.mark_changed();
                sleep(RETRY_DELAY).await;
            }
            sleep(pause).await;
        }
    }

    /// Atomically and durably replaces the file with an encoded message.
    pub fn write(&self, content: &[u8]) -> io::Result<()> {
        let sealed = [&xxh3_64(content).to_le_bytes()[..], content].concat();
        holdfast_file::replace(&self.path, sealed, WriteOptions::with_mode(0o600))
    }
}

fn unseal<M: Message + Default>(bytes: &[u8]) -> Result<M, String> {
    match bytes.split_first_chunk() {
        Some((checksum, content)) if u64::from_le_bytes(*checksum) == xxh3_64(content) => {
            M::decode(content).map_err(|error| error.to_string())
        }
        _ => Err("checksum mismatch".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(
        space: u32,
        revision: i64,
        is_full: bool,
        instances: &[u64],
        removed: &[u64],
    ) -> v1::EndpointsChange {
        let endpoint = |instance: &u64| v1::Endpoint {
            instance: *instance,
            address: format!("at revision {revision}"),
            ..Default::default()
        };
        v1::EndpointsChange {
            space,
            revision,
            whole: is_full,
            endpoints: instances.iter().map(endpoint).collect(),
            gone: removed.to_vec(),
            ..Default::default()
        }
    }

    #[test]
    fn changes_accumulate_and_stale_ones_are_ignored() {
        let mut cache = EndpointCache::default();
        for (update, applied, instances) in [
            (change(7, 5, true, &[3, 1], &[]), true, vec![(1, 5), (3, 5)]),
            (change(7, 6, false, &[2, 3], &[1]), true, vec![(2, 6), (3, 6)]),
            // From a lagging controller.
            (change(7, 4, true, &[1], &[]), false, vec![(2, 6), (3, 6)]),
            (change(7, 8, false, &[], &[9]), true, vec![(2, 6), (3, 6)]),
            (change(7, 9, true, &[3], &[]), true, vec![(3, 9)]),
            // The service was recreated under the same name, so its revisions start over.
            (change(8, 1, false, &[1], &[]), true, vec![(1, 1)]),
        ] {
            assert_eq!(cache.apply(&update), applied);
            let expected = instances
                .iter()
                .map(|(id, revision)| (*id, format!("at revision {revision}")));
            let endpoints = cache.latest.endpoints.iter();
            let found = endpoints.map(|endpoint| (endpoint.instance, endpoint.address.clone()));
            assert!(found.eq(expected), "{:?}", cache.latest);
        }
    }

    #[test]
    fn traffic_settings_persist_until_replaced() {
        let mut cache = EndpointCache::default();
        for (traffic, held) in [(Some(5), 5), (None, 5), (Some(6), 6)] {
            let traffic = traffic.map(|held| v1::Traffic {
                held,
                ..Default::default()
            });
            assert!(cache.apply(&v1::EndpointsChange {
                traffic,
                ..Default::default()
            }));
            assert_eq!(
                cache.latest.traffic.as_ref().map(|traffic| traffic.held),
                Some(held)
            );
        }
    }

    #[test]
    fn cache_round_trips_and_corruption_reads_as_empty() {
        let dir = tempfile::tempdir().expect("temp dir");
        let file = CacheFile::in_dir(&dir.path().join("new")).expect("created");
        let leftover = dir.path().join("new/.holdfast-a.tmp");
        fs::write(&leftover, "half").expect("written");
        CacheFile::in_dir(&dir.path().join("new")).expect("opened");
        assert!(!leftover.exists());
        let mut cache = file.read("default/web");
        assert_eq!(cache.latest, v1::EndpointsChange::default());
        cache.apply(&change(7, 5, true, &[3, 1], &[]));
        file.write(&cache.encode_to_vec()).expect("written");
        assert_eq!(file.read("default/web"), cache);
        assert_eq!(file.read("default/other").latest.revision, 0);
        let mut bytes = fs::read(&file.path).expect("exists");
        *bytes.last_mut().expect("not empty") ^= 1;
        fs::write(&file.path, bytes).expect("overwritten");
        assert_eq!(file.read("default/web").latest.revision, 0);
    }
}
