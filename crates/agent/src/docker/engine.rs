//! The calls that the `docker` driver makes to the Docker Engine.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use bollard::auth::DockerCredentials;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::exec::{ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerStatsResponse, ExecConfig, ImageConfig,
};
use bollard::query_parameters::{
    ContainerArchiveInfoOptions, CreateContainerOptions, CreateImageOptions, DownloadFromContainerOptions,
    KillContainerOptions, ListContainersOptions, LogsOptions, RemoveContainerOptions, StatsOptions,
    UploadToContainerOptions,
};
use bollard::{API_DEFAULT_VERSION, Docker};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use proto::driver::LaunchRequest;
use proto::v1::TerminalSize;
use tokio::io::AsyncWrite;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::container::{LABEL, owner_ids};

/// Time limit for the start of a response, in seconds. A streamed body may take any time.
const TIMEOUT_SECONDS: u64 = 120;
/// Time limit for copying a volume.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const PASSWD: &str = "/etc/passwd";
/// Number of bytes read from that file of an image.
const MAX_PASSWD_BYTES: usize = 1024 * 1024;
/// Time limit for a request that tests the engine.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks on a command that has closed its output.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;

/// A failed call.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The engine responded with an error.
    #[error("{0}")]
    Rejected(String),
    /// There was no response, so the outcome is unknown.
    #[error("cannot reach the Docker Engine: {0}")]
    Unreachable(String),
}

impl From<Error> for EngineError {
    fn from(error: Error) -> EngineError {
        match error {
            Error::DockerResponseServerError { message, .. } => EngineError::Rejected(message),
            Error::DockerStreamError { error } => EngineError::Rejected(error),
            error => EngineError::Unreachable(holdfast_client::chain(&error)),
        }
    }
}

impl From<EngineError> for Status {
    fn from(error: EngineError) -> Status {
        Status::unavailable(error.to_string())
    }
}

type Result<T, E = EngineError> = std::result::Result<T, E>;

/// Converts a response with one of the given statuses to `None`.
fn unless<T>(statuses: &[u16], result: Result<T, Error>) -> Result<Option<T>> {
    match result {
        Err(Error::DockerResponseServerError { status_code, .. }) if statuses.contains(&status_code) => {
            Ok(None)
        }
        result => Ok(Some(result?)),
    }
}

/// A command's standard input.
pub type Input = Pin<Box<dyn AsyncWrite + Send>>;

/// A command's standard output and error.
pub type Output = BoxStream<'static, Result<LogOutput, Error>>;

/// A command that has been started in a container.
pub struct Exec {
    pub id: String,
    pub output: Output,
    pub input: Input,
}

/// A client that connects on first use.
pub struct Engine {
    socket: String,
    client: OnceCell<Docker>,
}

impl Engine {
    pub fn new(socket: &str) -> Engine {
        Engine {
            socket: socket.to_owned(),
            client: OnceCell::new(),
        }
    }

    async fn client(&self) -> Result<&Docker> {
        let connect = || async {
            let client = Docker::connect_with_unix(&self.socket, TIMEOUT_SECONDS, API_DEFAULT_VERSION)?;
            let client = client.with_request_modifier(super::registry::with_url_safe_credentials);
            client.negotiate_version().await
        };
        Ok(self.client.get_or_try_init(connect).await?)
    }

    /// Checks that the engine responds.
    pub async fn ping(&self) -> Result<()> {
        let ping = async { Ok(self.client().await?.ping().await.map(drop)?) };
        let silent = |_| EngineError::Unreachable(format!("no response within {PING_TIMEOUT:?}"));
        timeout(PING_TIMEOUT, ping).await.map_err(silent)?
    }

    /// Returns an image's digest in its registry. It is empty for an image that the engine has, and that came from none.
    pub async fn digest(&self, image: &str, credentials: Option<DockerCredentials>) -> Result<String> {
        let client = self.client().await?;
        let local = unless(&[NOT_FOUND], client.inspect_image(image).await)?;
        if local.is_some_and(|local| local.repo_digests.unwrap_or_default().is_empty()) {
            return Ok(String::new());
        }
        let found = client.inspect_registry_image(image, credentials).await?;
        Ok(found.descriptor.digest.unwrap_or_default())
    }

    /// Starts a command in a container.
    pub async fn exec(&self, name: &str, config: ExecConfig) -> Result<Exec> {
        let client = self.client().await?;
        let options = StartExecOptions {
            tty: config.tty == Some(true),
            ..StartExecOptions::default()
        };
        let id = client.create_exec(name, config).await?.id;
        match client.start_exec(&id, Some(options)).await? {
            StartExecResults::Attached { output, input } => Ok(Exec { id, output, input }),
            StartExecResults::Detached => Err(EngineError::Rejected("the command has no streams".to_owned())),
        }
    }

    /// Waits for a command to exit.
    pub async fn exit_status(&self, id: &str) -> Result<i32> {
        loop {
            let found = unless(&[NOT_FOUND], self.client().await?.inspect_exec(id).await)?;
            let forgotten = || EngineError::Unreachable("it no longer knows the command".to_owned());
            let found = found.ok_or_else(forgotten)?;
            match found.exit_code.filter(|_| found.running != Some(true)) {
                Some(status) => return Ok(status as i32),
                None => sleep(EXIT_POLL_INTERVAL).await,
            }
        }
    }

    /// Sets the size of a command's terminal.
    pub async fn resize(&self, id: &str, size: TerminalSize) -> Result<()> {
        let options = ResizeExecOptions {
            height: size.rows.try_into().unwrap_or(u16::MAX),
            width: size.columns.try_into().unwrap_or(u16::MAX),
        };
        Ok(self.client().await?.resize_exec(id, options).await?)
    }

    /// Returns a container's counters.
    pub async fn stats(&self, name: &str) -> Result<Option<ContainerStatsResponse>> {
        let options = StatsOptions {
            stream: false,
            one_shot: true,
        };
        Ok(self
            .client()
            .await?
            .stats(name, Some(options))
            .boxed()
            .try_next()
            .await?)
    }

    /// Pulls an image unless the engine has it, and returns its defaults.
    pub async fn ensure_image(
        &self,
        image: &str,
        credentials: Option<DockerCredentials>,
    ) -> Result<ImageConfig> {
        let client = self.client().await?;
        let found = match unless(&[NOT_FOUND], client.inspect_image(image).await)? {
            Some(found) => found,
            None => {
                tracing::info!(image, "pulling image");
                // Without a tag or a digest, the engine would pull every tag.
                let has_tag = image.rsplit('/').next().is_some_and(|name| name.contains(':'));
                let options = CreateImageOptions {
                    from_image: Some(image.to_owned()),
                    tag: (!has_tag).then(|| "latest".to_owned()),
                    ..CreateImageOptions::default()
                };
                let progress = client.create_image(Some(options), None, credentials);
                progress.try_for_each(|_| async { Ok(()) }).await?;
                client.inspect_image(image).await?
            }
        };
        Ok(found.config.unwrap_or_default())
    }

    /// Creates a container without starting it, in place of any that has its name.
    pub async fn recreate(&self, name: &str, body: ContainerCreateBody) -> Result<()> {
        self.remove(name).await?;
        let options = CreateContainerOptions {
            name: Some(name.to_owned()),
            ..CreateContainerOptions::default()
        };
        self.client().await?.create_container(Some(options), body).await?;
        Ok(())
    }

    /// Returns where those of `paths` lead that are links in a container, which is created for the purpose and removed.
    pub async fn resolve_links(
        &self,
        name: &str,
        body: ContainerCreateBody,
        paths: Vec<PathBuf>,
    ) -> Result<BTreeMap<PathBuf, PathBuf>> {
        let client = self.client().await?;
        self.recreate(name, body).await?;
        let mut links = BTreeMap::new();
        for path in paths {
            let options = ContainerArchiveInfoOptions {
                path: path.to_string_lossy().into_owned(),
            };
            let stat = client.get_container_archive_info(name, Some(options)).await;
            if let Some(stat) = unless(&[NOT_FOUND], stat)?.filter(|stat| !stat.link_target.is_empty()) {
                links.insert(path, stat.link_target.into());
            }
        }
        self.remove(name).await?;
        Ok(links)
    }

    /// Copies `path` of the container `from` into `directory` of the container `to`, with its owners and modes.
    pub async fn copy(&self, from: &str, path: &str, to: &str, directory: &str) -> Result<()> {
        let client = self.client().await?.clone().with_timeout(COPY_TIMEOUT);
        let source = DownloadFromContainerOptions {
            path: path.to_owned(),
        };
        let archive = client.download_from_container(from, Some(source));
        let target = UploadToContainerOptions {
            path: directory.to_owned(),
            ..UploadToContainerOptions::default()
        };
        let body = bollard::body_try_stream(archive.map_err(std::io::Error::other));
        Ok(client.upload_to_container(to, Some(target), body).await?)
    }

    /// Creates a container, gives the data directory and the secrets' files to its user, and starts it.
    pub async fn run(&self, name: &str, body: ContainerCreateBody, request: &LaunchRequest) -> Result<()> {
        let client = self.client().await?;
        let options = CreateContainerOptions {
            name: Some(name.to_owned()),
            ..CreateContainerOptions::default()
        };
        client.create_container(Some(options), body).await?;
        let user = verify(client, name).await?;
        if !user.is_empty()
            && let Some((uid, gid)) =
                owner_ids(&user, &read_file(client, name, PASSWD).await.unwrap_or_default())
        {
            for path in request.secret_files.iter().chain([&request.data]) {
                if let Err(error) = std::os::unix::fs::lchown(path, Some(uid), gid) {
                    tracing::warn!(path, user, %error, "cannot give a file or directory to the container's user");
                }
            }
        }
        Ok(client.start_container(name, None).await?)
    }

    /// Fails if the engine would reject a container, or could not start it for its program, mounts or user.
    pub async fn check(&self, name: &str, body: ContainerCreateBody) -> Result<()> {
        let client = self.client().await?;
        self.recreate(name, body).await?;
        let checked = async {
            let user = verify(client, name).await?;
            let (login, group) = user.split_once(':').unwrap_or((&user, ""));
            for (kind, account, file) in [("user", login, PASSWD), ("group", group, "/etc/group")] {
                // Reading a file makes the engine set up the mounts.
                let content = read_file(client, name, file).await?;
                let content = String::from_utf8_lossy(&content);
                let is_listed = content
                    .split(['\0', '\n'])
                    .any(|line| line.split(':').next() == Some(account));
                // The file can be a link, which is not followed.
                let is_known = content.is_empty() || content.contains(':');
                if is_known && !is_listed && !account.chars().all(|c| c.is_ascii_digit()) {
                    return Err(EngineError::Rejected(format!(
                        "the image has no {kind} {account}"
                    )));
                }
            }
            Ok(())
        };
        let checked = checked.await;
        checked.and(self.remove(name).await)
    }

    /// Returns `None` if there is no such container.
    pub async fn inspect(&self, name: &str) -> Result<Option<ContainerInspectResponse>> {
        unless(
            &[NOT_FOUND],
            self.client().await?.inspect_container(name, None).await,
        )
    }

    /// Streams all of a container's output with timestamps. With `follow`, it lasts until the container
    /// exits.
    pub async fn output(&self, name: &str, follow: bool) -> Result<BoxStream<'static, Result<LogOutput>>> {
        let client = self.client().await?;
        let options = LogsOptions {
            follow,
            stdout: true,
            stderr: true,
            timestamps: true,
            tail: "all".to_owned(),
            ..LogsOptions::default()
        };
        let output = client.logs(name, Some(options)).map_err(EngineError::from);
        if !follow {
            return Ok(output.boxed());
        }
        // Some versions of the engine leave the stream open after the exit.
        let exit = client.wait_container(name, None).boxed().into_future();
        Ok(output.take_until(exit).boxed())
    }

    /// Signals a container, unless it has stopped.
    pub async fn signal(&self, name: &str, signal: &str) -> Result<()> {
        let options = KillContainerOptions {
            signal: signal.to_owned(),
        };
        let sent = self.client().await?.kill_container(name, Some(options)).await;
        unless(&[NOT_FOUND, CONFLICT], sent).map(drop)
    }

    /// Removes a container with its anonymous volumes, if it exists.
    pub async fn remove(&self, name: &str) -> Result<()> {
        let options = RemoveContainerOptions {
            v: true,
            force: true,
            link: false,
        };
        let removed = self.client().await?.remove_container(name, Some(options)).await;
        unless(&[NOT_FOUND], removed).map(drop)
    }

    /// Returns the ids of the containers that have this value for the driver's label.
    pub async fn labelled(&self, value: &str) -> Result<Vec<String>> {
        let options = ListContainersOptions {
            all: true,
            filters: Some(HashMap::from([(
                "label".to_owned(),
                vec![format!("{LABEL}={value}")],
            )])),
            ..ListContainersOptions::default()
        };
        let containers = self.client().await?.list_containers(Some(options)).await?;
        Ok(containers
            .into_iter()
            .filter_map(|container| container.id)
            .collect())
    }
}

/// Checks that a new container has its program, and returns its user.
async fn verify(client: &Docker, name: &str) -> Result<String> {
    let created = client.inspect_container(name, None).await?;
    // Behind the init process, a missing program would look like one that ran and failed.
    if let Some(path) = created.path.filter(|path| path.starts_with('/')) {
        let options = ContainerArchiveInfoOptions { path: path.clone() };
        let found = client.get_container_archive_info(name, Some(options)).await;
        if let Ok(None) = unless(&[NOT_FOUND], found) {
            return Err(EngineError::Rejected(format!("the image has no program {path}")));
        }
    }
    Ok(created.config.and_then(|config| config.user).unwrap_or_default())
}

/// Returns the start of a container's file as a tar archive, or nothing if it has no such file.
async fn read_file(client: &Docker, name: &str, path: &str) -> Result<Vec<u8>> {
    let options = DownloadFromContainerOptions {
        path: path.to_owned(),
    };
    let mut chunks = client.download_from_container(name, Some(options)).boxed();
    let mut archive = Vec::new();
    while archive.len() < MAX_PASSWD_BYTES
        && let Some(chunk) = unless(&[NOT_FOUND], chunks.try_next().await)?.flatten()
    {
        archive.extend(chunk);
    }
    Ok(archive)
}
