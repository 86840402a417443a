//! The checks that the cluster's own validation cannot make: the syntax of templates, and whether the
//! registered hosts suffice.

use crate::parse::Document;
use crate::{FieldError, parts};
use holdfast_api::v1;
use service_machine::workload::{BY_HOST, PREEMPTIBLE_LABEL};
use std::collections::BTreeSet;

/// The path of a field in a component, or in the service if `component` is empty.
pub fn path(component: &str, field: &str) -> String {
    match component {
        "" => field.to_owned(),
        _ => format!("components.{component}.{field}"),
    }
}

/// Returns the first syntax error of each template, with its line. Compiles none of a specification that validation
/// refuses for its size.
pub fn templates(spec: &v1::Spec, document: &Document) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if prost::Message::encoded_len(spec) > types::limits::SPEC_BYTES {
        return errors;
    }
    for (component, spec) in parts(spec) {
        for (name, file) in &spec.files {
            if let Err(jinja::SyntaxError { line: number, detail }) = jinja::check(&file.template) {
                let error = FieldError::new(
                    &path(component, &format!("files.{name}.template")),
                    format!("syntax error in line {number} of the template: {detail}"),
                );
                errors.push(document.locate_in_text(error, &file.template, number));
            }
        }
    }
    errors
}

/// Returns an error for each anti-affinity that needs more hosts or label values than there are.
pub fn anti_affinity(spec: &v1::Spec, hosts: &[v1::Host]) -> Vec<FieldError> {
    let check = |(component, spec): (&str, &v1::Spec)| {
        // A Kubernetes site is one host, and enforces the anti-affinity among its nodes.
        if spec.launch.as_ref()?.kubernetes.is_some() {
            return None;
        }
        let placement = spec.placement.as_ref()?;
        let label = placement.anti_affinity.as_str();
        let needed = spec.scaling.as_ref().map_or(1, |scaling| scaling.min.max(1)) as usize;
        let eligible = hosts.iter().filter(|host| is_eligible(host, placement));
        let (found, what) = match label {
            "" => return None,
            BY_HOST => (eligible.count(), "eligible hosts".to_owned()),
            _ => {
                let values: BTreeSet<_> = eligible.filter_map(|host| host.labels.get(label)).collect();
                (
                    values.len(),
                    format!("values of the label `{label}` among the eligible hosts"),
                )
            }
        };
        let text =
            format!("the number of {what} is {found}, but must be at least {needed}, one per instance");
        (found < needed).then(|| FieldError::new(&path(component, "placement.anti_affinity"), text))
    };
    if hosts.is_empty() {
        Vec::new()
    } else {
        parts(spec).filter_map(check).collect()
    }
}

fn is_eligible(host: &v1::Host, placement: &v1::Placement) -> bool {
    let has = |name: &str, value: &str| host.labels.get(name).is_some_and(|actual| actual == value);
    placement.labels.iter().all(|(name, value)| has(name, value))
        && (placement.preemptible.is_some() || !has(PREEMPTIBLE_LABEL, "true"))
}
