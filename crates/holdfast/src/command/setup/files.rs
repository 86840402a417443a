//! The configuration files of a host.

use super::host::{CONFIG, Host, INSTALLATION_LABEL, INSTANCE_USER, ISSUING_KEY, KEYRING, Layout};
use super::system;
use crate::failure::Result;
use auth::certificates::HostRole;
use serde::Serialize;
use std::path::Path;
use toml::Value;

const HEADER: &str = "# Written by `holdfast setup`, which keeps your changes.\n";
/// The files of the package, which hold only comments and defaults.
const PACKAGED: [&str; 4] = [
    include_str!("../../../../../deploy/etc/holdfast.toml"),
    include_str!("../../../../../deploy/etc/controller.env"),
    include_str!("../../../../../deploy/etc/agent.env"),
    include_str!("../../../../../deploy/etc/lb.env"),
];
/// The prefixes of the variables that configure the access to a repository.
const REPOSITORY_VARIABLES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];

#[derive(Serialize)]
pub struct ConfigFile {
    pub path: String,
    /// Secrets are left out.
    pub content: String,
    /// Lines that follow the content, and make the file private.
    #[serde(skip)]
    secrets: Option<String>,
}

impl ConfigFile {
    fn new(path: impl Into<String>, content: &str) -> ConfigFile {
        ConfigFile {
            path: path.into(),
            content: format!("{HEADER}{content}"),
            secrets: None,
        }
    }

    /// Whether `setup` or a user has written the file.
    pub fn is_taken(&self) -> bool {
        let text = std::fs::read_to_string(&self.path);
        Path::new(&self.path).symlink_metadata().is_ok() && !text.is_ok_and(|text| PACKAGED.contains(&&*text))
    }

    /// Whether the file is taken, and has another content.
    pub fn is_in_the_way(&self) -> bool {
        self.is_taken() && !std::fs::read_to_string(&self.path).is_ok_and(|text| text == self.content)
    }

    pub fn write(&self) -> Result {
        let path = Path::new(&self.path);
        if let Some(directory) = path.parent().filter(|directory| !directory.exists()) {
            system::create_directory(directory, 0o755, "root")?;
        }
        match &self.secrets {
            Some(secrets) => system::write(path, &format!("{}{secrets}", self.content), 0o600, "root"),
            None => system::write(path, &self.content, 0o644, "root"),
        }
    }
}

/// The repository's variables in this process's environment.
pub fn repository_variables() -> Vec<(String, String)> {
    let all =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let is_wanted = |name: &str| {
        REPOSITORY_VARIABLES.iter().any(|prefix| name.starts_with(prefix))
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    all.filter(|(name, _)| is_wanted(name)).collect()
}

/// An assignment that a shell and systemd read alike.
fn assignment(name: &str, value: &str) -> String {
    let escaped = ['\\', '"', '$', '`']
        .iter()
        .fold(value.to_owned(), |text, c| text.replace(*c, &format!("\\{c}")));
    format!("{name}=\"{escaped}\"\n")
}

/// Returns all files of a host.
pub fn of(host: &Host) -> Vec<ConfigFile> {
    let mut files = Vec::new();
    let zone = |flag: &str| {
        host.zone
            .as_ref()
            .map(|zone| format!(" {flag}{zone}"))
            .unwrap_or_default()
    };
    if host.has(HostRole::Controller) {
        files.push(ConfigFile::new(CONFIG, &controller_config(host)));
        files.push(controller_environment(host));
    }
    if host.has(HostRole::Agent) {
        let address = host.address;
        let arguments = format!(
            "--address {address} --instance-user {INSTANCE_USER} --label {INSTALLATION_LABEL}={}{}",
            host.installation,
            zone("--label zone=")
        );
        files.push(client_environment(host, HostRole::Agent, &arguments));
    }
    if host.has(HostRole::Lb) {
        files.push(client_environment(
            host,
            HostRole::Lb,
            zone("--zone ").trim_start(),
        ));
    }
    if system::has_systemd() {
        files.extend(host.roles.iter().flat_map(|role| drop_ins(*role)));
    }
    files
}

/// Returns the files that adapt the units of a role to its user and directories.
fn drop_ins(role: HostRole) -> Vec<ConfigFile> {
    let Layout { user, tls_dir, .. } = Layout::of(role);
    let drop_in = |unit: &str, lines: &str| {
        let path = format!("/etc/systemd/system/{unit}.d/setup.conf");
        ConfigFile::new(path, &format!("[Service]\nUser={user}\nGroup={user}\n{lines}"))
    };
    match role {
        HostRole::Controller => Vec::new(),
        HostRole::Agent => vec![drop_in(
            &system::unit(role),
            "# For limits under cgroup v2. Versions before 254 ignore it, with a warning.\n\
             DelegateSubgroup=holdfast-agent\n",
        )],
        HostRole::Lb => vec![
            drop_in(&system::unit(role), ""),
            drop_in(
                "holdfast-lb@.service",
                &format!(
                    "# It shares and renews the certificate of holdfast-lb.\nReadWritePaths={tls_dir}\n"
                ),
            ),
        ],
    }
}

fn controller_environment(host: &Host) -> ConfigFile {
    let mut variables = repository_variables();
    variables
        .retain(|_| !host.snapshots.repository.is_empty() && !host.snapshots.repository.starts_with("file:"));
    let names: String = variables.iter().map(|(name, _)| format!(" {name}")).collect();
    let comment = format!("# The AWS_*, GOOGLE_* or AZURE_* variables of the repository.{names}\n");
    ConfigFile {
        secrets: Some(
            variables
                .iter()
                .map(|(name, value)| assignment(name, value))
                .collect(),
        ),
        ..ConfigFile::new(Layout::of(HostRole::Controller).environment, &comment)
    }
}

fn client_environment(host: &Host, role: HostRole, arguments: &str) -> ConfigFile {
    let layout = Layout::of(role);
    let arguments = format!(
        "--name {} --controllers-file {} {arguments}",
        host.name,
        layout.controllers().display()
    );
    let lines = [
        assignment("HOLDFAST_ENDPOINTS", &host.endpoints().join(",")),
        assignment("HOLDFAST_CACERT", &layout.ca().to_string_lossy()),
        assignment("HOLDFAST_CERT", &layout.cert().to_string_lossy()),
        assignment("HOLDFAST_KEY", &layout.key().to_string_lossy()),
        assignment("ARGS", arguments.trim_end()),
    ];
    ConfigFile::new(layout.environment, &lines.concat())
}

fn controller_config(host: &Host) -> String {
    let layout = Layout::of(HostRole::Controller);
    let [client, peer, http] = host.listen_addresses();
    let mut cluster = String::new();
    if let Some(joined) = &host.joined {
        let peers = Value::from(joined.peers.clone());
        cluster = format!("\n[cluster]\njoin = {peers}\n");
        let replaced = joined.predecessor.filter(|_| joined.has_moved);
        cluster.extend(replaced.map(|id| format!("replaces = \"{id}\"\n")));
    }
    format!(
        r#"# `holdfast config default` prints every key.

[node]
name = "{name}"
zone = "{zone}"
data_dir = "{data_dir}"

[listen]
client = "{client}"
peer = "{peer}"
http = "{http}"
{cluster}
[tls]
ca = "{ca}"
cert = "{cert}"
key = "{key}"
ca_key = "{ISSUING_KEY}"
http = "require"
private_metrics = true

[auth]
required = true
keyring = "{KEYRING}"

[snapshots]
{snapshots}"#,
        name = host.name,
        zone = host.zone.as_deref().unwrap_or_default(),
        data_dir = layout.data_dir,
        ca = layout.ca().display(),
        cert = layout.cert().display(),
        key = layout.key().display(),
        snapshots = toml::to_string(&host.snapshots).unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_any_value_back() {
        let value = "a'b\"c $HOME `id` \\n\n{}";
        let script = format!("{}printf %s \"$KEY\"", assignment("KEY", value));
        let output = system::command("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), value);
    }

    #[test]
    fn balancer_of_one_service_can_read_and_renew_the_certificate() {
        let files = drop_ins(HostRole::Lb);
        let template = files
            .iter()
            .find(|file| file.path.contains("holdfast-lb@.service.d"));
        for line in ["User=holdfast-lb", "ReadWritePaths=/var/lib/holdfast-lb-all/tls"] {
            assert!(
                template.unwrap().content.lines().any(|found| found == line),
                "{line}"
            );
        }
    }
}
