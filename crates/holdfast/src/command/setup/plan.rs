//! Decides what a host becomes, from the flags, its record and the cluster, and checks that it can. Changes nothing.

use super::checks::{self, Finding, Level};
use super::credentials::{Invitation, find_token};
use super::host::{CONFIG_DIR, DEFAULT_PORT, Host, Joined, Snapshots, Stage};
use super::{Args, files};
use crate::args::Global;
use crate::command::daemon::host_name;
use crate::command::now_ms;
use crate::failure::{Failure, Result};
use crate::output::{Output, count};
use crate::renewal::client_addresses;
use auth::certificates::HostRole;
use holdfast_client::v1;
use nix::net::if_::InterfaceFlags;
use spec::recipe::Recipe;
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};

/// The prefixes of the interfaces behind which only this host's containers and virtual machines are.
const INTERNAL_INTERFACES: [&str; 7] = ["docker", "br-", "virbr", "cni", "podman", "lxcbr", "lxdbr"];
/// The directories that the controller's unit hides or makes read-only.
const PROTECTED_DIRECTORIES: [&str; 7] = ["/home", "/root", "/tmp", "/var/tmp", "/usr", "/etc", "/boot"];

pub struct Plan {
    pub host: Host,
    /// Set if the host has yet to join.
    pub invitation: Option<Invitation>,
    /// Set if the host has yet to store the keyring of the cluster that it restores.
    pub keyring: Option<String>,
}

pub async fn make(args: &Args, global: &Global, output: &Output) -> Result<Plan> {
    let earlier = Host::load()?;
    if let Some(host) = earlier.clone().filter(|host| host.stage > Stage::Planned) {
        check_same(args, global, &host)?;
        return Ok(Plan {
            host,
            invitation: None,
            keyring: None,
        });
    }
    let invitation = args
        .join
        .as_ref()
        .map(|join| Invitation::new(join, args.token.as_deref(), global))
        .transpose()?;
    let name = args.name.clone().map_or_else(host_name, Ok)?;
    super::name(&name).map_err(|error| {
        Failure::usage(format!("the host name {name:?} is unsuitable: {error}")).with_hint("set --name")
    })?;
    let settings = &args.settings;
    if invitation.is_none() && !args.new && !args.restore && !settings.dry_run {
        confirm_new(&name)?;
    }
    if invitation.is_none()
        && settings.repository.as_deref().unwrap_or_default().is_empty()
        && !settings.no_backups
        && !settings.dry_run
    {
        return Err(Failure::usage("a new cluster needs a place for its backups")
            .with_hint("add --repository s3://BUCKET/PREFIX, or accept the loss of all data with its hosts with --no-backups"));
    }
    let repository = settings.repository.clone().unwrap_or_default();
    let mut host = Host {
        stage: Stage::Planned,
        name,
        installation: format!("{:08x}", env::Env::production().rng.next_u64() as u32),
        address: choose_address(
            settings.address,
            invitation.as_ref().map(|invitation| invitation.controller),
        )?,
        port: settings.port.unwrap_or(DEFAULT_PORT),
        zone: settings.zone.clone(),
        roles: args.roles.iter().copied().collect(),
        controllers: Vec::new(),
        joined: None,
        snapshots: Snapshots {
            repository,
            ..Snapshots::default()
        },
        restored: None,
    };
    let mut findings = match &invitation {
        Some(invitation) => plan_join(&mut host, invitation, earlier.as_ref()).await?,
        None => plan_cluster(&mut host).await?,
    };
    // After an interrupted run, those are its own.
    let mut unchecked = host.clone();
    unchecked
        .roles
        .retain(|role| !earlier.as_ref().is_some_and(|earlier| earlier.has(*role)));
    if !unchecked.roles.is_empty() {
        findings.extend(checks::existing_files(&unchecked));
    }
    findings.extend(checks::units(&host));
    findings.extend(host.has(HostRole::Controller).then(checks::fsync));
    if host.has(HostRole::Lb) {
        findings.extend(checks::recipe_ports(&Recipe::built_in()));
    }
    report(&findings)?;
    let mut keyring = None;
    if let Some(file) = &args.keyring {
        (host.restored, keyring) =
            Some(super::restore::plan(args, &host.snapshots.repository, file, output).await?).unzip();
    }
    Ok(Plan {
        host,
        invitation,
        keyring,
    })
}

fn confirm_new(name: &str) -> Result {
    if !std::io::stdin().is_terminal() {
        return Err(
            Failure::usage("this host is in no cluster").with_hint("add --new to create one, or --join")
        );
    }
    crate::command::confirm::confirm(
        &format!("Without --join, this creates a new cluster on the host {name}"),
        name,
    )
}

/// A repetition must not seem to change a host.
fn check_same(args: &Args, global: &Global, host: &Host) -> Result {
    if host.stage == Stage::Left {
        return Err(
            Failure::usage("this host has left its cluster").with_hint(format!(
                "to set it up again, move {CONFIG_DIR} and /var/lib/holdfast* away"
            )),
        );
    }
    let settings = &args.settings;
    let roles: BTreeSet<HostRole> = args.roles.iter().copied().collect();
    let authorities = || super::system::read(host.identity().ca()).unwrap_or_default();
    let token = args
        .join
        .as_ref()
        .and_then(|_| find_token(args.token.as_deref(), global).ok());
    let pinned = token.as_deref().and_then(auth::certificates::pinned_authorities);
    let differences = [
        (
            "--new",
            args.new && (host.joined.is_some() || host.restored.is_some()),
        ),
        ("--restore", args.restore && host.restored.is_none()),
        (
            "--time",
            args.restore
                && args.time.filter(|time_ms| *time_ms != u64::MAX)
                    != host.restored.as_ref().and_then(|restored| restored.time_ms),
        ),
        ("--join", args.join.is_some() && host.joined.is_none()),
        (
            "the token",
            pinned.is_some_and(|pinned| !authorities().contains(pinned.trim())),
        ),
        (
            "--name",
            args.name.as_ref().is_some_and(|name| *name != host.name),
        ),
        ("--roles", !roles.is_empty() && roles != host.roles),
        (
            "--address",
            settings.address.is_some_and(|address| address != host.address),
        ),
        ("--port", settings.port.is_some_and(|port| port != host.port)),
        ("--zone", settings.zone.is_some() && settings.zone != host.zone),
        (
            "--repository",
            settings
                .repository
                .as_ref()
                .is_some_and(|url| *url != host.snapshots.repository),
        ),
    ];
    match differences.iter().find(|(_, differs)| *differs) {
        None => Ok(()),
        Some((flag, _)) => Err(Failure::usage(format!(
            "this host is already in a cluster, and {flag} contradicts how it was set up"
        ))
        .with_hint(format!(
            "edit its files in {CONFIG_DIR}, or run `holdfast setup --leave`"
        ))),
    }
}

/// The addresses that other hosts might reach. IPv6 counts only on a host without IPv4.
fn candidate_addresses() -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs()
        .into_iter()
        .flatten()
        .filter(|interface| {
            interface.flags.contains(InterfaceFlags::IFF_UP)
                && !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK)
                && !INTERNAL_INTERFACES
                    .iter()
                    .any(|prefix| interface.interface_name.starts_with(prefix))
        });
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address
            .as_sockaddr_in()
            .map(|v4| v4.ip())
            .filter(|ip| !ip.is_link_local());
        let v6 = address
            .as_sockaddr_in6()
            .map(|v6| v6.ip())
            .filter(|ip| !ip.is_unicast_link_local());
        v4.map(IpAddr::V4).or(v6.map(IpAddr::V6))
    });
    let (v4, v6): (Vec<_>, Vec<_>) = addresses.partition(IpAddr::is_ipv4);
    if v4.is_empty() { v6 } else { v4 }
}

fn choose_address(given: Option<IpAddr>, controller: Option<SocketAddr>) -> Result<IpAddr> {
    let candidates = candidate_addresses();
    let listed: Vec<String> = candidates.iter().map(ToString::to_string).collect();
    let refuse = |text: String| {
        let hint = format!(
            "set --address to the one at which the other hosts reach it; it has [{}]",
            listed.join(", ")
        );
        Failure::usage(text).with_hint(hint)
    };
    match (given, controller, &candidates[..]) {
        (Some(address), _, _) if address.is_unspecified() || TcpListener::bind((address, 0)).is_err() => {
            Err(refuse(format!("{address} is not an address of this host")))
        }
        (Some(address), _, _) | (None, None, &[address]) => Ok(address),
        (None, None, _) => Err(refuse("this host's address is ambiguous".to_owned())),
        (None, Some(controller), _) => {
            // Connecting a UDP socket selects a route, and sends nothing.
            let socket = UdpSocket::bind(if controller.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            });
            let local =
                socket.and_then(|socket| socket.connect(controller).and_then(|()| socket.local_addr()));
            local
                .map(|local| local.ip())
                .map_err(|error| refuse(format!("this host has no route to {controller}: {error}")))
        }
    }
}

async fn plan_cluster(host: &mut Host) -> Result<Vec<Finding>> {
    if host.roles.is_empty() {
        host.roles = HostRole::ALL.into();
    }
    if !host.has(HostRole::Controller) {
        return Err(Failure::usage("the first host needs the role controller"));
    }
    let (listeners, mut findings) = checks::occupy_ports(host);
    if let Some(peer_port) = listeners.get(1).filter(|_| findings.is_empty()) {
        findings.extend(checks::former_cluster(peer_port).await);
    }
    findings.extend(check_repository(&host.snapshots.repository));
    Ok(findings)
}

pub fn check_repository(url: &str) -> Option<Finding> {
    let finding = |level, text: &str| Some(Finding::new("repository", level, text));
    let settings = backup::config::SnapshotsConfig {
        repository: url.to_owned(),
        ..Default::default()
    };
    if let Some((_, text)) = settings.validate().first() {
        return finding(Level::Failed, &format!("the repository {text}"));
    }
    match url.strip_prefix("file://").map(std::path::Path::new) {
        Some(path)
            if PROTECTED_DIRECTORIES
                .iter()
                .any(|directory| path.starts_with(directory)) =>
        {
            finding(
                Level::Failed,
                "the controller cannot use that directory; choose one below /srv or /mnt",
            )
        }
        Some(_) => finding(
            Level::Warning,
            "the repository must be the same directory on all controllers, as with NFS",
        ),
        None if !url.is_empty() && files::repository_variables().is_empty() => finding(
            Level::Warning,
            "no AWS_*, GOOGLE_* or AZURE_* variable is set; unless the host has a cloud role, add them to /etc/holdfast/controller.env",
        ),
        None => None,
    }
}

async fn plan_join(host: &mut Host, invitation: &Invitation, earlier: Option<&Host>) -> Result<Vec<Finding>> {
    if let Some(earlier) = earlier.filter(|earlier| host.roles.is_empty() && earlier.joined.is_some()) {
        host.roles.clone_from(&earlier.roles);
    }
    let asked_ms = now_ms();
    let offer = invitation.check(host, Vec::new()).await?;
    let cluster = offer.cluster.unwrap_or_default();
    let mut findings = Vec::from(checks::clock_and_version(
        &invitation.controller.to_string(),
        &cluster,
        asked_ms,
    ));
    let allowed: BTreeSet<HostRole> = offer.roles.iter().filter_map(|role| role.parse().ok()).collect();
    if let Some(role) = host.roles.difference(&allowed).next() {
        return Err(
            Failure::usage(format!("the token does not allow the role {role}"))
                .with_hint("on a controller, `holdfast setup --invite --roles ...` creates another"),
        );
    }
    if host.roles.is_empty() {
        host.roles = allowed;
    }
    let (listeners, taken) = checks::occupy_ports(host);
    findings.extend(taken);
    let ports = listeners
        .iter()
        .filter_map(|listener| Some(listener.local_addr().ok()?.port().into()));
    let blocked = invitation.check(host, ports.collect()).await?.blocked_ports;
    findings.extend(blocked.into_iter().map(|port| checks::blocked_port(host, port)));
    findings.extend(checks::controller_ports(host, &cluster).await);
    findings.extend(check_place(host, &cluster));
    if host.has(HostRole::Controller) && !offer.repository_directory.is_empty() {
        findings.extend(checks::repository_directory(&offer.repository_directory));
    }
    let others = cluster
        .controllers
        .iter()
        .filter(|controller| controller.name != host.name);
    let predecessor = cluster
        .controllers
        .iter()
        .find(|controller| controller.name == host.name);
    host.controllers = client_addresses(&cluster);
    host.joined = Some(Joined {
        peers: others.map(|controller| controller.peer_address.clone()).collect(),
        predecessor: predecessor
            .map(|controller| controller.id)
            .filter(|_| host.has(HostRole::Controller)),
        has_moved: predecessor.is_some_and(|old| old.peer_address != host.listen_addresses()[1].to_string()),
    });
    Ok(findings)
}

/// Checks that the host's zone and address fit in with those of the controllers.
fn check_place(host: &Host, cluster: &v1::ClusterContact) -> Vec<Finding> {
    let mut findings = Vec::new();
    if cluster
        .controllers
        .iter()
        .any(|controller| controller.zone.is_empty() == host.zone.is_some())
    {
        let text = "some hosts would have a zone and others none, so nothing could be spread over zones; set --zone on all";
        findings.push(Finding::new("zone", Level::Warning, text));
    }
    let peer = host.listen_addresses()[1].to_string();
    let mut others = cluster
        .controllers
        .iter()
        .filter(|controller| controller.name != host.name);
    if let Some(v1::ControllerContact { name, .. }) =
        others.find(|controller| controller.peer_address == peer)
    {
        let text = format!(
            "the controller {name} has this address; if this is that host, reinstalled, join with --name {name} and a token \
             for that name, or else remove it first with `holdfast node remove {name} --destroyed`"
        );
        findings.push(Finding::new("cluster", Level::Failed, text));
    }
    findings
}

/// Prints what is not in order, and fails if any check has.
pub fn report(findings: &[Finding]) -> Result {
    for finding in findings {
        match finding.level {
            Level::Ok => {}
            Level::Warning => eprintln!("warning: {}", finding.text),
            Level::Failed => eprintln!("failed: {}", finding.text),
        }
    }
    match findings
        .iter()
        .filter(|finding| finding.level == Level::Failed)
        .count()
    {
        0 => Ok(()),
        failed => Err(Failure::failed(format!(
            "{} failed, and nothing was started",
            count(failed, "check")
        ))),
    }
}
