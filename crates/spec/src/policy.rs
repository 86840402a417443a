//! Guard policy files. They have the keys of a service file's table `guard`, and `name`, `namespaces` and `services`.

use crate::file::Guard;
use crate::parse::Document;
use crate::source::Source;
use crate::{Error, FieldError, Syntax, transcode};
use holdfast_api::v1;
use service_machine::policy::GuardPolicy;
use std::collections::BTreeSet;
use std::path::Path;

/// An example policy file.
pub const EXAMPLE: &str = include_str!("../../../examples/policies/production.toml");

/// Reads and validates all policies in a file, or in standard input if `path` is `-`.
pub fn load(path: &Path) -> Result<Vec<v1::GuardPolicy>, Error> {
    let source = Source::read(path)?;
    parse(&source.text, source.syntax()).map_err(|errors| Error::Invalid {
        path: source.path,
        errors,
    })
}

/// Parses and validates a policy file. YAML and JSON may define several policies.
pub fn parse(text: &str, syntax: Syntax) -> Result<Vec<v1::GuardPolicy>, Vec<FieldError>> {
    let mut policies = Vec::new();
    let mut names = BTreeSet::new();
    for document in Document::parse(text, syntax).map_err(|error| vec![error])? {
        let invalid = |error| vec![document.locate(error)];
        let guard = serde_path_to_error::deserialize(&document.root);
        let guard = guard.map_err(|error| FieldError::from_serde(&error));
        let policy = guard.and_then(Guard::into_api).map_err(invalid)?;
        if policy.name.is_empty() {
            return Err(invalid(FieldError::new("name", "is required")));
        }
        if !names.insert(policy.name.clone()) {
            let text = format!("policy {} is defined twice", policy.name);
            return Err(invalid(FieldError::new("name", text)));
        }
        let errors = transcode::<_, GuardPolicy>(&policy).validate();
        if !errors.is_empty() {
            let errors = errors
                .iter()
                .map(|error| FieldError::new(&error.field, &error.text));
            return Err(errors.flat_map(invalid).collect());
        }
        policies.push(policy);
    }
    Ok(policies)
}

/// Formats a policy as a TOML file.
pub fn to_toml(policy: &v1::GuardPolicy) -> Result<String, toml::ser::Error> {
    toml::to_string(&Guard::from(policy.clone()))
}

/// Returns the rules of a policy as `KEY = VALUE`, one for each key of its file and one for each freeze.
pub fn rules(policy: &v1::GuardPolicy) -> Vec<String> {
    let guard = Guard {
        name: None,
        namespaces: None,
        services: None,
        audit_only: None,
        ..policy.clone().into()
    };
    let mut rules = Vec::new();
    for (key, value) in toml::Table::try_from(guard).unwrap_or_default() {
        match value.as_array().filter(|_| key == "freezes") {
            Some(freezes) => rules.extend(freezes.iter().map(|freeze| format!("freeze = {freeze}"))),
            None => rules.push(format!("{key} = {value}")),
        }
    }
    rules
}
