//! Validation of a service spec.
//!
//! Each error names a field by its path in a service file, which the CLI uses to find the offending line.
//! `apply` validates the spec too, so the rules must be the same on every replica. The messages about a spec are
//! never stored.

mod application;
mod artifacts;
mod backup;
mod policy;
mod sites;
mod workload;

use std::collections::BTreeSet;

pub use machine::validation::ValidationError;
use machine::validation::{ValidationErrors, validate_window};
use types::entity::{ENTITY_RESPONSE_RETENTION_MAX_MS, ENTITY_RESPONSE_RETENTION_MS};
use types::limits;

use super::schedule::ScalingSchedule;
use super::spec::{Balance, Launch, Measure, Mode, Probe, ProbeAction, Spec, Traffic};

impl Spec {
    /// Returns all validation errors of a spec whose defaults have been applied. An empty list means it is
    /// valid.
    pub fn validate(&self) -> Vec<ValidationError> {
        let mut errors = ValidationErrors(Vec::new());
        errors.at_most(
            prost::Message::encoded_len(self),
            limits::SPEC_BYTES,
            "size in bytes",
        );
        if self.components.is_empty() {
            self.validate_program(&mut errors)
        } else {
            self.validate_components(&mut errors)
        }
        self.validate_top_level(&mut errors);
        self.validate_task(&mut errors);
        self.validate_sites(&mut errors);
        self.validate_policies(&mut errors);
        if let Some(entities) = &self.entities {
            let text = "is not supported in a service with components";
            errors.require(self.components.is_empty(), "entities", text);
            errors.at_most(
                entities.shards as usize,
                types::entity::ENTITY_SHARDS,
                "entities.shards",
            );
            let retentions = ENTITY_RESPONSE_RETENTION_MS..=ENTITY_RESPONSE_RETENTION_MAX_MS;
            errors.require(
                entities.request_retention_ms == 0 || retentions.contains(&entities.request_retention_ms),
                "entities.request_retention",
                "must be from 5 minutes to 7 days",
            );
        }
        for (n, window) in self.downtime.iter().enumerate() {
            validate_window(window, &format!("downtime[{n}]"), &mut errors);
        }
        for (n, scheduled) in self.schedule.iter().enumerate() {
            self.validate_schedule(scheduled, &format!("schedule[{n}]"), &mut errors);
        }
        errors.0
    }

    /// Validates the settings that a component shares with a service without components.
    fn validate_program(&self, errors: &mut ValidationErrors) {
        let launch = &self.launch;
        let runs = !launch.command.is_empty() || launch.driver != "exec" || launch.kubernetes.is_some();
        let has_external_members = self.external && self.entities.is_some();
        errors.require(runs || has_external_members, "command", "is required");
        validate_launch(launch, errors);
        artifacts::validate(launch, errors);
        if let Some(lease) = launch.on_disconnect {
            let is_in_range = limits::STOP_AFTER_MS.contains(&lease.stop_after_ms);
            errors.require(
                is_in_range,
                "on_disconnect.stop_after",
                "must be between 5s and 24h",
            );
            let is_in_place = self.update.max_surge == 0 && self.update.mode() == crate::spec::Mode::Rolling;
            errors.require(is_in_place, "on_disconnect", "needs a rolling update without `max_surge`, because the others start an instance beside the one that it replaces");
            let is_process = launch.driver == "exec" && launch.kubernetes.is_none();
            errors.require(
                is_process,
                "on_disconnect",
                "needs the `exec` driver, and cannot be combined with `kubernetes`",
            );
        }
        self.validate_scaling(errors);
        let restarts = &self.restarts;
        errors.require(
            restarts.backoff_min_ms <= restarts.backoff_max_ms,
            "restart.backoff_max",
            format!(
                "must be at least backoff_min ({} ms), got {} ms",
                restarts.backoff_min_ms, restarts.backoff_max_ms
            ),
        );
        if restarts.max() != crate::defaults::UNLIMITED_RESTARTS {
            errors.at_most(restarts.max(), limits::RESTART_BUDGET_MAX as u32, "restart.max");
        }
        errors.at_most(restarts.jitter_percent(), 100, "restart.jitter");
        let mode = Mode::try_from(self.update.mode);
        errors.require(mode.is_ok(), "update.mode", "must be rolling or blue-green");
        validate_traffic(&self.traffic, &self.launch, errors);
        self.validate_container(errors);
        self.validate_host_names(errors);
        self.validate_options(errors);
        self.validate_placement(errors);
    }

    fn validate_scaling(&self, errors: &mut ValidationErrors) {
        let scaling = &self.scaling;
        let min = scaling.min;
        let max = scaling.max;
        errors.require(
            min <= max,
            "instances.max",
            format!("must be at least min ({min}), got {max}"),
        );
        errors.at_most(max, limits::SERVICE_INSTANCES, "instances.max");
        errors.require(
            !self.scales() || !scaling.targets.is_empty(),
            "instances.target",
            "is required when min is less than max",
        );
        for target in &scaling.targets {
            let measure = Measure::try_from(target.measure);
            let known = measure.is_ok() && target.milli > 0;
            errors.require(
                known,
                "instances.target",
                "must use a known metric and be greater than 0",
            );
            let named = measure != Ok(Measure::Custom) || !target.name.is_empty();
            errors.require(named, "instances.target", "a custom metric must have a name");
        }
    }

    fn validate_schedule(&self, scheduled: &ScalingSchedule, field: &str, errors: &mut ValidationErrors) {
        let min = scheduled.min;
        let max = scheduled.max;
        errors.require(
            !scheduled.windows.is_empty(),
            field,
            "must have at least one time window",
        );
        for window in &scheduled.windows {
            validate_window(window, field, errors);
        }
        let max_field = format!("{field}.{}", if min == max { "instances" } else { "max" });
        errors.require(
            min <= max,
            &max_field,
            format!("must be at least min ({min}), got {max}"),
        );
        errors.require(
            max > 0,
            &max_field,
            "must be at least 1; use `downtime` to run no instances",
        );
        errors.at_most(max, limits::SERVICE_INSTANCES, &max_field);
        let has_target = min >= max || !self.scaling.targets.is_empty();
        let text = "requires `instances.target` when min is less than max";
        errors.require(has_target, field, text);
    }
}

fn validate_launch(launch: &Launch, errors: &mut ValidationErrors) {
    let mut names = BTreeSet::new();
    for port in &launch.ports {
        let field = format!("ports.{}", port.name);
        let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        let named = !port.name.is_empty() && port.name.chars().all(plain);
        errors.require(
            named,
            &field,
            "name must be one or more letters, digits, dashes or underscores",
        );
        errors.require(names.insert(&port.name), &field, "duplicate port name");
        errors.at_most(port.port, u32::from(u16::MAX), &field);
    }
    if let Some(probe) = &launch.probe {
        validate_probe(probe, launch, errors);
    }
}

fn validate_probe(probe: &Probe, launch: &Launch, errors: &mut ValidationErrors) {
    let field = "readiness";
    let (port, path) = match &probe.action {
        None => {
            errors.require(false, field, "must set one of http, tcp or exec");
            return;
        }
        Some(ProbeAction::Exec(exec)) => {
            errors.require(!exec.command.is_empty(), field, "exec command must not be empty");
            return;
        }
        Some(ProbeAction::Http(http)) => (&http.port, http.path.as_str()),
        Some(ProbeAction::Tcp(port)) => (port, "/"),
    };
    let known = match port.as_str() {
        "" => !launch.ports.is_empty(),
        name => launch.ports.iter().any(|port| port.name == name),
    };
    let text = match port.as_str() {
        "" => "needs a port, but `ports` is empty".to_owned(),
        name => format!("port {name:?} is not declared in `ports`"),
    };
    errors.require(known, field, text);
    let text = format!("HTTP path must start with /, got {path:?}");
    errors.require(path.starts_with('/'), field, text);
    let period_ms = probe.period_ms;
    let shortest = limits::PROBE_PERIOD_MIN_MS;
    let text = format!("must be at least {shortest} ms, got {period_ms} ms");
    errors.require(period_ms >= shortest, "readiness.period", text);
}

fn validate_traffic(traffic: &Traffic, launch: &Launch, errors: &mut ValidationErrors) {
    let known = traffic.port.is_empty() || launch.ports.iter().any(|port| port.name == traffic.port);
    let text = format!("port {:?} is not declared in `ports`", traffic.port);
    errors.require(known, "traffic.port", text);
    let balance = Balance::try_from(traffic.balance);
    let text = "must be least-load, round-robin, two-choices or affinity";
    errors.require(balance.is_ok(), "traffic.balance", text);
    errors.at_most(traffic.weight, 100, "traffic.weight");
    let affinity = traffic.affinity.as_str();
    let name = affinity
        .strip_prefix("header:")
        .or_else(|| affinity.strip_prefix("cookie:"));
    let named = balance != Ok(Balance::Affinity) || name.is_some_and(|name| !name.is_empty());
    let text = format!("must be header:NAME or cookie:NAME, got {affinity:?}");
    errors.require(named, "traffic.affinity", text);
    if let Some(journal) = &traffic.journal {
        errors.at_most(
            journal.requests,
            limits::JOURNAL_REQUESTS,
            "traffic.journal.requests",
        );
        errors.at_most(journal.bytes, limits::JOURNAL_BYTES, "traffic.journal.bytes");
    }
}

#[cfg(test)]
mod tests;
