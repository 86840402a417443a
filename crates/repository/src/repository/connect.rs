//! Opens the object store for a repository URL. Errors never contain credentials.

use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use env::Blocking;
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use url::Url;

use super::cloud;
use crate::classify::store_error;
use crate::config::Config;
use crate::error::{Cause, Error};

/// Opens the configured store, creating a local directory if `create` is set. This can hang on a bad mount,
/// so it runs on a blocking thread with a timeout.
pub async fn connect(
    config: &Config,
    create: bool,
    blocking: Blocking,
) -> Result<Arc<dyn ObjectStore>, Error> {
    let settings = config.clone();
    let opening = blocking.run(move || open(&settings, create));
    let limit = Duration::from_millis(config.request_ms);
    let to_error = |cause| Err(Error::new("open repository", &config.url, cause));
    match tokio::time::timeout(limit, opening).await {
        Ok(Ok(opened)) => opened,
        Ok(Err(panicked)) => to_error(Cause::Local(panicked.to_string())),
        Err(_) => to_error(Cause::Timeout),
    }
}

fn open(config: &Config, create: bool) -> Result<Arc<dyn ObjectStore>, Error> {
    let to_error = |text: String| Error::new("open repository", &config.url, Cause::Invalid(text));
    let url = Url::parse(&config.url).map_err(|error| to_error(error.to_string()))?;
    let open_bucket = match url.scheme() {
        "file" => return open_directory(&url, config, create),
        "memory" => return Ok(Arc::new(InMemory::new())),
        "s3" | "s3a" => cloud::open_s3,
        "gs" => cloud::open_gcs,
        "az" => cloud::open_azure,
        scheme => {
            let text = format!("unsupported scheme {scheme}://; use file://, s3://, gs:// or az://");
            return Err(to_error(text));
        }
    };
    // rustls is built without a default crypto provider. If one is already installed, it stays.
    let _before = provider().install_default();
    open_bucket(&url, config).map_err(to_error)
}

/// Returns the local directory that a `file://` URL refers to.
pub fn local_directory(url: &str) -> Option<PathBuf> {
    let url = Url::parse(url).ok()?;
    (url.scheme() == "file").then(|| url.to_file_path().ok())?
}

/// Opens a directory as a store. Files and their directories are fsynced, so a manifest that survives a power
/// loss references only files that do too.
fn open_directory(url: &Url, config: &Config, create: bool) -> Result<Arc<dyn ObjectStore>, Error> {
    let invalid = |text: String| Error::new("open repository", &config.url, Cause::Invalid(text));
    let path = local_directory(url.as_str())
        .ok_or_else(|| invalid("the URL is not a local path; use file:///path".to_owned()))?;
    if create {
        // A new repository is private. An existing one keeps its mode, since other programs may read it.
        let parents = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        let created = parents.and_then(|()| {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&path)
        });
        created.map_err(|error| {
            invalid(format!(
                "cannot create its directory: {error}; check that it is mounted"
            ))
        })?;
    } else if !path.is_dir() {
        return Err(Error::new("open repository", &config.url, Cause::Missing));
    }
    let store = LocalFileSystem::new_with_prefix(path)
        .map_err(|error| store_error(&config.url, "open repository", &config.url, &error))?;
    Ok(Arc::new(store.with_fsync(true)))
}

#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but aws-lc-rs adds minutes of C compilation"
)]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_url_is_invalid_configuration() {
        for url in ["file://elsewhere/x", "ftp://x", "nonsense"] {
            let config = Config {
                url: url.to_owned(),
                ..Config::default()
            };
            let cause = open(&config, false).err().map(|error| error.cause);
            assert!(matches!(cause, Some(Cause::Invalid(_))), "{url}: {cause:?}");
        }
    }

    #[test]
    fn directory_that_cannot_be_created_is_invalid_configuration() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = Config {
            url: format!("file://{}/repository", file.path().display()),
            ..Config::default()
        };
        let cause = open(&config, true).err().map(|error| error.cause);
        assert!(
            matches!(&cause, Some(Cause::Invalid(text)) if text.contains("mounted")),
            "{cause:?}"
        );
    }
}
