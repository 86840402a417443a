//! Keeps the certificate of a long-running process current. See `docs/design/certificates.md`.
//!
//! A renewal keeps the key, so it replaces one file, atomically, and the process's connections reload that as they would
//! after an operator's change. A failure is retried at the next poll, and leaves the files as they are.

use crate::context::Context;
use auth::Now;
use auth::certificates::{Issuer, poll_interval};
use env::Env;
use holdfast_client::{Client, Credentials, ErrorKind, Options, read_endpoints, v1};
use holdfast_tls::{Certificate, TlsFiles};
use node::config::TlsConfig;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;
use types::limits::REPLICATION_FACTOR;

/// The first line of a CA file that follows the controllers'. Any other CA file is the operator's.
const MANAGED: &str = "# Holdfast keeps this file equal to the CA bundle of the controllers.\n";
/// Time limit for asking one controller.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before the next attempt after a failure, unless the poll interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time between polls while too few controllers are known.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The files of a process, and where their renewals come from.
pub struct Renewal {
    ca: Option<PathBuf>,
    cert: PathBuf,
    key: PathBuf,
    endpoints: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    /// Set for a controller that has the issuing key.
    issuing: Option<Issuing>,
    /// The index of the endpoint to ask first.
    first: usize,
    /// The file in which it keeps the client addresses of the controllers.
    controllers_file: Option<PathBuf>,
}

/// What a controller needs to renew its own certificate.
struct Issuing {
    config: TlsConfig,
    now: Box<dyn Fn() -> Now + Send + Sync>,
}

/// The flag of the daemons that can follow the set of controllers.
#[derive(clap::Args, Debug)]
pub struct Following {
    /// Keep the controllers' advertised addresses in this file, and prefer them to --endpoints; needs --cert
    #[arg(long, requires = "client_cert", value_name = "FILE")]
    pub controllers_file: Option<PathBuf>,
}

/// Whether a CA file follows the controllers'.
pub fn is_managed(ca: &Path) -> bool {
    holdfast_file::read(ca).is_ok_and(|text| text.starts_with(MANAGED))
}

/// The content of a CA file that follows the controllers'.
pub fn managed_authorities(authorities: &str) -> String {
    format!("{MANAGED}{authorities}")
}

/// Writes a CA file that follows the controllers', unless it is up to date.
pub fn write_authorities(ca: &Path, authorities: &str) -> Result<(), pki::Error> {
    let text = managed_authorities(authorities);
    if holdfast_file::read(ca).is_ok_and(|old| old == text) {
        return Ok(());
    }
    pki::write_atomically(ca, &text, 0o644)
}

/// The client addresses of a cluster's controllers, the reachable ones first.
pub fn client_addresses(cluster: &v1::ClusterContact) -> Vec<String> {
    let mut controllers: Vec<_> = cluster.controllers.iter().collect();
    controllers.retain(|controller| !controller.client_address.is_empty());
    controllers.sort_by_key(|controller| !controller.reachable);
    // A replacement may have the address of a lost controller.
    let mut seen = std::collections::BTreeSet::new();
    controllers.retain(|controller| seen.insert(&controller.client_address));
    controllers
        .iter()
        .map(|controller| controller.client_address.clone())
        .collect()
}

/// A failure must not hold up a renewal.
fn write_controllers(file: &Path, cluster: &v1::ClusterContact) {
    let addresses = client_addresses(cluster);
    if !addresses.is_empty()
        && addresses != read_endpoints(file)
        && let Err(error) = pki::write_atomically(file, &(addresses.join("\n") + "\n"), 0o644)
    {
        tracing::warn!(%error, "failed to record the controllers");
    }
}

/// A client of one controller that presents no certificate, since an expired one would fail the handshake.
pub fn anonymous_client(
    endpoint: &str,
    ca: Option<&Path>,
    timeout: Duration,
) -> Result<Client, holdfast_client::Error> {
    let mut credentials = Credentials::default();
    credentials.tls = Some(TlsFiles {
        ca: ca.map(Path::to_owned),
        ..TlsFiles::default()
    });
    Client::with_credentials(
        [endpoint],
        Options {
            timeout,
            ..Options::default()
        },
        credentials,
    )
}

impl Renewal {
    /// Starts the renewal of an agent, a load balancer or a webhook, if it has a client certificate.
    pub fn spawn_for(connection: &Context, controllers_file: Option<PathBuf>) {
        let Some((cert, key)) = connection.cert.clone().zip(connection.key.clone()) else {
            return;
        };
        let configured = connection.endpoints.clone();
        let file = controllers_file.clone();
        let endpoints = move || {
            let mut endpoints = file.as_deref().map(read_endpoints).unwrap_or_default();
            endpoints.retain(|endpoint| !configured.contains(endpoint));
            [configured.clone(), endpoints].concat()
        };
        let renewal = Renewal {
            ca: connection.cacert.clone(),
            cert,
            key,
            endpoints: Box::new(endpoints),
            controllers_file,
            issuing: None,
            first: 0,
        };
        tokio::spawn(renewal.run());
    }

    /// The renewal of a controller, if it uses TLS. `endpoints` returns the client addresses of the others, and `now`
    /// the time by which it renews with its own issuing key.
    pub fn of_controller(
        config: &TlsConfig,
        endpoints: impl Fn() -> Vec<String> + Send + Sync + 'static,
        now: impl Fn() -> Now + Send + Sync + 'static,
    ) -> Option<Renewal> {
        let issuing = Issuing {
            config: config.clone(),
            now: Box::new(now),
        };
        Some(Renewal {
            ca: config.ca.clone(),
            cert: config.cert.clone()?,
            key: config.key.clone()?,
            endpoints: Box::new(endpoints),
            controllers_file: None,
            issuing: config.ca_key.is_some().then_some(issuing),
            first: 0,
        })
    }

    /// Polls until the process ends.
    pub async fn run(mut self) {
        let mut last_error = String::new();
        loop {
            let delay = match self.poll().await {
                Ok(delay) => {
                    last_error.clear();
                    delay
                }
                Err(error) => {
                    if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                        tracing::warn!(cert = %self.cert.display(), %error, "failed to renew the certificate; retrying until it is replaced, as with `holdfast tls join`");
                    }
                    self.certificate()
                        .map_or(RETRY_DELAY, |current| poll_interval(&current).min(RETRY_DELAY))
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    fn certificate(&self) -> Outcome<Certificate> {
        Ok(Certificate::read_all(&self.cert)?.swap_remove(0))
    }

    /// Renews the certificate if it is due. Returns the time until the next poll.
    pub async fn poll(&mut self) -> Outcome<Duration> {
        let current = self.certificate()?;
        let request = v1::RenewCertificateRequest {
            certificate: holdfast_tls::certificates_only(&holdfast_file::read(&self.cert)?),
            signing_request: pki::Key::from_pem(&holdfast_file::read(&self.key)?)?.request()?,
        };
        let renewed = match &self.issuing {
            Some(issuing) => issue_locally(&issuing.config, (issuing.now)(), &current, &request)?,
            None => self.ask(&current, &request).await?,
        };
        if renewed.is_empty() {
            // A cluster that is being set up soon gains the controllers that this process needs to survive a failure.
            let known = self.controllers_file.as_deref().map(read_endpoints);
            if known.is_some_and(|known| known.len() < REPLICATION_FACTOR) {
                return Ok(DISCOVERY_INTERVAL);
            }
            return Ok(poll_interval(&current));
        }
        if self.cert == self.key {
            return Err("the certificate shares its file with the key; separate them".into());
        }
        pki::write_atomically(&self.cert, &renewed, 0o644)?;
        tracing::info!(cert = %self.cert.display(), "renewed the certificate");
        // The controllers learn of the new expiry with the next poll.
        Ok(Duration::from_secs(1))
    }

    /// Reports the certificate to the controllers in turn, until one has the issuing key. Returns its renewal, or nothing.
    async fn ask(&mut self, current: &Certificate, request: &v1::RenewCertificateRequest) -> Outcome<String> {
        let endpoints = (self.endpoints)();
        let mut failures = Vec::new();
        for index in (0..endpoints.len())
            .map(|step| (self.first + step) % endpoints.len())
            .collect::<Vec<_>>()
        {
            let client = anonymous_client(&endpoints[index], self.ca.as_deref(), REQUEST_TIMEOUT)?;
            let response = match client.renew_certificate(request.clone()).await {
                // A port in mode `mutual` without the issuing key accepts only valid certificates.
                Err(error) if error.kind == ErrorKind::Denied && error.endpoint.is_none() => {
                    self.identified_client(&endpoints[index])?
                        .renew_certificate(request.clone())
                        .await
                }
                response => response,
            };
            let cluster = response.as_ref().ok().and_then(|issued| issued.cluster.as_ref());
            if let Some((file, cluster)) = self.controllers_file.as_deref().zip(cluster) {
                write_controllers(file, cluster);
            }
            match response {
                Ok(issued) if issued.authorities.is_empty() => {}
                Ok(issued) => {
                    self.first = index;
                    if let Some(ca) = self.ca.as_deref().filter(|ca| is_managed(ca)) {
                        write_authorities(ca, &issued.authorities)?;
                    }
                    return Ok(issued.certificate);
                }
                Err(error) => failures.push(error.to_string()),
            }
        }
        // Until a renewal is due, an unreachable controller is not this task's concern.
        let is_due = crate::command::now_ms() >= current.renewal_ms();
        if is_due && !failures.is_empty() {
            return Err(failures.join("; ").into());
        }
        Ok(String::new())
    }

    fn identified_client(&self, endpoint: &str) -> Result<Client, holdfast_client::Error> {
        let mut credentials = Credentials::default();
        credentials.tls = Some(TlsFiles {
            ca: self.ca.clone(),
            cert: Some(self.cert.clone()),
            key: Some(self.key.clone()),
        });
        Client::with_credentials(
            [endpoint],
            Options {
                timeout: REQUEST_TIMEOUT,
                ..Options::default()
            },
            credentials,
        )
    }
}

fn issue_locally(
    config: &TlsConfig,
    now: Now,
    current: &Certificate,
    request: &v1::RenewCertificateRequest,
) -> Outcome<String> {
    let Some(files) = config.load()? else {
        return Ok(String::new());
    };
    let issuer = Issuer::load(config, &files)?.filter(|issuer| issuer.is_due(current, now));
    let Some(issuer) = issuer else {
        return Ok(String::new());
    };
    let key = pki::ProvenKey::from_request(&request.signing_request)?;
    Ok(issuer.renew(current, &key, now, Env::production().rng.next_u64())?)
}
