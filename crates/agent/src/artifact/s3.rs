//! Turns an `s3://` URL into a presigned HTTP request, so that it is downloaded like any other.

use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::signer::Signer;
use reqwest::{Method, Url};

/// How long a request is valid. S3 checks that only when the request begins.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// The sets of variables that each name a source of credentials. Without any, the library would ask the cloud's metadata
/// service, and so lend the host's role to everyone who can apply a service.
const CREDENTIAL_SOURCES: [&[AmazonS3ConfigKey]; 6] = [
    &[AmazonS3ConfigKey::AccessKeyId],
    &[AmazonS3ConfigKey::SecretAccessKey],
    &[
        AmazonS3ConfigKey::WebIdentityTokenFile,
        AmazonS3ConfigKey::RoleArn,
    ],
    &[AmazonS3ConfigKey::ContainerCredentialsRelativeUri],
    &[
        AmazonS3ConfigKey::ContainerCredentialsFullUri,
        AmazonS3ConfigKey::ContainerAuthorizationTokenFile,
    ],
    &[AmazonS3ConfigKey::MetadataEndpoint],
];

/// The agent's `AWS_*` variables.
#[derive(Clone)]
pub struct Settings(Vec<(String, String)>);

impl Settings {
    pub fn from_environment() -> Settings {
        let variables = std::env::vars_os();
        let variables =
            variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        Settings(variables.filter(|(name, _)| name.starts_with("AWS_")).collect())
    }

    /// Returns the URL from which to get an object. It is anonymous if no credentials are configured.
    pub async fn request_url(&self, url: &Url) -> Result<Url, String> {
        let mut builder = self
            .builder()?
            .with_bucket_name(url.host_str().unwrap_or_default());
        let is_set = |key: &AmazonS3ConfigKey| builder.get_config_value(key).is_some();
        let has_credentials = CREDENTIAL_SOURCES.iter().any(|keys| keys.iter().all(is_set));
        if !has_credentials {
            // The library derives an object's address only while it signs. This signature is dropped below.
            builder = builder.with_access_key_id("none").with_secret_access_key("none");
        }
        let key = Path::from_url_path(url.path()).map_err(|error| format!("invalid key: {error}"))?;
        let store = builder
            .build()
            .map_err(|error| format!("invalid AWS_* variables: {error}"))?;
        // The error can quote the response of a credential service.
        let signed = store.signed_url(Method::GET, &key, SIGNATURE_LIFETIME).await;
        let mut signed =
            signed.map_err(|_| "cannot sign the request; check the AWS_* variables of the agent")?;
        if !has_credentials {
            signed.set_query(None);
        }
        Ok(signed)
    }

    /// Validates the settings, because the library panics on one that does not fit into a URL or a header.
    fn builder(&self) -> Result<AmazonS3Builder, String> {
        let mut builder = AmazonS3Builder::new();
        for (name, value) in &self.0 {
            // A secret that was read from a file often ends with a newline.
            let value = value.trim();
            let key = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>();
            let Some(key) = key.ok().filter(|_| !value.is_empty()) else {
                continue;
            };
            let is_valid = match key {
                AmazonS3ConfigKey::Endpoint
                | AmazonS3ConfigKey::S3Endpoint
                | AmazonS3ConfigKey::StsEndpoint
                | AmazonS3ConfigKey::MetadataEndpoint
                | AmazonS3ConfigKey::ContainerCredentialsFullUri => value
                    .parse::<hyper::Uri>()
                    .is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https"))),
                AmazonS3ConfigKey::Region | AmazonS3ConfigKey::DefaultRegion => value
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)),
                _ => !value.contains(char::is_control),
            };
            if !is_valid {
                return Err(format!("the agent's variable {name} is invalid"));
            }
            builder = builder.with_config(key, value);
        }
        Ok(builder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn request_url(variables: &[(&str, &str)]) -> Result<String, String> {
        crate::artifact::download::install_crypto_provider();
        let all = [("AWS_ENDPOINT", "http://127.0.0.1:9")].iter().chain(variables);
        let settings = Settings(
            all.map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
        );
        let url = Url::parse("s3://bucket/models/a%20b").unwrap();
        settings.request_url(&url).await.map(String::from)
    }

    #[tokio::test]
    async fn request_is_signed_only_with_explicit_credentials() {
        let object = "http://127.0.0.1:9/bucket/models/a%20b";
        assert_eq!(request_url(&[]).await.unwrap(), object);
        let keys = [("AWS_ACCESS_KEY_ID", "me"), ("AWS_SECRET_ACCESS_KEY", "hidden\n")];
        let signed = request_url(&keys).await.unwrap();
        assert!(
            signed.starts_with(object) && signed.contains("X-Amz-Credential=me"),
            "{signed}"
        );
        let error = request_url(&[("AWS_REGION", "a b")]).await.unwrap_err();
        assert_eq!(error, "the agent's variable AWS_REGION is invalid");
        assert!(request_url(&keys[..1]).await.is_err());
    }
}
