//! Maintains an installation of the Helm chart: what a template cannot render twice with the same result, and what needs the
//! cluster's health.
//!
//! Nothing that it creates belongs to the release, so rendering the chart again, or removing it, loses no key.

mod bootstrap;
mod certificates;
mod restarts;
mod tokens;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use env::Env;
use holdfast_client::{Client, Credentials, Options, TlsFiles};
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use kubernetes::api::request;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::sleep;

use crate::events::Events;

/// Interval between passes.
const INTERVAL: Duration = Duration::from_secs(3);
/// Label of the Secrets that it has created. It changes no others.
const GENERATED: &str = "holdfast.io/generated";
/// Annotation of such a Secret, with the time at which it is renewed, in milliseconds since the Unix epoch.
const RENEW_AT: &str = "holdfast.io/renew-at";

/// What the chart asks for.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Installation {
    /// The release's Kubernetes namespace.
    namespace: String,
    site: String,
    /// The lifetime of certificates and tokens.
    lifetime_seconds: u64,
    authorities: Vec<certificates::AuthoritySpec>,
    /// Absent in a member cluster.
    controllers: Option<Controllers>,
    /// The Kubernetes namespaces that get a token.
    tenants: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Controllers {
    stateful_set: String,
    endpoints: Vec<String>,
    /// The ConfigMap that says whether the cluster has been created.
    bootstrap: String,
    /// The Secret with the keyring. Empty if the user has supplied one.
    keyring: String,
    /// The Secrets with a certificate for the controllers' API. The first one that exists is used.
    credentials: Vec<String>,
    /// The directory to which that certificate is written.
    directory: PathBuf,
}

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Performs the passes.
pub struct Maintainer {
    installation: Installation,
    env: Env,
    client: kube::Client,
    secrets: Api<Secret>,
    events: Events,
    holdfast: Mutex<Option<Client>>,
    /// The last error of each duty that is failing.
    errors: Mutex<BTreeMap<String, String>>,
    /// What the update of the controllers last waited for.
    awaited: Mutex<String>,
}

impl Maintainer {
    /// Makes no request yet.
    pub fn new(installation: Installation, env: Env, client: kube::Client) -> Maintainer {
        Maintainer {
            secrets: Api::namespaced(client.clone(), &installation.namespace),
            events: Events::new(&client),
            installation,
            env,
            client,
            holdfast: Mutex::default(),
            errors: Mutex::new([("start".to_owned(), "the first pass has not ended".to_owned())].into()),
            awaited: Mutex::default(),
        }
    }

    /// Returns the errors of the duties that are failing.
    pub fn not_ready_reasons(&self) -> Vec<String> {
        self.errors.lock().values().cloned().collect()
    }

    /// Runs forever. A duty that fails holds up no other.
    pub async fn run(&self) {
        loop {
            for authority in &self.installation.authorities {
                self.record(&authority.secret, self.maintain_certificates(authority).await);
            }
            if let Some(controllers) = &self.installation.controllers {
                self.record("bootstrap", self.record_bootstrap(controllers).await);
                self.record("credentials", self.refresh_credentials(controllers).await);
                self.record("restarts", self.restart_outdated(controllers).await);
            }
            for tenant in &self.installation.tenants {
                self.record(&format!("token of {tenant}"), self.maintain_token(tenant).await);
            }
            self.errors.lock().remove("start");
            sleep(INTERVAL).await;
        }
    }

    fn record(&self, duty: &str, result: Result) {
        let mut errors = self.errors.lock();
        match result.map_err(|error| error.to_string()) {
            Ok(()) => drop(errors.remove(duty)),
            Err(error) if errors.get(duty) == Some(&error) => {}
            Err(error) => {
                tracing::warn!(duty, "{error}");
                errors.insert(duty.to_owned(), error);
            }
        }
    }

    /// Copies its certificate to files. A Secret that is created after the Pod would take a minute to appear in a volume.
    async fn refresh_credentials(&self, controllers: &Controllers) -> Result {
        let mut found = None;
        for name in &controllers.credentials {
            found = read_secret(&self.secrets, name).await?;
            if found.is_some() {
                break;
            }
        }
        let secret = found.ok_or_else(|| {
            format!(
                "none of the Secrets {} exists",
                controllers.credentials.join(", ")
            )
        })?;
        let files = ["ca.crt", "tls.crt", "tls.key"]
            .map(|name| (controllers.directory.join(name), text(&secret, name)));
        for (path, content) in &files {
            if std::fs::read_to_string(path).ok().as_ref() != Some(content) {
                std::fs::write(path, content)
                    .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
            }
        }
        let mut holdfast = self.holdfast.lock();
        if holdfast.is_none() {
            let [ca, cert, key] = files.map(|(path, _)| Some(path));
            let mut credentials = Credentials::default();
            credentials.tls = Some(TlsFiles { ca, cert, key });
            let options = Options {
                timeout: INTERVAL,
                ..Options::default()
            };
            *holdfast = Some(Client::with_credentials(
                &controllers.endpoints,
                options,
                credentials,
            )?);
        }
        Ok(())
    }

    fn holdfast(&self) -> Result<Client> {
        Ok(self
            .holdfast
            .lock()
            .clone()
            .ok_or("there is no certificate for the controllers")?)
    }

    fn lifetime(&self) -> Duration {
        Duration::from_secs(self.installation.lifetime_seconds)
    }

    fn is_due(&self, secret: &Secret) -> bool {
        let renew_at = secret.annotations().get(RENEW_AT).and_then(|at| at.parse().ok());
        self.env.clock.wall_ms() >= renew_at.unwrap_or(0)
    }

    /// Marks a Secret for renewal after two thirds of the lifetime.
    fn schedule_renewal(&self, secret: &mut Secret) {
        let renew_at = self.env.clock.wall_ms() + self.lifetime().as_millis() as u64 * 2 / 3;
        secret
            .annotations_mut()
            .insert(RENEW_AT.to_owned(), renew_at.to_string());
    }
}

async fn read_secret(api: &Api<Secret>, name: &str) -> Result<Option<Secret>> {
    Ok(request(&format!("read Secret {name}"), || api.get_opt(name)).await?)
}

fn is_generated(secret: &Secret) -> bool {
    secret.labels().contains_key(GENERATED)
}

/// Returns a Secret's value, or an empty one.
fn text(secret: &Secret, key: &str) -> String {
    let value = secret.data.as_ref().and_then(|data| data.get(key));
    value
        .map(|value| String::from_utf8_lossy(&value.0).into_owned())
        .unwrap_or_default()
}

/// Creates a Secret with these values, or sets them in the version that was read. Returns the result.
async fn write_secret(
    api: &Api<Secret>,
    name: &str,
    mut secret: Secret,
    values: &[(&str, &str)],
) -> Result<Secret> {
    secret.metadata.name = Some(name.to_owned());
    secret
        .labels_mut()
        .insert(GENERATED.to_owned(), "true".to_owned());
    secret.string_data = Some(
        values
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect(),
    );
    let options = PostParams::default();
    let send = || async {
        match secret.metadata.resource_version {
            Some(_) => api.replace(name, &options, &secret).await,
            None => api.create(&options, &secret).await,
        }
    };
    let written = request(&format!("write Secret {name}"), send).await?;
    tracing::info!(namespace = written.namespace(), name, "wrote a Secret");
    Ok(written)
}
