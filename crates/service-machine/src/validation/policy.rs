//! Validation of a spec's rules for change plans, and of its guard.

use machine::validation::{ValidationErrors, validate_quantity};
use types::limits;

use crate::policy::{TrafficGate, Wave, WaveKind};
use crate::spec::{Mode, Spec};
use crate::workload::{PRIMARY, REPLICA};

impl Spec {
    /// Validates the change rules and the guard of the whole service.
    pub(super) fn validate_policies(&self, errors: &mut ValidationErrors) {
        if let Some(plan) = &self.plan {
            errors.at_most(plan.waves.len(), limits::PLAN_WAVES, "update.waves");
            for (n, wave) in plan.waves.iter().enumerate().take(limits::PLAN_WAVES) {
                let field = format!("update.waves[{n}]");
                let is_reachable = wave.kind() != Some(WaveKind::Rest) || n + 1 == plan.waves.len();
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
            if let Some(gate) = plan.gate {
                self.validate_gate(gate, errors);
            }
            for (scope, limit) in plan.concurrency.unwrap_or_default().scopes() {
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

    fn validate_gate(&self, gate: TrafficGate, errors: &mut ValidationErrors) {
        let rates = [gate.max_error_ppm, gate.max_error_increase_ppm];
        let mut limits = rates
            .into_iter()
            .chain([gate.max_latency_ms, gate.max_latency_increase_ppm]);
        errors.require(
            limits.any(|limit| limit.is_some()),
            "update.gate",
            "needs a limit on errors or on latency",
        );
        let are_shares = rates.into_iter().flatten().all(|rate| rate <= 1_000_000);
        errors.require(are_shares, "update.gate", "an error rate must be at most 100%");
        let serving = self.part(&self.published_traffic().component);
        let has_port = serving.is_some_and(|part| !part.launch.ports.is_empty());
        errors.require(
            has_port,
            "update.gate",
            "requires a port that receives HTTP requests",
        );
    }

    fn validate_wave(&self, wave: &Wave, field: &str, errors: &mut ValidationErrors) {
        match wave.kind() {
            Some(WaveKind::Shards) if self.components.is_empty() => {
                errors.require(false, field, "a service without components has no shards");
            }
            Some(WaveKind::Instances | WaveKind::Shards) => {
                validate_quantity(wave.size.unwrap_or_default(), 1, field, errors)
            }
            Some(WaveKind::Site) => {
                errors.name(&wave.value, field);
                let is_listed =
                    self.sites.is_empty() || self.sites.iter().any(|site| site.name == wave.value);
                errors.require(
                    is_listed,
                    field,
                    format!("site {:?} is not in `sites`", wave.value),
                );
            }
            Some(WaveKind::Role) => {
                let has_roles = self.components.iter().any(|part| part.spec.roles.is_some());
                let is_valid = has_roles && [PRIMARY, REPLICA].contains(&wave.value.as_str());
                errors.require(
                    is_valid,
                    field,
                    "role must be primary or replica, and requires `roles`",
                );
            }
            Some(WaveKind::Rest) => {}
            None => errors.require(
                false,
                field,
                "must select instances, shards, a site, a role or the rest",
            ),
        }
    }
}
