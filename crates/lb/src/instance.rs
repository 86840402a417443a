//! One incarnation of an instance: its address, in-flight requests and health. A successor at the same
//! address is a separate entry and inherits none of this state.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use holdfast_client::v1;

use crate::balance::{self, Candidate};
use crate::connections::ConnectionPool;
use crate::health::Health;
use crate::load::InFlightGuard;
use crate::version_load::{VersionCounters, VersionRegistry};

/// Identifies an incarnation. The address is included because the service can switch traffic to another port
/// of a running instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstanceKey {
    /// The instance id within the service.
    pub id: u64,
    incarnation: u64,
    /// `host:port`.
    pub address: String,
}

impl InstanceKey {
    /// Returns the key of an endpoint.
    pub fn from_endpoint(endpoint: &v1::Endpoint) -> InstanceKey {
        InstanceKey {
            id: endpoint.instance,
            incarnation: endpoint.incarnation,
            address: endpoint.address.clone(),
        }
    }
}

/// An instance that requests can be forwarded to.
pub struct Instance {
    /// Its identity and address.
    pub key: InstanceKey,
    is_local: bool,
    /// Traffic weight in percent. May change while the instance is running.
    weight: AtomicU32,
    is_unknown: AtomicBool,
    in_flight: Arc<AtomicU32>,
    /// Its failure history and ejection state.
    pub health: Arc<Health>,
    /// Its connection pool.
    pub connections: Arc<ConnectionPool>,
    version: u64,
    /// The counters of its version.
    pub version_load: Arc<VersionCounters>,
}

impl Instance {
    /// Creates the entry for a new endpoint. `zone` is the load balancer's zone.
    pub fn new(endpoint: &v1::Endpoint, zone: &str, versions: &VersionRegistry) -> Instance {
        Instance {
            key: InstanceKey::from_endpoint(endpoint),
            is_local: Candidate::idle(endpoint, zone).is_local,
            weight: AtomicU32::new(balance::weight(endpoint)),
            is_unknown: AtomicBool::new(endpoint.unknown),
            in_flight: Arc::default(),
            health: Arc::default(),
            connections: Arc::default(),
            version: endpoint.version,
            version_load: versions.counters(endpoint.version),
        }
    }

    /// Returns the entry for `version`, which can change without a restart. A new entry shares the state of this one,
    /// whose requests in flight still count for the old version.
    pub fn with_version(self: Arc<Self>, version: u64, versions: &VersionRegistry) -> Arc<Instance> {
        if version == self.version {
            return self;
        }
        Arc::new(Instance {
            key: self.key.clone(),
            is_local: self.is_local,
            weight: AtomicU32::new(self.weight.load(Relaxed)),
            is_unknown: AtomicBool::new(self.is_unknown()),
            in_flight: self.in_flight.clone(),
            health: self.health.clone(),
            connections: self.connections.clone(),
            version,
            version_load: versions.counters(version),
        })
    }

    /// Returns the inputs to the balancing algorithm.
    pub fn candidate(&self) -> Candidate {
        Candidate {
            id: self.key.id,
            load: self.in_flight.load(Relaxed),
            is_local: self.is_local,
            weight: self.weight.load(Relaxed),
        }
    }

    /// Returns whether the controllers no longer hear from its host.
    pub fn is_unknown(&self) -> bool {
        self.is_unknown.load(Relaxed)
    }

    /// Applies the endpoint's current weight and draining state.
    pub fn update(&self, endpoint: &v1::Endpoint) {
        self.weight.store(balance::weight(endpoint), Relaxed);
        self.is_unknown.store(endpoint.unknown, Relaxed);
        self.connections.set_draining(endpoint.draining);
    }

    /// Counts a request as in flight at this instance until the guard is dropped.
    pub fn begin(&self) -> InFlightGuard {
        InFlightGuard::begin(&self.in_flight)
    }
}
