//! Validation of the rules for change plans, and of guard policies.
//!
//! Do not reword the messages about a policy: `apply` returns them in replies that sessions cache.

use types::limits;

use super::{ValidationError, ValidationErrors, validate_window};
use crate::service::guard::{action, class};
use crate::service::policy::{Budgets, GuardPolicy, Quantity, Wave, WindowLimit};
use crate::service::spec::{Mode, Spec};
use crate::service::workload::{PRIMARY, REPLICA};

/// What can precede the colon in an entry of [`GuardPolicy::allow`].
const INITIATOR_KINDS: [&str; 6] = ["user", "token", "group", "class", "kubernetes", "etcd"];

impl Spec {
    /// Validates the change rules and the guard of the whole service.
    pub(super) fn validate_policies(&self, errors: &mut ValidationErrors) {
        if let Some(plan) = &self.plan {
            errors.at_most(plan.waves.len(), limits::PLAN_WAVES, "update.waves");
            for (n, wave) in plan.waves.iter().enumerate().take(limits::PLAN_WAVES) {
                let field = format!("update.waves[{n}]");
                let is_reachable = wave.kind != "rest" || n + 1 == plan.waves.len();
                errors.require(is_reachable, &field, "`rest` must be the last wave");
                self.validate_wave(wave, &field, errors);
            }
            let mut parts = self.components.iter().map(|part| &part.spec).chain([self]);
            let is_rolling = parts.all(|part| part.update.mode() == Mode::Rolling);
            errors.require(
                is_rolling || plan.waves.is_empty(),
                "update.waves",
                "requires a rolling update",
            );
            errors.at_most(
                plan.min_healthy_ms,
                limits::GUARD_WINDOW_MS,
                "update.min_healthy_time",
            );
            for (scope, limit) in scopes(plan.concurrency) {
                validate_quantity(limit, 1, &format!("update.concurrency.{scope}"), errors);
            }
        }
        if let Some(guard) = &self.guard {
            let is_unscoped =
                guard.name.is_empty() && guard.namespaces.is_empty() && guard.services.is_empty();
            let text = "`name`, `namespaces` and `services` apply only to a cluster policy";
            errors.require(is_unscoped, "guard", text);
            guard.validate_rules("guard.", errors);
        }
    }

    fn validate_wave(&self, wave: &Wave, field: &str, errors: &mut ValidationErrors) {
        match wave.kind.as_str() {
            "shards" if self.components.is_empty() => {
                errors.require(false, field, "a service without components has no shards");
            }
            "instances" | "shards" => validate_quantity(wave.size.unwrap_or_default(), 1, field, errors),
            "site" => {
                errors.name(&wave.value, field);
                let is_listed =
                    self.sites.is_empty() || self.sites.iter().any(|site| site.name == wave.value);
                errors.require(
                    is_listed,
                    field,
                    format!("site {:?} is not in `sites`", wave.value),
                );
            }
            "role" => {
                let has_roles = self.components.iter().any(|part| part.spec.roles.is_some());
                let is_valid = has_roles && [PRIMARY, REPLICA].contains(&wave.value.as_str());
                errors.require(
                    is_valid,
                    field,
                    "role must be primary or replica, and requires `roles`",
                );
            }
            "rest" => {}
            _ => errors.require(
                false,
                field,
                "must select instances, shards, a site, a role or the rest",
            ),
        }
    }
}

impl GuardPolicy {
    /// Returns all validation errors of a cluster policy. An empty list means that it is valid.
    pub fn validate(&self) -> Vec<ValidationError> {
        let mut errors = ValidationErrors(Vec::new());
        errors.name(&self.name, "name");
        errors.list(&self.namespaces, limits::GUARD_PATTERNS, "namespaces");
        errors.list(&self.services, limits::GUARD_PATTERNS, "services");
        self.validate_rules("", &mut errors);
        errors.0
    }

    fn validate_rules(&self, prefix: &str, errors: &mut ValidationErrors) {
        let field = |name: &str| format!("{prefix}{name}");
        let size = prost::Message::encoded_len(self);
        errors.at_most(size, limits::GUARD_POLICY_BYTES, &field("size in bytes"));
        if size > limits::GUARD_POLICY_BYTES {
            return;
        }
        for name in &self.actions {
            let text = format!(
                "unknown action {name:?}; the actions are {}",
                action::ALL.join(", ")
            );
            errors.require(action::ALL.contains(&name.as_str()), &field("actions"), text);
        }
        errors.list(&self.allow, limits::GUARD_PATTERNS, &field("allow"));
        for pattern in &self.allow {
            validate_initiator(pattern, &field("allow"), errors);
        }
        for (scope, limit) in scopes(self.max_unavailable) {
            let name = match scope {
                "total" => field("max_unavailable"),
                scope => field(&format!("max_unavailable_per_{scope}")),
            };
            validate_quantity(limit, 0, &name, errors);
        }
        for (name, limit) in [("rate", self.rate), ("blast_radius", self.blast_radius)] {
            if let Some(limit) = limit {
                validate_window_limit(limit, &field(name), errors);
            }
        }
        errors.at_most(self.freezes.len(), limits::GUARD_FREEZES, &field("freezes"));
        for (n, freeze) in self.freezes.iter().enumerate().take(limits::GUARD_FREEZES) {
            let path = field(&format!("freezes[{n}]"));
            if !freeze.reason.is_empty() {
                errors.text(&freeze.reason, &format!("{path}.reason"));
            }
            let is_ordered = freeze.until_wall_ms == 0 || freeze.from_wall_ms < freeze.until_wall_ms;
            errors.require(is_ordered, &format!("{path}.until"), "must be later than `from`");
            for window in &freeze.weekly {
                validate_window(window, &format!("{path}.weekly"), errors);
            }
        }
    }
}

/// A pattern that can match no initiator would lock the policy's author out.
fn validate_initiator(pattern: &str, field: &str, errors: &mut ValidationErrors) {
    let is_valid = match pattern.split_once(':') {
        Some(("class", name)) if !name.contains('*') => {
            let text = format!(
                "unknown class {name:?}; the classes are {}",
                class::ALL.join(", ")
            );
            return errors.require(class::ALL.contains(&name), field, text);
        }
        Some((kind, name)) => !name.is_empty() && (kind.contains('*') || INITIATOR_KINDS.contains(&kind)),
        None => pattern.contains('*') || pattern == "anonymous",
    };
    let text = format!(
        "must be `anonymous` or KIND:NAME, where KIND is one of {}; got {pattern:?}",
        INITIATOR_KINDS.join(", ")
    );
    errors.require(is_valid, field, text);
}

/// The limits that are set, each with the name of its scope.
fn scopes(budgets: Option<Budgets>) -> impl Iterator<Item = (&'static str, Quantity)> {
    let Budgets {
        shard,
        zone,
        site,
        total,
    } = budgets.unwrap_or_default();
    let all = [("shard", shard), ("zone", zone), ("site", site), ("total", total)];
    all.into_iter().filter_map(|(scope, limit)| Some((scope, limit?)))
}

fn validate_quantity(quantity: Quantity, min: u32, field: &str, errors: &mut ValidationErrors) {
    errors.require(quantity.value >= min, field, format!("must be at least {min}"));
    let text = format!("must be at most 100%, got {}%", quantity.value);
    errors.require(!quantity.percent || quantity.value <= 100, field, text);
}

fn validate_window_limit(limit: WindowLimit, path: &str, errors: &mut ValidationErrors) {
    validate_quantity(
        limit.instances.unwrap_or_default(),
        1,
        &format!("{path}.instances"),
        errors,
    );
    let is_valid = (1000..=limits::GUARD_WINDOW_MS).contains(&limit.window_ms);
    errors.require(is_valid, &format!("{path}.per"), "must be between 1s and 30 days");
}
