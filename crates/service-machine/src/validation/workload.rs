//! Validation of the optional parts of a spec: launch options, volumes, components, roles and hooks.

use std::collections::BTreeSet;

use types::limits;
use types::workload_tls;

use super::ValidationErrors;
use crate::spec::{Launch, Mode, ProbeAction, Spec};
use crate::workload::{BY_HOST, Component, Election, HttpOptions, PRIMARY, REPLICA, Roles, hook};

/// The signals that can be a `stop_signal`.
const STOP_SIGNALS: [&str; 9] = [
    "SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGWINCH", "SIGPWR", "SIGKILL",
];
/// The smallest CPU quota that Linux enforces in its default period.
const CPU_LIMIT_MIN_MILLI: u64 = 10;
/// Below this limit, hardly any program starts.
const MEMORY_LIMIT_MIN_BYTES: u64 = 1 << 20;
const COMPONENT_NAME_BYTES: usize = 32;

/// Whether `name` is not empty, and has only ASCII letters, digits and the characters of `extra`.
pub(super) fn is_name(name: &str, extra: &str) -> bool {
    !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || extra.contains(c))
}

impl Spec {
    /// Rejects the settings that are misplaced outside a component, and validates the backup policy.
    pub(super) fn validate_top_level(&self, errors: &mut ValidationErrors) {
        let text = "belongs in a component: move it and the program under [components.NAME]";
        errors.require(self.roles.is_none(), "roles", text);
        errors.require(self.hooks.is_empty(), "hooks", text);
        errors.require(self.files.is_empty(), "files", text);
        errors.require(self.archive.is_none(), "archive", text);
        errors.require(self.data_version == 0, "data_version", text);
        errors.require(self.launch.tls.is_empty(), "tls", text);
        errors.require(
            self.restore_to_wall_ms == 0 || !self.restore_from.is_empty(),
            "restore_to",
            "requires `restore_from`",
        );
        errors.require(self.update.max_shards == 0, "update.max_shards", text);
        self.validate_backups(errors);
    }

    /// Rejects the settings that a service with components leaves to them.
    fn validate_no_program(&self, errors: &mut ValidationErrors) {
        let mut unset = Spec::default().with_defaults();
        if self.restarts.max == Some(crate::defaults::LEGACY_MAX_RESTARTS) {
            unset.limit_restarts();
        }
        for (field, is_unset) in [
            ("command", self.launch == unset.launch),
            ("instances", self.scaling == unset.scaling),
            ("placement", self.placement == unset.placement),
            ("restart", self.restarts == unset.restarts),
            ("update", self.update == unset.update),
            ("volume", self.volume.is_none()),
            ("traffic", self.volume.is_some() || self.traffic == unset.traffic),
            ("retain_data", self.retain_data_ms.is_none()),
            ("overrides", self.overrides.is_empty()),
            ("start", !self.ordered_start),
            ("schedule", self.schedule.is_empty()),
        ] {
            errors.require(
                is_unset,
                field,
                "a service with components has no program of its own; set this in each component",
            );
        }
        errors.require(!self.external, "external", "cannot be combined with components");
    }

    pub(super) fn validate_components(&self, errors: &mut ValidationErrors) {
        if self.components.len() > limits::COMPONENTS {
            return errors.at_most(self.components.len(), limits::COMPONENTS, "components");
        }
        self.validate_no_program(errors);
        let mut names = BTreeSet::new();
        let mut instances = 0_u64;
        let mut listeners = 0_u64;
        let mut http = 0;
        for component in &self.components {
            let mut own = ValidationErrors(Vec::new());
            self.validate_component(component, &mut own);
            http += usize::from(!component.spec.traffic.listen.is_empty());
            own.require(
                http < 2 || component.spec.traffic.listen.is_empty(),
                "traffic.listen",
                "only one component can receive HTTP requests",
            );
            let path = format!("components.{}", component.name);
            let name = &component.name;
            let is_label = is_name(name, "-")
                && name.starts_with(|c: char| c.is_ascii_alphabetic())
                && *name == name.to_ascii_lowercase();
            let text = "name must be 1 to 32 lower-case letters, digits or dashes, and start with a letter";
            errors.require(is_label && name.len() <= COMPONENT_NAME_BYTES, &path, text);
            errors.require(names.insert(name), &path, "duplicate component name");
            for error in own.0 {
                errors.require(false, &format!("{path}.{}", error.field), error.text);
            }
            let shards = u64::from(component.shards);
            instances = instances.saturating_add(shards * u64::from(component.spec.scaling.max));
            listeners += shards * component.spec.traffic.listeners.len() as u64;
        }
        let text = format!(
            "must have at most {} instances in total, got {instances}",
            limits::COMPONENT_INSTANCES
        );
        errors.require(
            instances <= limits::COMPONENT_INSTANCES.into(),
            "components",
            text,
        );
        let text = format!(
            "must have at most {} listeners, counting one per shard, got {listeners}",
            limits::LISTENERS
        );
        errors.require(listeners <= limits::LISTENERS.into(), "components", text);
        if errors.0.is_empty() {
            let mut addresses = BTreeSet::new();
            for listener in self.published_traffic().listeners {
                let text = format!(
                    "address {} is used twice; shard N listens on the port plus N",
                    listener.address
                );
                errors.require(
                    addresses.insert(listener.address),
                    &format!("components.{}.listeners", listener.component),
                    text,
                );
            }
        }
    }

    fn validate_component(&self, component: &Component, errors: &mut ValidationErrors) {
        let spec = &component.spec;
        errors.at_most(component.shards, limits::SHARDS, "shards");
        errors.at_most(spec.scaling.max, limits::GROUP_INSTANCES, "instances");
        errors.require(
            !spec.scales(),
            "instances",
            "must be a fixed number in a component",
        );
        match spec.launch.tls.as_str() {
            "" | workload_tls::OFF | workload_tls::UNSUPPORTED => {}
            protocol if workload_tls::PROTOCOLS.contains(&protocol) => errors.require(
                spec.hooks.contains_key(hook::RECONFIGURE),
                "tls",
                "requires a `reconfigure` hook, which loads a renewed certificate",
            ),
            _ => errors.require(false, "tls", "must be postgres, mysql, redis, unsupported or off"),
        }
        for (field, names) in [("after", &component.after), ("discover", &component.discover)] {
            for name in names.iter().filter(|name| self.component(name).is_none()) {
                errors.require(false, field, format!("there is no component {name:?}"));
            }
        }
        let is_acyclic = !self
            .predecessors(&component.name)
            .contains(component.name.as_str());
        errors.require(
            is_acyclic,
            "after",
            format!(
                "the order has a cycle: {} would come after itself",
                component.name
            ),
        );
        for (field, is_unset) in [
            ("components", spec.components.is_empty()),
            ("external", !spec.external),
            ("downtime", spec.downtime.is_empty()),
            ("schedule", spec.schedule.is_empty()),
            ("backup", spec.backup.is_none()),
            ("restore_from", spec.restore_from.is_empty()),
            ("restore_to", spec.restore_to_wall_ms == 0),
            ("sites", spec.sites.is_empty()),
            ("update.waves", spec.plan.is_none()),
            ("guard", spec.guard.is_none()),
            ("entities", spec.entities.is_none()),
            ("drill", spec.drill.is_none()),
            ("update.canary", spec.update.canary.is_none()),
            ("traffic.journal", spec.traffic.journal.is_none()),
        ] {
            errors.require(is_unset, field, "is not supported in a component");
        }
        spec.validate_program(errors);
        for (n, listener) in spec.traffic.listeners.iter().enumerate() {
            let fits = listener.address_for(0).is_none()
                || listener.address_for(component.shards.saturating_sub(1)).is_some();
            errors.require(
                fits,
                &format!("listeners[{n}]"),
                "the port of the last shard would exceed 65535",
            );
        }
        spec.validate_hooks_and_files(errors);
        if let Some(roles) = &spec.roles {
            spec.validate_roles(roles, errors);
        }
    }

    fn validate_hooks_and_files(&self, errors: &mut ValidationErrors) {
        errors.require(
            self.archive.is_none() || self.hooks.contains_key(hook::DUMP),
            "archive",
            "requires a `dump` hook, which writes the base backups",
        );
        let elects = self.roles.as_ref().map(Roles::election) == Some(Election::Holdfast);
        errors.require(
            self.data_version == 0 || (elects && self.hooks.contains_key(hook::UPGRADE)),
            "data_version",
            "requires an `upgrade` hook and an election by Holdfast",
        );
        for (name, hook) in &self.hooks {
            let field = format!("hooks.{name}");
            let known = [&hook::QUICK[..], &hook::MOVING_DATA[..]].concat();
            errors.require(
                known.contains(&name.as_str()),
                &field,
                format!("unknown hook; the hooks are {}", known.join(", ")),
            );
            errors.require(!hook.command.is_empty(), &field, "command must not be empty");
            let may_stream = [hook::DUMP, hook::LOAD].contains(&name.as_str());
            errors.require(
                may_stream || !hook.stream,
                &field,
                "only `dump` and `load` can stream",
            );
        }
        for name in self.files.keys() {
            let is_valid = is_name(name, "._-") && !name.starts_with('.') && name.len() <= 128;
            let text = "name must be 1 to 128 letters, digits, dots, dashes or underscores, and not start with a dot";
            errors.require(is_valid, &format!("files.{name}"), text);
        }
    }

    fn validate_roles(&self, roles: &Roles, errors: &mut ValidationErrors) {
        let election = Election::try_from(roles.election);
        errors.require(election.is_ok(), "roles.election", "must be holdfast or self");
        errors.require(!roles.probe.is_empty(), "roles.probe", "is required");
        errors.require(
            self.volume.is_some(),
            "roles",
            "requires `volume`, which may be an empty table",
        );
        let replicas = self.scaling.min.saturating_sub(1);
        let text = format!(
            "must be at most the number of replicas ({replicas}), got {}",
            roles.acks
        );
        errors.require(roles.acks <= replicas, "roles.acks", text);
        errors.require(
            roles.period_ms >= limits::PROBE_PERIOD_MIN_MS,
            "roles.period",
            "must be at least 100ms",
        );
        let text = "must be at least 2s, because agents send a heartbeat every second";
        errors.require(
            roles.failover_after_ms >= 2 * limits::HOST_HEARTBEAT_MS,
            "roles.failover_after",
            text,
        );
        errors.require(
            !(1..1000).contains(&roles.max_lag_ms),
            "roles.max_lag",
            "must be at least 1s",
        );
        self.validate_priorities(roles, errors);
        let text = "instances with roles are updated in place, replicas first";
        errors.require(self.update.max_surge == 0, "update.max_surge", text);
        errors.require(self.update.mode() == Mode::Rolling, "update.mode", text);
        for name in [hook::FENCE, hook::PROMOTE, hook::FOLLOW] {
            let is_present = election != Ok(Election::Holdfast) || self.hooks.contains_key(name);
            errors.require(
                is_present,
                "roles",
                format!("an election by Holdfast requires the hook `{name}`"),
            );
        }
    }

    fn validate_priorities(&self, roles: &Roles, errors: &mut ValidationErrors) {
        let field = "roles.priorities";
        if roles.priorities.is_empty() {
            return;
        }
        let size: usize = roles
            .priorities
            .iter()
            .map(|entry| entry.ordinals.len().max(1))
            .sum();
        if size > limits::GROUP_INSTANCES as usize {
            return errors.require(false, field, "must name at most 256 ordinals or sites");
        }
        errors.require(
            roles.election() == Election::Holdfast,
            field,
            "requires an election by Holdfast",
        );

        let sites = roles.priorities.iter().map(|entry| entry.site.as_str());
        let ordinals = 0..self.scaling.min.min(limits::GROUP_INSTANCES);
        let mut sites = sites.chain([""]);
        errors.require(
            sites.any(|site| ordinals.clone().any(|ordinal| roles.priority(ordinal, site) > 0)),
            field,
            "leaves no instance that may be the primary",
        );
    }

    fn validate_secrets(&self, errors: &mut ValidationErrors) {
        errors.at_most(self.launch.secrets.len(), limits::SECRET_REFS, "secrets");
        let overridden = self.overrides.iter().flat_map(|entry| entry.environment.keys());
        let mut variables: BTreeSet<&String> = self.launch.environment.keys().chain(overridden).collect();
        for secret in self.launch.secrets.iter().filter(|secret| !secret.registry) {
            let variable = &secret.variable;
            let field = format!("secrets.{}", secret.variable);
            // A member of an entity application needs credentials, which no agent sets.
            let credentials = [
                "TOKEN",
                "TOKEN_FILE",
                "CACERT",
                "CERT",
                "KEY",
                "ENTITY_CERT",
                "ENTITY_KEY",
            ];
            let suffix = variable.strip_prefix("HOLDFAST_");
            let is_reserved =
                suffix.is_some_and(|name| self.entities.is_none() || !credentials.contains(&name));
            let is_valid = is_name(variable, "_") && variable.len() <= 128 && !is_reserved;
            let text =
                "the variable must be 1 to 128 letters, digits or underscores, and not start with HOLDFAST_";
            errors.require(is_valid, &field, text);
            let text = "the variable is already set in `environment` or by another secret";
            errors.require(variables.insert(variable), &field, text);
            errors.require(
                !secret.reload || self.hooks.contains_key(hook::RECONFIGURE),
                &field,
                "`reload` requires a `reconfigure` hook",
            );
            let text = "must be the name of a secret, not its value: 1 to 128 letters, digits, dots, dashes or underscores";
            errors.require(
                is_name(&secret.name, "._-") && secret.name.len() <= 128,
                &field,
                text,
            );
        }
    }

    pub(super) fn validate_options(&self, errors: &mut ValidationErrors) {
        validate_launch(&self.launch, errors);
        self.validate_secrets(errors);
        let is_fixed = !self.scales() && self.schedule.is_empty();
        let text = "a varying number of instances would abandon volumes; set `volume.replace_after` if they replicate each other";
        errors.require(
            self.volume.is_none() || is_fixed || self.is_replicated(),
            "volume",
            text,
        );
        let text = "applies only without `volume`; use `volume.retain`";
        errors.require(
            self.volume.is_none() || self.retain_data_ms.is_none(),
            "retain_data",
            text,
        );
        let label = &self.placement.anti_affinity;
        let is_possible =
            label == BY_HOST || self.scaling.max < 2 || !self.placement.labels.contains_key(label);
        let text = format!("is impossible: `placement.labels` allows only one value of {label:?}");
        errors.require(is_possible, "placement.anti_affinity", text);
        if let Some(canary) = &self.update.canary {
            errors.require(
                self.update.mode() == Mode::Rolling,
                "update.canary",
                "requires a rolling update",
            );
            errors.at_most(canary.traffic_percent, 99, "update.canary.traffic");
        }
        for (n, entry) in self.overrides.iter().enumerate() {
            let field = format!("overrides[{n}].ordinals");
            errors.require(!entry.ordinals.is_empty(), &field, "must not be empty");
        }
        let ordinals: usize = self.overrides.iter().map(|entry| entry.ordinals.len()).sum();
        errors.require(
            ordinals <= limits::GROUP_INSTANCES as usize,
            "overrides",
            "must name at most 256 ordinals",
        );
        errors.at_most(
            self.traffic.listeners.len(),
            limits::LISTENERS as usize,
            "listeners",
        );
        for (n, listener) in self.traffic.listeners.iter().enumerate() {
            let field = format!("listeners[{n}]");
            let text = format!("address must be HOST:PORT, got {:?}", listener.address);
            errors.require(listener.address_for(0).is_some(), &field, text);
            let has_role = self.roles.is_some() && [PRIMARY, REPLICA].contains(&listener.role.as_str());
            errors.require(
                has_role || listener.role.is_empty(),
                &field,
                "role must be primary or replica, and requires `roles`",
            );
            let mut ports = self.launch.ports.iter();
            let has_port = ports.any(|port| listener.port.is_empty() || port.name == listener.port);
            errors.require(has_port, &field, "needs a port that is declared in `ports`");
        }
    }
}

fn validate_launch(launch: &Launch, errors: &mut ValidationErrors) {
    if let Some(setup) = &launch.setup {
        errors.require(!setup.command.is_empty(), "setup", "must not be empty");
    }
    let is_known = launch.stop_signal.is_empty() || STOP_SIGNALS.contains(&launch.stop_signal.as_str());
    let text = format!(
        "must be one of {}, got {:?}",
        STOP_SIGNALS.join(", "),
        launch.stop_signal
    );
    errors.require(is_known, "stop_signal", text);
    let is_user = launch.user.is_empty() || is_name(&launch.user, "._-:@$");
    errors.require(is_user, "user", "must be NAME, UID or UID:GID");
    if let Some(limits) = &launch.limits {
        let is_valid = |limit: u64, min: u64| limit == 0 || limit >= min;
        let min = launch.cpu_milli.max(CPU_LIMIT_MIN_MILLI);
        errors.require(
            is_valid(limits.cpu_milli, min),
            "limits.cpu",
            "must be at least 0.01, and at least `resources.cpu`",
        );
        let min = launch.memory_bytes.max(MEMORY_LIMIT_MIN_BYTES);
        errors.require(
            is_valid(limits.memory_bytes, min),
            "limits.memory",
            "must be at least 1MiB, and at least `resources.memory`",
        );
    }
    for (kind, count) in &launch.devices {
        let text = "must be a name of letters, digits, dashes or underscores, with a count of at least 1";
        errors.require(
            is_name(kind, "-_") && *count > 0,
            &format!("devices.{kind}"),
            text,
        );
    }
    if let Some(probe) = &launch.probe
        && let Some(options) = &probe.http_options
    {
        let is_http = matches!(probe.action, Some(ProbeAction::Http(_)));
        errors.require(
            is_http,
            "readiness",
            "method, headers and body apply only to an http probe",
        );
        validate_request(options, errors);
    }
}

fn validate_request(options: &HttpOptions, errors: &mut ValidationErrors) {
    let is_token = |text: &str| is_name(text, "!#$%&'*+-.^_`|~");
    errors.require(
        options.method.is_empty() || is_token(&options.method),
        "readiness.method",
        "is not an HTTP method",
    );
    for (name, value) in &options.headers {
        let is_valid = is_token(name) && !value.contains(char::is_control);
        errors.require(
            is_valid,
            &format!("readiness.headers.{name}"),
            "is not a valid HTTP header",
        );
    }
}
