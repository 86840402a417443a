//! References to secrets.
//!
//! A spec holds only the name and the version of a secret. A rotation is therefore an ordinary new version of the
//! service, with its update policy, its history and its rollback.

use super::record::Service;
use super::spec::Spec;
use super::truncate_text;

/// Gives an instance the value of a secret in its service's namespace.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SecretRef {
    /// The environment variable that holds the value, or with `file` its path.
    #[prost(string, tag = "1")]
    pub variable: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(bool, tag = "3")]
    pub file: bool,
    /// Set by the node that proposes the spec.
    #[prost(uint64, tag = "4")]
    pub version: u64,
    /// Whether a change runs `reconfigure` instead of restarting the instances.
    #[prost(bool, tag = "5")]
    pub reload: bool,
    /// Whether it holds the credentials for the image's registry, which the instance does not get.
    #[prost(bool, tag = "6")]
    pub registry: bool,
}

impl SecretRef {
    /// Its path in a service file.
    pub fn field(&self) -> String {
        if self.registry {
            "container.registry_secret".to_owned()
        } else {
            format!("secrets.{}", self.variable)
        }
    }
}

impl Spec {
    /// The references of the service and of all its components.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretRef> {
        let components = self.components.iter().map(|component| &component.spec);
        components.chain([self]).flat_map(|spec| &spec.launch.secrets)
    }

    /// See [`Spec::secrets`].
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut SecretRef> {
        let components = self.components.iter_mut();
        let nested = components.flat_map(|component| &mut component.spec.launch.secrets);
        nested.chain(&mut self.launch.secrets)
    }
}

impl Service {
    /// Whether this [`super::command::Apply::rotation`] was rejected for the desired version.
    pub fn has_rejected(&self, rotation: &str) -> bool {
        self.rotation_error.starts_with(&rejected_rotation(rotation, ""))
    }
}

/// The text of [`Service::rotation_error`]. It is replicated state, so do not reword it.
pub(crate) fn rejected_rotation(rotation: &str, cause: &str) -> String {
    truncate_text(&format!("{rotation} was not rolled out: {cause}"))
}
