//! Fetches, verifies and caches artifacts, and places them in a template's directory.
//!
//! Invariants:
//!
//! - Nothing is placed or unpacked before its digest has been verified. That includes a file from the cache.
//! - A template gets a copy, so nothing that it does to the file reaches the cache or another template.
//! - No error quotes a URL's query or a response's body, either of which can hold a credential.

mod download;
mod s3;
mod unpack;

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use env::Blocking;
use proto::v1::Artifact;
use ring::digest::{Context, SHA256};
use tokio::time::{Instant, timeout_at};

use crate::cancel::Cancellation;
use crate::disk::{self, PrepareError};
use download::Downloader;

/// Time limit for downloading all artifacts of a template.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const CHUNK_BYTES: usize = 256 * 1024;
const SHA256_DIGITS: usize = 64;
/// The mode of an artifact that is not an archive. It may be a program.
const FILE_MODE: u32 = 0o755;

/// Provides the artifacts of templates.
#[derive(Clone)]
pub struct Artifacts {
    downloader: Downloader,
    blocking: Blocking,
}

impl Artifacts {
    /// Takes the settings for S3 from the agent's environment.
    pub fn new(stall_timeout: Duration, blocking: Blocking) -> Artifacts {
        Artifacts {
            downloader: Downloader {
                s3: s3::Settings::from_environment(),
                stall_timeout,
                blocking,
            },
            blocking,
        }
    }

    /// Places `artifacts` in `target`, which must have no other writer. Downloads those that `cache` lacks.
    pub async fn provide(
        &self,
        artifacts: &[Artifact],
        cache: &Path,
        target: &Path,
        cancellation: &Cancellation,
    ) -> Result<(), PrepareError> {
        let deadline = Instant::now() + FETCH_TIMEOUT;
        for artifact in artifacts {
            let provided = async {
                let cached = cache.join(cache_name(artifact)?);
                self.fetch(artifact, &cached, deadline, cancellation).await?;
                let artifact = artifact.clone();
                let target = target.to_owned();
                let cancellation = cancellation.clone();
                let place = move || place(&artifact, &cached, &target, &cancellation);
                self.blocking.run(place).await?
            };
            provided
                .await
                .map_err(|error| error.context(&subject(artifact)))?;
        }
        Ok(())
    }

    /// Downloads the artifacts that `cache` lacks.
    pub async fn prefetch(
        &self,
        artifacts: &[Artifact],
        cache: &Path,
        cancellation: &Cancellation,
    ) -> Result<(), PrepareError> {
        let deadline = Instant::now() + FETCH_TIMEOUT;
        for artifact in artifacts {
            let cached = cache.join(cache_name(artifact)?);
            let fetched = self.fetch(artifact, &cached, deadline, cancellation).await;
            fetched.map_err(|error| error.context(&subject(artifact)))?;
        }
        Ok(())
    }

    async fn fetch(
        &self,
        artifact: &Artifact,
        cached: &Path,
        deadline: Instant,
        cancellation: &Cancellation,
    ) -> Result<(), PrepareError> {
        let expected = cache_name(artifact)?;
        let path = cached.to_owned();
        let hashing = cancellation.clone();
        let actual = self.blocking.run(move || hash_file(&path, &hashing)).await?;
        if actual.is_ok_and(|actual| actual == expected) {
            return Ok(());
        }
        let download = self.downloader.download(&artifact.url, &expected, cached);
        let finished = cancellation.run(timeout_at(deadline, download)).await?;
        finished
            .map_err(|_| PrepareError::Failed(format!("the downloads took more than {FETCH_TIMEOUT:?}")))?
    }
}

/// Removes everything from `cache` but the files with these digests. Blocks.
pub fn trim_cache(cache: &Path, kept: &BTreeSet<String>) -> io::Result<()> {
    for entry in fs::read_dir(cache).into_iter().flatten() {
        let entry = entry?;
        if !kept.contains(&*entry.file_name().to_string_lossy()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the name of an artifact in the cache: its digest.
pub fn cache_name(artifact: &Artifact) -> Result<String, PrepareError> {
    let digest = &artifact.sha256;
    if digest.len() != SHA256_DIGITS || !digest.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(PrepareError::Failed(
            "`sha256` is not 64 hexadecimal digits".to_owned(),
        ));
    }
    Ok(digest.to_ascii_lowercase())
}

fn subject(artifact: &Artifact) -> String {
    format!("artifact {}", without_query(&artifact.url))
}

fn without_query(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or_default()
}

fn place(
    artifact: &Artifact,
    cached: &Path,
    target: &Path,
    cancellation: &Cancellation,
) -> Result<(), PrepareError> {
    let mut source = File::open(cached).map_err(|error| PrepareError::io("open", cached, error))?;
    if artifact.unpack {
        return unpack::unpack(source, target, cancellation);
    }
    disk::require_space(target, source.metadata()?.len())?;
    let path = target.join(
        without_query(&artifact.url)
            .rsplit('/')
            .next()
            .unwrap_or_default(),
    );
    // An archive may have put a link there, which `create_new` does not follow.
    let copied = File::create_new(&path).and_then(|mut file| {
        io::copy(&mut source, &mut file)?;
        file.set_permissions(Permissions::from_mode(FILE_MODE))
    });
    copied.map_err(|error| PrepareError::io("create", &path, error))
}

fn hash_file(path: &Path, cancellation: &Cancellation) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hash = Context::new(&SHA256);
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        cancellation.check()?;
        match file.read(&mut chunk)? {
            0 => return Ok(to_hex(hash)),
            length => hash.update(&chunk[..length]),
        }
    }
}

fn to_hex(hash: Context) -> String {
    hash.finish()
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
