//! The reasons for which a running node refuses all clients.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use types::ClusterVersion;
use types::epoch::CLUSTER_VERSION_OLDEST;

/// Why the node refuses all clients. Every request checks it, so it takes no lock.
#[derive(Default)]
pub(crate) struct ClientRefusal {
    /// Lasts until a restart; see module `fork_guard`.
    permanent: OnceLock<String>,
    /// The version of the local map, or 0 without one; see module `upgrade`.
    map_version: AtomicU32,
}

impl ClientRefusal {
    pub(crate) fn refuse_permanently(&self, reason: String) {
        self.permanent.get_or_init(|| reason);
    }

    pub(crate) fn is_permanent(&self) -> bool {
        self.permanent.get().is_some()
    }

    pub(crate) fn set_map_version(&self, version: ClusterVersion) {
        self.map_version.store(version.0, Ordering::Release);
    }

    /// The error of every request, if clients are refused.
    pub(crate) fn reason(&self) -> Option<String> {
        if let Some(reason) = self.permanent.get() {
            return Some(reason.clone());
        }
        let version = self.map_version.load(Ordering::Acquire);
        (1..CLUSTER_VERSION_OLDEST.0).contains(&version).then(|| {
            format!(
                "the cluster is stored at version {version}, and serves only from version {CLUSTER_VERSION_OLDEST}; it \
                 upgrades itself once a majority of the controllers runs this release, and the others are stopped"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_map_below_the_oldest_version_refuses_clients() {
        let refusal = ClientRefusal::default();
        for (version, is_refused) in [(0, false), (8, true), (14, true), (15, false), (16, false)] {
            refusal.set_map_version(ClusterVersion(version));
            assert_eq!(refusal.reason().is_some(), is_refused, "version {version}");
        }
        refusal.refuse_permanently("forked".into());
        assert_eq!(refusal.reason().as_deref(), Some("forked"));
    }
}
