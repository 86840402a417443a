//! Which components of a stored spec have certificates.

use crate::Spec;

impl Spec {
    /// The first component that has certificates in this spec, and would run without them in `new`.
    pub fn loses_tls_in<'a>(&'a self, new: &Spec) -> Option<&'a str> {
        let mut encrypted = self
            .components
            .iter()
            .filter(|old| !old.spec.launch.tls.is_empty());
        let losing = encrypted.find(|old| new.part(&old.name).is_some_and(|new| new.launch.tls.is_empty()));
        losing.map(|component| component.name.as_str())
    }
}
