//! The `[console]` configuration section.

use node::config::InvalidSetting;
use serde::{Deserialize, Serialize};

/// `[console]`: the web console on the HTTP port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConsoleConfig {
    /// Serves the console at `/console`. Default: true.
    pub enabled: bool,
    /// Further host names, without ports, under which browsers reach the console, such as that of a proxy. IP
    /// addresses, `localhost` and the names in `listen.http` and `advertise.http` are always accepted. Default: none.
    pub hosts: Vec<String>,
    /// While authorization is off, lets anyone who reaches the HTTP port run the console's actions, such as scaling
    /// a service. With authorization on, the visitor's roles decide. Default: false.
    pub allow_actions: bool,
    /// While authorization is off, shows keys, values, logs, environment variables and the contents of entities to
    /// anyone who reaches the HTTP port. With authorization on, the visitor's roles decide. Default: false.
    pub show_data: bool,
}

impl Default for ConsoleConfig {
    fn default() -> ConsoleConfig {
        ConsoleConfig {
            enabled: true,
            hosts: Vec::new(),
            allow_actions: false,
            show_data: false,
        }
    }
}

impl ConsoleConfig {
    /// Returns the invalid settings.
    pub fn validate(&self) -> Vec<InvalidSetting> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let invalid = self
            .hosts
            .iter()
            .filter(|name| name.is_empty() || !name.bytes().all(is_allowed));
        let error = |name| InvalidSetting {
            key: "console.hosts".to_owned(),
            text: format!("must hold host names without a scheme, port or wildcard, got {name:?}"),
        };
        invalid.map(error).collect()
    }
}
