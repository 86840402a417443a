//! The checks of `holdfast setup` and `holdfast doctor`. None changes anything.

use super::files::ConfigFile;
use super::host::{CONFIG, Host, ISSUING_KEY, KEYRING, Layout};
use super::{files, system};
use crate::command::now_ms;
use crate::output::{one_line, time};
use auth::certificates::HostRole;
use env::{Net, TcpNet};
use holdfast_client::v1;
use serde::Serialize;
use spec::recipe::{MANIFEST, Recipe};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

const SLOW_FSYNC: Duration = Duration::from_millis(10);
const FSYNC_SAMPLES: usize = 9;
/// Differences between clocks, in milliseconds, that deserve a warning and a failure.
const NOTABLE_SKEW_MS: u64 = 1000;
const MAX_SKEW_MS: u64 = 10_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Several times the longest delay after which a controller dials a dead peer again.
const PEER_SILENCE: Duration = Duration::from_secs(3);
/// The state of a listening socket in /proc/net/tcp.
const LISTEN: &str = "0A";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    Warning,
    Failed,
}

/// The result of a check. Unless it is `Ok`, its text says what to do.
#[derive(Debug, Serialize)]
pub struct Finding {
    pub check: &'static str,
    pub level: Level,
    pub text: String,
}

impl Finding {
    pub fn new(check: &'static str, level: Level, text: impl AsRef<str>) -> Finding {
        Finding {
            check,
            level,
            text: one_line(text.as_ref()),
        }
    }
}

/// Looks for the data, keys and configuration of an earlier installation.
pub fn existing_files(host: &Host) -> Vec<Finding> {
    let layouts = || host.roles.iter().map(|role| Layout::of(*role));
    let directories = layouts().flat_map(|layout| [layout.data_dir, layout.tls_dir]);
    let mut paths: Vec<String> = directories
        .filter(|path| system::has_content(path))
        .map(str::to_owned)
        .collect();
    paths.dedup_by(|inner, outer| Path::new(inner).starts_with(outer));
    paths.extend(Path::new(KEYRING).exists().then(|| KEYRING.to_owned()));
    paths.extend(
        files::of(host)
            .into_iter()
            .filter(ConfigFile::is_in_the_way)
            .map(|file| file.path),
    );
    if paths.is_empty() {
        return Vec::new();
    }
    let text = format!(
        "this host has data, keys or an edited configuration in {}; if no cluster needs them, stop Holdfast and move them away",
        paths.join(", ")
    );
    vec![Finding::new("files", Level::Failed, text)]
}

/// Checks that systemd, if it runs, knows the units.
pub fn units(host: &Host) -> Vec<Finding> {
    let units = host.roles.iter().map(|role| system::unit(*role));
    let missing = units.filter(|unit| system::has_systemd() && system::systemctl(&["cat", unit]).is_err());
    let finding = |unit| {
        Finding::new(
            "units",
            Level::Failed,
            format!("systemd has no {unit}; install the package or the tarball"),
        )
    };
    missing.map(finding).collect()
}

/// Says why the process of a role does not run, as far as that is known.
pub fn why_stopped(role: HostRole) -> String {
    describe_stop(role, Path::new(CONFIG))
}

fn describe_stop(role: HostRole, config: &Path) -> String {
    if role == HostRole::Controller
        && let Err(error) = crate::config::layered(Some(config), [], &crate::config::Overrides::default())
    {
        let error = one_line(&error.to_string());
        return format!("the {role} does not run; correct {}: {error}", config.display());
    }
    let unit = system::unit(role);
    format!("the {role} does not run; see `journalctl --unit {unit}`, and start it with `holdfast setup`")
}

/// Listens on the ports that others must reach: those of a controller, and one for instances.
pub fn occupy_ports(host: &Host) -> (Vec<TcpListener>, Vec<Finding>) {
    let mut listeners = Vec::new();
    let mut findings = Vec::new();
    let wanted = host
        .listen_addresses()
        .into_iter()
        .filter(|_| host.has(HostRole::Controller));
    for address in wanted {
        match TcpListener::bind(address) {
            Ok(listener) => listeners.push(listener),
            Err(error) => {
                let text = format!(
                    "cannot listen on {address}: {error}; stop the program that `ss -ltnp` shows, or set --port"
                );
                findings.push(Finding::new("ports", Level::Failed, text));
            }
        }
    }
    // No other host needs the HTTP port.
    listeners.truncate(2);
    let mut ports = agent::Config::default()
        .ports
        .filter_map(|port| u16::try_from(port).ok());
    if host.has(HostRole::Agent) {
        listeners.extend(ports.find_map(|port| TcpListener::bind((host.address, port)).ok()));
    }
    (listeners, findings)
}

/// Explains a port of this host that a controller could not reach.
pub fn blocked_port(host: &Host, port: u32) -> Finding {
    let instances = agent::Config::default().ports;
    let ports = if instances.contains(&port) {
        format!(
            "{} to {}, which instances use,",
            instances.start,
            instances.end - 1
        )
    } else {
        port.to_string()
    };
    let text = format!(
        "the cluster cannot connect to port {port} of {}; open TCP {ports} in the firewall",
        host.address
    );
    Finding::new("ports", Level::Failed, text)
}

/// Detects controllers that still take this host's address for a peer's.
pub async fn former_cluster(peer_port: &TcpListener) -> Option<Finding> {
    peer_port.set_nonblocking(true).ok()?;
    let listener = tokio::net::TcpListener::from_std(peer_port.try_clone().ok()?).ok()?;
    let (_, caller) = tokio::time::timeout(PEER_SILENCE, listener.accept())
        .await
        .ok()?
        .ok()?;
    let caller = caller.ip();
    let text = format!(
        "{caller} is calling this host's peer port, so a cluster exists; run `holdfast setup --invite --name NAME` there, \
         and join with the command that it prints"
    );
    Some(Finding::new("cluster", Level::Failed, text))
}

/// Connects to the ports of the running controllers that this host needs.
pub async fn controller_ports(host: &Host, cluster: &v1::ClusterContact) -> Vec<Finding> {
    let running = cluster
        .controllers
        .iter()
        .filter(|controller| controller.reachable);
    let addresses = running.flat_map(|controller| {
        let peer = host.has(HostRole::Controller).then_some(&controller.peer_address);
        peer.into_iter().chain([&controller.client_address])
    });
    let probe = async |address: &String| {
        let error = TcpNet.connect(address, CONNECT_TIMEOUT).await.err()?;
        let text = format!("cannot connect to {address}: {error}; open that port in the firewall");
        Some(Finding::new("ports", Level::Failed, text))
    };
    futures::future::join_all(addresses.map(probe))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Compares this host with a controller that has just responded to a request from `asked_ms`.
pub fn clock_and_version(controller: &str, cluster: &v1::ClusterContact, asked_ms: u64) -> [Finding; 2] {
    let skew = asked_ms
        .saturating_sub(cluster.wall_ms)
        .max(cluster.wall_ms.saturating_sub(now_ms()));
    let differs = format!(
        "the clock differs from that of {controller} by {}; synchronize both, as with chrony",
        time(skew)
    );
    let clock = match skew {
        0..NOTABLE_SKEW_MS => Finding::new("clock", Level::Ok, format!("agrees with {controller}")),
        NOTABLE_SKEW_MS..MAX_SKEW_MS => Finding::new("clock", Level::Warning, differs),
        _ => Finding::new("clock", Level::Failed, differs),
    };
    let own = env!("CARGO_PKG_VERSION");
    let version = if cluster.version == own {
        Finding::new("version", Level::Ok, format!("{own}, as on {controller}"))
    } else {
        let text = format!(
            "this host has version {own}, and {controller} has {}; install the same",
            cluster.version
        );
        Finding::new("version", Level::Failed, text)
    };
    [clock, version]
}

/// Checks that the controller can write to a `file://` repository. Until its user exists, only that the directory does.
pub fn repository_directory(path: &str) -> Option<Finding> {
    let user = Layout::of(HostRole::Controller).user;
    let text = if !Path::new(path).is_dir() {
        format!("this host lacks the cluster's repository {path}; mount it, and repeat the command")
    } else if system::run(system::command_as(user, "test").ok()?.args(["-w", path])).is_err() {
        format!(
            "the user {user} cannot write to the repository {path}; mount it, give {user} the same uid on all \
             controllers, and repeat the command"
        )
    } else {
        return None;
    };
    Some(Finding::new("repository", Level::Failed, text))
}

/// Measures the disk of a controller's data directory.
pub fn fsync() -> Finding {
    let data_dir = Layout::of(HostRole::Controller).data_dir;
    let directory = Path::new(data_dir)
        .ancestors()
        .find(|path| path.exists())
        .unwrap_or(Path::new("/"));
    let measure = || {
        let path = directory.join(format!(".fsync-{}", std::process::id()));
        let mut file = std::fs::File::create_new(&path)?;
        std::fs::remove_file(&path)?;
        let mut times = [Duration::ZERO; FSYNC_SAMPLES];
        for time in &mut times {
            let started = Instant::now();
            file.write_all(&[0; 4096])?;
            file.sync_data()?;
            *time = started.elapsed();
        }
        times.sort();
        io::Result::Ok(times[FSYNC_SAMPLES / 2])
    };
    match measure() {
        Ok(median) => judge_fsync(median, data_dir),
        Err(error) => Finding::new(
            "disk",
            Level::Failed,
            format!("cannot write to {}: {error}", directory.display()),
        ),
    }
}

fn judge_fsync(median: Duration, data_dir: &str) -> Finding {
    let text = format!("an fsync takes {:.1} ms", median.as_secs_f64() * 1000.0);
    if median < SLOW_FSYNC {
        return Finding::new("disk", Level::Ok, text);
    }
    Finding::new(
        "disk",
        Level::Warning,
        format!("{text}, and every write waits for one; mount a faster disk at {data_dir}"),
    )
}

/// The ports in a table of /proc/net on which another user than `uid` listens.
fn foreign_ports(table: &str, uid: Option<u32>) -> impl Iterator<Item = u16> {
    table.lines().filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let port = u16::from_str_radix(fields.get(1)?.rsplit_once(':')?.1, 16).ok()?;
        (*fields.get(3)? == LISTEN && fields.get(7)?.parse().ok() != uid).then_some(port)
    })
}

/// The ports of a recipe's default listeners.
fn listener_ports(recipe: &Recipe) -> Option<Vec<u16>> {
    let manifest: toml::Table = recipe.files.get(MANIFEST)?.parse().ok()?;
    let components = manifest.get("components")?.as_table()?.values();
    let listeners = components
        .filter_map(|component| component.get("listeners")?.as_array())
        .flatten();
    let addresses =
        listeners.filter_map(|listener| listener.get("tcp")?.as_str()?.parse::<SocketAddr>().ok());
    Some(addresses.map(|address| address.port()).collect())
}

/// Distributions start a database when they install it, and its port is then the one that a recipe listens on.
pub fn recipe_ports(recipes: &[Recipe]) -> Vec<Finding> {
    let uid = system::user(Layout::of(HostRole::Lb).user)
        .ok()
        .map(|user| user.uid.as_raw());
    let tables =
        ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let mut taken: BTreeSet<u16> = tables
        .iter()
        .flat_map(|table| foreign_ports(table, uid))
        .collect();
    let mut findings = Vec::new();
    for recipe in recipes {
        for port in listener_ports(recipe)
            .into_iter()
            .flatten()
            .filter(|port| taken.remove(port))
        {
            let text = format!(
                "another program has port {port}, so clients of the recipe {} would reach that instead; stop and disable \
                 it (`ss -ltnp` shows it), or give the service other `listeners`",
                recipe.name
            );
            findings.push(Finding::new("ports", Level::Warning, text));
        }
    }
    findings
}

/// Says which recipes can run on this host. Nobody needs all of them, so none fails.
pub fn recipe_prerequisites(recipes: &[Recipe]) -> Vec<Finding> {
    let check = |recipe: &Recipe| {
        let is_met = |script: &str| system::run(system::command("sh").args(["-c", script])).is_ok();
        let missing = recipe
            .manifest
            .prerequisites
            .iter()
            .filter(|(_, script)| !is_met(script));
        let missing: Vec<&str> = missing.map(|(what, _)| what.as_str()).collect();
        if missing.is_empty() {
            return Finding::new("recipes", Level::Ok, format!("{} can run", recipe.name));
        }
        Finding::new(
            "recipes",
            Level::Warning,
            format!("{} needs {}", recipe.name, missing.join(" and ")),
        )
    };
    recipes.iter().map(check).collect()
}

/// Checks that no other user can read the keys of a host.
pub fn private_keys(host: &Host) -> Vec<Finding> {
    use std::os::unix::fs::MetadataExt;
    let shared = [ISSUING_KEY, KEYRING]
        .into_iter()
        .filter(|_| host.has(HostRole::Controller));
    let keys = host
        .roles
        .iter()
        .map(|role| Layout::of(*role).key())
        .chain(shared.map(Into::into));
    let exposed = keys.filter(|key| key.metadata().is_ok_and(|metadata| metadata.mode() & 0o077 != 0));
    let finding = |key: std::path::PathBuf| {
        Finding::new(
            "keys",
            Level::Failed,
            format!("other users can read a key; run `chmod 600 {}`", key.display()),
        )
    };
    exposed.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_excludes_the_time_of_the_request() {
        let levels = |offset_ms: i64, version: &str| {
            let cluster = v1::ClusterContact {
                wall_ms: now_ms().saturating_add_signed(offset_ms),
                version: version.to_owned(),
                ..Default::default()
            };
            clock_and_version("one", &cluster, now_ms() - 60_000).map(|finding| finding.level)
        };
        let own = env!("CARGO_PKG_VERSION");
        assert_eq!(levels(-30_000, own), [Level::Ok, Level::Ok]);
        assert_eq!(levels(-120_000, own), [Level::Failed, Level::Ok]);
        assert_eq!(levels(120_000, "0.0.0"), [Level::Failed, Level::Failed]);
    }

    #[test]
    fn slow_disk_is_a_warning() {
        let level = |millis| judge_fsync(Duration::from_millis(millis), "/data").level;
        assert_eq!([level(2), level(40)], [Level::Ok, Level::Warning]);
    }

    #[test]
    fn only_listeners_of_other_users_are_foreign() {
        let table = "sl local_address rem_address st tx_queue tr retrnsmt uid\n\
                     0: 0100007F:1538 00000000:0000 0A 0:0 0:0 0 101\n\
                     1: 0100007F:1539 00000000:0000 0A 0:0 0:0 0 999\n\
                     2: 0100007F:18EB 0100007F:0016 01 0:0 0:0 0 101\n";
        assert_eq!(foreign_ports(table, Some(999)).collect::<Vec<_>>(), [5432]);
        let postgres = Recipe::find("postgres", None).unwrap();
        assert!(listener_ports(&postgres).unwrap().contains(&5432));
    }

    #[test]
    fn stopped_controller_is_explained_by_its_configuration() {
        let config = tempfile::NamedTempFile::new().unwrap();
        let text = || describe_stop(HostRole::Controller, config.path());
        assert!(text().contains("journalctl"), "{}", text());
        std::fs::write(config.path(), "[snapshots]\nrepositry = 'file:///srv'\n").unwrap();
        assert!(text().contains("snapshots.repositry"), "{}", text());
    }

    #[test]
    fn repository_that_is_not_mounted_fails() {
        let dir = tempfile::tempdir().unwrap();
        let finding = repository_directory(dir.path().join("missing").to_str().unwrap()).unwrap();
        assert!(finding.level == Level::Failed && finding.text.contains("mount it"));
    }
}
