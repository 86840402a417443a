//! The routing table for HTTP. Each endpoint change builds a new table. Instances that remain are shared with
//! the old table and keep their connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::v1;

use crate::affinity::BalancePolicy;
use crate::instance::{Instance, InstanceKey};
use crate::journal::JournalConfig;
use crate::version_load::VersionRegistry;

/// Defaults for a service that is not known yet or omits these settings. They match the controllers'
/// defaults.
const DEFAULT_QUEUE_SIZE: u32 = 1000;
const DEFAULT_QUEUE_TIMEOUT_MS: u64 = 60 * 1000;
const DEFAULT_DRAIN_MS: u64 = 5 * 60 * 1000;
/// How long a removed instance is kept, unless the drain timeout is longer. Until then it can finish its
/// requests, and may reappear.
const EVICT_AFTER_MS: u64 = 60 * 1000;

/// A snapshot of the service's instances and traffic settings.
#[derive(Clone)]
pub struct RoutingTable {
    /// Revision of the endpoints, or 0 if none have ever been received.
    pub revision: i64,
    /// Instances that accept new requests.
    pub ready: Vec<Arc<Instance>>,
    /// Whether the unknown ones among them get their share of requests. Otherwise they are a last resort.
    pub shares_with_unknown: bool,
    /// Instances that only finish their in-flight requests.
    pub draining: Vec<Arc<Instance>>,
    /// Instances that controllers no longer list, with the time of their removal.
    removed: Vec<(u64, Arc<Instance>)>,
    /// The balancing policy.
    pub policy: BalancePolicy,
    /// The service's settings. Tables share them until they change.
    pub traffic: Arc<v1::Traffic>,
    /// How many requests may be held while no instance is available, and for how long.
    pub held: (u32, Duration),
    /// How long in-flight requests may continue during shutdown.
    pub drain: Duration,
    /// Journal settings, if the service has a request journal.
    pub journal: Option<JournalConfig>,
    /// The request counters by version. All tables share them.
    pub versions: Arc<VersionRegistry>,
}

impl RoutingTable {
    /// Builds a table from a full list, or from a delta that keeps the traffic settings. Reuses the instances
    /// of `previous`.
    pub fn new(
        change: &v1::EndpointsChange,
        previous: Option<&RoutingTable>,
        zone: &str,
        now_ms: u64,
    ) -> RoutingTable {
        let traffic = match (&change.traffic, previous) {
            (None, Some(previous)) => previous.traffic.clone(),
            (traffic, _) => Arc::new(traffic.clone().unwrap_or_default()),
        };
        let versions = previous.map_or_else(Arc::default, |previous| previous.versions.clone());
        let listed = change.endpoints.iter().map(|endpoint| &endpoint.instance);
        let changed: BTreeSet<&u64> = listed.chain(&change.gone).collect();
        let mut ready = Vec::new();
        let mut draining = Vec::new();
        let mut removed = Vec::new();
        // The instances that the change may list again, with the time of their removal.
        let mut existing = BTreeMap::new();
        let mut is_kept = |since_ms, instance: &Arc<Instance>| {
            let is_changed = change.whole || changed.contains(&instance.key.id);
            if is_changed {
                existing.insert(instance.key.clone(), (since_ms, instance.clone()));
            }
            !is_changed
        };
        if let Some(previous) = previous {
            ready.extend(
                previous
                    .ready
                    .iter()
                    .filter(|endpoint| is_kept(now_ms, endpoint))
                    .cloned(),
            );
            let old_draining = previous.draining.iter();
            let old_removed = previous.removed.iter();
            draining.extend(old_draining.filter(|endpoint| is_kept(now_ms, endpoint)).cloned());
            removed.extend(
                old_removed
                    .filter(|(since, endpoint)| is_kept(*since, endpoint))
                    .cloned(),
            );
        }
        for endpoint in change
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.component == traffic.component)
        {
            let instance = match existing.remove(&InstanceKey::from_endpoint(endpoint)) {
                Some((_, instance)) => instance.with_version(endpoint.version, &versions),
                None => Arc::new(Instance::new(endpoint, zone, &versions)),
            };
            instance.update(endpoint);
            let list = if endpoint.draining {
                &mut draining
            } else {
                &mut ready
            };
            list.push(instance);
        }
        for (since_ms, instance) in existing.into_values() {
            instance.connections.set_draining(true);
            removed.push((since_ms, instance));
        }
        let or = |value: u64, default| if value == 0 { default } else { value };
        RoutingTable {
            revision: change.revision,
            shares_with_unknown: v1::Endpoint::shares_with_unknown(
                ready.iter().map(|instance| instance.is_unknown()),
            ),
            ready,
            draining,
            removed,
            policy: BalancePolicy::from_traffic(&traffic),
            held: (
                or(traffic.held.into(), DEFAULT_QUEUE_SIZE.into()) as u32,
                Duration::from_millis(or(traffic.held_ms, DEFAULT_QUEUE_TIMEOUT_MS)),
            ),
            drain: Duration::from_millis(traffic.drain_ms.unwrap_or(DEFAULT_DRAIN_MS)),
            journal: traffic.journal.as_ref().and_then(JournalConfig::from_proto),
            traffic,
            versions,
        }
    }

    /// Closes expired connections, and any that raced with the start of a drain.
    pub fn close_idle_connections(&self) {
        self.ready
            .iter()
            .for_each(|endpoint| endpoint.connections.close_expired());
        let removed = self.removed.iter().map(|(_, instance)| instance);
        let stopping = self.draining.iter().chain(removed);
        stopping.for_each(|endpoint| endpoint.connections.set_draining(true));
    }

    fn evict_after_ms(&self) -> u64 {
        EVICT_AFTER_MS.max(self.drain.as_millis() as u64)
    }

    /// Returns whether any removed instance is due for eviction.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.removed
            .iter()
            .any(|(since, _)| now_ms.saturating_sub(*since) >= self.evict_after_ms())
    }

    /// Evicts the expired instances and aborts their connections.
    pub fn evict_expired(&mut self, now_ms: u64) {
        let after_ms = self.evict_after_ms();
        let expired = self
            .removed
            .extract_if(.., |(since, _)| now_ms.saturating_sub(*since) >= after_ms);
        expired.for_each(|(_, instance)| instance.connections.abort_all());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(endpoints: &[(u64, u64, bool)]) -> v1::EndpointsChange {
        let endpoint = |(instance, incarnation, draining): &(u64, u64, bool)| v1::Endpoint {
            instance: *instance,
            incarnation: *incarnation,
            draining: *draining,
            ..Default::default()
        };
        v1::EndpointsChange {
            whole: true,
            endpoints: endpoints.iter().map(endpoint).collect(),
            traffic: Some(v1::Traffic {
                drain_ms: Some(0),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn ready(table: &RoutingTable) -> Vec<(u64, u32)> {
        table
            .ready
            .iter()
            .map(|instance| (instance.key.id, instance.candidate().load))
            .collect()
    }

    #[test]
    fn instance_state_is_kept_per_incarnation() {
        let first = RoutingTable::new(&change(&[(1, 1, false), (2, 1, false)]), None, "", 0);
        let _in_flight: Vec<_> = first.ready.iter().map(|instance| instance.begin()).collect();
        let drains = RoutingTable::new(&change(&[(1, 1, true), (2, 2, false)]), Some(&first), "", 0);
        assert_eq!(ready(&drains), [(2, 0)]);
        let restored = RoutingTable::new(&change(&[(1, 1, false), (2, 1, false)]), Some(&drains), "", 0);
        assert_eq!(ready(&restored), [(1, 1), (2, 1)]);
    }

    #[test]
    fn delta_changes_only_the_listed_instances() {
        let first = RoutingTable::new(
            &change(&[(1, 1, false), (2, 1, false), (3, 1, false)]),
            None,
            "",
            0,
        );
        let _in_flight = first.ready[0].begin();
        let mut delta = change(&[(2, 1, true), (4, 1, false), (5, 1, false)]);
        delta.whole = false;
        delta.traffic = None;
        delta.gone = vec![3];
        delta.endpoints[2].component = "not-http".to_owned();
        let table = RoutingTable::new(&delta, Some(&first), "", 0);
        assert_eq!(ready(&table), [(1, 1), (4, 0)]);
        assert_eq!((table.draining[0].key.id, table.removed[0].1.key.id), (2, 3));
        assert!(Arc::ptr_eq(&table.traffic, &first.traffic));
    }

    #[test]
    fn removed_instance_keeps_its_connections_for_a_long_drain() {
        let first = RoutingTable::new(&change(&[(1, 1, false)]), None, "", 0);
        let mut removed = change(&[]);
        removed.traffic.get_or_insert_default().drain_ms = Some(5 * EVICT_AFTER_MS);
        let table = RoutingTable::new(&removed, Some(&first), "", 0);
        assert!(!table.has_expired(5 * EVICT_AFTER_MS - 1) && table.has_expired(5 * EVICT_AFTER_MS));
    }

    #[test]
    fn removed_instance_can_return_until_it_is_evicted() {
        let mut table = RoutingTable::new(&change(&[(1, 1, false)]), None, "", 0);
        let _in_flight = table.ready[0].begin();
        for (now_ms, evicted) in [
            (5, false),
            (EVICT_AFTER_MS + 4, false),
            (EVICT_AFTER_MS + 5, true),
            (EVICT_AFTER_MS + 6, false),
        ] {
            table = RoutingTable::new(&change(&[]), Some(&table), "", now_ms);
            assert_eq!(table.has_expired(now_ms), evicted, "{now_ms}");
            table.evict_expired(now_ms);
            let restored = RoutingTable::new(&change(&[(1, 1, false)]), Some(&table), "", now_ms);
            assert_eq!(
                ready(&restored),
                [(1, u32::from(now_ms < EVICT_AFTER_MS + 5))],
                "{now_ms}"
            );
        }
    }
}
