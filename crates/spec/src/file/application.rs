//! The tables `container` and `task`.

use super::forms::{command, is_default};
use crate::units::{Millis, Size, non_zero};
use holdfast_api::v1;
use serde::{Deserialize, Serialize};

/// Options of the `docker` driver.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Container {
    #[serde(deserialize_with = "command")]
    pub entrypoint: Option<Vec<String>>,
    #[serde(deserialize_with = "non_zero")]
    pub shared_memory: Option<Size>,
    pub network: Option<Network>,
    pub registry_secret: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub services: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Network {
    Bridge,
    Host,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `host` and `path`")]
pub struct Mount {
    pub host: String,
    pub path: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub writable: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Task {
    pub schedule: Option<String>,
    pub time_zone: Option<String>,
    #[serde(deserialize_with = "non_zero")]
    pub attempts: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub timeout: Option<Millis>,
    #[serde(skip_serializing_if = "is_default")]
    pub overlap: bool,
}

impl Container {
    /// Adds the options to a launch. The members of a recipe listen on the host's address, so they default to its network.
    pub(crate) fn add_to(self, launch: &mut v1::Launch) {
        let mount = |Mount { host, path, writable }| v1::HostMount { host, path, writable };
        launch
            .secrets
            .extend(self.registry_secret.map(|name| v1::SecretRef {
                name,
                registry: true,
                ..v1::SecretRef::default()
            }));
        launch.container = Some(v1::ContainerOptions {
            entrypoint: self.entrypoint.unwrap_or_default(),
            shared_memory_bytes: self.shared_memory.unwrap_or_default().0,
            mounts: self.mounts.into_iter().map(mount).collect(),
            host_network: self
                .network
                .map_or(launch.origin.is_some(), |network| network == Network::Host),
            services: self.services,
        });
    }

    /// Takes the options out of a launch.
    pub(crate) fn take_from(launch: &mut v1::Launch) -> Option<Container> {
        let options = launch.container.take()?;
        let mount = |v1::HostMount { host, path, writable }| Mount { host, path, writable };
        let registry = launch.secrets.extract_if(.., |secret| secret.registry).last();
        Some(Container {
            entrypoint: Some(options.entrypoint).filter(|words| !words.is_empty()),
            shared_memory: Some(Size(options.shared_memory_bytes)).filter(|size| size.0 != 0),
            network: Some(if options.host_network {
                Network::Host
            } else {
                Network::Bridge
            }),
            registry_secret: registry.map(|secret| secret.name),
            services: options.services,
            mounts: options.mounts.into_iter().map(mount).collect(),
        })
    }
}

impl From<Task> for v1::TaskPolicy {
    fn from(task: Task) -> v1::TaskPolicy {
        v1::TaskPolicy {
            schedule: task.schedule.unwrap_or_default(),
            time_zone: task.time_zone.unwrap_or_default(),
            attempts: task.attempts.unwrap_or_default(),
            timeout_ms: task.timeout.unwrap_or_default().0,
            overlap: task.overlap,
        }
    }
}

impl From<v1::TaskPolicy> for Task {
    fn from(policy: v1::TaskPolicy) -> Task {
        let text = |text: String| Some(text).filter(|text| !text.is_empty());
        Task {
            schedule: text(policy.schedule),
            time_zone: text(policy.time_zone),
            attempts: Some(policy.attempts).filter(|attempts| *attempts != 0),
            timeout: Some(Millis(policy.timeout_ms)).filter(|time| time.0 != 0),
            overlap: policy.overlap,
        }
    }
}
