//! The `HoldfastService` resource. This module is pure.

use holdfast_client::{ServiceName, v1};
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde::Deserialize;
use serde_json::{Map, Value};
use spec::Syntax;

use crate::status::Status;

/// Annotation whose value must be the service's name for the resource's deletion to erase it.
pub const ERASE: &str = "holdfast.io/erase";
/// Keeps a resource until its service is deleted. Only a resource that erases has it.
pub const FINALIZER: &str = "holdfast.io/erase";

/// Describes the resource to the client.
pub fn kind() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(
        "holdfast.io",
        "v1alpha1",
        "HoldfastService",
    ))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum DeletionPolicy {
    #[default]
    Retain,
    Delete,
}

/// The API server keeps unknown fields, so that a misspelled one is rejected here instead of dropped.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Spec {
    /// A service file.
    pub service: Map<String, Value>,
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
    /// Whether it may take an existing service that no resource manages.
    #[serde(default)]
    pub adopt: bool,
}

/// A resource whose `spec` has the right shape.
pub struct Resource<'a> {
    pub object: &'a DynamicObject,
    pub spec: Spec,
}

/// Returns what the operator has last written to a resource.
pub fn status(object: &DynamicObject) -> Status {
    Status::deserialize(&object.data["status"]).unwrap_or_default()
}

impl Resource<'_> {
    pub fn parse(object: &DynamicObject) -> Result<Resource<'_>, String> {
        let spec = Spec::deserialize(&object.data["spec"]).map_err(|error| format!("spec: {error}"))?;
        Ok(Resource { object, spec })
    }

    /// Returns its service, in the Holdfast namespace of its tenant.
    pub fn service(&self, namespace: &str) -> ServiceName {
        ServiceName::new(namespace, &self.service_name())
    }

    pub fn service_name(&self) -> String {
        match self.spec.service.get("name") {
            Some(Value::String(name)) => name.clone(),
            Some(other) => other.to_string(),
            None => self.object.name_any(),
        }
    }

    /// Whether its deletion erases the service.
    pub fn erases(&self) -> bool {
        self.spec.deletion_policy == DeletionPolicy::Delete
            && self.object.annotations().get(ERASE) == Some(&self.service_name())
    }

    /// Identifies it and its generation to the controllers.
    pub fn marker(&self, site: &str) -> v1::ManagingResource {
        let mut file = Value::Object(self.spec.service.clone());
        file.sort_all_objects();
        v1::ManagingResource {
            cluster: site.to_owned(),
            namespace: self.object.namespace().unwrap_or_default(),
            name: self.object.name_any(),
            uid: self.object.uid().unwrap_or_default(),
            generation: self.object.metadata.generation.unwrap_or(1).unsigned_abs(),
            digest: blake3::hash(file.to_string().as_bytes()).to_string(),
            ..v1::ManagingResource::default()
        }
    }

    /// Parses its service file, for a tenant with this Holdfast namespace.
    pub fn definition(&self, namespace: &str) -> Result<v1::Spec, String> {
        let mut file = self.spec.service.clone();
        check_order(&file, "spec.service")?;
        file.insert("name".to_owned(), self.service_name().into());
        let parsed = spec::parse(&Value::Object(file).to_string(), Syntax::Json).map_err(|errors| {
            let each = errors.iter().map(|error| match error.field.as_str() {
                field if field.is_empty() || error.message.starts_with("unknown field") => {
                    format!("spec.service: {}", error.message)
                }
                field => format!("spec.service.{field}: {}", error.message),
            });
            each.collect::<Vec<_>>().join("; ")
        })?;
        if parsed.has_namespace && parsed.namespace != namespace {
            return Err(format!(
                "spec.service.namespace: this Kubernetes namespace manages only {namespace}"
            ));
        }
        Ok(parsed.spec)
    }
}

/// Whether `stored` names the same resource as `own`, and still manages the service.
pub fn manages(own: &v1::ManagingResource, stored: &v1::ManagingResource) -> bool {
    !stored.taken_over
        && (&own.cluster, &own.namespace, &own.name) == (&stored.cluster, &stored.namespace, &stored.name)
}

/// Rejects a table whose order matters, because Kubernetes has sorted its keys.
fn check_order(file: &Map<String, Value>, path: &str) -> Result<(), String> {
    for key in ["components", "ports"] {
        if file
            .get(key)
            .and_then(Value::as_object)
            .is_some_and(|table| table.len() > 1)
        {
            return Err(format!(
                "{path}.{key}: their order matters, and Kubernetes sorts the keys of a map; write a list whose items have a `name`"
            ));
        }
    }
    let components: Vec<&Value> = match file.get("components") {
        Some(Value::Array(list)) => list.iter().collect(),
        Some(Value::Object(table)) => table.values().collect(),
        _ => Vec::new(),
    };
    let mut components = components.into_iter().filter_map(Value::as_object);
    components.try_for_each(|component| check_order(component, &format!("{path}.components.*")))
}

/// Returns the names of the secrets that a specification refers to.
pub fn secret_names(spec: &v1::Spec) -> Vec<String> {
    let spec = spec::to_machine(spec);
    let certificates = spec.programs().map(|part| &part.traffic.certificate);
    let names = spec.secrets().map(|secret| &secret.name).chain(certificates);
    let mut names: Vec<String> = names.filter(|name| !name.is_empty()).cloned().collect();
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn object(spec: Value) -> DynamicObject {
        DynamicObject::new("db", &kind()).data(json!({"spec": spec}))
    }

    #[test]
    fn mistakes_name_their_field() {
        for (spec, expected) in [
            (
                json!({"service": {"command": "x"}, "deletionpolicy": "Delete"}),
                "unknown field `deletionpolicy`",
            ),
            (
                json!({"service": {"command": "x", "guard": {"deletion_protecton": true}}}),
                "deletion_protection",
            ),
            (
                json!({"service": {"command": "x", "ports": {"b": 0, "a": 0}}}),
                "spec.service.ports: their order",
            ),
            (
                json!({"service": {"components": [{"name": "c", "ports": {"b": 0, "a": 0}}]}}),
                "*.ports: their order",
            ),
            (
                json!({"service": {"command": "x", "namespace": "other"}}),
                "manages only shop",
            ),
            (
                json!({"service": {"components": {"c": {"recipe": "/etc"}}}}),
                "only built-in recipes",
            ),
        ] {
            let object = object(spec);
            let error = Resource::parse(&object)
                .and_then(|resource| resource.definition("shop"))
                .unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn erasing_needs_the_policy_and_the_name() {
        for (policy, named, expected) in [
            ("Delete", "db", true),
            ("Delete", "true", false),
            ("Retain", "db", false),
        ] {
            let mut object = object(json!({"service": {}, "deletionPolicy": policy}));
            object
                .annotations_mut()
                .insert(ERASE.to_owned(), named.to_owned());
            assert_eq!(Resource::parse(&object).unwrap().erases(), expected);
        }
    }
}
