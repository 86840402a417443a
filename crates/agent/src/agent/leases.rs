//! Renews the leases of instances with `on_disconnect`, and passes them to the watchdog, which enforces them.
//!
//! Invariants:
//!
//! - A lease is timed from the agent's request, so a late response extends nothing.
//! - An instance is launched only while it has a lease that is on disk, and a watchdog that reads it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto::v1::HostLease;

use super::{Agent, InstanceKey};
use crate::exec::watchdog::{Lease, Watchdog, uptime_ms};
use crate::service::Instance;

/// Number of requests within the length of a lease, and the longest and shortest time between two.
const RENEWALS: u64 = 5;
const MAX_INTERVAL_MS: u64 = 10_000;
const MIN_INTERVAL_MS: u64 = 500;
/// Number of requests per service whose responses are still accepted.
const OPEN_REQUESTS: usize = 8;

/// The leases of all services.
pub struct Leases {
    watchdog: Watchdog,
    /// Each service's latest requests, as their id and the host's uptime.
    requests: BTreeMap<u32, VecDeque<(u64, u64)>>,
    /// The uptime at which each lease ends.
    granted: BTreeMap<InstanceKey, u64>,
    /// The running instances whose lease may have been renewed too late, so that the watchdog has stopped them.
    pub lapsed: BTreeSet<InstanceKey>,
}

impl Leases {
    pub fn new(watchdog: Watchdog) -> Leases {
        Leases {
            watchdog,
            requests: BTreeMap::new(),
            granted: BTreeMap::new(),
            lapsed: BTreeSet::new(),
        }
    }

    /// Returns the value of `HostFacts.lease_request`.
    pub fn request(&self, space: u32) -> u64 {
        let latest = self.requests.get(&space).and_then(VecDeque::back);
        latest.map_or(0, |(id, _)| *id)
    }

    /// Drops the lease of an instance that has no process.
    pub fn remove(&mut self, key: InstanceKey) {
        self.granted.remove(&key);
        self.lapsed.remove(&key);
        self.watchdog.release(key);
    }
}

/// Returns the length of the lease that an instance needs, in milliseconds.
fn lease_ms(instance: &Instance) -> Option<u64> {
    let order = instance.assignment.as_ref().filter(|order| order.runs)?;
    Some(order.launch.as_ref()?.on_disconnect?.stop_after_ms)
}

impl Agent {
    /// Returns whether an instance needs no lease, or has one that leaves time for a renewal.
    pub(super) fn has_lease(&self, key: InstanceKey, instance: &Instance) -> bool {
        let until_ms = self.leases.granted.get(&key).copied().unwrap_or(0);
        lease_ms(instance).is_none_or(|length_ms| uptime_ms() + length_ms / 2 < until_ms)
    }

    /// Returns whether the watchdog may have stopped an instance.
    pub(super) fn has_outlived_lease(&self, key: InstanceKey, instance: &Instance) -> bool {
        let has_ended = self
            .leases
            .granted
            .get(&key)
            .is_none_or(|until_ms| *until_ms <= uptime_ms());
        lease_ms(instance).is_some() && (has_ended || self.leases.lapsed.contains(&key))
    }

    /// Makes a new request for a service's leases if one is due.
    pub(super) fn request_leases(&mut self, space: u32) {
        let instances = self
            .services
            .get(&space)
            .into_iter()
            .flat_map(|service| &service.instances);
        let intervals = instances.filter_map(|(id, instance)| {
            let regular_ms = (lease_ms(instance)? / RENEWALS).min(MAX_INTERVAL_MS);
            Some(if self.has_lease((space, *id), instance) {
                regular_ms
            } else {
                MIN_INTERVAL_MS
            })
        });
        let Some(interval_ms) = intervals.min() else {
            self.leases.requests.remove(&space);
            return;
        };
        let now_ms = uptime_ms();
        let requests = self.leases.requests.entry(space).or_default();
        if requests
            .back()
            .is_none_or(|(_, at_ms)| at_ms + interval_ms <= now_ms)
        {
            requests.push_back((self.env.rng.nonzero(), now_ms));
            requests.drain(..requests.len().saturating_sub(OPEN_REQUESTS));
            // It may have been killed.
            if let Err(error) = self.leases.watchdog.ensure_running() {
                tracing::debug!(%error, "failed to start the watchdog");
            }
        }
    }

    pub(super) fn receive_lease(&mut self, cluster: u64, lease: &HostLease) {
        let space = lease.space;
        let mut requests = self.leases.requests.get(&space).into_iter().flatten();
        let Some((_, requested_ms)) = requests.find(|(id, _)| *id == lease.request).copied() else {
            return;
        };
        let Some(service) = self
            .services
            .get(&space)
            .filter(|service| service.cluster == cluster)
        else {
            return;
        };
        for (id, instance) in service
            .instances
            .iter()
            .filter(|(id, _)| lease.instances.contains(id))
        {
            let key = (space, *id);
            let until_ms = lease_ms(instance).map(|length_ms| requested_ms + length_ms);
            let Some(until_ms) = until_ms.filter(|until_ms| Some(until_ms) > self.leases.granted.get(&key))
            else {
                continue;
            };
            if instance.attempts.has_run && self.has_outlived_lease(key, instance) {
                self.leases.lapsed.insert(key);
            }
            let record = Lease {
                host: self.uid,
                boot_id: self.boot_id.clone(),
                until_uptime_ms: until_ms,
                grace_ms: instance.launch().map_or(0, |launch| launch.stop_grace_ms),
            };
            match self.leases.watchdog.guard(key, &record) {
                Ok(()) => drop(self.leases.granted.insert(key, until_ms)),
                Err(error) => {
                    tracing::error!(space, instance = id, %error, "failed to renew a lease; the instance cannot run without")
                }
            }
        }
        self.dirty.insert(space);
    }
}
