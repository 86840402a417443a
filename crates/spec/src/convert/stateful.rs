//! Conversions of components, and of the tables that make a service stateful.

use super::{ms, some, time};
use crate::FieldError;
use crate::file::{Backup, File, Hook, Listener, Priority, Rank, Retention, Roles, Template, Volume};
use crate::parse::child;
use crate::units::Millis;
use holdfast_api::v1;

/// The fields that apply to a service as a whole, and never to a component.
const SERVICE_FIELDS: [&str; 12] = [
    "name",
    "generate_secrets",
    "before_update",
    "namespace",
    "external",
    "downtime",
    "backup",
    "restore_from",
    "restore_to",
    "sites",
    "guard",
    "components",
];

impl File {
    /// Converts the components, and removes them and the defaults that they inherit.
    pub(super) fn take_components(&mut self) -> Result<Vec<v1::Component>, FieldError> {
        let Some(components) = self.components.take().and_then(some) else {
            return Ok(Vec::new());
        };
        let nested = components.0.iter().find(|(_, file)| file.entities.is_some());
        let nested = nested.map(|(name, _)| format!("components.{name}.entities"));
        if let Some(field) = nested.or(self.entities.as_ref().map(|_| "entities".to_owned())) {
            return Err(FieldError::new(&field, "cannot be combined with components"));
        }
        let environment = self.environment.take().unwrap_or_default();
        let user = self.user.take();
        let secrets = self.secrets.take().unwrap_or_default();
        if let Some(field) = self.find_field(|name| !SERVICE_FIELDS.contains(&name)) {
            let text = "belongs under [components.NAME], because the service has components";
            let text = match field.as_str() {
                "update" => format!("{text}; only `waves`, `gate` and `concurrency` stay here"),
                _ => text.to_owned(),
            };
            return Err(FieldError::new(&field, text));
        }
        let convert = |(name, mut file): (String, File)| {
            let own = file.environment.replace(environment.clone()).unwrap_or_default();
            file.environment.get_or_insert_default().extend(own);
            let own = file.secrets.replace(secrets.clone()).unwrap_or_default();
            file.secrets.get_or_insert_default().extend(own);
            file.user = file.user.or_else(|| user.clone());
            let path = child("components", &name);
            file.into_component(name).map_err(|error| error.within(&path))
        };
        components.0.into_iter().map(convert).collect()
    }

    fn into_component(mut self, name: String) -> Result<v1::Component, FieldError> {
        let plan_fields = [
            ("update.waves", self.update.waves.is_some()),
            ("update.gate", self.update.gate.is_some()),
            ("update.concurrency", self.update.concurrency.is_some()),
        ];
        let plan_field = plan_fields.iter().find(|(_, is_set)| *is_set);
        let field = self.find_field(|name| SERVICE_FIELDS.contains(&name));
        if let Some(field) = field.or_else(|| Some(plan_field?.0.to_owned())) {
            let text = "applies to the whole service; move it above the components";
            return Err(FieldError::new(&field, text));
        }
        Ok(v1::Component {
            name,
            shards: self.shards.unwrap_or_default(),
            fixed_shards: self.fixed_shards.unwrap_or_default(),
            after: self.after.take().unwrap_or_default(),
            discover: self.discover.take().unwrap_or_default(),
            spec: Some(self.into_spec()?),
        })
    }

    pub(super) fn from_component(component: v1::Component) -> (String, File) {
        let file = File {
            shards: some(component.shards),
            fixed_shards: some(component.fixed_shards),
            after: some(component.after),
            discover: some(component.discover),
            ..File::from_spec(&component.spec.unwrap_or_default())
        };
        (component.name, file)
    }

    /// Returns the name of a field that is set and matches.
    fn find_field(&self, matches: impl Fn(&str) -> bool) -> Option<String> {
        let fields = serde_json::to_value(self).ok()?;
        let mut fields = fields.as_object()?.iter();
        let found = fields.find(|(name, value)| !value.is_null() && matches(name));
        found.map(|(name, _)| name.clone())
    }
}

impl From<Volume> for v1::VolumePolicy {
    fn from(volume: Volume) -> v1::VolumePolicy {
        v1::VolumePolicy {
            retain_ms: volume.retain.0.map(|time| time.0),
            replace_after_ms: ms(volume.replace_after),
        }
    }
}

impl From<v1::VolumePolicy> for Volume {
    fn from(volume: v1::VolumePolicy) -> Volume {
        Volume {
            retain: Retention(volume.retain_ms.map(Millis)),
            replace_after: time(volume.replace_after_ms),
        }
    }
}

impl From<Roles> for v1::Roles {
    fn from(roles: Roles) -> v1::Roles {
        v1::Roles {
            election: roles.election.into(),
            acks: roles.acks.unwrap_or_default(),
            probe: roles.probe.unwrap_or_default(),
            period_ms: ms(roles.period),
            timeout_ms: ms(roles.timeout),
            failover_after_ms: ms(roles.failover_after),
            max_lag_ms: ms(roles.max_lag),
            position_survives_restart: roles.position_survives_restart.unwrap_or_default(),
            priorities: roles
                .priorities
                .into_iter()
                .flatten()
                .map(|entry| v1::FailoverPriority {
                    ordinals: entry.ordinals,
                    site: entry.site,
                    priority: entry.priority.0,
                })
                .collect(),
        }
    }
}

impl From<v1::Roles> for Roles {
    fn from(roles: v1::Roles) -> Roles {
        Roles {
            election: roles.election(),
            acks: Some(roles.acks),
            probe: some(roles.probe),
            period: time(roles.period_ms),
            timeout: time(roles.timeout_ms),
            failover_after: time(roles.failover_after_ms),
            max_lag: time(roles.max_lag_ms),
            position_survives_restart: some(roles.position_survives_restart),
            priorities: some(
                roles
                    .priorities
                    .into_iter()
                    .map(|entry| Priority {
                        ordinals: entry.ordinals,
                        site: entry.site,
                        priority: Rank(entry.priority),
                    })
                    .collect(),
            ),
        }
    }
}

impl From<Hook> for v1::Hook {
    fn from(hook: Hook) -> v1::Hook {
        v1::Hook {
            command: hook.command.unwrap_or_default(),
            timeout_ms: ms(hook.timeout),
            stream: hook.stream.unwrap_or_default(),
        }
    }
}

impl From<v1::Hook> for Hook {
    fn from(hook: v1::Hook) -> Hook {
        Hook {
            command: some(hook.command),
            timeout: time(hook.timeout_ms),
            stream: some(hook.stream),
        }
    }
}

impl From<Template> for v1::FileTemplate {
    fn from(Template { template, restart }: Template) -> v1::FileTemplate {
        v1::FileTemplate { template, restart }
    }
}

impl From<v1::FileTemplate> for Template {
    fn from(v1::FileTemplate { template, restart }: v1::FileTemplate) -> Template {
        Template { template, restart }
    }
}

impl From<Listener> for v1::Listener {
    fn from(listener: Listener) -> v1::Listener {
        v1::Listener {
            address: listener.tcp,
            role: listener.role.unwrap_or_default().to_ascii_lowercase(),
            port: listener.port.unwrap_or_default(),
            ..Default::default()
        }
    }
}

impl From<v1::Listener> for Listener {
    fn from(listener: v1::Listener) -> Listener {
        Listener {
            tcp: listener.address,
            role: some(listener.role),
            port: some(listener.port),
        }
    }
}

impl From<Backup> for v1::BackupPolicy {
    fn from(backup: Backup) -> v1::BackupPolicy {
        v1::BackupPolicy {
            every_ms: ms(backup.every),
            keep: backup.keep.unwrap_or_default(),
            drill_every: backup.drill_every.unwrap_or_default(),
            off: backup.off,
        }
    }
}

impl From<v1::BackupPolicy> for Backup {
    fn from(backup: v1::BackupPolicy) -> Backup {
        Backup {
            every: time(backup.every_ms),
            keep: some(backup.keep),
            drill_every: some(backup.drill_every),
            off: backup.off,
        }
    }
}
