//! The configuration file of a controller: the kernel's sections, the features' sections, and logging.

mod redact;
#[cfg(test)]
mod tests;

pub use auth::AuthConfig;
pub use backup::config::{SnapshotsConfig, directory_url};
pub use cluster::BalancerConfig;
pub use console::ConsoleConfig;
pub use node::config::{
    Advertise, ClusterConfig, InvalidSetting, Limits, Listen, NodeConfig, RaftConfig, Sizing, StorageConfig,
    TlsConfig, TlsMode, TracingConfig,
};
pub use redact::redact_url;
use serde::{Deserialize, Serialize};

/// The complete configuration of a controller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The node's name, id, data directory and threads.
    pub node: NodeConfig,
    /// The addresses to bind.
    pub listen: Listen,
    /// The addresses at which clients and peers reach this node.
    pub advertise: Advertise,
    /// Certificates, and which ports use them.
    pub tls: TlsConfig,
    /// The cluster to join at the first start.
    pub cluster: ClusterConfig,
    /// Raft timing and log retention.
    pub raft: RaftConfig,
    /// Timeouts, overload protection and the intervals of background checks.
    pub limits: Limits,
    /// Memory budgets of the storage engine.
    pub storage: StorageConfig,
    /// Access control, and the key that encrypts secrets.
    pub auth: AuthConfig,
    /// The snapshot repository and snapshot settings.
    pub snapshots: SnapshotsConfig,
    /// When partitions are split and merged automatically.
    pub balancer: BalancerConfig,
    /// The web console on the HTTP port.
    pub console: ConsoleConfig,
    /// The collector and the sampling of OpenTelemetry traces.
    pub tracing: TracingConfig,
    /// Log level and format.
    pub log: LogConfig,
}

/// `[log]`: log level and format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// Minimum level to log (`error`, `warn`, `info`, `debug` or `trace`), or a list of filter directives.
    /// Default: `info`.
    pub level: String,
    /// Output format: `pretty`, `json`, or `auto`, which selects `pretty` on a terminal and `json` otherwise.
    /// Default: `auto`.
    pub format: LogFormat,
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            level: "info".into(),
            format: LogFormat::Auto,
        }
    }
}

/// The format of log output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// `Pretty` on a terminal and `Json` otherwise.
    #[default]
    Auto,
    /// Human-readable text.
    Pretty,
    /// One JSON object per line.
    Json,
}

impl Config {
    /// Parses TOML. An unknown key is an error that names the key.
    pub fn parse(text: &str) -> Result<Config, toml::de::Error> {
        toml::from_str(text)
    }

    /// Serializes the configuration as TOML.
    pub fn to_toml(&self) -> String {
        toml::to_string_pretty(self).unwrap_or_else(|error| format!("# {error}\n"))
    }

    /// The sections that the kernel reads.
    pub fn kernel(&self) -> node::Config {
        node::Config {
            node: self.node.clone(),
            listen: self.listen.clone(),
            advertise: self.advertise.clone(),
            tls: self.tls.clone(),
            cluster: self.cluster.clone(),
            raft: self.raft.clone(),
            limits: self.limits.clone(),
            storage: self.storage.clone(),
            tracing: self.tracing.clone(),
        }
    }
}

/// Returns every validation error of the configuration. The list is empty if it is usable.
pub fn validate(config: &Config) -> Vec<InvalidSetting> {
    let mut errors = node::config::validate(&config.kernel());
    if !errors.iter().any(|error| error.key.starts_with("tls.")) {
        errors.extend(config.tls.load().err().map(InvalidSetting::from));
    }
    errors.extend(
        config
            .snapshots
            .validate()
            .into_iter()
            .map(|(key, text)| InvalidSetting {
                key: format!("snapshots.{key}"),
                text,
            }),
    );
    errors.extend(
        config
            .auth
            .validate()
            .into_iter()
            .map(|(key, text)| InvalidSetting {
                key: format!("auth.{key}"),
                text,
            }),
    );
    errors.extend(config.balancer.validate());
    errors.extend(config.console.validate());
    let tracing = config.tracing.validate().into_iter();
    errors.extend(tracing.map(|(key, text)| InvalidSetting {
        key: format!("tracing.{key}"),
        text,
    }));
    if config.snapshots.encrypt == Some(true) && config.auth.keyring.is_none() {
        errors.push(InvalidSetting {
            key: "snapshots.encrypt".to_owned(),
            text: "needs a key; set auth.keyring".to_owned(),
        });
    }
    if config.snapshots.archives()
        && backup::config::repository_config(&config.kernel(), &config.snapshots).is_none()
    {
        errors.push(InvalidSetting {
            key: "snapshots.archive".to_owned(),
            text: "needs a repository; set snapshots.repository".to_owned(),
        });
    }
    if config.log.level.trim().is_empty() {
        errors.push(InvalidSetting {
            key: "log.level".to_owned(),
            text: "must not be empty; use 'error' for the least output".to_owned(),
        });
    }
    errors
}
