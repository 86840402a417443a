//! The `[auth]` configuration section.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The least `max_staleness_ms` that an ordinary election does not exceed.
const MIN_STALENESS_MS: u64 = 3000;

/// The `[auth]` section: access control and the key that encrypts secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthConfig {
    /// Enforces authorization on this node from its first request, whether or not `holdfast auth enable` has been
    /// run. A client port that requires TLS implies it, unless `listen.insecure` is set. Default: false.
    pub required: bool,
    /// Time after its last contact with the meta partition's leader at which a node stops trusting its copy of the
    /// policy, in milliseconds. It then rejects the requests that need authorization, and ends their streams. Must
    /// be at least 3000. Default: 10000.
    pub max_staleness_ms: u64,
    /// Lifetime of the token of an etcd user, in milliseconds. Each use extends it on that node. Must be at least
    /// 1000. Default: 300000.
    pub token_ttl_ms: u64,
    /// Path of the keyring that encrypts secrets and, with `snapshots.encrypt`, snapshots. All nodes need the same
    /// keys. Default: none, so secrets cannot be used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keyring: Option<PathBuf>,
}

impl Default for AuthConfig {
    fn default() -> AuthConfig {
        AuthConfig {
            required: false,
            max_staleness_ms: 10_000,
            token_ttl_ms: 300_000,
            keyring: None,
        }
    }
}

impl AuthConfig {
    /// Returns each invalid key with the reason.
    pub fn validate(&self) -> Vec<(&'static str, String)> {
        let minimums = [
            ("max_staleness_ms", self.max_staleness_ms, MIN_STALENESS_MS),
            ("token_ttl_ms", self.token_ttl_ms, 1000),
        ];
        let too_low = minimums.into_iter().filter(|(_, value, least)| value < least);
        let too_low =
            too_low.map(|(key, value, least)| (key, format!("must be at least {least}, got {value}")));
        let unreadable = self
            .keyring
            .as_deref()
            .and_then(|path| keyring::Keyring::load(path).err());
        too_low
            .chain(unreadable.map(|error| ("keyring", error.to_string())))
            .collect()
    }
}
