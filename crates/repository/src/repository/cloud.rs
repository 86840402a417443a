//! Builds the clients for S3, Google Cloud Storage and Azure Blob Storage from environment variables and
//! options. The settings are validated first, because the clients panic on one that does not fit into a URL or
//! a header.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ClientConfigKey, ObjectStore, RetryConfig};
use url::Url;

use super::Store;
use crate::config::Config;
use crate::redact;

/// Retries that the client performs itself. They are the only way to resend one part of a multipart upload.
const CLIENT_RETRIES: usize = 2;

/// Opens an `s3://` URL. Like the other functions, it sends no request, so any error is one of configuration.
pub(super) fn open_s3(url: &Url, config: &Config) -> Result<Store, String> {
    let mut builder = AmazonS3Builder::new().with_retry(retry(config));
    for (key, value) in settings("AWS_", config)? {
        builder = builder.with_config(key, value);
    }
    let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    if is_plain_http(endpoints.iter().find_map(|key| builder.get_config_value(key))) {
        builder = builder.with_allow_http(true);
    }
    with_prefix(builder.with_url(url.as_str()).build(), url)
}

/// Opens a `gs://` URL.
pub(super) fn open_gcs(url: &Url, config: &Config) -> Result<Store, String> {
    let mut builder = GoogleCloudStorageBuilder::new().with_retry(retry(config));
    for (key, value) in settings::<GoogleConfigKey>("GOOGLE_", config)? {
        builder = builder.with_config(key, value);
    }
    with_prefix(builder.with_url(url.as_str()).build(), url)
}

/// Opens an `az://` URL.
pub(super) fn open_azure(url: &Url, config: &Config) -> Result<Store, String> {
    let mut builder = MicrosoftAzureBuilder::new().with_retry(retry(config));
    // Some Azure services announce their managed identity in this variable.
    if let Ok(endpoint) = std::env::var("IDENTITY_ENDPOINT") {
        builder = builder.with_msi_endpoint(endpoint);
    }
    for (key, value) in settings("AZURE_", config)? {
        builder = builder.with_config(key, value);
    }
    if is_plain_http(builder.get_config_value(&AzureConfigKey::Endpoint)) {
        builder = builder.with_allow_http(true);
    }
    let uses_emulator = builder
        .get_config_value(&AzureConfigKey::UseEmulator)
        .is_some_and(|on| on != "false");
    if !uses_emulator && builder.get_config_value(&AzureConfigKey::AccountName).is_none() {
        return Err("AZURE_STORAGE_ACCOUNT_NAME is not set".to_owned());
    }
    with_prefix(builder.with_url(url.as_str()).build(), url)
}

fn retry(config: &Config) -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig::default(),
        max_retries: CLIENT_RETRIES,
        retry_timeout: Duration::from_millis(config.request_ms),
    }
}

fn is_plain_http(endpoint: Option<String>) -> bool {
    endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"))
}

fn with_prefix(built: object_store::Result<impl ObjectStore>, url: &Url) -> Result<Store, String> {
    let store = built.map_err(|error| redact::describe_setting_error(&error))?;
    let prefix = Path::from_url_path(url.path()).map_err(|error| error.to_string())?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

/// Returns a client's settings in increasing precedence: the variables with this prefix that it knows, the
/// request timeout, and the options. Values are trimmed, since a secret read from a file often ends with a
/// newline, and empty ones count as unset.
fn settings<K: FromStr + AsRef<str>>(prefix: &str, config: &Config) -> Result<Vec<(K, String)>, String> {
    let parse = |name: &str| name.to_ascii_lowercase().parse::<K>().ok();
    let variables: BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with(prefix) && parse(name).is_some())
        .collect();
    let timeout = (
        ClientConfigKey::Timeout.as_ref().to_owned(),
        format!("{}ms", config.request_ms),
    );
    let mut settings = Vec::new();
    for (name, value) in variables
        .into_iter()
        .chain([timeout])
        .chain(config.options.clone())
    {
        let key = parse(&name).ok_or_else(|| format!("unknown object store option {name}"))?;
        let value = value.trim();
        if !value.is_empty() {
            validate(key.as_ref(), value).map_err(|problem| format!("{name} {problem}"))?;
            settings.push((key, value.to_owned()));
        }
    }
    Ok(settings)
}

/// Checks a value, given the canonical name of its key. The message never quotes the value.
fn validate(key: &str, value: &str) -> Result<(), &'static str> {
    let is_url = |value: &str| {
        let has_scheme = value.starts_with("http://") || value.starts_with("https://");
        let is_plain = |c: char| c.is_ascii_graphic() && !"\"<>\\^`{|}".contains(c);
        has_scheme && value.chars().all(is_plain) && Url::parse(value).is_ok()
    };
    let is_name = |value: &str| {
        value
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    match key {
        "aws_endpoint" | "aws_endpoint_url_s3" | "azure_storage_endpoint" | "google_base_url"
            if !is_url(value) =>
        {
            Err("must be a URL such as https://host:9000")
        }
        "aws_region" | "aws_default_region" | "azure_storage_account_name" if !is_name(value) => {
            Err("must consist of letters, digits and dashes")
        }
        // JSON, which may span lines.
        "google_service_account_key" => Ok(()),
        _ if value.contains(char::is_control) => Err("must not contain control characters"),
        _ => Ok(()),
    }
}
