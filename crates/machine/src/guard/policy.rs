//! Guard policies. They match `proto/holdfast/v1/policies.proto` tag for tag.

use super::{Initiator, action};
use crate::week::Window;

/// Rules for voluntary changes. A change must pass every policy that applies to its service.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GuardPolicy {
    /// Unique name of a cluster policy. Empty in a service's specification.
    #[prost(string, tag = "1")]
    pub name: String,
    /// For a cluster policy, patterns of the namespaces to which it applies. `*` stands for any text. Empty means all.
    #[prost(string, repeated, tag = "2")]
    pub namespaces: Vec<String>,
    /// For a cluster policy, patterns of service names. Empty means all.
    #[prost(string, repeated, tag = "3")]
    pub services: Vec<String>,
    /// If true, violations are recorded but not denied.
    #[prost(bool, tag = "4")]
    pub audit_only: bool,
    /// The actions to which `allow` and `freezes` apply: `update`, `restart`, `scale`, `pause`, `delete`, `remove`,
    /// `switchover`, `drain`, `rebalance`, `evict` and `rollback`. Empty means all.
    #[prost(string, repeated, tag = "5")]
    pub actions: Vec<String>,
    /// Patterns of the initiators that may act: a subject such as `user:NAME`, `token:NAME` or `kubernetes:NAME`,
    /// `group:NAME`, or `class:` with `person`, `pipeline`, `autoscaler` or `infrastructure`. Empty allows all.
    #[prost(string, repeated, tag = "6")]
    pub allow: Vec<String>,
    /// Budgets that all initiators and all failures share.
    #[prost(message, optional, tag = "7")]
    pub max_unavailable: Option<Budgets>,
    /// Disruptions beyond this limit wait.
    #[prost(message, optional, tag = "8")]
    pub rate: Option<WindowLimit>,
    /// Reaching this limit halts voluntary changes until `Guard.Reset`.
    #[prost(message, optional, tag = "9")]
    pub blast_radius: Option<WindowLimit>,
    /// Times during which no change is allowed, at most 32.
    #[prost(message, repeated, tag = "10")]
    pub freezes: Vec<Freeze>,
    /// If true, neither the service nor its volumes can be deleted.
    #[prost(bool, tag = "11")]
    pub deletion_protection: bool,
    /// Waves that every update passes in addition to the service's own. Their approvals need a second principal.
    #[prost(message, repeated, tag = "12")]
    pub waves: Vec<Wave>,
    /// The shortest bake time between `waves`.
    #[prost(uint64, tag = "13")]
    pub bake_ms: u64,
}

/// Selects the instances of one wave from those that no earlier wave has selected.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Wave {
    /// `instances`, `shards`, `site`, `role` or `rest`.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// For `instances` and `shards`, how many. A percentage refers to the whole component.
    #[prost(message, optional, tag = "2")]
    pub size: Option<Quantity>,
    /// For `site` and `role`, the name.
    #[prost(string, tag = "3")]
    pub value: String,
    /// Whether the wave waits for `Changes.Approve`.
    #[prost(bool, tag = "4")]
    pub needs_approval: bool,
}

/// The values of [`Wave::kind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaveKind {
    /// A number or a share of the instances.
    Instances,
    /// A number or a share of the shards.
    Shards,
    /// The instances in a site.
    Site,
    /// The instances with a role.
    Role,
    /// All remaining instances.
    Rest,
}

impl Wave {
    /// What the wave selects. `None` if it is invalid.
    pub fn kind(&self) -> Option<WaveKind> {
        match self.kind.as_str() {
            "instances" => Some(WaveKind::Instances),
            "shards" => Some(WaveKind::Shards),
            "site" => Some(WaveKind::Site),
            "role" => Some(WaveKind::Role),
            "rest" => Some(WaveKind::Rest),
            _ => None,
        }
    }
}

/// Limits on the number of instances that are unavailable or hold a permit. An unset limit does not apply.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Budgets {
    /// In each shard of a component.
    #[prost(message, optional, tag = "1")]
    pub shard: Option<Quantity>,
    /// In each zone.
    #[prost(message, optional, tag = "2")]
    pub zone: Option<Quantity>,
    /// In each site.
    #[prost(message, optional, tag = "3")]
    pub site: Option<Quantity>,
    /// In the whole service.
    #[prost(message, optional, tag = "4")]
    pub total: Option<Quantity>,
}

/// A number of instances or shards, or a share of them.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Quantity {
    /// The number, or with `percent` the percentage, which is rounded down but not below one.
    #[prost(uint32, tag = "1")]
    pub value: u32,
    /// Whether `value` is a percentage.
    #[prost(bool, tag = "2")]
    pub percent: bool,
}

/// A number of disruptions per sliding window.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct WindowLimit {
    /// The number of disruptions. A percentage refers to the service's instances. Required.
    #[prost(message, optional, tag = "1")]
    pub instances: Option<Quantity>,
    /// Length of the window, in milliseconds. At least 1,000.
    #[prost(uint64, tag = "2")]
    pub window_ms: u64,
}

/// A time during which voluntary changes are denied.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Freeze {
    /// Shown in denials.
    #[prost(string, tag = "1")]
    pub reason: String,
    /// Start, in milliseconds since the Unix epoch. 0 means that it has started.
    #[prost(uint64, tag = "2")]
    pub from_wall_ms: u64,
    /// End, in milliseconds since the Unix epoch. 0 means that it lasts until it is removed.
    #[prost(uint64, tag = "3")]
    pub until_wall_ms: u64,
    /// If not empty, it applies only within these windows.
    #[prost(message, repeated, tag = "4")]
    pub weekly: Vec<Window>,
}

impl GuardPolicy {
    /// Whether this cluster policy applies to a service.
    pub fn applies_to(&self, namespace: &str, service: &str) -> bool {
        let selects = |patterns: &[String], name| {
            patterns.is_empty() || patterns.iter().any(|pattern| matches(pattern, name))
        };
        selects(&self.namespaces, namespace) && selects(&self.services, service)
    }

    /// Whether `allow` applies to an action. A rollback is also an update.
    pub fn covers(&self, action: &str) -> bool {
        self.actions.is_empty()
            || self.lists(action)
            || (action == action::ROLLBACK && self.lists(action::UPDATE))
    }

    /// Whether `freezes` apply to an action. A rollback ends an incident, so it is frozen only if it is listed.
    pub fn freezes(&self, action: &str) -> bool {
        self.lists(action) || (self.actions.is_empty() && action != action::ROLLBACK)
    }

    fn lists(&self, action: &str) -> bool {
        self.actions.iter().any(|listed| listed == action)
    }

    pub fn allows(&self, initiator: &Initiator) -> bool {
        let is_match = |pattern: &String| match pattern.split_once(':') {
            Some(("group", pattern)) => initiator.groups.iter().any(|group| matches(pattern, group)),
            Some(("class", pattern)) => matches(pattern, &initiator.class),
            _ => matches(pattern, &initiator.subject),
        };
        self.allow.is_empty() || self.allow.iter().any(is_match)
    }
}

impl Budgets {
    /// The limits that are set, each with the name of its scope.
    pub fn scopes(self) -> impl Iterator<Item = (&'static str, Quantity)> {
        let all = [
            ("shard", self.shard),
            ("zone", self.zone),
            ("site", self.site),
            ("total", self.total),
        ];
        all.into_iter().filter_map(|(scope, limit)| Some((scope, limit?)))
    }
}

impl Freeze {
    /// If the freeze applies at `wall_ms`, returns when it ends, or `u64::MAX` if it has no end.
    pub fn end_ms(&self, wall_ms: u64) -> Option<u64> {
        let until_ms = match self.until_wall_ms {
            0 => u64::MAX,
            until_ms => until_ms,
        };
        let windows = self.weekly.iter().filter_map(|window| window.end_ms(wall_ms));
        let end_ms = windows.max().or(self.weekly.is_empty().then_some(until_ms))?;
        (self.from_wall_ms..until_ms)
            .contains(&wall_ms)
            .then_some(end_ms.min(until_ms))
    }
}

impl Quantity {
    /// The number that this stands for among `total` instances or shards.
    pub fn of(self, total: u32) -> u32 {
        if self.percent && self.value != 0 {
            ((u64::from(total) * u64::from(self.value) / 100) as u32).max(1)
        } else {
            self.value
        }
    }
}

/// Whether `text` matches a pattern in which `*` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text
        .strip_prefix(prefix)
        .and_then(|text| text.strip_suffix(suffix));
    let skip = |unread, part| Some(str::split_once(unread, part)?.1);
    inner
        .and_then(|inner| middle.split('*').try_fold(inner, skip))
        .is_some()
}
