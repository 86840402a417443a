//! An instance's environment variables.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::expand::expand_value;
use crate::group::files::{FILES, TOPOLOGY};
use crate::group::topology::Topology;
use crate::service::{Instance, Service};
use crate::store::InstancePaths;

/// The kind of device that CUDA programs select through `CUDA_VISIBLE_DEVICES`.
pub const GPU: &str = "gpu";

/// Environment variables by name.
pub type Environment = BTreeMap<String, String>;

/// The part of the environment that all instances on this host share.
#[derive(Clone, Debug, Default)]
pub struct HostEnvironment {
    /// Variables inherited from the agent.
    pub inherited: Environment,
    /// Name of the host.
    pub host: String,
    /// Address at which others reach the host.
    pub address: String,
    /// Whether the host declares GPUs, which instances must then request.
    pub has_gpus: bool,
}

/// Converts the name of a port or a kind of device for use in a variable's name.
pub fn variable_suffix(name: &str) -> String {
    name.to_uppercase().replace(['-', '.'], "_")
}

/// Builds an instance's environment. Variables from the service definition override all others, and
/// their values can refer to those in this table.
///
/// | Variable | Value |
/// |---|---|
/// | `PORT_NAME` | each named port; the name is upper-cased, with `_` for `-` |
/// | `PORT` | the first port |
/// | `HOLDFAST_NAMESPACE`, `HOLDFAST_SERVICE` | the service's namespace and name |
/// | `HOLDFAST_INSTANCE` | the instance id, never reused within the service |
/// | `HOLDFAST_ORDINAL` | the instance's ordinal |
/// | `HOLDFAST_INCARNATION` | the instance's start count |
/// | `HOLDFAST_VERSION` | the service's version |
/// | `HOLDFAST_HOST`, `HOLDFAST_ADDRESS` | the host's name and advertised address |
/// | `HOLDFAST_DATA` | a directory that persists across restarts of the instance |
/// | `HOLDFAST_SHARED` | a directory that the service's instances on this host share |
/// | `HOLDFAST_DEVICES_KIND` | the indices of the instance's devices, separated by commas |
/// | `CUDA_VISIBLE_DEVICES` | the same for the kind `gpu`, on a host that declares it |
/// | `HOLDFAST_TERM`, `HOLDFAST_FILES`, `HOLDFAST_TOPOLOGY` | in a group, with [`Topology::variables`] |
pub fn environment(
    host: &HostEnvironment,
    service: &Service,
    instance: &Instance,
    paths: &InstancePaths,
    topology: Option<&Topology>,
) -> Environment {
    let mut variables = host.inherited.clone();
    let Some(order) = &instance.assignment else {
        return variables;
    };
    variables.extend(topology.into_iter().flat_map(Topology::variables));
    let text = |path: PathBuf| path.to_string_lossy().into_owned();
    let mut set = |name: &str, value: String| variables.insert(name.to_owned(), value);
    set("HOLDFAST_NAMESPACE", service.namespace.clone());
    set("HOLDFAST_SERVICE", service.name.clone());
    set("HOLDFAST_INSTANCE", order.instance.to_string());
    set("HOLDFAST_ORDINAL", order.ordinal.to_string());
    set("HOLDFAST_INCARNATION", order.incarnation.to_string());
    set("HOLDFAST_VERSION", order.version.to_string());
    set("HOLDFAST_HOST", host.host.clone());
    set("HOLDFAST_ADDRESS", host.address.clone());
    set("HOLDFAST_DATA", text(paths.data()));
    set("HOLDFAST_SHARED", text(paths.shared.clone()));
    if let Some(group) = &order.group {
        set("HOLDFAST_TERM", group.term.to_string());
        set("HOLDFAST_FILES", text(paths.group().join(FILES)));
        set("HOLDFAST_TOPOLOGY", text(paths.group().join(TOPOLOGY)));
    }
    let indices = |kind: &str| {
        let devices = instance.devices.iter().filter(|device| device.kind == kind);
        devices
            .map(|device| device.index.to_string())
            .collect::<Vec<_>>()
            .join(",")
    };
    for device in &instance.devices {
        set(
            &format!("HOLDFAST_DEVICES_{}", variable_suffix(&device.kind)),
            indices(&device.kind),
        );
    }
    if host.has_gpus {
        set("CUDA_VISIBLE_DEVICES", indices(GPU));
    }
    let launch = order.launch.iter();
    for (n, port) in launch.clone().flat_map(|launch| &launch.ports).enumerate() {
        let number = instance.ports.get(&port.name).copied().unwrap_or(port.port);
        if n == 0 {
            set("PORT", number.to_string());
        }
        set(
            &format!("PORT_{}", variable_suffix(&port.name)),
            number.to_string(),
        );
    }
    let defined = launch.flat_map(|launch| &launch.environment);
    let defined: Environment = defined
        .map(|(name, value)| (name.clone(), expand_value(value, &variables)))
        .collect();
    variables.extend(defined);
    variables
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Launch, Order, Port};

    #[test]
    fn environment_has_ports_and_service_variables_take_precedence() {
        let port = |name: &str, port| Port {
            name: name.into(),
            port,
        };
        let launch = Launch {
            ports: vec![port("web-ui", 0), port("admin", 99)],
            environment: Environment::from([
                ("HOLDFAST_HOST".into(), "mine".into()),
                ("DB".into(), "${HOLDFAST_DATA}/db".into()),
            ]),
            ..Launch::default()
        };
        let order = Order {
            instance: 4,
            ordinal: 2,
            launch: Some(launch),
            ..Order::default()
        };
        let instance = Instance {
            assignment: Some(order),
            ports: BTreeMap::from([("web-ui".into(), 20001), ("admin".into(), 99)]),
            ..Instance::default()
        };
        let host = HostEnvironment {
            inherited: Environment::from([("PATH".into(), "/bin".into())]),
            ..HostEnvironment::default()
        };
        let paths = InstancePaths {
            home: "/".into(),
            ..InstancePaths::default()
        };
        let variables = environment(&host, &Service::default(), &instance, &paths, None);
        for (name, value) in [
            ("PATH", "/bin"),
            ("PORT", "20001"),
            ("PORT_WEB_UI", "20001"),
            ("PORT_ADMIN", "99"),
            ("HOLDFAST_INSTANCE", "4"),
            ("HOLDFAST_ORDINAL", "2"),
            ("HOLDFAST_DATA", "/data"),
            ("HOLDFAST_HOST", "mine"),
            ("DB", "/data/db"),
        ] {
            assert_eq!(variables.get(name).map(String::as_str), Some(value), "{name}");
        }
    }
}
