//! Translates a launch request into the description of a container.
//!
//! Directories are mounted at their paths on the host, because the agent has already expanded those paths in
//! the command, the environment and the rendered files.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bollard::models::{
    ContainerCreateBody, DeviceRequest, HostConfig, HostConfigLogConfig, Mount, MountType, PortBinding,
};
use proto::driver::LaunchRequest;
use xxhash_rust::xxh3::xxh3_64;

use crate::exec::LogRotation;
use crate::exec::record::StartRecord;
use crate::variables::Environment;

/// The container label that identifies the agent and the instance.
pub const LABEL: &str = "io.holdfast.instance";
/// Minimum size of each of the two files in which the engine keeps output until the agent has copied it.
const MIN_ENGINE_LOG_BYTES: u64 = 16 * 1024 * 1024;

/// What all containers of an agent have in common.
pub struct HostSettings {
    /// Identifies this agent in names and labels.
    pub owner: String,
    /// The host's advertised address.
    pub address: String,
    /// The variables that processes inherit from the agent. They describe the host, so containers do not.
    pub inherited: Environment,
    pub logs: LogRotation,
    /// See `Config::allowed_mounts`.
    pub allowed_mounts: Vec<PathBuf>,
}

impl HostSettings {
    /// Returns the name of a start's container.
    pub fn name(&self, record: &StartRecord) -> String {
        if record.container_name.is_empty() {
            format!("holdfast-{}-{}", self.owner, record.marker())
        } else {
            record.container_name.clone()
        }
    }

    /// Chooses a name that tells a person the service, and that is unique among all agents and starts.
    pub fn new_name(&self, request: &LaunchRequest, record: &StartRecord) -> String {
        let unique = xxh3_64(record.marker().text(&self.owner).as_bytes()) >> 16;
        let name = format!(
            "holdfast-{}-{}-{}-{unique:012x}",
            request.namespace, request.service, record.instance
        );
        name.replace(|c: char| !c.is_ascii_alphanumeric() && !"_.-".contains(c), "_")
    }

    /// Resolves the links in a path that a container asks for, and fails unless the result is allowed.
    pub fn allowed_mount(&self, path: &str) -> Result<String, String> {
        let refused = || format!("cannot mount {path}: this host's agent has no --allow-mount for it");
        let allowed: Vec<PathBuf> = self
            .allowed_mounts
            .iter()
            .flat_map(|root| root.canonicalize())
            .collect();
        match Path::new(path).canonicalize() {
            Ok(real) if allowed.iter().any(|root| real.starts_with(root)) => {
                Ok(real.to_string_lossy().into_owned())
            }
            Err(error)
                if self
                    .allowed_mounts
                    .iter()
                    .any(|root| Path::new(path).starts_with(root)) =>
            {
                Err(format!("cannot mount {path}: {error}"))
            }
            _ => Err(refused()),
        }
    }

    /// Returns the value of [`LABEL`] on all containers of an instance.
    pub fn label(&self, record: &StartRecord) -> String {
        format!("{}/{}-{}", self.owner, record.space, record.instance)
    }
}

/// A container to create.
pub struct Container {
    pub body: ContainerCreateBody,
    /// The port inside the container for each port on the host.
    pub ports: BTreeMap<u32, u32>,
}

impl Container {
    /// Fails if the driver's settings are invalid.
    pub fn new(
        request: &LaunchRequest,
        record: &StartRecord,
        host: &HostSettings,
    ) -> Result<Container, String> {
        check_settings(&request.settings, |name| request.ports.contains_key(name))?;
        let options = request.container.clone().unwrap_or_default();
        let ports = request.ports.iter().map(|(name, port)| {
            let fixed = request
                .settings
                .get(&format!("port.{name}"))
                .filter(|_| !options.host_network);
            (*port, fixed.and_then(|fixed| fixed.parse().ok()).unwrap_or(*port))
        });
        let ports: BTreeMap<u32, u32> = ports.collect();
        let variables = environment(
            &request.environment,
            &request.ports,
            &ports,
            request.settings.get("data"),
            host,
        )
        .into_iter();
        let labels = [
            (LABEL, host.label(record)),
            ("io.holdfast.namespace", request.namespace.clone()),
            ("io.holdfast.service", request.service.clone()),
        ];
        let mut host_config = host_config(request, &ports, host);
        apply_options(&mut host_config, &options, host)?;
        let non_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
        let body = ContainerCreateBody {
            image: request.settings.get("image").cloned(),
            cmd: (!request.command.is_empty()).then(|| request.command.clone()),
            entrypoint: (!options.entrypoint.is_empty()).then_some(options.entrypoint),
            env: Some(variables.map(|(name, value)| format!("{name}={value}")).collect()),
            user: non_empty(&request.user),
            stop_signal: non_empty(&request.stop_signal),
            exposed_ports: Some(ports.values().map(|port| format!("{port}/tcp")).collect()),
            labels: Some(labels.map(|(name, value)| (name.to_owned(), value)).into()),
            host_config: Some(host_config),
            ..ContainerCreateBody::default()
        };
        Ok(Container { body, ports })
    }

    /// Sets the working directory. The default, the data directory, applies only to a service's own command
    /// in an image that has no working directory.
    pub fn choose_directory(&mut self, request: &LaunchRequest, image_directory: &str) {
        if request.directory != request.data || (image_directory.is_empty() && !request.command.is_empty()) {
            self.body.working_dir = Some(request.directory.clone());
        }
    }
}

/// Returns the image if the driver's settings are valid.
pub fn check_settings(
    settings: &BTreeMap<String, String>,
    has_port: impl Fn(&str) -> bool,
) -> Result<&str, String> {
    let image = settings
        .get("image")
        .ok_or("the docker driver needs an `image`")?;
    let is_image_character = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    for (key, value) in settings {
        let (is_valid, expected) = match (key.as_str(), key.strip_prefix("port.")) {
            ("image", _) => (
                value.starts_with(char::is_alphanumeric) && value.chars().all(is_image_character),
                "an image such as nginx:1.27",
            ),
            ("data", _) => (value.starts_with('/'), "an absolute path"),
            ("volumes", _) => (
                ["discard", "refuse"].contains(&value.as_str()),
                "discard or refuse",
            ),
            ("init", _) => (value.parse::<bool>().is_ok(), "true or false"),
            (_, Some(name)) if has_port(name) => (matches!(value.parse::<u16>(), Ok(1..)), "a port number"),
            (_, Some(name)) => return Err(format!("setting `{key}`: the service has no port `{name}`")),
            _ => {
                return Err(format!(
                    "unknown setting `{key}`; expected image, data, volumes, init or port.NAME"
                ));
            }
        };
        if !is_valid {
            return Err(format!("setting `{key}` must be {expected}, got {value:?}"));
        }
    }
    Ok(image)
}

/// Returns an environment as it must look from inside. `named` has the host's ports, and `ports` the container's for each.
pub fn environment(
    outside: &Environment,
    named: &BTreeMap<String, u32>,
    ports: &BTreeMap<u32, u32>,
    data: Option<&String>,
    host: &HostSettings,
) -> Environment {
    let mut variables = outside.clone();
    variables.retain(|name, value| host.inherited.get(name) != Some(value));
    let port_variables = named.keys();
    let port_variables = port_variables.map(|name| format!("PORT_{}", name.to_uppercase().replace('-', "_")));
    for name in port_variables.chain(["PORT".to_owned()]) {
        if let Some(inside) = variables
            .get(&name)
            .and_then(|port| ports.get(&port.parse().ok()?))
        {
            variables.insert(name, inside.to_string());
        }
    }
    if let Some(data) = data {
        variables.insert("HOLDFAST_DATA".to_owned(), data.clone());
    }
    if let Some(gpus) = gpus(outside) {
        // A container sees only its own GPUs, numbered from 0.
        let inside: Vec<String> = (0..gpus.len()).map(|index| index.to_string()).collect();
        variables.insert("CUDA_VISIBLE_DEVICES".to_owned(), inside.join(","));
    }
    variables
}

fn gpus(environment: &Environment) -> Option<Vec<String>> {
    let list = environment.get("HOLDFAST_DEVICES_GPU");
    list.filter(|list| !list.is_empty())
        .map(|list| list.split(',').map(str::to_owned).collect())
}

fn mount(source: &str, target: &str, read_only: bool) -> Mount {
    Mount {
        typ: Some(MountType::BIND),
        source: Some(source.to_owned()),
        target: Some(target.to_owned()),
        read_only: Some(read_only),
        ..Mount::default()
    }
}

/// Adds what the service's `[container]` asks for.
fn apply_options(
    config: &mut HostConfig,
    options: &proto::driver::Container,
    host: &HostSettings,
) -> Result<(), String> {
    let mounts = config.mounts.get_or_insert_default();
    for asked in &options.mounts {
        mounts.push(mount(
            &host.allowed_mount(&asked.host)?,
            &asked.path,
            !asked.writable,
        ));
    }
    if !options.exchange.is_empty() {
        mounts.push(mount(&options.exchange, &options.exchange, false));
    }
    config.shm_size = i64::try_from(options.shared_memory_bytes)
        .ok()
        .filter(|bytes| *bytes > 0);
    let gateway = if options.host_network {
        "127.0.0.1"
    } else {
        "host-gateway"
    };
    config.extra_hosts = Some(
        options
            .host_aliases
            .iter()
            .map(|name| format!("{name}:{gateway}"))
            .collect(),
    );
    if options.host_network {
        config.network_mode = Some("host".to_owned());
        config.port_bindings = None;
    }
    Ok(())
}

fn host_config(request: &LaunchRequest, ports: &BTreeMap<u32, u32>, host: &HostSettings) -> HostConfig {
    // An advertised address may belong to a NAT gateway, so only a loopback address is bound as such.
    let loopback = host.address.parse().ok().filter(IpAddr::is_loopback);
    let mut bindings: HashMap<String, Option<Vec<PortBinding>>> = HashMap::new();
    for (outside, inside) in ports {
        bindings
            .entry(format!("{inside}/tcp"))
            .or_default()
            .get_or_insert_default()
            .push(PortBinding {
                host_ip: loopback.map(|address| address.to_string()),
                host_port: Some(outside.to_string()),
            });
    }
    let data = request.settings.get("data").filter(|path| **path != request.data);
    let data = [&request.data]
        .into_iter()
        .chain(data)
        .map(|target| mount(&request.data, target, false));
    let gpus = gpus(&request.environment).map(|ids| DeviceRequest {
        device_ids: Some(ids),
        capabilities: Some(vec![vec!["gpu".to_owned()]]),
        ..DeviceRequest::default()
    });
    let limit = |amount: u64| (amount > 0).then(|| i64::try_from(amount).unwrap_or(i64::MAX));
    let log_options = [
        ("max-size", host.logs.bytes.max(MIN_ENGINE_LOG_BYTES)),
        ("max-file", 2),
    ];
    HostConfig {
        // As process 1, a program would ignore every signal that it does not handle.
        init: Some(request.settings.get("init").is_none_or(|init| init == "true")),
        port_bindings: Some(bindings),
        mounts: Some(
            data.chain(request.mounts.iter().map(|path| mount(path, path, true)))
                .collect(),
        ),
        device_requests: gpus.map(|gpus| vec![gpus]),
        // A quota may exceed the host's CPUs, unlike `nano_cpus`. The default period is 100 ms.
        cpu_quota: limit(request.cpu_limit_milli.saturating_mul(100)),
        memory: limit(request.memory_limit_bytes),
        memory_swap: limit(request.memory_limit_bytes),
        log_config: Some(HostConfigLogConfig {
            typ: Some("json-file".to_owned()),
            config: Some(
                log_options
                    .map(|(name, value)| (name.to_owned(), value.to_string()))
                    .into(),
            ),
        }),
        ..HostConfig::default()
    }
}

/// Resolves a container's user to a uid and, if it is known, a gid. `passwd` may be a tar archive.
pub fn owner_ids(user: &str, passwd: &[u8]) -> Option<(u32, Option<u32>)> {
    let (name, group) = user.split_once(':').unwrap_or((user, ""));
    let passwd = String::from_utf8_lossy(passwd);
    let account = passwd
        .split(['\0', '\n'])
        .find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
            [login, _, uid, gid, ..] if login == name || uid == name => Some((uid, gid)),
            _ => None,
        });
    let uid = account.map_or(name, |(uid, _)| uid).parse().ok()?;
    Some((uid, group.parse().ok().or_else(|| account?.1.parse().ok())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(settings: &[(&str, &str)]) -> Result<Container, String> {
        let map = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|(a, b)| (a.to_string(), b.to_string()))
                .collect()
        };
        let request = LaunchRequest {
            settings: map(settings),
            environment: map(&[
                ("HOME", "/root"),
                ("PATH", "/own"),
                ("HOLDFAST_DEVICES_GPU", "1,3"),
            ]),
            ports: BTreeMap::from([("http".to_owned(), 20001)]),
            ..LaunchRequest::default()
        };
        let host = HostSettings {
            owner: "0a".to_owned(),
            address: "10.0.0.5".to_owned(),
            inherited: map(&[("HOME", "/root"), ("PATH", "/bin")]),
            logs: LogRotation { bytes: 1, kept: 1 },
            allowed_mounts: Vec::new(),
        };
        Container::new(&request, &StartRecord::default(), &host)
    }

    #[test]
    fn gpus_are_requested_and_the_agents_variables_are_dropped() {
        let body = container(&[("image", "a")]).expect("valid").body;
        let expected = [
            "CUDA_VISIBLE_DEVICES=0,1",
            "HOLDFAST_DEVICES_GPU=1,3",
            "PATH=/own",
        ];
        assert_eq!(body.env.expect("set"), expected);
        let devices = body.host_config.and_then(|config| config.device_requests);
        assert_eq!(
            devices.expect("set")[0].device_ids,
            Some(vec!["1".into(), "3".into()])
        );
    }

    #[test]
    fn invalid_settings_are_named() {
        assert!(container(&[]).is_err());
        for setting in [
            ("image", "a?b"),
            ("data", "d"),
            ("port.http", "0"),
            ("port.web", "80"),
            ("x", ""),
        ] {
            let error = container(&[("image", "a"), setting]).err().expect(setting.0);
            assert!(error.contains(&format!("`{}`", setting.0)), "{error}");
        }
    }

    #[test]
    fn users_are_resolved_in_the_image() {
        let passwd = b"passwd\0\0app:x:70:71::/:/bin/sh\n";
        let found = ["app", "70:5", "9", "other"].map(|user| owner_ids(user, passwd));
        assert_eq!(
            found,
            [Some((70, Some(71))), Some((70, Some(5))), Some((9, None)), None]
        );
    }
}
