//! The features of services that depend on the cluster version.
//!
//! During an upgrade, a controller must not write a field that an older one would drop, or rely on a decision that an
//! older leader would not make. Each such behaviour has a name here, and [`Features::at`] is the only place that knows
//! its version.

use types::epoch::{
    APPLICATIONS_SINCE, CLUSTER_VERSION, ClusterVersion, DATABASE_OPERATIONS_SINCE, ROLLOUTS_SINCE,
    SITES_SINCE, VOLUMES_SINCE,
};

/// What a cluster version allows. The default is the newest version's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Features {
    /// Volumes have records.
    pub volumes: bool,
    /// An instance records its site, its location and why it was placed there.
    pub sites: bool,
    /// Changes have plans, whose progress is recorded.
    pub change_plans: bool,
    /// A rollback keeps the newer settings, and the guard treats it as an action of its own.
    pub template_rollbacks: bool,
    /// An instance keeps its version until a rollout reaches it, also if the change needs no restart.
    pub rolls_out_reloads: bool,
    /// The idle side of a blue-green update stops without a permit.
    pub stops_idle_side_freely: bool,
    /// Load reports count requests by version.
    pub traffic_by_version: bool,
    /// A service's status records the entity schemas of its stable version.
    pub stable_schemas: bool,
    /// Statuses and instances store the kind of a reason beside its text.
    pub typed_reasons: bool,
    /// A volume records the version that last wrote it.
    pub volume_versions: bool,
    /// Agents restart instances themselves, and restarts have no default limit.
    pub local_restarts: bool,
    /// An instance whose host falls silent is presumed ready, and stays an endpoint of last resort.
    pub last_resort_endpoints: bool,
    /// The replicas' agents check a silent primary before it is failed over.
    pub checks_silent_primary: bool,
    /// A promotion records which members may hold writes that the new primary lacks.
    pub tracks_divergence: bool,
    /// A group records the version of its data, and can upgrade it.
    pub data_versions: bool,
    /// An instance can count against the guard's budgets whatever its state.
    pub marks_budget_use: bool,
}

impl Features {
    /// The features of a cluster at `version`.
    pub fn at(version: ClusterVersion) -> Features {
        let since = |first: u32| version >= ClusterVersion(first);
        Features {
            volumes: version >= VOLUMES_SINCE,
            sites: version >= SITES_SINCE,
            change_plans: version >= SITES_SINCE,
            template_rollbacks: version >= ROLLOUTS_SINCE,
            rolls_out_reloads: version >= ROLLOUTS_SINCE,
            stops_idle_side_freely: version >= ROLLOUTS_SINCE,
            traffic_by_version: version >= ROLLOUTS_SINCE,
            stable_schemas: since(14),
            typed_reasons: since(14),
            volume_versions: since(14),
            local_restarts: since(14),
            last_resort_endpoints: since(14),
            checks_silent_primary: since(14),
            tracks_divergence: since(14),
            data_versions: version >= DATABASE_OPERATIONS_SINCE,
            marks_budget_use: version >= APPLICATIONS_SINCE,
        }
    }
}

impl Default for Features {
    fn default() -> Features {
        Features::at(CLUSTER_VERSION)
    }
}
