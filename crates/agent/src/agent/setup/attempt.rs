//! One attempt to fill a template's directory: the artifacts, then `setup`.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use env::Blocking;
use proto::v1::{Launch, Setup};

use crate::agent::context::InstanceContext;
use crate::artifact::Artifacts;
use crate::cancel::Cancellation;
use crate::command_runner::{InstanceCommands, duration_or};
use crate::disk::{self, PrepareError};
use crate::exec::user;
use crate::group::hooks::create_owned_directory;
use crate::template::{Record, TemplateStore};
use crate::volume;

pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How programs report `ENOSPC`. Installers remove their files when they fail, so the disk may no longer be full.
const NO_SPACE_MESSAGE: &str = "No space left on device";

pub struct Attempt {
    /// The name of the new directory.
    pub name: String,
    pub record: Record,
    /// The service's other directories, the most recently used first.
    pub earlier: Vec<String>,
    pub launch: Launch,
    pub store: TemplateStore,
    pub context: InstanceContext,
    pub commands: InstanceCommands,
    pub artifacts: Artifacts,
    pub blocking: Blocking,
    pub cancellation: Cancellation,
}

impl Attempt {
    /// Leaves the directory ready if it succeeds. Nothing of it is still writing when it returns.
    pub async fn run(self) -> Result<(), PrepareError> {
        let attempt = Arc::new(self);
        attempt.run_blocking(Attempt::create).await?;
        let cache = attempt.store.artifacts();
        let dir = &attempt.context.paths.shared;
        attempt
            .artifacts
            .provide(&attempt.launch.artifacts, &cache, dir, &attempt.cancellation)
            .await?;
        attempt.run_blocking(Attempt::hand_over).await?;
        if let Some(setup) = &attempt.launch.setup
            && let Err(error) = attempt.run_command(setup).await
        {
            let text = format!("setup failed: {error}");
            let space = attempt.run_blocking(|attempt| disk::require_space(&attempt.store.root, 0));
            if error.contains(NO_SPACE_MESSAGE) || space.await.is_err() {
                return Err(PrepareError::DiskFull(text));
            }
            return Err(PrepareError::Failed(text));
        }
        attempt.run_blocking(Attempt::complete).await
    }

    async fn run_blocking(
        self: &Arc<Self>,
        step: fn(&Attempt) -> Result<(), PrepareError>,
    ) -> Result<(), PrepareError> {
        let attempt = self.clone();
        self.blocking.run(move || step(&attempt)).await?
    }

    fn create(&self) -> Result<(), PrepareError> {
        disk::require_space(&self.store.root, 0)?;
        let created = self.store.create(&self.name, &self.record);
        created.map_err(|error| PrepareError::io("create", &self.context.paths.shared, error))
    }

    /// Gives the directory to the instance's user, and creates what else `setup` may use.
    fn hand_over(&self) -> Result<(), PrepareError> {
        let InstanceContext { paths, user, .. } = &self.context;
        let written = self.context.write_secrets();
        written.map_err(|error| PrepareError::from(error).context("cannot write the instance's secrets"))?;
        if let Some(user) = user::lookup(user).map_err(PrepareError::Failed)? {
            let changed = chown_tree(&paths.shared, &user);
            changed.map_err(|error| PrepareError::io("change the owner of", &paths.shared, error))?;
        }
        create_owned_directory(&paths.cache, user).map_err(PrepareError::Failed)?;
        create_owned_directory(&paths.data(), user).map_err(PrepareError::Failed)?;
        // `setup` runs on the host, and the directory may have been retained.
        let protected = crate::privacy::set_mode(&paths.home, 0o711);
        protected.map_err(|error| PrepareError::io("protect", &paths.home, error))
    }

    async fn run_command(&self, setup: &Setup) -> Result<(), String> {
        let mut commands = self.commands.clone();
        if self.launch.directory != self.context.directory {
            commands.directory = self.context.paths.shared.to_string_lossy().into_owned();
        }
        commands.kill_leftovers().await;
        let limit = duration_or(setup.timeout_ms, DEFAULT_TIMEOUT);
        let command = commands.run(&setup.command, &self.context.environment, limit, |_| {});
        let finished = self.cancellation.run(command).await;
        finished.map_err(|error| error.to_string())?.map(drop)
    }

    fn complete(&self) -> Result<(), PrepareError> {
        let completed = self.store.complete(&self.name, &self.record, &self.earlier);
        completed.map_err(|error| PrepareError::io("complete", &self.context.paths.shared, error))
    }
}

/// Changes each directory after its content, so that the user cannot yet replace anything on the way to a file.
fn chown_tree(root: &Path, user: &user::User) -> io::Result<()> {
    let mut paths = Vec::new();
    volume::walk(root, |path, _| paths.push(path.to_owned()));
    paths.iter().rev().try_for_each(|path| user.chown(path))
}
