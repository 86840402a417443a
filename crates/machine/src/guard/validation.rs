//! Validation of guard policies.
//!
//! Do not reword the messages: `apply` returns them in replies that sessions cache.

use types::limits;

use super::{GuardPolicy, WaveKind, WindowLimit, action, class};
use crate::validation::{ValidationError, ValidationErrors, validate_quantity, validate_window};

/// What can precede the colon in an entry of [`GuardPolicy::allow`].
const INITIATOR_KINDS: [&str; 6] = ["user", "token", "group", "class", "kubernetes", "etcd"];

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

    /// Validates everything but the name and the scope. `prefix` precedes the name of each field.
    pub fn validate_rules(&self, prefix: &str, errors: &mut ValidationErrors) {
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
        for (scope, limit) in self.max_unavailable.unwrap_or_default().scopes() {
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
        errors.at_most(self.waves.len(), limits::PLAN_WAVES, &field("waves"));
        errors.at_most(self.bake_ms, limits::GUARD_WINDOW_MS, &field("bake"));
        errors.require(
            self.bake_ms == 0 || !self.waves.is_empty(),
            &field("bake"),
            "requires `waves`",
        );
        for (n, wave) in self.waves.iter().enumerate().take(limits::PLAN_WAVES) {
            match wave.kind() {
                Some(WaveKind::Instances) => {
                    validate_quantity(wave.size.unwrap_or_default(), 1, &field("waves"), errors)
                }
                Some(WaveKind::Rest) => errors.require(
                    n + 1 == self.waves.len(),
                    &field("waves"),
                    "`rest` must be the last wave",
                ),
                _ => errors.require(
                    false,
                    &field("waves"),
                    "a policy's waves select a number or a share of the instances, or the rest",
                ),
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
