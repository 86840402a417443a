//! What a listing says about the services that it could not read.

use crate::output::{count, one_line};
use holdfast_client::{ServiceName, v1};
use std::collections::BTreeMap;

/// Maximum number of services that a warning names.
const MAX_NAMED: usize = 5;

/// Describes the services with one sentence for each reason. `what` is unknown about them.
pub fn describe(what: &str, services: &[v1::UnavailableService]) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for service in services {
        let name = ServiceName::new(&service.namespace, &service.name);
        by_reason
            .entry(&service.reason)
            .or_default()
            .push(name.to_string());
    }
    let sentences = by_reason.into_iter().map(|(reason, mut names)| {
        let services = count(names.len(), "service");
        if names.len() > MAX_NAMED {
            names.splice(MAX_NAMED.., ["...".to_owned()]);
        }
        format!(
            "{what} of {services} ({}) are unknown: {reason}",
            names.join(", ")
        )
    });
    sentences.collect()
}

/// Prints those sentences as warnings.
pub fn warn(what: &str, services: &[v1::UnavailableService]) {
    for sentence in describe(what, services) {
        eprintln!("warning: {}", one_line(&sentence));
    }
}
