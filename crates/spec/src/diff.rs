//! Field-by-field differences between two specifications, by the field names of a service file.

use crate::file::{File, Ordered};
use crate::parse::child;
use holdfast_api::v1;
use serde::Serialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A field that differs. An omitted value is null.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Change {
    /// The field's path in a service file.
    pub field: String,
    pub before: Value,
    pub after: Value,
}

/// Returns the fields that differ, sorted by path.
pub fn changes(before: &v1::Spec, after: &v1::Spec) -> Vec<Change> {
    let old = File::from_spec(before);
    let new = File::from_spec(after);
    let mut before = fields(&old, before);
    let mut after = fields(&new, after);
    // Added and removed entries appear under their own names. Compare the order only if the count is the same.
    let mut new_orders = orders("", &new);
    for (table, old) in orders("", &old) {
        if let Some(new) = new_orders.remove(&table).filter(|new| new.len() == old.len()) {
            before.insert(table.clone(), old.into());
            after.insert(table, new.into());
        }
    }
    let names: BTreeSet<String> = before.keys().chain(after.keys()).cloned().collect();
    let change = |field: String| Change {
        before: before.get(&field).cloned().unwrap_or_default(),
        after: after.get(&field).cloned().unwrap_or_default(),
        field,
    };
    names
        .into_iter()
        .map(change)
        .filter(|change| change.before != change.after)
        .collect()
}

/// Returns all fields that a specification sets, as additions, sorted by path.
pub fn additions(spec: &v1::Spec) -> Vec<Change> {
    let addition = |(field, after)| Change {
        field,
        before: Value::Null,
        after,
    };
    let all = fields(&File::from_spec(spec), spec);
    all.into_iter().map(addition).collect()
}

/// Returns the keys of each table whose order matters, by its path.
fn orders<'a>(path: &str, file: &'a File) -> BTreeMap<String, Vec<&'a str>> {
    fn keys<T>(table: Option<&Ordered<T>>) -> Vec<&str> {
        let entries = table.into_iter().flat_map(|table| &table.0);
        entries.map(|(name, _)| name.as_str()).collect()
    }
    let mut all = BTreeMap::from([
        (child(path, "ports"), keys(file.ports.as_ref())),
        (child(path, "components"), keys(file.components.as_ref())),
    ]);
    for (name, component) in file.components.iter().flat_map(|table| &table.0) {
        all.extend(orders(&child("components", name), component));
    }
    all
}

/// The fields of `file`, and the versions of its secrets, which only `spec` has.
fn fields(file: &File, spec: &v1::Spec) -> BTreeMap<String, Value> {
    let mut fields = BTreeMap::new();
    flatten("", serde_json::to_value(file).unwrap_or_default(), &mut fields);
    // A site may have no fields.
    if !spec.sites.is_empty() {
        let names = spec.sites.iter().map(|site| site.name.as_str());
        fields.insert("sites".to_owned(), names.collect());
    }
    for (component, spec) in crate::parts(spec) {
        let secrets = spec.launch.iter().flat_map(|launch| &launch.secrets);
        for secret in secrets.filter(|secret| secret.version != 0) {
            let name = if secret.registry {
                "container.registry_secret.version".to_owned()
            } else {
                format!("secrets.{}.version", secret.variable)
            };
            let field = crate::check::path(component, &name);
            fields.insert(field, secret.version.into());
        }
        let launch = spec.launch.as_ref();
        let resolved = launch.and_then(|launch| launch.resolved_image.as_ref());
        if let Some(resolved) = resolved.filter(|resolved| !resolved.digest.is_empty()) {
            fields.insert(
                crate::check::path(component, "image_digest"),
                resolved.digest.as_str().into(),
            );
        }
        // This table may have no fields either.
        if launch.is_some_and(|launch| launch.container == Some(v1::ContainerOptions::default())) {
            fields.insert(
                crate::check::path(component, "container"),
                Value::Object(serde_json::Map::new()),
            );
        }
    }
    fields
}

fn flatten(path: &str, value: Value, fields: &mut BTreeMap<String, Value>) {
    match value {
        Value::Null => {}
        Value::Object(inner) => {
            for (name, value) in inner {
                flatten(&child(path, &name), value, fields);
            }
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
            fields.insert(path.to_owned(), value);
        }
    }
}
