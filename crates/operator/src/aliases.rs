//! Gives each of a service's listeners a name in its resource's namespace.
//!
//! An alias has no owner reference: a service outlives its resource, and so must its clients' way to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_client::v1;
use k8s_openapi::api::core::v1::Service;
use kube::api::{DeleteParams, DynamicObject, PostParams};
use kube::{Api, Resource, ResourceExt};
use kubernetes::api::{ApiError, CONFLICT, except, from_manifest, request};
use kubernetes::labels;
use serde_json::json;

use crate::{Operator, resource};

/// Label of every alias.
pub const LABEL: &str = "holdfast.io/alias";
/// Annotation with the name of an alias's resource.
const RESOURCE: &str = "holdfast.io/resource";

fn annotation<'a>(service: &'a Service, key: &str) -> &'a str {
    service.annotations().get(key).map_or("", String::as_str)
}

fn target(alias: &Service) -> Option<&String> {
    alias.spec.as_ref()?.external_name.as_ref()
}

impl Operator {
    fn aliases_of(&self, object: &DynamicObject) -> Vec<Arc<Service>> {
        let mut aliases = self.aliases.objects();
        aliases.retain(|alias| {
            alias.metadata.namespace == object.metadata.namespace
                && annotation(alias, RESOURCE) == object.name_any()
        });
        aliases
    }

    /// `taken` has the names that other Services have, which are not tried again until it is cleared.
    pub(crate) async fn alias_listeners(
        &self,
        object: &DynamicObject,
        view: &v1::ServiceView,
        taken: &mut BTreeSet<String>,
    ) -> Result<(), ApiError> {
        let mut listeners = self.listeners.objects();
        listeners.retain(|found| {
            annotation(found, labels::NAMESPACE) == view.namespace
                && annotation(found, labels::SERVICE) == view.name
        });
        // Of two services with one name, the later one counts.
        listeners.sort_by_key(|found| found.creation_timestamp());
        let address = |found: &Service| {
            format!(
                "{}.{}.svc.{}",
                found.name_any(),
                self.config.instance_namespace,
                self.config.cluster_domain
            )
        };
        let wanted: BTreeMap<String, String> = listeners
            .iter()
            .map(|found| (annotation(found, labels::ALIAS).to_owned(), address(found)))
            .collect();
        let api = Api::<Service>::namespaced(self.client.clone(), &object.namespace().unwrap_or_default());
        let existing = self.aliases_of(object);
        let options = PostParams::default();
        for (name, address) in &wanted {
            let found = existing.iter().find(|alias| alias.name_any() == *name);
            if found.map_or(taken.contains(name), |alias| target(alias) == Some(address)) {
                continue;
            }
            let alias: Service = from_manifest(json!({
                "metadata": {
                    "name": name,
                    "resourceVersion": found.and_then(|alias| alias.resource_version()),
                    "labels": {LABEL: "true"},
                    "annotations": {RESOURCE: object.name_any()},
                },
                "spec": {"type": "ExternalName", "externalName": address},
            }))?;
            let operation = format!("write Service {name}");
            if found.is_some() {
                request(&operation, || api.replace(name, &options, &alias)).await?;
            } else if except(
                CONFLICT,
                request(&operation, || api.create(&options, &alias)).await,
            )?
            .is_none()
            {
                let note =
                    format!("a Service {name} exists, and is left alone; the listener is at {address}");
                self.events
                    .publish(&object.object_ref(&resource::kind()), true, "AliasTaken", &note)
                    .await;
                taken.insert(name.clone());
            }
        }
        self.remove_aliases(object, &wanted).await
    }

    /// Deletes a resource's aliases, except those named in `kept`.
    pub(crate) async fn remove_aliases(
        &self,
        object: &DynamicObject,
        kept: &BTreeMap<String, String>,
    ) -> Result<(), ApiError> {
        let api = Api::<Service>::namespaced(self.client.clone(), &object.namespace().unwrap_or_default());
        let options = DeleteParams::default();
        for name in self.aliases_of(object).iter().map(|alias| alias.name_any()) {
            if !kept.contains_key(&name) {
                request(&format!("delete Service {name}"), || {
                    api.delete_opt(&name, &options)
                })
                .await?;
            }
        }
        Ok(())
    }
}
