//! An instance's environment variables.

use std::path::PathBuf;

use proto::v1::Launch;

use crate::command_runner::duration_or;
use crate::config::Config;
use crate::expand::expand_value;
use crate::group::lag::DEFAULT_MAX_LAG;
use crate::group::topology::Topology;
use crate::service::{Instance, Service};
use crate::start::StartId;
use crate::store::{FILES, InstancePaths, TOPOLOGY};
use crate::variables::{Environment, variable_suffix};

/// The kind of device that CUDA programs select through `CUDA_VISIBLE_DEVICES`.
pub const GPU: &str = "gpu";

/// The port that the members of an entity application have.
const ENTITIES_PORT: &str = "entities";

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
    /// The controllers' client addresses, separated by commas.
    pub endpoints: String,
    /// A file whose controllers replace those, once it has any.
    pub controllers_file: Option<std::path::PathBuf>,
    /// Variables that name the agent's binary and CA file. They are valid only in the host's file system.
    pub files: Environment,
}

impl HostEnvironment {
    /// Collects what the agent's configuration and process contribute.
    pub fn new(config: &Config) -> HostEnvironment {
        let inherited = config.inherit.iter();
        let inherited = inherited.filter_map(|name| Some((name.clone(), std::env::var(name).ok()?)));
        let tls = config.credentials.tls.as_ref();
        let endpoints = config.controllers.iter().map(|address| match tls {
            Some(_) if !address.contains("://") => format!("https://{address}"),
            _ => address.clone(),
        });
        let ca = tls.and_then(|tls| std::path::absolute(tls.ca.as_ref()?).ok());
        let files = [
            ("HOLDFAST_BIN", std::env::current_exe().ok()),
            ("HOLDFAST_CACERT", ca),
        ];
        let files = files
            .into_iter()
            .filter_map(|(name, path)| Some((name.to_owned(), path?.to_str()?.to_owned())));
        HostEnvironment {
            inherited: inherited.collect(),
            host: config.name.clone(),
            address: config.address.clone(),
            has_gpus: config.devices.contains_key(GPU),
            endpoints: endpoints.collect::<Vec<_>>().join(","),
            controllers_file: config.controllers_file.clone(),
            files: files.collect(),
        }
    }

    fn current_endpoints(&self) -> String {
        let file = self.controllers_file.as_deref();
        let listed = file.into_iter().flat_map(holdfast_client::read_endpoints);
        let listed: Vec<String> = listed.map(|address| format!("https://{address}")).collect();
        if listed.is_empty() {
            return self.endpoints.clone();
        }
        listed.join(",")
    }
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
/// | `HOLDFAST_RUN` | in a task, the ID of the run, which its attempts share |
/// | `HOLDFAST_VERSION` | the service's version |
/// | `HOLDFAST_HOST`, `HOLDFAST_ADDRESS` | the host's name and advertised address |
/// | `HOLDFAST_DATA` | a directory that persists across restarts of the instance |
/// | `HOLDFAST_SHARED` | the directory of the template's artifacts and `setup`; without those, `HOLDFAST_CACHE` |
/// | `HOLDFAST_CACHE` | a directory that all versions of the service share on this host |
/// | `HOLDFAST_DEVICES_KIND` | the indices of the instance's devices, separated by commas |
/// | `CUDA_VISIBLE_DEVICES` | the same for the kind `gpu`, on a host that declares it, with `CUDA_DEVICE_ORDER` |
/// | `HOLDFAST_TERM`, `HOLDFAST_FILES`, `HOLDFAST_TOPOLOGY` | in a group, with [`Topology::variables`] |
/// | `HOLDFAST_ACKS`, `HOLDFAST_FAILOVER_AFTER_MS`, `HOLDFAST_MAX_LAG_MS` | in a group with roles |
/// | `HOLDFAST_SPOOL` | in a group with an archive |
/// | `HOLDFAST_DATA_VERSION`, `HOLDFAST_TARGET_DATA_VERSION` | the group's data version and its component's, if known |
/// | `HOLDFAST_ENDPOINTS` | with a port `entities`: the agent's controllers |
/// | `HOLDFAST_BIN`, `HOLDFAST_CACERT` | with that port and the `exec` driver: the agent's binary and CA file |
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
    set(
        "HOLDFAST_INCARNATION",
        StartId(instance.start).incarnation().to_string(),
    );
    set("HOLDFAST_VERSION", order.version.to_string());
    if order.run != 0 {
        set("HOLDFAST_RUN", order.run.to_string());
    }
    set("HOLDFAST_HOST", host.host.clone());
    set("HOLDFAST_ADDRESS", host.address.clone());
    set("HOLDFAST_DATA", text(paths.data()));
    set("HOLDFAST_SHARED", text(paths.shared.clone()));
    set("HOLDFAST_CACHE", text(paths.cache.clone()));
    if let Some(group) = &order.group {
        set("HOLDFAST_TERM", group.term.to_string());
        set("HOLDFAST_FILES", text(paths.group().join(FILES)));
        set("HOLDFAST_TOPOLOGY", text(paths.group().join(TOPOLOGY)));
        if let Some(roles) = &group.roles {
            set("HOLDFAST_ACKS", roles.acks.to_string());
            set("HOLDFAST_FAILOVER_AFTER_MS", roles.failover_after_ms.to_string());
            let max_lag = duration_or(roles.max_lag_ms, DEFAULT_MAX_LAG);
            set("HOLDFAST_MAX_LAG_MS", max_lag.as_millis().to_string());
        }
        if group.data_version != 0 {
            set("HOLDFAST_DATA_VERSION", group.data_version.to_string());
        }
        if group.target_data_version != 0 {
            set(
                "HOLDFAST_TARGET_DATA_VERSION",
                group.target_data_version.to_string(),
            );
        }
        if group.archives {
            set("HOLDFAST_SPOOL", text(paths.spool()));
        }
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
        // CUDA otherwise numbers the fastest first, unlike `nvidia-smi` and container engines.
        set("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned());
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
    let is_member = |launch: &&Launch| launch.ports.iter().any(|port| port.name == ENTITIES_PORT);
    if let Some(launch) = launch.clone().find(is_member) {
        set("HOLDFAST_ENDPOINTS", host.current_endpoints());
        if launch.driver == "exec" {
            variables.extend(host.files.clone());
        }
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
    use proto::v1::{Order, Port};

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
            ports: std::collections::BTreeMap::from([("web-ui".into(), 20001), ("admin".into(), 99)]),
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

    #[test]
    fn only_members_learn_how_to_reach_the_controllers() {
        let mut config = Config {
            controllers: vec!["a:1".into(), "https://b:2".into()],
            ..Config::default()
        };
        let tls = config.credentials.tls.insert(Default::default());
        tls.ca = Some("/ca.crt".into());
        tls.key = Some("/host.key".into());
        let found = |driver: &str, port: &str| {
            let mut instance = Instance::default();
            let launch = instance
                .assignment
                .get_or_insert_default()
                .launch
                .get_or_insert_default();
            launch.driver = driver.into();
            launch.ports.push(Port {
                name: port.into(),
                port: 0,
            });
            let host = HostEnvironment::new(&config);
            let paths = InstancePaths::default();
            let mut variables = environment(&host, &Service::default(), &instance, &paths, None);
            ["ENDPOINTS", "CACERT", "KEY"]
                .map(|name| variables.remove(&format!("HOLDFAST_{name}")).unwrap_or_default())
        };
        assert_eq!(
            found("exec", "entities"),
            ["https://a:1,https://b:2", "/ca.crt", ""]
        );
        assert_eq!(found("docker", "entities"), ["https://a:1,https://b:2", "", ""]);
        assert_eq!(found("exec", "http"), ["", "", ""]);
    }
}
