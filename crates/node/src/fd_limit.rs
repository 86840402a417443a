//! The process's file descriptor limit. Every open table file and connection needs a descriptor, so the
//! default limit is quickly exhausted, and a store that cannot open a file stops the process. Each
//! port therefore accepts connections only up to its share of the limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Upper bound on inbound peer connections: twice the four lanes from each node of the largest cluster, since
/// a lane may be reopened before its old connection has timed out.
const MAX_PEER_CONNECTIONS: u64 = 2 * 4 * types::limits::NODES as u64;
/// Upper bound on connections to the HTTP port.
const MAX_HTTP_CONNECTIONS: u64 = 1024;
/// Descriptors for everything else, such as snapshot files, the repository and the listeners.
const OTHER_DESCRIPTORS: u64 = 256;

/// The soft limit.
pub(crate) fn current() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The peer port's share of `limit`.
pub(crate) fn peer_share(limit: u64) -> u64 {
    (limit / 8).min(MAX_PEER_CONNECTIONS)
}

/// The HTTP port's share of `limit`.
pub(crate) fn http_share(limit: u64) -> u64 {
    (limit / 32).min(MAX_HTTP_CONNECTIONS)
}

/// The client port's share of `limit`: what remains if this node holds a replica of each of `partitions` and
/// all stores fill their table caches. Stores rarely come close to that, so clients get at least a quarter.
pub(crate) fn client_share(limit: u64, partitions: usize) -> u64 {
    let stores = storage::max_open_files(partitions) / 2;
    // Peers count twice, for the lanes that this node opens.
    let reserved = stores + 2 * peer_share(limit) + http_share(limit) + OTHER_DESCRIPTORS;
    limit.saturating_sub(reserved).max(limit / 4)
}

/// Raises the soft limit to the hard limit.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let highest = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, highest) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Logs a warning if this number of replicas may need more descriptors than the limit allows.
pub fn check_limit(replicas: usize) {
    let needed = storage::max_open_files(replicas);
    let limit = current();
    if limit < needed {
        tracing::warn!(
            limit,
            needed,
            replicas,
            "open file limit is too low for this node's replicas; raise it with ulimit -n or LimitNOFILE"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_descriptors_for_the_stores() {
        let left = |limit| limit - client_share(limit, 17) - 2 * peer_share(limit) - http_share(limit);
        assert_eq!((client_share(1024, 17), left(1024)), (256, 480));
        for limit in [8192, 65_536, 1 << 20, u64::MAX] {
            assert_eq!(left(limit), storage::max_open_files(17) / 2 + OTHER_DESCRIPTORS);
        }
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        raise_limit();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
    }
}
