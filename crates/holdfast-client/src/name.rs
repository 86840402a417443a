//! The namespace-qualified name of a service.

use crate::v1;
use std::fmt;
use std::str::FromStr;

/// A service's name within its namespace. It parses from and displays as `team-a/web`, or as `web` in the
/// namespace `default`.
///
/// ```
/// use holdfast_client::ServiceName;
///
/// let name: ServiceName = "team-a/web".parse().unwrap();
/// assert_eq!(name, ServiceName::new("team-a", "web"));
/// assert_eq!(ServiceName::new("default", "web").to_string(), "web");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceName {
    /// The namespace of the service.
    pub namespace: String,
    /// The name of the service, unique within the namespace.
    pub name: String,
}

impl ServiceName {
    /// Creates a name without validating it. An empty `namespace` selects `default`.
    pub fn new(namespace: &str, name: &str) -> ServiceName {
        let namespace = if namespace.is_empty() {
            "default"
        } else {
            namespace
        };
        ServiceName {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Returns the request that identifies this service.
    pub(crate) fn to_request(&self) -> v1::ServiceRequest {
        v1::ServiceRequest {
            namespace: self.namespace.clone(),
            name: self.name.clone(),
        }
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "default" => self.name.fmt(f),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

impl FromStr for ServiceName {
    type Err = String;

    fn from_str(text: &str) -> Result<ServiceName, String> {
        let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
        if namespace.is_empty() || name.is_empty() || name.contains('/') {
            return Err("expected NAME or NAMESPACE/NAME".to_owned());
        }
        Ok(ServiceName::new(namespace, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_displays_names() {
        for (text, namespace, displayed) in [
            ("web", "default", "web"),
            ("default/web", "default", "web"),
            ("team-a/web", "team-a", "team-a/web"),
        ] {
            let name: ServiceName = text.parse().expect("valid name");
            assert_eq!(name, ServiceName::new(namespace, "web"));
            assert_eq!(name.to_string(), displayed);
        }
        for invalid in ["", "/", "web/", "/web", "a/b/c"] {
            assert!(invalid.parse::<ServiceName>().is_err(), "{invalid:?}");
        }
    }
}
