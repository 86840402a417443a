//! Loads a controller's configuration in layers: defaults, the file, HOLDFAST_* variables, then flags.

#[cfg(test)]
mod tests;
pub mod variables;

use crate::args::bytes;
use crate::failure::{Failure, Result};
use crate::logging;
use server::config::{Config, validate};
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// Flags that override the configuration file.
#[derive(clap::Args, Debug, Clone, Default)]
#[command(next_help_heading = "Settings (override the file)")]
pub struct Overrides {
    /// Directory for persistent state [default: holdfast-data]
    #[arg(long, env = "HOLDFAST_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Display name of this controller [default: node-ID]
    #[arg(long, env = "HOLDFAST_NODE_NAME", value_name = "NAME")]
    pub node_name: Option<String>,
    /// Zone of this controller, such as its rack or availability zone [default: none]
    #[arg(long, env = "HOLDFAST_NODE_ZONE", value_name = "ZONE")]
    pub zone: Option<String>,
    /// Node ID to request when joining [default: assigned by the cluster]
    #[arg(long, env = "HOLDFAST_NODE_ID", value_name = "ID")]
    pub node_id: Option<u64>,
    /// Number of worker threads [default: 1 on up to four CPUs, otherwise half of them]
    #[arg(long, env = "HOLDFAST_WORKER_THREADS", value_name = "N")]
    pub worker_threads: Option<u32>,
    /// Listen address for the etcd v3 and holdfast.v1 APIs [default: 127.0.0.1:2379]
    #[arg(long, env = "HOLDFAST_LISTEN_CLIENT", value_name = "HOST:PORT")]
    pub listen_client: Option<String>,
    /// Listen address for other controllers [default: 127.0.0.1:2380]
    #[arg(long, env = "HOLDFAST_LISTEN_PEER", value_name = "HOST:PORT")]
    pub listen_peer: Option<String>,
    /// Listen address for metrics, health checks and the console [default: 127.0.0.1:2381]
    #[arg(long, env = "HOLDFAST_LISTEN_HTTP", value_name = "HOST:PORT")]
    pub listen_http: Option<String>,
    /// Serve other hosts without TLS or authorization, so that anyone who reaches a port can run commands on every host
    #[arg(long, env = "HOLDFAST_INSECURE")]
    pub insecure: bool,
    /// Address advertised to clients [default: the listen address]
    #[arg(long, env = "HOLDFAST_ADVERTISE_CLIENT", value_name = "HOST:PORT")]
    pub advertise_client: Option<String>,
    /// Address advertised to other controllers [default: the listen address]
    #[arg(long, env = "HOLDFAST_ADVERTISE_PEER", value_name = "HOST:PORT")]
    pub advertise_peer: Option<String>,
    /// Address advertised for metrics, health checks and the console [default: the listen address]
    #[arg(long, env = "HOLDFAST_ADVERTISE_HTTP", value_name = "HOST:PORT")]
    pub advertise_http: Option<String>,
    /// Peer addresses of existing controllers to join at the first start
    #[arg(
        long,
        env = "HOLDFAST_JOIN",
        value_delimiter = ',',
        value_name = "HOST:PORT,..."
    )]
    pub join: Vec<String>,
    /// Name or ID of a dead controller whose replicas are replaced as soon as this one has joined
    #[arg(long, env = "HOLDFAST_REPLACES", value_name = "NODE")]
    pub replaces: Option<String>,
    /// Refuse to join any cluster but the one with this ID
    #[arg(long, env = "HOLDFAST_EXPECT_CLUSTER", value_name = "HEX")]
    pub expect_cluster: Option<String>,
    /// Reject writes when the data disk has less free space than this [default: 256MiB]
    #[arg(long, env = "HOLDFAST_DISK_RESERVE_BYTES", value_parser = bytes, value_name = "BYTES")]
    pub disk_reserve_bytes: Option<u64>,
    /// Log level: error, warn, info, debug, trace, or TARGET=LEVEL,... [default: info]
    #[arg(long, env = "HOLDFAST_LOG_LEVEL", value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Log format: auto, pretty or json [default: auto]
    #[arg(long, env = "HOLDFAST_LOG_FORMAT", value_name = "FORMAT")]
    pub log_format: Option<String>,
    /// Set any configuration key, such as raft.heartbeat_ms=200; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
}

/// Loads the file, if any, and applies HOLDFAST_* variables and flags. Reports all errors together.
pub fn load(file: Option<&Path>, overrides: &Overrides) -> Result<Config> {
    layered(file, variables::all(), overrides)
}

/// Like [`load`], with the given variables in place of the process's environment.
pub fn layered(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    overrides: &Overrides,
) -> Result<Config> {
    let mut errors = Vec::new();
    let mut table = Table::new();
    if let Some(path) = file {
        table = read(path)?;
        // Check the file before applying overrides, so that its errors are not attributed to a flag.
        remove_invalid(&mut table, &path.display().to_string(), &mut errors);
    }
    for (name, value) in environment {
        if !variables::is_empty(&value)
            && let Some(key) = variables::config_key(&name)
        {
            set(&mut table, &key, literal(&value));
        }
    }
    overrides.apply(&mut table)?;
    remove_invalid(&mut table, "flags and HOLDFAST_* variables", &mut errors);
    let config = parse(table).map_err(Failure::usage)?;
    errors.extend(validate(&config).iter().map(ToString::to_string));
    if !config.log.level.trim().is_empty()
        && let Err(text) = logging::filter(&config.log.level)
    {
        errors.push(format!("log.level: {text}"));
    }
    if errors.is_empty() {
        return Ok(config);
    }
    let lines: Vec<String> = errors.iter().map(|error| format!("\n  {error}")).collect();
    Err(Failure::usage(format!(
        "the configuration has {} error(s):{}",
        errors.len(),
        lines.concat()
    ))
    .with_hint("`holdfast config default` prints every key with its default"))
}

/// Fails if a controller with this configuration would let strangers control the cluster.
pub fn check_closed(config: &Config) -> Result {
    let open = config.kernel().open_ports();
    if open.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> = open.iter().map(ToString::to_string).collect();
    Err(Failure::usage(lines.join("; ")).with_hint(
        "set tls.ca, tls.cert and tls.key, which turns authorization on, as `holdfast setup` does; or pass --insecure",
    ))
}

/// Removes and reports each key that does not parse, so that one error does not hide others.
fn remove_invalid(table: &mut Table, origin: &str, errors: &mut Vec<String>) {
    let mut readable = |section: &str, key: Option<&str>, value: Value| {
        let error = parse(Table::from_iter([(section.to_owned(), value)])).err();
        if let Some(text) = &error {
            let key = key.map_or(String::new(), |key| format!(".{key}"));
            errors.push(format!("{origin}: {section}{key}: {text}"));
        }
        error.is_none()
    };
    table.retain(|section, value| match value {
        Value::Table(keys) => {
            let known = readable(section, None, Value::Table(Table::new()));
            keys.retain(|key, value| {
                let single_key = Table::from_iter([(key.to_owned(), value.clone())]);
                !known || readable(section, Some(key), Value::Table(single_key))
            });
            known
        }
        other => readable(section, None, other.clone()),
    });
}

fn read(path: &Path) -> Result<Table> {
    let text = holdfast_file::read(path).map_err(|error| {
        Failure::usage(format!("cannot read configuration {}: {error}", path.display()))
            .with_hint("create one: holdfast config default > holdfast.toml")
    })?;
    spec::limits::check_toml(&text).map_err(|error| Failure::usage(format!("{}:{error}", path.display())))?;
    toml::from_str(&text).map_err(|error| {
        Failure::usage(format!("{} is not valid TOML: {error}", path.display()))
            .with_hint("`holdfast config default` prints an example")
    })
}

fn parse(table: Table) -> std::result::Result<Config, String> {
    let text = toml::to_string(&table).map_err(|error| error.to_string())?;
    Config::parse(&text).map_err(|error| error.message().to_owned())
}

/// Parses a TOML value, and falls back to a string.
fn literal(text: &str) -> Value {
    let line = format!("value = {text}");
    let within_limits = spec::limits::check_toml(&line).ok();
    let table = within_limits.and_then(|()| toml::from_str::<Table>(&line).ok());
    table
        .and_then(|mut table| table.remove("value"))
        .unwrap_or_else(|| Value::String(text.to_owned()))
}

/// Sets `section.key`.
fn set(table: &mut Table, key: &str, value: Value) {
    match key.split_once('.') {
        None => {
            table.insert(key.to_owned(), value);
        }
        Some((section, rest)) => {
            let inner = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
            if let Value::Table(inner) = inner {
                set(inner, rest, value);
            }
        }
    }
}

impl Overrides {
    fn apply(&self, table: &mut Table) -> Result {
        let data_dir = self.data_dir.as_ref().map(|path| path.display().to_string());
        let texts = [
            ("node.data_dir", &data_dir),
            ("node.name", &self.node_name),
            ("node.zone", &self.zone),
            ("cluster.replaces", &self.replaces),
            ("listen.client", &self.listen_client),
            ("listen.peer", &self.listen_peer),
            ("listen.http", &self.listen_http),
            ("advertise.client", &self.advertise_client),
            ("advertise.peer", &self.advertise_peer),
            ("advertise.http", &self.advertise_http),
            ("cluster.expect_id", &self.expect_cluster),
            ("log.level", &self.log_level),
            ("log.format", &self.log_format),
        ];
        for (key, value) in texts {
            if let Some(text) = value {
                set(table, key, Value::String(text.clone()));
            }
        }
        let numbers = [
            ("node.id", self.node_id),
            ("node.worker_threads", self.worker_threads.map(u64::from)),
            ("limits.disk_reserve_bytes", self.disk_reserve_bytes),
        ];
        for (key, value) in numbers {
            if let Some(number) = value {
                let number = i64::try_from(number)
                    .map_err(|_| Failure::usage(format!("{key}: {number} is too large")))?;
                set(table, key, Value::Integer(number));
            }
        }
        if self.insecure {
            set(table, "listen.insecure", Value::Boolean(true));
        }
        if !self.join.is_empty() {
            let join = self.join.iter().cloned().map(Value::String).collect();
            set(table, "cluster.join", Value::Array(join));
        }
        for setting in &self.settings {
            let Some((key, value)) = setting.split_once('=') else {
                return Err(Failure::usage(format!(
                    "--set {setting}: expected KEY=VALUE, such as raft.heartbeat_ms=200"
                )));
            };
            set(table, key.trim(), literal(value.trim()));
        }
        Ok(())
    }
}
