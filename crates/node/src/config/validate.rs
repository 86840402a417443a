//! Validates a configuration. It examines only the values, never the disk or the network.

use std::fmt;

use types::ClusterId;

use super::Config;

/// A validation error for one configuration key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidSetting {
    /// The key's TOML path, such as `raft.heartbeat_ms`.
    pub key: String,
    /// What is wrong with the value, and what is expected.
    pub text: String,
}

impl fmt::Display for InvalidSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.text)
    }
}

impl From<holdfast_tls::Error> for InvalidSetting {
    fn from(error: holdfast_tls::Error) -> InvalidSetting {
        InvalidSetting {
            key: "tls".to_owned(),
            text: error.to_string(),
        }
    }
}

/// Returns all validation errors. The list is empty if the configuration is valid.
pub fn validate(config: &Config) -> Vec<InvalidSetting> {
    let mut validator = Validator(Vec::new());
    validator.node(config);
    validator.addresses(config);
    for (key, text) in config.tls.validate() {
        validator.add(key, text);
    }
    validator.timing(config);
    validator.retention(config);
    validator.limits(config);
    validator.0
}

struct Validator(Vec<InvalidSetting>);

impl Validator {
    fn add(&mut self, key: &str, text: impl Into<String>) {
        self.0.push(InvalidSetting {
            key: key.to_owned(),
            text: text.into(),
        });
    }

    fn check_range(&mut self, key: &str, value: u64, min: u64, max: u64) {
        if value < min || value > max {
            self.add(key, format!("must be between {min} and {max}, got {value}"));
        }
    }

    fn node(&mut self, config: &Config) {
        if config.node.data_dir.as_os_str().is_empty() {
            self.add("node.data_dir", "must not be empty");
        }
        if config.node.name.len() > types::limits::NAMESPACE_NAME_BYTES
            || config.node.name.contains(char::is_control)
        {
            self.add(
                "node.name",
                "must be at most 128 bytes without control characters",
            );
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if config.node.zone.len() > types::limits::ZONE_BYTES || !config.node.zone.chars().all(is_plain) {
            self.add(
                "node.zone",
                "must be at most 63 letters, digits, dots, dashes or underscores",
            );
        }
        self.check_range("node.worker_threads", config.node.worker_threads as u64, 0, 256);
    }

    fn addresses(&mut self, config: &Config) {
        let listen = [
            ("client", &config.listen.client, &config.advertise.client),
            ("peer", &config.listen.peer, &config.advertise.peer),
            ("http", &config.listen.http, &config.advertise.http),
        ];
        for (name, listen, advertise) in &listen {
            let bound = self.address(&format!("listen.{name}"), listen);
            match advertise {
                Some(address) => {
                    let advertised = self.address(&format!("advertise.{name}"), address);
                    if advertised.is_some_and(|(host, port)| is_wildcard(&host) || port == 0) {
                        self.add(
                            &format!("advertise.{name}"),
                            format!("'{address}' is not routable; use a specific host and a nonzero port"),
                        );
                    }
                }
                None if bound.as_ref().is_some_and(|(host, _)| is_wildcard(host)) => self.add(
                    &format!("advertise.{name}"),
                    format!("must be set because listen.{name} = '{listen}' is a wildcard address"),
                ),
                None => {}
            }
        }
        for (i, (name, address, _)) in listen.iter().enumerate() {
            for (other, other_address, _) in &listen[..i] {
                if address == other_address && !address.ends_with(":0") {
                    self.add(
                        &format!("listen.{name}"),
                        format!("'{address}' is already used by listen.{other}"),
                    );
                }
            }
        }
        for (n, address) in config.cluster.join.iter().enumerate() {
            self.address(&format!("cluster.join[{n}]"), address);
        }
        if let Some(id) = &config.cluster.expect_id
            && id.parse::<ClusterId>().is_err()
        {
            self.add(
                "cluster.expect_id",
                format!("'{id}' is not a hexadecimal cluster id"),
            );
        }
    }

    fn address(&mut self, key: &str, address: &str) -> Option<(String, u16)> {
        let parsed = address.rsplit_once(':').and_then(|(host, port)| {
            let valid = !host.is_empty()
                && !host.contains(['/', ' '])
                && (!host.contains(':') || host.starts_with('['));
            port.parse()
                .ok()
                .filter(|_| valid)
                .map(|port| (host.to_owned(), port))
        });
        if parsed.is_none() {
            self.add(key, format!("'{address}' is not of the form host:port"));
        }
        parsed
    }

    fn timing(&mut self, config: &Config) {
        let raft = &config.raft;
        self.check_range("raft.heartbeat_ms", raft.heartbeat_ms, 10, 60_000);
        if raft.election_min_ms < raft.heartbeat_ms.saturating_mul(3) {
            let min = raft.heartbeat_ms.saturating_mul(3);
            self.add(
                "raft.election_min_ms",
                format!(
                    "must be at least three heartbeat intervals ({min}) to avoid spurious elections, got {}",
                    raft.election_min_ms
                ),
            );
        }
        if raft.election_max_ms <= raft.election_min_ms || raft.election_max_ms > 600_000 {
            self.add(
                "raft.election_max_ms",
                format!(
                    "must be greater than raft.election_min_ms and at most 600000, got {}",
                    raft.election_max_ms
                ),
            );
        }
    }

    fn retention(&mut self, config: &Config) {
        let raft = &config.raft;
        self.check_range("raft.log_entries", raft.log_entries, 10, 1 << 32);
        self.check_range("raft.log_bytes", raft.log_bytes, 64 << 10, 1 << 40);
        if raft.log_entries_kept >= raft.log_entries {
            self.add(
                "raft.log_entries_kept",
                format!(
                    "{} must be less than raft.log_entries ({})",
                    raft.log_entries_kept, raft.log_entries
                ),
            );
        }
    }

    fn limits(&mut self, config: &Config) {
        let min = types::limits::READ_BYTES;
        let read_bytes = config.limits.read_memory_bytes;
        self.check_range("limits.read_memory_bytes", read_bytes, min, 1 << 40);
        let limits = &config.limits;
        self.check_range(
            "limits.request_timeout_ms",
            limits.request_timeout_ms,
            100,
            600_000,
        );
        self.check_range(
            "limits.partition_queue",
            limits.partition_queue as u64,
            1,
            1 << 20,
        );
        self.check_range(
            "limits.disk_reserve_bytes",
            limits.disk_reserve_bytes,
            16 << 20,
            1 << 50,
        );
        self.check_range(
            "limits.transfer_bytes_per_second",
            limits.transfer_bytes_per_second,
            1 << 20,
            1 << 40,
        );
        self.check_range(
            "limits.streams_per_connection",
            u64::from(limits.streams_per_connection),
            1,
            1 << 20,
        );
        self.check_range(
            "limits.watch_progress_ms",
            limits.watch_progress_ms,
            100,
            86_400_000,
        );
        self.check_range(
            "limits.compare_replicas_ms",
            limits.compare_replicas_ms,
            100,
            86_400_000,
        );
        self.check_range("limits.scrub_ms", limits.scrub_ms, 1000, 30 * 86_400_000);
        self.check_range("limits.drain_timeout_ms", limits.drain_timeout_ms, 100, 600_000);
        let storage = &config.storage;
        let budgets = [
            ("storage.cache_bytes", storage.cache_bytes),
            ("storage.write_buffers_bytes", storage.write_buffers_bytes),
        ];
        for (key, bytes) in budgets.into_iter().filter(|(_, bytes)| *bytes != 0) {
            self.check_range(key, bytes as u64, 8 << 20, 1 << 40);
        }
    }
}

fn is_wildcard(host: &str) -> bool {
    matches!(host, "0.0.0.0" | "[::]" | "*")
}
