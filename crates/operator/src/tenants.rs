//! The credentials and the secrets of each Kubernetes namespace. Only Secrets with [`LABEL`] are read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, Credentials, Options};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt};
use kubernetes::Cache;
use parking_lot::Mutex;

use crate::Config;

/// Label of a Secret that is `true` if it may be copied to Holdfast, and [`TOKEN`] on a namespace's token.
pub const LABEL: &str = "holdfast.io/secret";
pub const TOKEN: &str = "token";
/// Name of the Secret with a namespace's `token`, and its Holdfast `namespace`.
pub const TOKEN_SECRET: &str = "holdfast-token";
/// Time limit for a call to the controllers. A review makes several within ten seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);

/// A Kubernetes namespace's access to Holdfast.
#[derive(Clone)]
pub struct Tenant {
    /// Its Holdfast namespace.
    pub namespace: String,
    pub client: Client,
    secrets: Vec<Arc<Secret>>,
}

impl Tenant {
    /// Returns the value of a Secret that may be copied, and a text that changes with it.
    pub fn secret(&self, name: &str) -> Result<Option<(Vec<u8>, String)>, String> {
        let mut shared = self
            .secrets
            .iter()
            .filter(|secret| secret.labels()[LABEL] == "true");
        let Some(secret) = shared.find(|secret| secret.name_any() == name) else {
            return Ok(None);
        };
        let data = secret.data.clone().unwrap_or_default();
        let key = |name: &str| data.get(name).map(|value| value.0.clone());
        let only = data
            .values()
            .next()
            .filter(|_| data.len() == 1)
            .map(|value| value.0.clone());
        let certificate = key("tls.crt")
            .zip(key("tls.key"))
            .map(|(cert, key)| [cert, key].join(&b'\n'));
        let value = only.or(key("value")).or(key("password")).or(certificate);
        let ambiguous =
            || format!("Secret {name} needs a single key, `value`, `password`, or `tls.crt` and `tls.key`");
        Ok(Some((
            value.ok_or_else(ambiguous)?,
            secret.resource_version().unwrap_or_default(),
        )))
    }
}

/// Finds the tenant of a Kubernetes namespace.
pub struct Tenants {
    secrets: Cache<Secret>,
    endpoints: Vec<String>,
    credentials: Credentials,
    /// The last token of each Kubernetes namespace, and its client.
    clients: Mutex<BTreeMap<String, (String, Client)>>,
}

impl Tenants {
    pub async fn start(client: &kube::Client, config: &Config) -> Tenants {
        Tenants {
            secrets: Cache::start(Api::all(client.clone()), (), LABEL).await,
            endpoints: config.endpoints.clone(),
            credentials: config.credentials.clone(),
            clients: Mutex::default(),
        }
    }

    fn secrets_of(&self, namespace: &str) -> Vec<Arc<Secret>> {
        let mut secrets = self.secrets.objects();
        secrets.retain(|secret| {
            secret.metadata.namespace.as_deref() == Some(namespace) && secret.labels().contains_key(LABEL)
        });
        secrets
    }

    /// Returns a text that changes with a namespace's Secrets.
    pub fn version(&self, namespace: &str) -> String {
        let mut versions: Vec<String> = self
            .secrets_of(namespace)
            .iter()
            .filter_map(|secret| secret.resource_version())
            .collect();
        versions.sort();
        versions.join(",")
    }

    pub fn get(&self, namespace: &str) -> Result<Tenant, String> {
        let secrets = self.secrets_of(namespace);
        let own = secrets
            .iter()
            .find(|secret| secret.name_any() == TOKEN_SECRET && secret.labels()[LABEL] == TOKEN);
        let text = |key: &str| {
            Some(
                String::from_utf8_lossy(&own?.data.as_ref()?.get(key)?.0)
                    .trim()
                    .to_owned(),
            )
        };
        let mut clients = self.clients.lock();
        let Some(token) = text("token").filter(|token| !token.is_empty()) else {
            clients.remove(namespace);
            return Err(format!(
                "namespace {namespace} has no Secret {TOKEN_SECRET} with the key `token` and the label {LABEL}={TOKEN}; create \
                 it, or add the namespace to the chart's `operator.namespaces`"
            ));
        };
        let client = match clients.get(namespace) {
            Some((known, client)) if *known == token => client.clone(),
            _ => self.connect(&token)?,
        };
        clients.insert(namespace.to_owned(), (token, client.clone()));
        Ok(Tenant {
            namespace: text("namespace").unwrap_or_else(|| namespace.to_owned()),
            client,
            secrets,
        })
    }

    fn connect(&self, token: &str) -> Result<Client, String> {
        let mut credentials = self.credentials.clone();
        credentials.token = Some(token.to_owned());
        let options = Options {
            timeout: CALL_TIMEOUT,
            attempt_timeout: CALL_TIMEOUT / 2,
            ..Options::default()
        };
        Client::with_credentials(&self.endpoints, options, credentials).map_err(|error| error.to_string())
    }
}
