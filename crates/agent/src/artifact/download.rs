//! Copies a URL's content to a file, which gets its final name only if it has the expected digest.

use std::path::Path;
use std::time::Duration;

use env::Blocking;
use reqwest::{Client, Response, StatusCode, Url};
use ring::digest::{Context, SHA256};
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::{CHUNK_BYTES, s3, to_hex};
use crate::disk::{self, PrepareError};

/// Maximum size of an artifact.
const MAX_BYTES: u64 = 1 << 40;
/// Number of attempts after broken connections and server errors, and the delay between them.
const ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Downloader {
    pub s3: s3::Settings,
    /// How long a source may send nothing.
    pub stall_timeout: Duration,
    pub blocking: Blocking,
}

enum AttemptError {
    Transient(String),
    Final(PrepareError),
}

impl From<PrepareError> for AttemptError {
    fn from(error: PrepareError) -> AttemptError {
        AttemptError::Final(error)
    }
}

impl From<std::io::Error> for AttemptError {
    fn from(error: std::io::Error) -> AttemptError {
        AttemptError::Final(error.into())
    }
}

impl From<reqwest::Error> for AttemptError {
    fn from(error: reqwest::Error) -> AttemptError {
        AttemptError::Transient(holdfast_client::chain(&error.without_url()))
    }
}

fn failed(text: impl Into<String>) -> AttemptError {
    AttemptError::Final(PrepareError::Failed(text.into()))
}

enum Source {
    Http(Box<Response>),
    File(File),
}

impl Source {
    /// Returns `None` at the end.
    async fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, AttemptError> {
        match self {
            Source::Http(response) => Ok(response.chunk().await?.map(Vec::from)),
            Source::File(file) => {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                Ok((file.read_buf(&mut chunk).await? > 0).then_some(chunk))
            }
        }
    }
}

impl Downloader {
    /// Creates or replaces `path`. `expected` is the digest in lower case.
    pub async fn download(&self, url: &str, expected: &str, path: &Path) -> Result<(), PrepareError> {
        let url = Url::parse(url).map_err(|error| PrepareError::Failed(format!("invalid URL: {error}")))?;
        let partial = path.with_extension("partial");
        let mut attempt = 1;
        loop {
            // A write of an abandoned attempt may still be in flight, so each attempt gets a new file.
            let _ = fs::remove_file(&partial).await;
            let error = match self.attempt(&url, &partial).await {
                Ok(actual) if actual == expected => return Ok(fs::rename(&partial, path).await?),
                Ok(actual) => PrepareError::Failed(format!(
                    "wrong checksum: expected SHA-256 {expected}, got {actual}"
                )),
                Err(AttemptError::Transient(_)) if attempt < ATTEMPTS => {
                    attempt += 1;
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(AttemptError::Transient(text)) => {
                    PrepareError::Failed(format!("{text} ({ATTEMPTS} attempts)"))
                }
                Err(AttemptError::Final(error)) => error,
            };
            let _ = fs::remove_file(&partial).await;
            return Err(error);
        }
    }

    /// Returns the digest of what it has written. The file is not synced, because each use verifies it.
    async fn attempt(&self, url: &Url, path: &Path) -> Result<String, AttemptError> {
        let (mut source, announced) = self.unless_stalled(self.open(url)).await?;
        let too_large = || failed(format!("it is larger than the limit of {MAX_BYTES} bytes"));
        if announced > MAX_BYTES {
            return Err(too_large());
        }
        let dir = path.parent().unwrap_or(path).to_owned();
        fs::create_dir_all(&dir).await?;
        self.blocking
            .run(move || disk::require_space(&dir, announced))
            .await??;
        let write_error = |error| PrepareError::io("write", path, error);
        let mut file = File::create_new(path).await.map_err(write_error)?;
        let mut hash = Context::new(&SHA256);
        let mut bytes = 0;
        while let Some(chunk) = self.unless_stalled(source.next_chunk()).await? {
            bytes += chunk.len() as u64;
            if bytes > MAX_BYTES {
                return Err(too_large());
            }
            hash.update(&chunk);
            file.write_all(&chunk).await.map_err(write_error)?;
        }
        file.flush().await.map_err(write_error)?;
        Ok(to_hex(hash))
    }

    async fn unless_stalled<T>(
        &self,
        step: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        let limit = self.stall_timeout;
        let finished = timeout(limit, step).await;
        finished.map_err(|_| failed(format!("the download stalled: nothing arrived for {limit:?}")))?
    }

    /// Returns the source, and its size or 0 if that is unknown.
    async fn open(&self, url: &Url) -> Result<(Source, u64), AttemptError> {
        let request_url = match url.scheme() {
            "file" => return open_file(url).await,
            "http" | "https" => url.clone(),
            "s3" => {
                install_crypto_provider();
                self.s3.request_url(url).await.map_err(failed)?
            }
            scheme => return Err(failed(format!("unsupported scheme {scheme}://"))),
        };
        let client = self.blocking.run(http_client).await??;
        let response = client.get(request_url).send().await?;
        let status = response.status();
        if status.is_success() {
            let bytes = response.content_length().unwrap_or(0);
            return Ok((Source::Http(Box::new(response)), bytes));
        }
        let text = format!("the server responded with {status}");
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            Err(AttemptError::Transient(text))
        } else if url.scheme() == "s3" && status != StatusCode::NOT_FOUND {
            Err(failed(format!(
                "{text}; check AWS_REGION and the credentials in the agent's environment"
            )))
        } else {
            Err(failed(text))
        }
    }
}

async fn open_file(url: &Url) -> Result<(Source, u64), AttemptError> {
    let path = url
        .to_file_path()
        .map_err(|()| failed("the URL is not a local path; use file:///PATH"))?;
    let open_error = |error| PrepareError::io("open", &path, error);
    let metadata = fs::metadata(&path).await.map_err(open_error)?;
    // Opening a pipe would block, and a device may never end.
    if !metadata.is_file() {
        return Err(failed("it is not a regular file"));
    }
    let file = File::open(&path).await.map_err(open_error)?;
    crate::exec::user::check_readable(&file).map_err(open_error)?;
    Ok((Source::File(file), metadata.len()))
}

/// Blocks while it loads the system's root certificates.
fn http_client() -> reqwest::Result<Client> {
    install_crypto_provider();
    let builder = || Client::builder().user_agent("holdfast-agent");
    // Loading the roots fails on a host that has none, and plain HTTP does not need them.
    builder()
        .build()
        .or_else(|_| builder().tls_certs_only([]).build())
}

#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but aws-lc-rs adds minutes of C compilation"
)]
pub fn install_crypto_provider() {
    // rustls is built without a default crypto provider. If one is already installed, it stays.
    let _before = rustls::crypto::ring::default_provider().install_default();
}
