//! The options of the `docker` driver.

use std::collections::BTreeMap;

use super::secret::SecretRef;
use super::spec::{Launch, Spec};

/// The driver's name, and its setting that names the image.
const DRIVER: &str = "docker";
const IMAGE: &str = "image";

/// See `holdfast.v1.ContainerOptions`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ContainerOptions {
    #[prost(string, repeated, tag = "1")]
    pub entrypoint: Vec<String>,
    #[prost(uint64, tag = "2")]
    pub shared_memory_bytes: u64,
    #[prost(message, repeated, tag = "3")]
    pub mounts: Vec<HostMount>,
    #[prost(bool, tag = "4")]
    pub host_network: bool,
    /// The services whose names lead to the host's load balancer.
    #[prost(string, repeated, tag = "5")]
    pub services: Vec<String>,
}

/// A file or directory of the host in a container.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HostMount {
    #[prost(string, tag = "1")]
    pub host: String,
    #[prost(string, tag = "2")]
    pub path: String,
    #[prost(bool, tag = "3")]
    pub writable: bool,
}

/// What an image's name stood for when its version was applied.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResolvedImage {
    /// Empty if no registry has the image, or none could be asked.
    #[prost(string, tag = "1")]
    pub digest: String,
    /// Whether the image may declare a `VOLUME` only if the file says that its data is discarded.
    #[prost(bool, tag = "2")]
    pub refuses_volumes: bool,
}

impl Launch {
    /// Its image as the spec names it, if the driver is `docker`.
    pub fn image(&self) -> Option<&str> {
        let image = self.settings.get(IMAGE).filter(|_| self.driver == DRIVER);
        image.map(String::as_str)
    }

    /// See [`ResolvedImage::refuses_volumes`].
    pub fn refuses_volumes(&self) -> bool {
        self.resolved_image
            .as_ref()
            .is_some_and(|image| image.refuses_volumes)
    }

    /// The settings for its driver, in which the image has its digest.
    pub fn pinned_settings(&self) -> BTreeMap<String, String> {
        let mut settings = self.settings.clone();
        let resolved = self.resolved_image.as_ref();
        if let Some((image, resolved)) = settings.get_mut(IMAGE).zip(resolved)
            && !resolved.digest.is_empty()
            && !image.contains('@')
        {
            *image = format!("{image}@{}", resolved.digest);
        }
        settings
    }

    /// Whether a host that runs `other` has the image and accepts the options of this one.
    pub fn has_container_of(&self, other: &Launch) -> bool {
        self.driver != DRIVER
            || (other.driver == DRIVER
                && self.pinned_settings() == other.pinned_settings()
                && self.container == other.container
                && (&self.user, &self.limits) == (&other.user, &other.limits)
                && self.registry_secret() == other.registry_secret())
    }

    /// The credentials for its image's registry.
    pub fn registry_secret(&self) -> Option<&SecretRef> {
        self.secrets.iter().find(|secret| secret.registry)
    }

    /// Whether it differs from `old` at most in its registry's credentials, which only a pull uses. The first secret gives an
    /// instance its private directory, so that one needs a restart.
    pub(crate) fn has_process_of(&self, old: &Launch) -> bool {
        let without_credentials = |launch: &Launch| {
            let mut launch = launch.clone();
            launch.secrets.retain(|secret| !secret.registry);
            launch
        };
        self == old
            || (self.registry_secret() != old.registry_secret()
                && self.secrets.is_empty() == old.secrets.is_empty()
                && without_credentials(self) == without_credentials(old))
    }
}

impl Spec {
    /// Whether the image's `HEALTHCHECK` decides on readiness, if it has one.
    pub fn follows_image_health(&self) -> bool {
        self.launch.resolved_image.is_some()
            && self.launch.probe.is_none()
            && self.roles.is_none()
            && self.task.is_none()
    }
}
