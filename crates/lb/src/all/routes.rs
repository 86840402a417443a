//! Follows the list of services, and their certificates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::v1::Route;
use holdfast_client::{Client, ErrorKind, ServiceName};
use holdfast_tls::Identity;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::cache::CacheFile;
use crate::monitor::Metrics;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a request was denied, which takes an entry of the audit log, or a certificate could not be fetched.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Everything that a restarted load balancer needs besides the endpoints.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RouteCache {
    /// 0 until a controller has responded.
    #[prost(uint64, tag = "1")]
    pub digest: u64,
    #[prost(message, repeated, tag = "2")]
    pub routes: Vec<Route>,
    /// By `NAMESPACE/NAME`.
    #[prost(btree_map = "string, message", tag = "3")]
    certificates: BTreeMap<String, Certificate>,
}

#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
struct Certificate {
    /// The latest secret and version that were fetched.
    #[prost(string, tag = "1")]
    secret: String,
    #[prost(uint64, tag = "2")]
    version: u64,
    /// The latest value that was valid.
    #[prost(bytes = "vec", tag = "3")]
    pem: Vec<u8>,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} version {}", self.secret, self.version)
    }
}

fn key(route: &Route) -> String {
    format!("{}/{}", route.namespace, route.name)
}

impl RouteCache {
    /// Returns an empty cache if the file is missing or corrupt.
    pub fn read(file: &CacheFile) -> RouteCache {
        let warn = |error: &String| tracing::warn!(error, "failed to read the cached list of services");
        file.decode().inspect_err(warn).ok().flatten().unwrap_or_default()
    }

    pub fn identity(&self, route: &Route) -> Option<Identity> {
        Identity::parse(&self.certificates.get(&key(route))?.pem).ok()
    }

    /// Fetches the certificates that have changed, and drops those that are no longer needed. Returns false after a failure.
    async fn update_certificates(&mut self, client: &Client) -> bool {
        let mut earlier = std::mem::take(&mut self.certificates);
        let mut is_complete = true;
        for route in self.routes.iter().filter(|route| !route.certificate.is_empty()) {
            let service = key(route);
            let mut held = earlier.remove(&service).unwrap_or_default();
            if (&held.secret, held.version) != (&route.certificate, route.certificate_version) {
                match client
                    .route_certificate(&ServiceName::new(&route.namespace, &route.name))
                    .await
                {
                    Ok(pem) => {
                        held.secret.clone_from(&route.certificate);
                        held.version = route.certificate_version;
                        match Identity::parse(&pem) {
                            Ok(_) => held.pem = pem,
                            Err(error) => {
                                tracing::warn!(service, %error, "ignoring a service's new certificate")
                            }
                        }
                    }
                    Err(error) => {
                        tracing::warn!(service, %error, "cannot get a service's certificate; retrying");
                        is_complete = false;
                    }
                }
            }
            self.certificates.insert(service, held);
        }
        is_complete
    }
}

/// Keeps `cache` up to date until the future is dropped.
pub async fn follow(client: Client, cache: watch::Sender<RouteCache>, metrics: Arc<Metrics>) {
    let mut last_error = String::new();
    // When to look at the certificates, although the list has not changed.
    let mut retry_at = Some(Instant::now());
    loop {
        let digest = cache.borrow().digest;
        let listed = client.routes(digest).await;
        metrics.controller_connected.set(listed.is_ok().into());
        match listed {
            Ok(listed) if listed.digest != digest || retry_at.is_some_and(|at| at <= Instant::now()) => {
                last_error.clear();
                let mut next = cache.borrow().clone();
                if listed.digest != digest {
                    next.digest = listed.digest;
                    next.routes = listed.routes;
                }
                retry_at = (!next.update_certificates(&client).await).then(|| Instant::now() + RETRY_DELAY);
                cache.send_replace(next);
            }
            Ok(_) => last_error.clear(),
            Err(error) => {
                if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                    tracing::warn!(%error, "cannot list the services; using the last known ones");
                }
                if error.kind == ErrorKind::Denied {
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
