//! Single runs of an instance's hooks and of its role probe.

mod backups;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use env::{Blocking, Net};
use parking_lot::Mutex;
use proto::v1::{ArchiveFile, CandidateVersion, HookTask, RoleAction};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::files::RenderedFiles;
use super::metrics::{self, Metrics};
use super::probe_output::{self, ProbeOutput};
use super::role::Goal;
use super::{GroupInput, files};
use crate::backup::Transfer;
use crate::backup::archive::InstanceDirectory;
use crate::command_runner::{CommandRunner, InstanceCommands, duration_or};
use crate::exec::user;
use crate::expand::expand_value;
use crate::monitor::Monitor;
use crate::sandbox::Sandbox;
use crate::start::StartId;
use crate::store::{FILES, InstancePaths};
use crate::variables::Environment;
use crate::volume;

const DEFAULT_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const DEFAULT_HOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for the first command in an inherited sandbox. The member's status waits for it, and so may a failover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The hooks that move data, and their default time limit.
const DATA_HOOKS: [&str; 4] = ["dump", "load", "shard_add", "shard_remove"];
const DEFAULT_DATA_HOOK_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Number of bytes kept from the end of a task's output.
const PROGRESS_BYTES: usize = 512;

/// The end of a running hook's output.
pub type Progress = Arc<Mutex<Vec<u8>>>;

/// Runs the commands of one start.
pub struct HookRunner {
    /// Name of the instance in log messages.
    pub name: String,
    /// The instance's service, without a group or a file.
    pub service: ArchiveFile,
    pub start: StartId,
    pub paths: InstancePaths,
    pub sandbox: Option<Arc<Sandbox>>,
    /// Whether commands run in a container that has the instance's directories mounted.
    pub is_in_container: bool,
    /// Whether the instance is a container, even if its hooks run on the host.
    pub has_container_user: bool,
    pub hooks: InstanceCommands,
    pub probes: InstanceCommands,
    pub transfer: Transfer,
    pub blocking: Blocking,
    pub net: Arc<dyn Net>,
    pub monitor: Monitor,
}

/// One run of a hook.
#[derive(Clone)]
struct Invocation<'a> {
    name: &'a str,
    /// Distinguishes this operation from others of the same hook. Retries keep it.
    operation: u64,
    /// The instance that the hook is about, or 0.
    member: u64,
    variables: Environment,
    progress: Progress,
    /// Replaces the instance's own.
    runner: Option<Arc<dyn CommandRunner>>,
    /// Receives a copy of the output.
    listener: Option<UnboundedSender<Vec<u8>>>,
}

impl Invocation<'_> {
    fn new(name: &str, operation: u64, member: u64, progress: Progress) -> Invocation<'_> {
        Invocation {
            name,
            operation,
            member,
            variables: Environment::new(),
            progress,
            runner: None,
            listener: None,
        }
    }

    fn set(&mut self, variable: &str, value: impl ToString) {
        self.variables.insert(variable.to_owned(), value.to_string());
    }
}

impl HookRunner {
    /// Renders the instance's files, replaces those of its secrets, and copies both to its sandbox.
    pub(super) async fn write_files(&self, input: Arc<GroupInput>) -> Result<RenderedFiles, String> {
        let dir = self.paths.group();
        let secrets = self.paths.secrets.clone();
        let user = self.file_owner();
        // The start was launched by an agent with another data directory.
        let inherited = self
            .sandbox
            .as_ref()
            .filter(|_| !dir.join(files::STARTED).exists());
        if let Some(sandbox) = inherited {
            let recovered = timeout(
                RECOVERY_TIMEOUT,
                sandbox.recover_digests(&self.paths, self.hooks.tag),
            )
            .await;
            recovered.map_err(|_| "its sandbox does not respond")??;
        }
        let is_inherited = inherited.is_some();
        let write = move || {
            match &secrets {
                Some(secrets) if is_inherited => input.secrets.values.write_files(secrets, &user)?,
                Some(secrets) => input.secrets.values.update_files(secrets, &user)?,
                None => {}
            }
            if let Some(secrets) = &secrets {
                input.secrets.values.withhold_incomplete_certificate(secrets)?;
            }
            let rendered = files::update(&dir, &input)?;
            // A released agent has left no digests in the sandbox.
            if is_inherited && files::read_digest(&dir, files::STARTED).is_none() {
                files::write_digest(&dir, files::STARTED, rendered.restart)?;
            }
            Ok::<_, std::io::Error>(rendered)
        };
        let rendered = self.blocking.run(write).await;
        let rendered = rendered.flatten().map_err(|error| error.to_string())?;
        if let Some(sandbox) = &self.sandbox {
            sandbox.copy_files(&self.paths).await?;
        }
        Ok(rendered)
    }

    /// Runs the role probe.
    pub(super) async fn probe(&self, input: &GroupInput) -> Result<ProbeOutput, String> {
        let roles = input.assignment.roles.clone().unwrap_or_default();
        let limit = duration_or(roles.timeout_ms, DEFAULT_PROBE_TIMEOUT);
        let probes = self.probes.masking(&input.secrets.redactor);
        let output = probes.run(&roles.probe, &input.environment, limit, |_| {}).await;
        let parsed = output
            .and_then(|output| probe_output::parse(&output, &input.topology.instance, roles.election()));
        self.monitor
            .role_probe_failures
            .inc_by(u64::from(parsed.is_err()));
        parsed.map_err(|error| probes.redactor.text(&error))
    }

    /// Runs the `metrics` hook. Like the probe, it runs beside other hooks, and its output is not logged.
    pub(super) async fn collect_metrics(&self, input: &GroupInput) -> Result<Metrics, String> {
        let hook = input
            .assignment
            .hooks
            .get(metrics::HOOK)
            .cloned()
            .unwrap_or_default();
        let limit = duration_or(hook.timeout_ms, DEFAULT_HOOK_TIMEOUT);
        let mut probes = self.probes.masking(&input.secrets.redactor);
        // A command that is cancelled is killed by its tag.
        probes.tag = probes.tag.wrapping_add(2);
        let output = probes.run(&hook.command, &input.environment, limit, |_| {}).await;
        output.and_then(|output| metrics::parse(&output))
    }

    /// Runs a role hook or the `switchover` before a demotion.
    pub(super) async fn run_role_hook(
        &self,
        input: &GroupInput,
        name: &str,
        progress: Progress,
    ) -> Result<(), String> {
        let assignment = &input.assignment;
        let mut invocation = Invocation::new(name, assignment.term, assignment.candidate, progress);
        let tail = if assignment.tail_is_unacknowledged {
            "unacknowledged"
        } else {
            "unknown"
        };
        invocation.set("HOLDFAST_TAIL", tail);
        self.run(input, invocation).await?;
        // A fence is never taken over from an earlier agent, because hooks may have outlived that agent.
        if matches!(
            assignment.action(),
            RoleAction::RolePromote | RoleAction::RoleFollow
        ) {
            self.store_digest(files::ROLE, self.goal_digest(&Goal::new(input)))
                .await;
        }
        Ok(())
    }

    /// Runs `reconfigure` for the files with this digest.
    pub(super) async fn reconfigure(
        &self,
        input: &GroupInput,
        digest: u64,
        progress: Progress,
    ) -> Result<(), String> {
        // If the hook is interrupted, it must run again even if the files change back.
        self.store_digest(files::RECONFIGURED, 0).await;
        self.run(input, Invocation::new("reconfigure", digest, 0, progress))
            .await?;
        self.store_digest(files::RECONFIGURED, digest).await;
        Ok(())
    }

    /// Makes one attempt at a task.
    pub(super) async fn run_task(
        &self,
        input: &GroupInput,
        task: &HookTask,
        progress: Progress,
    ) -> Result<(), String> {
        let mut invocation = Invocation::new(&task.hook, task.id, task.member, progress);
        if let Some(candidate) = &task.candidate {
            return self
                .run(&self.stage(input, candidate).await?, invocation)
                .await
                .map(drop);
        }
        match task.hook.as_str() {
            "dump" => return self.dump(input, invocation).await,
            "load" => return self.load(input, invocation, task.restore_to_wall_ms).await,
            "shard_add" => invocation.set("HOLDFAST_INITIAL_SHARDS", task.initial_shards),
            _ => {}
        }
        self.run(input, invocation).await.map(drop)
    }

    /// Renders the files of the next version beside the current ones, and returns the input of its `validate` hook.
    async fn stage(&self, input: &GroupInput, candidate: &CandidateVersion) -> Result<GroupInput, String> {
        let local = self.paths.staged();
        let inner = self
            .sandbox
            .as_ref()
            .map_or_else(|| local.clone(), |sandbox| sandbox.paths().staged());
        let mut staged = input.clone();
        staged.assignment.files.clone_from(&candidate.files);
        staged.assignment.hooks = candidate
            .hook
            .iter()
            .map(|hook| ("validate".to_owned(), hook.clone()))
            .collect();
        let files = inner.group().join(FILES).to_string_lossy().into_owned();
        staged.environment.insert("HOLDFAST_FILES".to_owned(), files);
        for variable in &candidate.secret_variables {
            staged.environment.entry(variable.clone()).or_default();
        }
        for (name, value) in &candidate.environment {
            let value = expand_value(value, &staged.environment);
            staged.environment.insert(name.clone(), value);
        }
        let dir = local.group();
        let rendering = staged.clone();
        let render = move || volume::erase(&dir).and_then(|()| files::update(&dir, &rendering));
        let rendered = self.blocking.run(render).await.flatten();
        if let Some(error) = rendered.map_or_else(|error| Some(error.to_string()), |rendered| rendered.error)
        {
            return Err(error);
        }
        if let Some(sandbox) = &self.sandbox {
            sandbox.copy_files_to(&local, inner).await?;
        }
        Ok(staged)
    }

    /// Returns the directory from which files are archived.
    pub(super) fn spool(&self) -> InstanceDirectory {
        self.directory(
            self.sandbox
                .as_ref()
                .map_or_else(|| self.paths.spool(), |sandbox| sandbox.paths().spool()),
        )
    }

    fn directory(&self, path: PathBuf) -> InstanceDirectory {
        InstanceDirectory {
            transfer: self.transfer.clone(),
            path,
            // A tag of its own, so that the cleanup before a hook does not end a transfer.
            sandbox: self
                .sandbox
                .clone()
                .map(|sandbox| (sandbox, self.hooks.tag.wrapping_add(1))),
        }
    }

    /// Identifies a goal of this start across agent restarts.
    pub(super) fn goal_digest(&self, goal: &Goal) -> u64 {
        let upstream = goal.upstream.as_ref().map(|peer| (&peer.host, &peer.ports));
        let key = serde_json::json!([self.start.0, goal.term, i32::from(goal.action), upstream]);
        xxh3_64(key.to_string().as_bytes())
    }

    /// Runs a hook, and returns the start of its standard output. One that is not defined succeeds.
    async fn run(&self, input: &GroupInput, invocation: Invocation<'_>) -> Result<Vec<u8>, String> {
        let name = invocation.name;
        let topology = &input.topology;
        let Some(hook) = input.assignment.hooks.get(name) else {
            return Ok(Vec::new());
        };
        let member = topology.peers.iter().find(|peer| peer.id == invocation.member);
        let operation = format!(
            "{}-{}-{name}-{}",
            topology.component, topology.shard, invocation.operation
        );
        let mut environment = input.environment.clone();
        environment.extend(topology.peer_variables("MEMBER", member));
        environment.extend(invocation.variables);
        environment.insert("HOLDFAST_HOOK".to_owned(), name.to_owned());
        environment.insert("HOLDFAST_OPERATION".to_owned(), operation);
        let default_limit = if DATA_HOOKS.contains(&name) {
            DEFAULT_DATA_HOOK_TIMEOUT
        } else {
            DEFAULT_HOOK_TIMEOUT
        };
        let keep_tail = |output: &[u8]| {
            let mut tail = invocation.progress.lock();
            tail.extend(output);
            let excess = tail.len().saturating_sub(PROGRESS_BYTES);
            tail.drain(..excess);
            if let Some(listener) = &invocation.listener {
                // It stops listening only together with the hook.
                let _ = listener.send(output.to_vec());
            }
        };
        let labels = [("hook", name.to_owned())];
        self.monitor.hook_runs.get_or_create(&labels).inc();
        let instance = &self.name;
        let term = input.assignment.term;
        tracing::info!(instance, hook = name, term, "running a hook");
        let limit = duration_or(hook.timeout_ms, default_limit);
        let mut hooks = self.hooks.masking(&input.secrets.redactor);
        hooks.runner = invocation.runner.clone().unwrap_or(hooks.runner);
        let result = hooks.run(&hook.command, &environment, limit, keep_tail).await;
        result.map_err(|error| {
            self.monitor.hook_failures.get_or_create(&labels).inc();
            tracing::warn!(instance, hook = name, term, error, "hook failed");
            format!("hook {name} failed: {error}")
        })
    }

    /// Returns the user who must own the files that hooks use. Empty for the agent's own.
    fn file_owner(&self) -> String {
        // The driver has given the data directory to the container's user, who may have no account on the host.
        let data = self
            .has_container_user
            .then(|| fs::metadata(self.paths.data()).ok())
            .flatten();
        match data.filter(|_| rustix::process::geteuid().is_root()) {
            Some(data) => format!("{}:{}", data.uid(), data.gid()),
            None => self.hooks.user.clone(),
        }
    }

    /// Returns the stored digests, in the order of [`files::DIGESTS`].
    pub(super) async fn read_digests(&self) -> [Option<u64>; 3] {
        let dir = self.paths.group();
        let read = move || files::DIGESTS.map(|name| files::read_digest(&dir, name));
        self.blocking.run(read).await.unwrap_or_default()
    }

    /// Stores a digest for the next agent. If that fails, the next agent repeats a hook.
    async fn store_digest(&self, name: &'static str, digest: u64) {
        let dir = self.paths.group();
        let stored = self
            .blocking
            .run(move || files::write_digest(&dir, name, digest))
            .await;
        let mut stored = stored.flatten().map_err(|error| error.to_string());
        if let Some(sandbox) = self.sandbox.as_ref().filter(|_| stored.is_ok()) {
            let path = sandbox.paths().group().join(name);
            stored = sandbox.write(&path, digest.to_string().into_bytes(), false).await;
        }
        if let Err(error) = stored {
            tracing::warn!(instance = self.name, file = name, %error, "failed to record a hook's result");
        }
    }
}

/// Creates a directory if it is missing, and gives it to `user` unless that is empty.
pub fn create_owned_directory(dir: &Path, user: &str) -> Result<(), String> {
    fs::create_dir_all(dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    let changed = user::lookup(user)?.map_or(Ok(()), |user| user.chown(dir));
    changed.map_err(|error| format!("cannot give {} to user {user:?}: {error}", dir.display()))
}
