//! Renews the leases of instances with `on_disconnect`, and passes them to the watchdog, which enforces them.
//!
//! Invariants:
//!
//! - A lease is timed from the agent's request, so a late response extends nothing.
//! - An instance is launched only while it has a lease that is on disk, and a watchdog that reads it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use proto::v1::HostLease;

use super::InstanceKey;
use super::host::LocalHost;
use super::state::{HostState, InstanceView};
use crate::exec::watchdog::{Lease, Watchdog, uptime_ms};

/// Number of requests within the length of a lease, and the longest and shortest time between two.
const RENEWALS: u64 = 5;
const MAX_INTERVAL_MS: u64 = 10_000;
const MIN_INTERVAL_MS: u64 = 500;
/// Number of requests per service whose responses are still accepted.
const OPEN_REQUESTS: usize = 8;

/// The leases of all services.
pub struct Leases {
    host: Arc<LocalHost>,
    watchdog: Watchdog,
    /// Each service's latest requests, as their id and the host's uptime.
    requests: BTreeMap<u32, VecDeque<(u64, u64)>>,
    /// The uptime at which each lease ends.
    granted: BTreeMap<InstanceKey, u64>,
    /// The running instances whose lease may have been renewed too late, so that the watchdog has stopped them.
    lapsed: BTreeSet<InstanceKey>,
}

impl Leases {
    pub fn new(host: Arc<LocalHost>) -> Leases {
        Leases {
            watchdog: Watchdog::new(host.store.root().to_owned(), host.config.watchdog.clone()),
            host,
            requests: BTreeMap::new(),
            granted: BTreeMap::new(),
            lapsed: BTreeSet::new(),
        }
    }

    /// Returns the value of `HostFacts.lease_request`.
    pub fn latest_request(&self, space: u32) -> u64 {
        let latest = self.requests.get(&space).and_then(VecDeque::back);
        latest.map_or(0, |(id, _)| *id)
    }

    /// Drops the lease of an instance that has no process.
    pub fn remove(&mut self, key: InstanceKey) {
        self.granted.remove(&key);
        self.lapsed.remove(&key);
        self.watchdog.release(key);
    }

    /// Records that the start whose lease may have lapsed has ended.
    pub fn forget_lapse(&mut self, key: InstanceKey) {
        self.lapsed.remove(&key);
    }

    /// Returns whether an instance needs no lease, or has one that leaves time for a renewal.
    pub fn may_launch(&self, instance: InstanceView<'_>) -> bool {
        let until_ms = self.granted.get(&instance.key).copied().unwrap_or(0);
        lease_ms(instance).is_none_or(|length_ms| uptime_ms() + length_ms / 2 < until_ms)
    }

    /// Returns whether the watchdog may have stopped an instance.
    pub fn has_expired(&self, instance: InstanceView<'_>) -> bool {
        let key = instance.key;
        let has_ended = self
            .granted
            .get(&key)
            .is_none_or(|until_ms| *until_ms <= uptime_ms());
        lease_ms(instance).is_some() && (has_ended || self.lapsed.contains(&key))
    }

    /// Makes a new request for a service's leases if one is due.
    pub fn request(&mut self, state: &HostState, space: u32) {
        let intervals = state.instances(space).filter_map(|instance| {
            let regular_ms = (lease_ms(instance)? / RENEWALS).min(MAX_INTERVAL_MS);
            Some(if self.may_launch(instance) {
                regular_ms
            } else {
                MIN_INTERVAL_MS
            })
        });
        let Some(interval_ms) = intervals.min() else {
            self.requests.remove(&space);
            return;
        };
        let now_ms = uptime_ms();
        let requests = self.requests.entry(space).or_default();
        if requests
            .back()
            .is_none_or(|(_, at_ms)| at_ms + interval_ms <= now_ms)
        {
            requests.push_back((self.host.env.rng.nonzero(), now_ms));
            requests.drain(..requests.len().saturating_sub(OPEN_REQUESTS));
            // It may have been killed.
            if let Err(error) = self.watchdog.ensure_running() {
                tracing::debug!(%error, "failed to start the watchdog");
            }
        }
    }

    /// Extends the leases that a controller has granted. Returns the service's key space if the response is accepted.
    pub fn receive(&mut self, state: &HostState, cluster: u64, lease: &HostLease) -> Option<u32> {
        let space = lease.space;
        let mut requests = self.requests.get(&space).into_iter().flatten();
        let (_, requested_ms) = requests.find(|(id, _)| *id == lease.request).copied()?;
        if state.services.get(space)?.cluster != cluster {
            return None;
        }
        for instance in state
            .instances(space)
            .filter(|instance| lease.instances.contains(&instance.key.1))
        {
            let key = instance.key;
            let until_ms = lease_ms(instance).map(|length_ms| requested_ms + length_ms);
            let Some(until_ms) = until_ms.filter(|until_ms| Some(until_ms) > self.granted.get(&key)) else {
                continue;
            };
            if instance.record.attempts.has_run && self.has_expired(instance) {
                self.lapsed.insert(key);
            }
            let record = Lease {
                host: self.host.uid,
                boot_id: self.host.boot_id.clone(),
                until_uptime_ms: until_ms,
                grace_ms: instance.record.launch().map_or(0, |launch| launch.stop_grace_ms),
            };
            match self.watchdog.guard(key, &record) {
                Ok(()) => drop(self.granted.insert(key, until_ms)),
                Err(error) => {
                    tracing::error!(space, instance = key.1, %error, "failed to renew a lease; the instance cannot run without")
                }
            }
        }
        Some(space)
    }
}

/// Returns the length of the lease that an instance needs, in milliseconds.
fn lease_ms(instance: InstanceView<'_>) -> Option<u64> {
    let order = instance.record.assignment.as_ref().filter(|order| order.runs)?;
    Some(order.launch.as_ref()?.on_disconnect?.stop_after_ms)
}
