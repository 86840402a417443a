//! Validation of tasks, containers' options and host names.

use machine::record::meta::{is_host_name, name_error};
use machine::validation::ValidationErrors;
use types::limits;

use crate::Spec;

impl Spec {
    /// Validates the fields that only a whole service has.
    pub(super) fn validate_task(&self, errors: &mut ValidationErrors) {
        let is_named = self.before_update.is_empty() || name_error(&self.before_update).is_none();
        errors.require(
            is_named,
            "before_update",
            "must be the name of a task in the same namespace",
        );
        for component in &self.components {
            let is_plain = component.spec.task.is_none() && component.spec.before_update.is_empty();
            let field = format!("components.{}", component.name);
            errors.require(is_plain, &field, "cannot have `task` or `before_update`");
        }
        let Some(task) = &self.task else { return };
        errors.at_most(task.attempts, limits::TASK_ATTEMPTS, "task.attempts");
        let traffic = &self.traffic;
        for (field, is_set) in [
            ("components", !self.components.is_empty()),
            ("instances", (self.scaling.min, self.scaling.max) != (1, 1)),
            ("schedule", !self.schedule.is_empty()),
            ("downtime", !self.downtime.is_empty()),
            ("overrides", !self.overrides.is_empty()),
            ("volume", self.volume.is_some()),
            ("readiness", self.launch.probe.is_some()),
            ("listeners", !traffic.listeners.is_empty()),
            (
                "traffic",
                !traffic.listen.is_empty() || !traffic.host_names.is_empty(),
            ),
            ("start", self.ordered_start),
            ("entities", self.entities.is_some()),
            ("external", self.external),
            ("before_update", !self.before_update.is_empty()),
        ] {
            errors.require(!is_set, field, "does not apply to a task");
        }
    }

    pub(super) fn validate_container(&self, errors: &mut ValidationErrors) {
        let launch = &self.launch;
        let is_possible =
            launch.driver == "docker" || (launch.container.is_none() && launch.registry_secret().is_none());
        errors.require(is_possible, "container", "requires `image`");
        let registries = launch.secrets.iter().filter(|secret| secret.registry);
        errors.at_most(registries.clone().count(), 1, "container.registry_secret");
        for secret in registries {
            let is_plain = secret.variable.is_empty() && !secret.file && !secret.reload;
            let is_valid = is_plain && name_error(&secret.name).is_none();
            errors.require(
                is_valid,
                "container.registry_secret",
                "must be the name of a secret, not its value",
            );
        }
        let Some(container) = &launch.container else {
            return;
        };
        errors.at_most(
            container.mounts.len(),
            limits::CONTAINER_MOUNTS,
            "container.mounts",
        );
        for (index, mount) in container.mounts.iter().enumerate() {
            let is_absolute = mount.host.starts_with('/') && mount.path.starts_with('/');
            let field = format!("container.mounts[{index}]");
            errors.require(is_absolute, &field, "`host` and `path` must be absolute paths");
        }
        errors.at_most(container.services.len(), limits::HOST_NAMES, "container.services");
        let are_names = container.services.iter().all(|name| name_error(name).is_none());
        errors.require(are_names, "container.services", "must be names of services");
        let maps_ports = launch.settings.keys().any(|key| key.starts_with("port."));
        let text = "a container in the host's network cannot map ports; remove `settings.\"port.NAME\"`";
        errors.require(!container.host_network || !maps_ports, "container.network", text);
    }

    pub(super) fn validate_host_names(&self, errors: &mut ValidationErrors) {
        let traffic = &self.traffic;
        let field = "traffic.host_names";
        errors.at_most(traffic.host_names.len(), limits::HOST_NAMES, field);
        for name in &traffic.host_names {
            let text = format!("expected a host name such as shop.example.com, got {name:.256?}");
            errors.require(is_host_name(name), field, text);
        }
        let has_names = !traffic.host_names.is_empty();
        errors.require(
            !has_names || !self.launch.ports.is_empty(),
            field,
            "needs a port, but `ports` is empty",
        );
        if !traffic.certificate.is_empty() {
            errors.require(has_names, "traffic.certificate", "requires `host_names`");
            let is_name = name_error(&traffic.certificate).is_none();
            errors.require(
                is_name,
                "traffic.certificate",
                "must be the name of a secret, not its value",
            );
        }
    }
}
