//! The endpoints indexed by group, for TCP listeners and DNS. A group is one shard of one component; a
//! service without components is a single group.
//!
//! A change touches only the groups of the endpoints that it lists, and wakes only the connections that wait
//! for those groups. Its cost therefore does not depend on the size of the service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_client::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::balance::Candidate;
use crate::health::Health;

/// A component's name and a shard's number.
pub type GroupKey = (String, u32);
/// The members of a group, by instance id.
pub type Members = BTreeMap<u64, Arc<Member>>;

/// An endpoint, and the state that it shares with earlier endpoints at the same address.
pub struct Member {
    /// The endpoint as last received.
    pub endpoint: v1::Endpoint,
    /// Number of TCP connections to the instance.
    pub connections: Arc<AtomicU32>,
    /// Its history of failed connection attempts.
    pub health: Arc<Health>,
    /// Cancelled once the instance is no longer an endpoint at this address.
    pub removed: CancellationToken,
    /// Cancelled once it has another role, or is removed.
    pub role_ended: CancellationToken,
}

impl Member {
    /// Returns the address of the named port, or of the default port if the name is empty.
    pub fn address(&self, port: &str) -> Option<&str> {
        match port {
            "" => Some(&self.endpoint.address),
            name => self.endpoint.addresses.get(name).map(String::as_str),
        }
    }

    /// Whether it accepts new connections for `role`. An empty role matches any.
    pub fn serves(&self, role: &str) -> bool {
        !self.endpoint.draining && (role.is_empty() || role == self.endpoint.role)
    }

    /// Returns the inputs to the balancing algorithm, for a load balancer in `zone`.
    pub fn candidate(&self, zone: &str) -> Candidate {
        Candidate {
            load: self.connections.load(Relaxed),
            ..Candidate::idle(&self.endpoint, zone)
        }
    }
}

/// All groups of the service.
#[derive(Default)]
pub struct Groups {
    index: Mutex<Index>,
    /// Parent of all members' tokens. Cancelling it closes all TCP connections.
    pub closed: CancellationToken,
}

#[derive(Default)]
struct Index {
    space: u32,
    groups: BTreeMap<GroupKey, watch::Sender<Members>>,
    group_of: BTreeMap<u64, GroupKey>,
}

impl Groups {
    /// Applies a full list or a delta.
    pub fn apply(&self, change: &v1::EndpointsChange) {
        let mut index = self.lock();
        if change.whole {
            // A recreated service reuses instance ids.
            let is_same_service = std::mem::replace(&mut index.space, change.space) == change.space;
            let listed = change.endpoints.iter().filter(|_| is_same_service);
            let listed: BTreeSet<u64> = listed.map(|endpoint| endpoint.instance).collect();
            let known: Vec<u64> = index.group_of.keys().copied().collect();
            for instance in known.into_iter().filter(|id| !listed.contains(id)) {
                index.remove(instance);
            }
            index.groups.retain(|_, group| is_in_use(group));
        }
        for endpoint in &change.endpoints {
            index.put(endpoint, &self.closed);
        }
        for instance in &change.gone {
            index.remove(*instance);
        }
    }

    /// Follows the members of a group, which need not have any yet.
    pub fn subscribe(&self, key: GroupKey) -> watch::Receiver<Members> {
        self.lock().groups.entry(key).or_default().subscribe()
    }

    /// Returns the members of the matching groups, or `None` if no group with a member or a listener matches.
    pub fn select(&self, component: Option<&str>, shard: Option<u32>) -> Option<Vec<Arc<Member>>> {
        let index = self.lock();
        let groups = match component {
            Some(name) => {
                let (first, last) = shard.map_or((0, u32::MAX), |shard| (shard, shard));
                index
                    .groups
                    .range((name.to_owned(), first)..=(name.to_owned(), last))
            }
            None => index.groups.range::<GroupKey, _>(..),
        };
        let mut found = None;
        for ((_, number), group) in groups {
            if shard.is_none_or(|shard| shard == *number) && is_in_use(group) {
                found
                    .get_or_insert_with(Vec::new)
                    .extend(group.borrow().values().cloned());
            }
        }
        found
    }

    /// Whether a component has a member or a listener.
    pub fn has_component(&self, name: &str) -> bool {
        let shards = (name.to_owned(), 0)..=(name.to_owned(), u32::MAX);
        self.lock()
            .groups
            .range(shards)
            .any(|(_, group)| is_in_use(group))
    }

    fn lock(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_in_use(group: &watch::Sender<Members>) -> bool {
    group.receiver_count() > 0 || !group.borrow().is_empty()
}

impl Index {
    fn put(&mut self, endpoint: &v1::Endpoint, closed: &CancellationToken) {
        let key = (endpoint.component.clone(), endpoint.shard);
        if self.group_of.get(&endpoint.instance) != Some(&key) {
            self.remove(endpoint.instance);
            self.group_of.insert(endpoint.instance, key.clone());
        }
        self.groups.entry(key).or_default().send_if_modified(|members| {
            let previous = members.get(&endpoint.instance);
            if previous.is_some_and(|previous| previous.endpoint == *endpoint) {
                return false;
            }
            let member = successor(previous.map(Arc::as_ref), endpoint, closed);
            members.insert(endpoint.instance, Arc::new(member));
            true
        });
    }

    fn remove(&mut self, instance: u64) {
        let Some(group) = self
            .group_of
            .remove(&instance)
            .and_then(|key| self.groups.get(&key))
        else {
            return;
        };
        group.send_modify(|members| {
            if let Some(member) = members.remove(&instance) {
                member.removed.cancel();
            }
        });
    }
}

/// Returns the member for `endpoint`, and cancels those tokens of `previous` that no longer apply.
fn successor(previous: Option<&Member>, endpoint: &v1::Endpoint, closed: &CancellationToken) -> Member {
    match previous {
        // Controllers may learn of a restart long after the agent has made it, so the connections can be to the new process.
        Some(previous)
            if previous.endpoint.address == endpoint.address
                && previous.endpoint.addresses == endpoint.addresses =>
        {
            Member {
                endpoint: endpoint.clone(),
                connections: previous.connections.clone(),
                health: previous.health.clone(),
                removed: previous.removed.clone(),
                role_ended: if previous.endpoint.role == endpoint.role {
                    previous.role_ended.clone()
                } else {
                    previous.role_ended.cancel();
                    previous.removed.child_token()
                },
            }
        }
        _ => {
            if let Some(previous) = previous {
                previous.removed.cancel();
            }
            let removed = closed.child_token();
            Member {
                endpoint: endpoint.clone(),
                connections: Arc::default(),
                health: Arc::default(),
                role_ended: removed.child_token(),
                removed,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(space: u32, whole: bool, instances: std::ops::Range<u64>, role: &str) -> v1::EndpointsChange {
        let endpoint = |instance| v1::Endpoint {
            instance,
            component: "db".to_owned(),
            shard: instance as u32 / 5,
            role: role.to_owned(),
            ..Default::default()
        };
        v1::EndpointsChange {
            space,
            whole,
            endpoints: instances.map(endpoint).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_change_affects_only_its_own_group() {
        let groups = Groups::default();
        groups.apply(&change(1, true, 0..10_000, "replica"));
        let subscribe = |shard| groups.subscribe(("db".to_owned(), shard));
        let receivers: Vec<_> = (0..2000).map(subscribe).collect();
        let before = groups.select(None, None).expect("there are groups");
        let affected = || {
            let woken = receivers
                .iter()
                .filter(|receiver| receiver.has_changed().expect("open"));
            let ended = before
                .iter()
                .filter(|endpoint| endpoint.role_ended.is_cancelled());
            let removed = before.iter().filter(|endpoint| endpoint.removed.is_cancelled());
            (woken.count(), ended.count(), removed.count())
        };
        groups.apply(&change(1, true, 0..10_000, "replica"));
        assert_eq!(affected(), (0, 0, 0));
        groups.apply(&change(1, false, 7..8, "primary"));
        assert_eq!(affected(), (1, 1, 0));
        // The same ids in a recreated service are other instances.
        groups.apply(&change(2, true, 0..10_000, "replica"));
        assert_eq!(affected(), (2000, 10_000, 10_000));
    }
}
