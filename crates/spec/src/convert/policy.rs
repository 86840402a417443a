//! Conversions of sites, Kubernetes options, waves and guard policies.

use super::{ms, some};
use crate::FieldError;
use crate::file::{
    Concurrency, Freeze, Guard, Kubernetes, Ordinals, Percent, Quantity, Site, TrafficGate, Update,
    WindowLimit,
};
use crate::units::{Millis, Size, Timestamp};
use crate::week::Window;
use holdfast_api::v1;

/// The entry of `update.waves` that makes the next wave wait for an approval.
const APPROVE: &str = "approve";

impl Site {
    pub(super) fn into_api((name, site): (String, Site)) -> v1::SiteShare {
        v1::SiteShare {
            name,
            weight: site.weight.unwrap_or_default(),
            min: site.min.unwrap_or_default(),
            max: site.max,
            ordinals: site.ordinals.map(|range| range.0),
        }
    }

    pub(super) fn from_api(share: v1::SiteShare) -> (String, Site) {
        let site = Site {
            weight: some(share.weight),
            min: some(share.min),
            max: share.max,
            ordinals: share.ordinals.map(Ordinals),
        };
        (share.name, site)
    }
}

impl From<Kubernetes> for v1::KubernetesOptions {
    fn from(options: Kubernetes) -> v1::KubernetesOptions {
        v1::KubernetesOptions {
            image: options.image.unwrap_or_default(),
            image_pull_policy: options.image_pull_policy.unwrap_or_default(),
            storage_bytes: options.storage.unwrap_or_default().0,
            storage_class: options.storage_class.unwrap_or_default(),
            node_selector: options.node_selector.unwrap_or_default(),
            service_account: options.service_account.unwrap_or_default(),
            image_pull_secrets: options.image_pull_secrets.unwrap_or_default(),
            tolerations: options.tolerations.unwrap_or_default(),
            annotations: options.annotations.unwrap_or_default(),
            priority_class: options.priority_class.unwrap_or_default(),
        }
    }
}

impl From<v1::KubernetesOptions> for Kubernetes {
    fn from(options: v1::KubernetesOptions) -> Kubernetes {
        Kubernetes {
            image: some(options.image),
            image_pull_policy: some(options.image_pull_policy),
            storage: some(Size(options.storage_bytes)),
            storage_class: some(options.storage_class),
            node_selector: some(options.node_selector),
            service_account: some(options.service_account),
            image_pull_secrets: some(options.image_pull_secrets),
            tolerations: some(options.tolerations),
            annotations: some(options.annotations),
            priority_class: some(options.priority_class),
        }
    }
}

impl From<Concurrency> for v1::Budgets {
    fn from(limits: Concurrency) -> v1::Budgets {
        let [shard, zone, site, total] =
            [limits.shard, limits.zone, limits.site, limits.total].map(|limit| limit.map(|limit| limit.0));
        v1::Budgets {
            shard,
            zone,
            site,
            total,
        }
    }
}

impl From<v1::Budgets> for Concurrency {
    fn from(budgets: v1::Budgets) -> Concurrency {
        let [shard, zone, site, total] =
            [budgets.shard, budgets.zone, budgets.site, budgets.total].map(|limit| limit.map(Quantity));
        Concurrency {
            shard,
            zone,
            site,
            total,
        }
    }
}

impl Update {
    /// Converts the fields that apply to the whole service, and removes them.
    pub(super) fn take_plan(&mut self, has_components: bool) -> Result<Option<v1::PlanRules>, FieldError> {
        let fields = (self.waves.take(), self.concurrency.take(), self.gate.take());
        let Some((entries, concurrency, gate)) = some(fields) else {
            return Ok(None);
        };
        Ok(Some(v1::PlanRules {
            waves: waves(&entries.unwrap_or_default(), has_components)
                .map_err(|error| error.within("update"))?,
            gate: gate.map(Into::into),
            min_healthy_ms: 0,
            concurrency: concurrency.map(v1::Budgets::from).and_then(some),
        }))
    }

    pub(super) fn with_plan(self, plan: Option<v1::PlanRules>, has_components: bool) -> Update {
        let Some(plan) = plan else {
            return self;
        };
        // Empty rules differ from none, so they need a key.
        let placeholder = (plan == v1::PlanRules::default()).then(Vec::new);
        Update {
            waves: format_waves(&plan.waves, has_components).or(placeholder),
            gate: plan.gate.map(Into::into),
            concurrency: plan.concurrency.map(Into::into),
            ..self
        }
    }
}

impl From<TrafficGate> for v1::TrafficGate {
    fn from(gate: TrafficGate) -> v1::TrafficGate {
        v1::TrafficGate {
            max_error_ppm: gate.max_error_rate.map(|rate| rate.0),
            max_error_increase_ppm: gate.max_error_rate_increase.map(|rate| rate.0),
            max_latency_ms: gate.max_latency.map(|time| time.0),
            max_latency_increase_ppm: gate.max_latency_increase.map(|share| share.0),
            min_requests: gate.min_requests.unwrap_or_default(),
        }
    }
}

impl From<v1::TrafficGate> for TrafficGate {
    fn from(gate: v1::TrafficGate) -> TrafficGate {
        TrafficGate {
            max_error_rate: gate.max_error_ppm.map(Percent),
            max_error_rate_increase: gate.max_error_increase_ppm.map(Percent),
            max_latency: gate.max_latency_ms.map(Millis),
            max_latency_increase: gate.max_latency_increase_ppm.map(Percent),
            min_requests: some(gate.min_requests),
        }
    }
}

/// No key of a file stands for `min_healthy_ms`, which a stored specification may have. Moves it into each `bake` that is
/// shorter, so that a file made from the specification waits at least as long between waves.
pub(super) fn fold_into_bake(spec: &mut v1::Spec) {
    let plan = spec.plan.as_mut();
    let wait_ms = plan.map_or(0, |plan| std::mem::take(&mut plan.min_healthy_ms));
    if wait_ms == 0 {
        return;
    }
    let components = spec
        .components
        .iter_mut()
        .filter_map(|component| component.spec.as_mut());
    for update in components.map(|spec| &mut spec.update).chain([&mut spec.update]) {
        let update = update.get_or_insert_default();
        update.bake_ms = update.bake_ms.max(Some(wait_ms));
    }
}

fn format_waves(waves: &[v1::Wave], has_components: bool) -> Option<Vec<String>> {
    let entries = waves.iter().flat_map(|wave| {
        let approval = wave.needs_approval.then(|| APPROVE.to_owned());
        approval.into_iter().chain([format_wave(wave, has_components)])
    });
    some(entries.collect())
}

/// Parses a list `waves`. An approval at the end applies to the remaining instances.
fn waves(entries: &[String], has_components: bool) -> Result<Vec<v1::Wave>, FieldError> {
    let mut waves = Vec::new();
    let mut needs_approval = false;
    for (index, entry) in entries.iter().enumerate() {
        let is_approval = entry.trim().eq_ignore_ascii_case(APPROVE);
        let invalid = |text| FieldError::new(&format!("waves[{index}]"), text);
        if !is_approval {
            let wave = parse_wave(entry, has_components).map_err(invalid)?;
            waves.push(v1::Wave {
                needs_approval,
                ..wave
            });
        } else if needs_approval {
            return Err(invalid("a wave can wait for only one approval".to_owned()));
        }
        needs_approval = is_approval;
    }
    waves.extend(needs_approval.then(|| v1::Wave {
        kind: "rest".to_owned(),
        needs_approval,
        ..Default::default()
    }));
    Ok(waves)
}

/// Translates the path of a wave in a validation error to its path in the file, where approvals are entries too.
pub fn wave_path(field: &str, spec: &v1::Spec) -> Option<String> {
    let (index, rest) = field.strip_prefix("update.waves[")?.split_once(']')?;
    let index: usize = index.parse().ok()?;
    let waves = spec.plan.as_ref()?.waves.get(..=index)?;
    let approvals = waves.iter().filter(|wave| wave.needs_approval).count();
    Some(format!("update.waves[{}]{rest}", index + approvals))
}

/// What a percentage without a unit counts.
fn default_unit(has_components: bool) -> &'static str {
    if has_components { "shards" } else { "instances" }
}

fn parse_wave(text: &str, has_components: bool) -> Result<v1::Wave, String> {
    let wave = |kind: &str, size, value: &str| v1::Wave {
        kind: kind.to_owned(),
        size,
        value: value.trim().to_owned(),
        needs_approval: false,
    };
    let invalid = || {
        format!(
            "expected a wave such as \"1 shard\", \"3 instances\", \"10%\", \"site:west\", \"role:replica\" or \
             \"rest\", or \"{APPROVE}\"; got {text:?}"
        )
    };
    if let Some((kind, value)) = text.split_once(':') {
        return match kind.trim().to_ascii_lowercase().as_str() {
            "site" => Ok(wave("site", None, value)),
            "role" => Ok(wave("role", None, &value.to_ascii_lowercase())),
            _ => Err(invalid()),
        };
    }
    let lowercase = text.trim().to_ascii_lowercase();
    let (size, unit) = lowercase.split_at(lowercase.find(char::is_alphabetic).unwrap_or(lowercase.len()));
    let kind = match unit.strip_prefix("of ").unwrap_or(unit).trim() {
        "rest" if size.is_empty() => return Ok(wave("rest", None, "")),
        _ if size.is_empty() => return Err(invalid()),
        "shard" | "shards" => "shards",
        "instance" | "instances" => "instances",
        "" if size.ends_with('%') || !has_components => default_unit(has_components),
        _ => return Err(invalid()),
    };
    Ok(wave(kind, Some(size.trim().parse::<Quantity>()?.0), ""))
}

fn format_wave(wave: &v1::Wave, has_components: bool) -> String {
    let kind = wave.kind.as_str();
    match wave.size.map(Quantity) {
        None if wave.value.is_empty() => kind.to_owned(),
        None => format!("{kind}:{}", wave.value),
        Some(size) if size.0.percent && kind == default_unit(has_components) => size.to_string(),
        Some(size) if size.0.percent => format!("{size} of {kind}"),
        Some(size) if size.0.value == 1 => format!("1 {}", kind.trim_end_matches('s')),
        Some(size) => format!("{size} {kind}"),
    }
}

impl Guard {
    /// Converts the table `guard` of a service file.
    pub(super) fn into_service_policy(self) -> Result<v1::GuardPolicy, FieldError> {
        let scope = [
            ("name", self.name.is_some()),
            ("namespaces", self.namespaces.is_some()),
            ("services", self.services.is_some()),
        ];
        let policy = match scope.iter().find(|(_, is_set)| *is_set) {
            Some((field, _)) => Err(FieldError::new(
                field,
                "applies only in a file for `holdfast guard policy set`",
            )),
            None => self.into_api(),
        };
        policy.map_err(|error| error.within("guard"))
    }

    pub(crate) fn into_api(self) -> Result<v1::GuardPolicy, FieldError> {
        let freezes = self.freezes.unwrap_or_default().into_iter().enumerate();
        let freezes = freezes.map(|(index, freeze)| {
            let converted = freeze.into_api();
            converted.map_err(|error| error.within(&format!("freezes[{index}]")))
        });
        let budgets = Concurrency {
            shard: self.max_unavailable_per_shard,
            zone: self.max_unavailable_per_zone,
            site: self.max_unavailable_per_site,
            total: self.max_unavailable,
        };
        Ok(v1::GuardPolicy {
            name: self.name.unwrap_or_default(),
            namespaces: self.namespaces.unwrap_or_default(),
            services: self.services.unwrap_or_default(),
            audit_only: self.audit_only.unwrap_or_default(),
            actions: self.actions.unwrap_or_default(),
            allow: self.allow.unwrap_or_default(),
            max_unavailable: some(budgets.into()),
            rate: self.rate.map(Into::into),
            blast_radius: self.blast_radius.map(Into::into),
            freezes: freezes.collect::<Result<_, _>>()?,
            deletion_protection: self.deletion_protection.unwrap_or_default(),
            waves: waves(&self.waves.unwrap_or_default(), false)?,
            bake_ms: ms(self.bake),
        })
    }
}

impl From<v1::GuardPolicy> for Guard {
    fn from(policy: v1::GuardPolicy) -> Guard {
        let budgets = Concurrency::from(policy.max_unavailable.unwrap_or_default());
        Guard {
            name: some(policy.name),
            namespaces: some(policy.namespaces),
            services: some(policy.services),
            audit_only: Some(policy.audit_only),
            allow: some(policy.allow),
            actions: some(policy.actions),
            max_unavailable: budgets.total,
            max_unavailable_per_shard: budgets.shard,
            max_unavailable_per_zone: budgets.zone,
            max_unavailable_per_site: budgets.site,
            deletion_protection: some(policy.deletion_protection),
            rate: policy.rate.map(Into::into),
            blast_radius: policy.blast_radius.map(Into::into),
            freezes: some(super::convert_all(policy.freezes)),
            waves: format_waves(&policy.waves, false),
            bake: some(Millis(policy.bake_ms)),
        }
    }
}

impl From<WindowLimit> for v1::WindowLimit {
    fn from(limit: WindowLimit) -> v1::WindowLimit {
        v1::WindowLimit {
            instances: Some(limit.instances.0),
            window_ms: limit.per.0,
        }
    }
}

impl From<v1::WindowLimit> for WindowLimit {
    fn from(limit: v1::WindowLimit) -> WindowLimit {
        WindowLimit {
            instances: Quantity(limit.instances.unwrap_or_default()),
            per: Millis(limit.window_ms),
        }
    }
}

impl Freeze {
    fn into_api(self) -> Result<v1::Freeze, FieldError> {
        let weekly = super::windows("weekly", &self.weekly.unwrap_or_default())?.into_iter();
        let weekly = weekly.map(|window| v1::WeeklyWindow {
            from_minute: window.from_minute,
            until_minute: window.until_minute,
        });
        Ok(v1::Freeze {
            reason: self.reason.unwrap_or_default(),
            from_wall_ms: self.from.unwrap_or_default().0,
            until_wall_ms: self.until.unwrap_or_default().0,
            weekly: weekly.collect(),
        })
    }
}

impl From<v1::Freeze> for Freeze {
    fn from(freeze: v1::Freeze) -> Freeze {
        let weekly = freeze.weekly.iter().map(|window| v1::Window {
            from_minute: window.from_minute,
            until_minute: window.until_minute,
        });
        Freeze {
            weekly: some(Window::from_api(&weekly.collect::<Vec<_>>())),
            reason: some(freeze.reason),
            from: some(Timestamp(freeze.from_wall_ms)),
            until: some(Timestamp(freeze.until_wall_ms)),
        }
    }
}
