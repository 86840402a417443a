//! The keys and certificates of a host: created for a new cluster, or obtained with a join token.

use super::host::{DEFAULT_PORT, Host, ISSUING_KEY, KEYRING, Layout, Snapshots};
use super::system;
use crate::args::Global;
use crate::command::tls::join::read_token;
use crate::failure::{Failure, Result};
use crate::renewal;
use auth::certificates::{HostKeys, HostRole, Issuer};
use holdfast_client::{ErrorKind, Options, v1};
use pki::{Authority, Validity};
use serde::Deserialize;
use std::io::Write;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

/// A join token, and the controller that takes it.
pub struct Invitation {
    pub controller: SocketAddr,
    token: String,
    /// The CA certificates of the token, in memory, because the checks write no file.
    authorities: std::fs::File,
    timeout: Duration,
}

fn failed(error: impl ToString) -> Failure {
    Failure::failed(error.to_string())
}

/// Returns the token of the flag, or else of `--token-file` or the environment.
pub fn find_token(flag: Option<&str>, global: &Global) -> Result<String> {
    let read = || read_token(global.flags().token_file.as_deref());
    Ok(flag
        .map_or_else(read, |token| Ok(token.to_owned()))?
        .trim()
        .to_owned())
}

impl Invitation {
    pub fn new(join: &str, token: Option<&str>, global: &Global) -> Result<Invitation> {
        let hint = "copy the whole command that `holdfast setup --invite` prints on a controller";
        let token = find_token(token, global).map_err(|failure| failure.with_hint(hint))?;
        let pinned =
            auth::certificates::pinned_authorities(&token).filter(|pem| pem.trim_end().ends_with("-----"));
        let pinned =
            pinned.ok_or_else(|| Failure::usage("this is not a complete join token").with_hint(hint))?;
        let memory = rustix::fs::memfd_create("ca.crt", rustix::fs::MemfdFlags::CLOEXEC).map_err(failed)?;
        let mut authorities = std::fs::File::from(memory);
        authorities.write_all(pinned.as_bytes()).map_err(failed)?;
        // The certificates of the controllers name only their addresses.
        let resolved = join
            .to_socket_addrs()
            .or_else(|_| (join.trim_matches(['[', ']']), DEFAULT_PORT).to_socket_addrs());
        let resolved = resolved
            .ok()
            .and_then(|addresses| addresses.min_by_key(SocketAddr::is_ipv6));
        Ok(Invitation {
            controller: resolved.ok_or_else(|| Failure::usage(format!("cannot resolve --join {join}")))?,
            token,
            authorities,
            timeout: global.timeout,
        })
    }

    /// Checks the token and the host's name, and has the controller connect to some of its ports.
    pub async fn check(&self, host: &Host, probe_ports: Vec<u32>) -> Result<v1::JoinHostResponse> {
        let request = v1::JoinHostRequest {
            dry_run: true,
            probe_ports,
            ..request(host)?
        };
        self.send(request).await
    }

    async fn send(&self, request: v1::JoinHostRequest) -> Result<v1::JoinHostResponse> {
        let ca = PathBuf::from(format!("/proc/self/fd/{}", self.authorities.as_raw_fd()));
        let client = renewal::anonymous_client(&self.controller.to_string(), Some(&ca), self.timeout)?;
        let name = request.name.clone();
        let token = self.token.clone();
        client.join_host(v1::JoinHostRequest { token, ..request }).await.map_err(|error| {
            let hint = match (error.kind, &error.endpoint) {
                (ErrorKind::Denied, Some(_)) => "on a controller, `holdfast setup --invite` creates a new token".to_owned(),
                (ErrorKind::Denied, None) => {
                    "check this host's clock, and that the token is from the cluster at this address".to_owned()
                }
                (ErrorKind::Refused | ErrorKind::Invalid, _) => format!(
                    "set --name; if this host replaces a lost {name}, use a token from `holdfast setup --invite --name {name}`"
                ),
                _ => format!("check that a controller runs at {}, and that no firewall blocks it", self.controller),
            };
            Failure::from(error).with_hint(hint)
        })
    }
}

/// A request for the keys that the host has so far.
fn request(host: &Host) -> Result<v1::JoinHostRequest> {
    let mut request = v1::JoinHostRequest {
        name: host.name.clone(),
        address: host.address.to_string(),
        ..Default::default()
    };
    for role in &host.roles {
        if let Ok(pem) = system::read(Layout::of(*role).key()) {
            let signing_request = pki::Key::from_pem(&pem)
                .and_then(|key| key.request())
                .map_err(failed)?;
            request.signing_requests.insert(role.to_string(), signing_request);
        }
    }
    Ok(request)
}

/// Creates the missing private keys. They are stored before a token is bound to them.
pub fn create_keys(host: &Host) -> Result {
    for layout in host.roles.iter().map(|role| Layout::of(*role)) {
        if !layout.key().exists() {
            system::write(
                layout.key(),
                &pki::Key::generate_pem().map_err(failed)?,
                0o600,
                layout.user,
            )?;
        }
    }
    Ok(())
}

/// Creates the CA of a new cluster, its keyring unless it has one, and the certificates of its first host.
pub fn create_cluster(host: &Host, keyring: Option<String>) -> Result {
    let authority = Authority::generate(Validity::from_now(pki::CA_LIFETIME)).map_err(failed)?;
    let mut issued = v1::JoinHostResponse {
        authorities: authority.cert().to_owned(),
        issuing_key: authority.key().to_owned(),
        keyring: keyring.unwrap_or_else(keyring::Keyring::generate_line),
        ..Default::default()
    };
    let keys = HostKeys::new(&request(host)?).map_err(failed)?;
    issued.certificates.extend(
        keys.certify(
            &Issuer::new(authority),
            &env::Env::production(),
            crate::command::now_ms(),
        )
        .map_err(failed)?,
    );
    store(host, &issued)
}

/// Uses the token, and stores what it yields. A controller also takes the cluster's repository.
pub async fn join(host: &mut Host, invitation: &Invitation) -> Result {
    #[derive(Deserialize)]
    struct Shared {
        snapshots: Snapshots,
    }
    store(host, &invitation.send(request(host)?).await?)?;
    if host.has(HostRole::Controller) {
        let connection = host
            .identity()
            .connection(vec![invitation.controller.to_string()]);
        let node = connection.client(Options::default())?.describe_node().await?;
        host.snapshots = toml::from_str::<Shared>(&node.config).map_err(failed)?.snapshots;
    }
    Ok(())
}

fn store(host: &Host, issued: &v1::JoinHostResponse) -> Result {
    for role in &host.roles {
        let layout = Layout::of(*role);
        let certificate = issued.certificates.get(&role.to_string());
        let certificate =
            certificate.ok_or_else(|| failed(format!("no certificate was issued for the {role}")))?;
        system::write(layout.cert(), certificate, 0o644, layout.user)?;
        if *role != HostRole::Controller {
            system::write(
                layout.ca(),
                &renewal::managed_authorities(&issued.authorities),
                0o644,
                layout.user,
            )?;
            continue;
        }
        if issued.keyring.is_empty() {
            return Err(failed("the cluster has no keyring").with_hint("set auth.keyring on its controllers"));
        }
        system::write(layout.ca(), &issued.authorities, 0o644, layout.user)?;
        system::write(ISSUING_KEY, &issued.issuing_key, 0o600, layout.user)?;
        system::write(KEYRING, &issued.keyring, 0o600, layout.user)?;
    }
    Ok(())
}
