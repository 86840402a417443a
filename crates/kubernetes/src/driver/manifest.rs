//! The names and manifests of an instance's Pod and holder. This module is pure.

use std::collections::BTreeMap;

use agent::StartId;
use proto::driver::{LaunchRequest, PrepareRequest, Start};
use serde_json::{Value, json};

use super::record::ZONE_LABEL;
use super::script::{self, ROOT};
use crate::{labels, names};

/// Name of the instance's container.
pub const CONTAINER: &str = "main";
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const DEFAULT_STORAGE_BYTES: u64 = 1 << 30;
/// Kubernetes' limit on the length of a label's value.
pub const MAX_LABEL_BYTES: usize = 63;
/// Number of bytes of the service's name in a Pod's name.
const POD_PREFIX_BYTES: usize = 24;

/// Kubernetes needs a user's ID before the image can be read. These users have one ID in the stock Debian-based images.
const STOCK_USERS: [&str; 4] = ["postgres", "mysql", "redis", "valkey"];
const STOCK_UID: &str = "999";

/// Identifies the object that holds an instance's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    pub space: u32,
    /// The volume's ID for a claim, and the instance's for a ConfigMap.
    pub id: u64,
    pub is_claim: bool,
}

impl Holder {
    /// Returns the holder that a start uses.
    pub fn of(request: &PrepareRequest, start: Start) -> Holder {
        Holder {
            space: start.space,
            id: request.volume.map_or(start.instance, |volume| volume.id),
            is_claim: request.volume.is_some(),
        }
    }

    /// Parses the annotation [`labels::HOLDER`].
    pub fn parse(annotations: &BTreeMap<String, String>) -> Option<Holder> {
        let mut parts = annotations.get(labels::HOLDER)?.split('/');
        Some(Holder {
            is_claim: parts.next()? == "claim",
            space: parts.next()?.parse().ok()?,
            id: parts.next()?.parse().ok()?,
        })
    }

    /// Returns the object's name. `host` is the value of [`labels::HOST`].
    pub fn name(&self, host: &str) -> String {
        format!("holdfast-{host}-{}-{}", self.space, self.id)
    }
}

/// Builds the objects of one start.
pub struct Manifests<'a> {
    pub request: &'a PrepareRequest,
    pub start: Start,
    /// The value of [`labels::HOST`].
    pub host: &'a str,
    /// The agent's fencing token.
    pub epoch: u64,
}

impl Manifests<'_> {
    /// Returns the Pod's name, which no other start shares.
    pub fn pod_name(&self) -> String {
        let Start {
            space,
            instance,
            number,
        } = self.start;
        let service = self.request.service.to_ascii_lowercase().replace(['_', '.'], "-");
        let service = Some(label_value(&service, POD_PREFIX_BYTES)).filter(|name| !name.is_empty());
        let service = service.as_deref().unwrap_or("service");
        let start = StartId(number);
        let restore_epoch = start.restore_epoch();
        let incarnation = start.incarnation();
        format!(
            "{service}-{instance}-{incarnation}-{:.8}-{space}-{restore_epoch}",
            self.host
        )
    }

    /// Returns the labels that the instances of one shard have in common.
    fn group_labels(&self) -> BTreeMap<&'static str, String> {
        let request = self.request;
        let mut all = vec![
            (labels::NAMESPACE, request.namespace.clone()),
            (labels::SERVICE, request.service.clone()),
        ];
        if !request.component.is_empty() {
            all.extend([
                (labels::COMPONENT, request.component.clone()),
                (labels::SHARD, request.shard.to_string()),
            ]);
        }
        all.into_iter()
            .map(|(name, value)| (name, label_value(&value, MAX_LABEL_BYTES)))
            .collect()
    }

    /// Returns the labels and annotations of the Pod and of the holder.
    pub fn metadata(&self) -> Value {
        let request = self.request;
        let holder = Holder::of(self.request, self.start);
        let mut all = self.group_labels();
        all.insert(labels::MANAGED, "true".to_owned());
        all.insert(labels::HOST, self.host.to_owned());
        all.insert(labels::SPACE, self.start.space.to_string());
        all.insert(labels::ORDINAL, request.ordinal.to_string());
        let kind = if holder.is_claim { "claim" } else { "configmap" };
        json!({
            "labels": all,
            "annotations": {
                labels::NAMESPACE: request.namespace,
                labels::SERVICE: request.service,
                labels::INSTANCE: self.start.instance.to_string(),
                labels::INCARNATION: StartId(self.start.number).incarnation().to_string(),
                labels::HOLDER: format!("{kind}/{}/{}", holder.space, holder.id),
            },
        })
    }

    /// Returns a new claim or ConfigMap, without its record.
    pub fn holder(&self, default_class: &str) -> Value {
        let mut metadata = self.metadata();
        metadata["name"] = Holder::of(self.request, self.start).name(self.host).into();
        let Some(volume) = self.request.volume else {
            return json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        };
        let bytes = if volume.bytes == 0 {
            DEFAULT_STORAGE_BYTES
        } else {
            volume.bytes
        };
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": metadata,
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": bytes.to_string()}},
                "storageClassName": non_empty(&self.request.storage_class).or(non_empty(default_class)),
            },
        })
    }

    /// Returns the Pod, or why there can be none. It has neither the command nor the environment.
    pub fn pod(&self, host_network: bool) -> Result<Value, String> {
        let request = self.request;
        let launch = self.request.launch.clone().unwrap_or_default();
        if request.image.is_empty() {
            return Err("a Pod needs `kubernetes.image`".to_owned());
        }
        let mut metadata = self.metadata();
        metadata["name"] = self.pod_name().into();
        metadata["finalizers"] = json!([labels::FINALIZER]);
        metadata["annotations"][labels::EPOCH] = self.epoch.to_string().into();
        for (key, value) in &request.annotations {
            metadata["annotations"][key] = value.as_str().into();
        }
        let pull_secrets = request
            .image_pull_secrets
            .iter()
            .map(|name| json!({"name": name}));
        let data = match Holder::of(request, self.start) {
            holder if holder.is_claim => {
                json!({"name": "data", "persistentVolumeClaim": {"claimName": holder.name(self.host)}})
            }
            _ => json!({"name": "data", "emptyDir": {}}),
        };
        let spec = json!({
            "containers": [self.container(&launch)],
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": grace_seconds(request.grace_ms),
            // Process 1 would ignore the signals that it has no handler for.
            "shareProcessNamespace": true,
            "serviceAccountName": non_empty(&request.service_account),
            "automountServiceAccountToken": !request.service_account.is_empty(),
            "imagePullSecrets": pull_secrets.collect::<Value>(),
            "tolerations": request.tolerations.iter().map(|text| toleration(text)).collect::<Value>(),
            "priorityClassName": non_empty(&request.priority_class),
            "enableServiceLinks": false,
            "hostNetwork": host_network,
            "dnsPolicy": if host_network { "ClusterFirstWithHostNet" } else { "ClusterFirst" },
            "securityContext": security_context(&launch.user)?,
            "readinessGates": [{"conditionType": labels::READY}],
            "nodeSelector": request.node_selector,
            "affinity": {"podAntiAffinity": self.anti_affinity()},
            "volumes": [
                data,
                {"name": "root", "emptyDir": {}},
                {"name": "shared", "emptyDir": {}},
                {"name": "run", "emptyDir": {"medium": "Memory"}},
            ],
        });
        Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
    }

    fn container(&self, launch: &LaunchRequest) -> Value {
        let mounts = ["data", "shared", "run"]
            .map(|name| json!({"name": name, "mountPath": format!("{ROOT}/{name}")}));
        let ports = launch
            .ports
            .iter()
            .map(|(name, port)| json!({"name": names::port(name), "containerPort": port}));
        let mut container = json!({
            "name": CONTAINER,
            "image": self.request.image,
            "imagePullPolicy": non_empty(&self.request.image_pull_policy),
            "command": ["/bin/sh", "-c", script::GATE],
            "ports": ports.collect::<Value>(),
            "volumeMounts": std::iter::once(json!({"name": "root", "mountPath": ROOT})).chain(mounts).collect::<Value>(),
        });
        for (name, unit, reserved, limit) in [
            ("cpu", "m", launch.cpu_milli, launch.cpu_limit_milli),
            ("memory", "", launch.memory_bytes, launch.memory_limit_bytes),
        ] {
            // A missing request would default to the limit, and one above the limit is invalid.
            let reserved = if limit == 0 { reserved } else { reserved.min(limit) };
            container["resources"]["requests"][name] = format!("{reserved}{unit}").into();
            if limit != 0 {
                container["resources"]["limits"][name] = format!("{limit}{unit}").into();
            }
        }
        if !launch.stop_signal.is_empty() {
            container["lifecycle"]["preStop"]["exec"]["command"] =
                json!(["/bin/sh", "-c", script::stop(&launch.stop_signal)]);
        }
        container
    }

    /// A shard's Pods always prefer different nodes, and must differ in the label that the service names.
    fn anti_affinity(&self) -> Value {
        let term = |key| json!({"labelSelector": {"matchLabels": self.group_labels()}, "topologyKey": key});
        let required = non_empty(&self.request.anti_affinity).map(|label| match label {
            "host" => [term(HOSTNAME_LABEL)],
            "zone" => [term(ZONE_LABEL)],
            label => [term(label)],
        });
        json!({
            "requiredDuringSchedulingIgnoredDuringExecution": required,
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term(HOSTNAME_LABEL)}],
        })
    }
}

/// Adds what the `restricted` Pod security profile demands. Other namespaces do not get it, since it breaks images that run as root
/// or have setuid programs.
pub fn restrict(pod: &mut Value) {
    pod["spec"]["containers"][0]["securityContext"] = json!({
        "runAsNonRoot": true,
        "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    });
}

/// Rounds a grace period up. It is never 0, which would be a forced deletion.
pub fn grace_seconds(grace_ms: u64) -> u32 {
    u32::try_from(grace_ms.div_ceil(1000)).unwrap_or(u32::MAX).max(1)
}

fn security_context(user: &str) -> Result<Value, String> {
    if user.is_empty() {
        return Ok(json!({}));
    }
    let user = if STOCK_USERS.contains(&user) {
        STOCK_UID
    } else {
        user
    };
    let (uid, gid) = user.split_once(':').unwrap_or((user, user));
    match (uid.parse::<u32>(), gid.parse::<u32>()) {
        (Ok(uid), Ok(gid)) => Ok(
            json!({"runAsUser": uid, "runAsGroup": gid, "fsGroup": gid, "fsGroupChangePolicy": "OnRootMismatch"}),
        ),
        _ => Err(format!("in a Pod, `user` must be UID or UID:GID, got {user:?}")),
    }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Reduces text to the characters and the length that a label's value may have.
pub fn label_value(text: &str, bytes: usize) -> String {
    let allowed = text
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || "-_.".contains(*c));
    allowed
        .take(bytes)
        .collect::<String>()
        .trim_matches(['-', '_', '.'])
        .to_owned()
}

/// Translates `KEY[=VALUE][:EFFECT]`.
fn toleration(text: &str) -> Value {
    let (taint, effect) = text.split_once(':').unwrap_or((text, ""));
    match taint.split_once('=') {
        Some((key, value)) => {
            json!({"key": key, "operator": "Equal", "value": value, "effect": non_empty(effect)})
        }
        None => json!({"key": taint, "operator": "Exists", "effect": non_empty(effect)}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Pod;
    use kube::ResourceExt;
    use proto::driver::Volume;

    fn pod(launch: LaunchRequest, number: u64) -> Result<Value, String> {
        let request = PrepareRequest {
            launch: Some(launch),
            service: "_My.Cache".to_owned(),
            image: "redis".to_owned(),
            anti_affinity: "zone".to_owned(),
            volume: Some(Volume {
                space: 3,
                id: 2,
                bytes: 0,
            }),
            ..PrepareRequest::default()
        };
        let start = Start {
            space: 3,
            instance: 5,
            number,
        };
        let host = "0123456789abcdef";
        Manifests {
            request: &request,
            start,
            host,
            epoch: 1,
        }
        .pod(false)
    }

    #[test]
    fn pod_names_its_start_and_its_claim() {
        let manifest = pod(LaunchRequest::default(), (1 << 32) + 7).unwrap();
        let claim = &manifest["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"];
        assert_eq!(claim, "holdfast-0123456789abcdef-3-2");
        let terms = &manifest["spec"]["affinity"]["podAntiAffinity"];
        assert_eq!(
            terms["requiredDuringSchedulingIgnoredDuringExecution"][0]["topologyKey"],
            ZONE_LABEL
        );
        let pod: Pod = serde_json::from_value(manifest).unwrap();
        assert_eq!(pod.name_any(), "my-cache-5-7-01234567-3-1");
        assert_eq!(pod.annotations()[labels::INCARNATION], "7");
        assert_eq!(
            Holder::parse(pod.annotations()),
            Some(Holder {
                space: 3,
                id: 2,
                is_claim: true
            })
        );
    }

    #[test]
    fn options_are_translated_and_values_are_left_out() {
        let launch = LaunchRequest {
            command: vec!["hunter2".to_owned()],
            environment: [("PASSWORD".to_owned(), "hunter2".to_owned())].into(),
            ports: [("Admin_UI".to_owned(), 1), ("redis".to_owned(), 2)].into(),
            cpu_milli: 900,
            cpu_limit_milli: 500,
            memory_limit_bytes: 64,
            user: "999".to_owned(),
            ..LaunchRequest::default()
        };
        let manifest = pod(launch.clone(), 1).unwrap();
        assert!(!manifest.to_string().contains("hunter2"));
        let container = &manifest["spec"]["containers"][0];
        let resources =
            json!({"requests": {"cpu": "500m", "memory": "0"}, "limits": {"cpu": "500m", "memory": "64"}});
        assert_eq!(container["resources"], resources);
        assert_eq!(
            container["ports"],
            json!([{"name": names::port("Admin_UI"), "containerPort": 1}, {"name": "redis", "containerPort": 2}])
        );
        assert_eq!(manifest["spec"]["securityContext"]["fsGroup"], 999);
        let user = "app".to_owned();
        assert!(
            pod(LaunchRequest { user, ..launch }, 1)
                .unwrap_err()
                .contains("UID")
        );
    }
}
