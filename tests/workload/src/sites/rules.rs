//! The rules that a run draws for its service, and the specification and the cluster policy that express them.

use std::collections::BTreeMap;

use proto::v1;
use serde::{Deserialize, Serialize};

use super::{NAMESPACE, SITES};
use crate::client::Client;
use crate::hosts::{self, DRIVER};

/// The sharded, stateful component, which also names the service.
pub const DATABASE: &str = "db";
/// The stateless component, which is updated after [`DATABASE`].
pub const PROXY: &str = "proxy";
/// The number of instances in each shard of both components.
pub const SHARD_SIZE: u32 = 3;
/// The length of each site's range of ordinals.
const ORDINALS_PER_SITE: u32 = 10;

/// A number of instances, or a percentage of those in a scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    Count(u32),
    Percent(u32),
}

/// The first wave of each component. The second takes the rest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FirstWave {
    Instances(u32),
    Shards(u32),
    Site(String),
}

/// The parameters of the service that never change during a run. The budgets come from all three kinds of policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// The number of shards of [`DATABASE`].
    pub shards: u32,
    /// Whether each site has a range of ordinals.
    pub has_ranges: bool,
    /// The budget per shard, in the service's guard policy.
    pub shard: Limit,
    /// The budget per site, in the service's guard policy.
    pub site: Limit,
    /// The budget per zone, in the plan's concurrency limits.
    pub zone: Limit,
    /// The total budget, in a cluster policy.
    pub total: Limit,
    pub first_wave: FirstWave,
    /// Whether the second wave waits for an approval.
    pub needs_approval: bool,
    /// How long the first wave must have been ready before the second starts.
    pub min_healthy_ms: u64,
}

impl Limit {
    fn quantity(self) -> Option<v1::Quantity> {
        let (Limit::Count(value) | Limit::Percent(value)) = self;
        let percent = matches!(self, Limit::Percent(_));
        Some(v1::Quantity { value, percent })
    }
}

/// Returns the first and the last ordinal of a site.
pub fn ordinal_range(site: &str) -> Option<(u32, u32)> {
    let first = SITES.iter().position(|name| *name == site)? as u32 * ORDINALS_PER_SITE;
    Some((first, first + ORDINALS_PER_SITE - 1))
}

impl Rules {
    /// Draws rules under which each kind of budget is sometimes the binding one.
    pub fn random(client: &Client) -> Rules {
        let between = |low: u32, high: u32| low + client.below(u64::from(high - low + 1)) as u32;
        let limit = |most: u32| {
            if client.once_in(3) {
                Limit::Percent(between(20, 60))
            } else {
                Limit::Count(between(1, most))
            }
        };
        Rules {
            shards: between(2, 4),
            has_ranges: client.once_in(2),
            shard: Limit::Count(if client.once_in(4) { 2 } else { 1 }),
            site: limit(3),
            zone: limit(4),
            total: limit(5),
            first_wave: match client.below(3) {
                0 => FirstWave::Instances(between(1, 2)),
                1 => FirstWave::Shards(1),
                _ => FirstWave::Site(SITES[client.below(SITES.len() as u64) as usize].to_owned()),
            },
            needs_approval: client.once_in(3),
            min_healthy_ms: client.below(2000),
        }
    }

    /// The number of instances of all components.
    pub fn instances(&self) -> usize {
        ((self.shards + 1) * SHARD_SIZE) as usize
    }

    /// The cluster policy.
    pub fn policy(&self) -> v1::GuardPolicy {
        v1::GuardPolicy {
            name: NAMESPACE.to_owned(),
            namespaces: vec![NAMESPACE.to_owned()],
            max_unavailable: Some(v1::Budgets {
                total: self.total.quantity(),
                ..v1::Budgets::default()
            }),
            ..v1::GuardPolicy::default()
        }
    }

    /// The service's specification. Another `number` restarts all instances.
    pub fn spec(&self, number: u64) -> v1::Spec {
        let share = |name: &&str| v1::SiteShare {
            name: (*name).to_owned(),
            ordinals: ordinal_range(name)
                .filter(|_| self.has_ranges)
                .map(|(first, last)| v1::OrdinalRange { first, last }),
            ..v1::SiteShare::default()
        };
        let database = v1::Component {
            name: DATABASE.to_owned(),
            shards: self.shards,
            spec: Some(self.database(number)),
            ..v1::Component::default()
        };
        let proxy = v1::Component {
            name: PROXY.to_owned(),
            after: vec![DATABASE.to_owned()],
            spec: Some(self.stateless(number)),
            ..v1::Component::default()
        };
        v1::Spec {
            components: vec![database, proxy],
            sites: SITES.iter().map(share).collect(),
            plan: Some(self.plan()),
            guard: Some(v1::GuardPolicy {
                max_unavailable: Some(v1::Budgets {
                    shard: self.shard.quantity(),
                    site: self.site.quantity(),
                    ..v1::Budgets::default()
                }),
                ..v1::GuardPolicy::default()
            }),
            ..v1::Spec::default()
        }
    }

    fn plan(&self) -> v1::PlanRules {
        let (kind, size, value) = match &self.first_wave {
            FirstWave::Instances(count) => ("instances", Limit::Count(*count).quantity(), ""),
            FirstWave::Shards(count) => ("shards", Limit::Count(*count).quantity(), ""),
            FirstWave::Site(site) => ("site", None, site.as_str()),
        };
        let first = v1::Wave {
            kind: kind.to_owned(),
            size,
            value: value.to_owned(),
            needs_approval: false,
        };
        let rest = v1::Wave {
            kind: "rest".to_owned(),
            needs_approval: self.needs_approval,
            ..v1::Wave::default()
        };
        v1::PlanRules {
            waves: vec![first, rest],
            min_healthy_ms: self.min_healthy_ms,
            gate: None,
            concurrency: Some(v1::Budgets {
                zone: self.zone.quantity(),
                ..v1::Budgets::default()
            }),
        }
    }

    /// The update settings allow more concurrency than the budgets, which are what is tested.
    fn stateless(&self, number: u64) -> v1::Spec {
        v1::Spec {
            launch: Some(v1::Launch {
                driver: DRIVER.to_owned(),
                ports: vec![v1::Port {
                    name: "data".to_owned(),
                    port: 0,
                }],
                settings: BTreeMap::from([("version".to_owned(), number.to_string())]),
                stop_grace_ms: 100,
                ..v1::Launch::default()
            }),
            scaling: Some(v1::Scaling {
                min: SHARD_SIZE,
                max: SHARD_SIZE,
                ..v1::Scaling::default()
            }),
            placement: Some(v1::Placement {
                labels: hosts::labels(NAMESPACE),
                spread: vec!["site".to_owned()],
                host_grace_ms: 8000,
                ..v1::Placement::default()
            }),
            restarts: Some(v1::Restarts {
                max: Some(10),
                window_ms: 5000,
                backoff_min_ms: 100,
                backoff_max_ms: 1000,
                ..v1::Restarts::default()
            }),
            update: Some(v1::Update {
                max_unavailable: SHARD_SIZE - 1,
                max_failures: Some(0),
                max_shards: self.shards,
                bake_ms: Some(200),
                ..v1::Update::default()
            }),
            traffic: Some(v1::Traffic {
                drain_ms: Some(100),
                ..v1::Traffic::default()
            }),
            ..v1::Spec::default()
        }
    }

    fn database(&self, number: u64) -> v1::Spec {
        let hook = |name: &str| {
            let command = vec![name.to_owned()];
            (
                name.to_owned(),
                v1::Hook {
                    command,
                    timeout_ms: 3000,
                    stream: false,
                },
            )
        };
        let mut spec = self.stateless(number);
        spec.update.get_or_insert_default().max_unavailable = 1;
        v1::Spec {
            volume: Some(v1::VolumePolicy {
                retain_ms: None,
                replace_after_ms: 10_000,
            }),
            roles: Some(v1::Roles {
                acks: 1,
                probe: vec!["role".to_owned()],
                period_ms: 500,
                failover_after_ms: 2000,
                ..v1::Roles::default()
            }),
            hooks: ["fence", "promote", "follow"].into_iter().map(hook).collect(),
            ..spec
        }
    }
}
