//! Keeps a Service for each shard and role that has listeners.
//!
//! Its selector has the host and the key space, because names repeat across namespaces and over time. A Service is deleted only
//! once its service's assignments no longer have the listener, never because those are unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use agent::shared::{HostListeners, ServiceListeners};
use k8s_openapi::api::core::v1::Service;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, ResourceExt};
use proto::v1::Listener;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use super::api::{ApiError, from_manifest, request};
use super::manifest::{MAX_LABEL_BYTES, label_value};
use super::store::{Store, stamp};
use crate::{Cache, labels, names};

/// Delay before failed requests are repeated.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Keeps the Services in line with `listeners`, until the agent stops.
pub async fn run(store: &Store, mut listeners: watch::Receiver<HostListeners>) {
    let has_any = |all: &HostListeners| !all.is_empty();
    if listeners.wait_for(has_any).await.is_err() {
        return;
    }
    let api = Api::<Service>::namespaced(store.config.client.clone(), &store.config.namespace);
    let cache = Cache::start(api.clone(), (), &store.selector()).await;
    let mut changes = cache.changes();
    loop {
        let wanted = listeners.borrow_and_update().clone();
        let existing = cache.objects();
        let epoch = *store.own_epoch.borrow();
        let mut has_failed = false;
        for (space, service) in &wanted {
            let label = space.to_string();
            let own = existing
                .iter()
                .filter(|found| found.labels().get(labels::SPACE) == Some(&label));
            let own = own
                .map(|found| (found.name_any(), Service::clone(found)))
                .collect();
            if let Err(error) =
                reconcile(&api, manifests(&store.host, epoch, *space, service), own, epoch).await
            {
                tracing::warn!(service.namespace, service.name, %error, "failed to update a listener's Service");
                has_failed = true;
            }
        }
        tokio::select! {
            () = sleep(RETRY_DELAY), if has_failed => {}
            _ = changes.changed() => {}
            changed = listeners.changed() => if changed.is_err() { return },
        }
    }
}

/// Changes the Services of one service.
async fn reconcile(
    api: &Api<Service>,
    manifests: Vec<Value>,
    mut existing: BTreeMap<String, Service>,
    epoch: u64,
) -> Result<(), ApiError> {
    if existing.values().any(|found| stamp(found) > epoch) {
        return Ok(());
    }
    let options = PostParams::default();
    for manifest in manifests {
        let wanted: Service = from_manifest(manifest)?;
        let name = wanted.name_any();
        let Some(found) = existing.remove(&name) else {
            request(&format!("create Service {name}"), || {
                api.create(&options, &wanted)
            })
            .await?;
            continue;
        };
        let updated = merge(&found, wanted);
        if updated != found {
            request(&format!("update Service {name}"), || {
                api.replace(&name, &options, &updated)
            })
            .await?;
        }
    }
    for (name, found) in existing {
        let options = DeleteParams::default().preconditions(Preconditions {
            resource_version: found.resource_version(),
            uid: None,
        });
        request(&format!("delete Service {name}"), || {
            api.delete_opt(&name, &options)
        })
        .await?;
    }
    Ok(())
}

/// Keeps what others have added, such as a type with its node ports.
fn merge(found: &Service, wanted: Service) -> Service {
    let mut merged = found.clone();
    merged.annotations_mut().extend(wanted.annotations().clone());
    let spec = merged.spec.get_or_insert_default();
    let wanted = wanted.spec.unwrap_or_default();
    let old = spec.ports.take().unwrap_or_default();
    spec.selector = wanted.selector;
    spec.ports = wanted.ports;
    for port in spec.ports.iter_mut().flatten() {
        port.node_port = old
            .iter()
            .find(|old| old.port == port.port)
            .and_then(|old| old.node_port);
    }
    merged
}

/// Returns the Services of one service. Listeners that select the same Pods share one.
fn manifests(host: &str, epoch: u64, space: u32, service: &ServiceListeners) -> Vec<Value> {
    let mut groups: BTreeMap<(&str, u32, &str), BTreeMap<u16, &Listener>> = BTreeMap::new();
    for listener in &service.listeners {
        let port = listener
            .address
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok());
        if let Some(port) = port.filter(|port| *port != 0) {
            let key = (
                listener.component.as_str(),
                listener.shard,
                listener.role.as_str(),
            );
            groups.entry(key).or_default().entry(port).or_insert(listener);
        }
    }
    let manifest = |((component, shard, role), ports): ((&str, u32, &str), BTreeMap<u16, &Listener>)| {
        let own = json!({labels::HOST: host, labels::SPACE: space.to_string()});
        let mut selector = own.clone();
        let mut alias = service.name.clone();
        if !component.is_empty() {
            selector[labels::COMPONENT] = label_value(component, MAX_LABEL_BYTES).into();
            selector[labels::SHARD] = shard.to_string().into();
            alias = format!("{alias}-{component}-{shard}");
        }
        if !role.is_empty() {
            selector[labels::ROLE] = role.into();
            alias = format!("{alias}-{role}");
        }
        let ports = ports.iter().map(|(port, listener)| {
            json!({"name": format!("tcp-{port}"), "protocol": "TCP", "port": port, "targetPort": names::port(&listener.port)})
        });
        json!({
            "metadata": {
                "name": names::unique(&alias, &format!("{host}/{space}/{component}/{shard}/{role}")),
                "labels": own,
                "annotations": {
                    labels::NAMESPACE: service.namespace,
                    labels::SERVICE: service.name,
                    labels::ALIAS: names::label(&alias),
                    labels::EPOCH: epoch.to_string(),
                },
            },
            "spec": {"selector": selector, "ports": ports.collect::<Value>()},
        })
    };
    groups.into_iter().map(manifest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_tenants_with_one_name_get_disjoint_services() {
        let listener = |address: &str, role: &str| Listener {
            address: address.to_owned(),
            role: role.to_owned(),
            port: "postgres".to_owned(),
            component: "pg".to_owned(),
            shard: 0,
        };
        let service = ServiceListeners {
            namespace: "a".to_owned(),
            name: "db".to_owned(),
            listeners: vec![
                listener("127.0.0.1:5432", "primary"),
                listener("[::1]:5432", "primary"),
                listener("127.0.0.1:5433", "replica"),
            ],
        };
        let [first, second] = [1, 2].map(|space| manifests("0a", 1, space, &service));
        assert_eq!(first.len(), 2);
        assert_eq!(
            first[0]["metadata"]["annotations"][labels::ALIAS],
            "db-pg-0-primary"
        );
        assert_eq!(
            first[0]["spec"]["ports"],
            json!([{"name": "tcp-5432", "protocol": "TCP", "port": 5432, "targetPort": "postgres"}])
        );
        assert_ne!(first[0]["metadata"]["name"], second[0]["metadata"]["name"]);
        assert_ne!(first[0]["spec"]["selector"], second[0]["spec"]["selector"]);
    }
}
