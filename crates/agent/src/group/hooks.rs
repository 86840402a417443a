//! Single runs of an instance's hooks and of its role probe.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use env::{Blocking, Net};
use parking_lot::Mutex;
use proto::v1::{HookTask, RoleAction};
use xxhash_rust::xxh3::xxh3_64;

use super::files::RenderedFiles;
use super::probe_output::{self, ProbeOutput};
use super::role::Goal;
use super::{GroupInput, files};
use crate::backup::Transfer;
use crate::command_runner::{InstanceCommands, duration_or};
use crate::exec::user;
use crate::monitor::Monitor;
use crate::sandbox::Sandbox;
use crate::start::StartId;
use crate::store::InstancePaths;
use crate::variables::Environment;
use crate::volume;

const DEFAULT_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const DEFAULT_HOOK_TIMEOUT: Duration = Duration::from_secs(30);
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
    pub start: StartId,
    pub paths: InstancePaths,
    pub sandbox: Option<Arc<Sandbox>>,
    pub hooks: InstanceCommands,
    pub probes: InstanceCommands,
    pub transfer: Transfer,
    pub blocking: Blocking,
    pub net: Arc<dyn Net>,
    pub monitor: Monitor,
}

/// One run of a hook.
struct Invocation<'a> {
    name: &'a str,
    /// Distinguishes this operation from others of the same hook. Retries keep it.
    operation: u64,
    /// The instance that the hook is about, or 0.
    member: u64,
    variables: Environment,
    progress: Progress,
}

impl Invocation<'_> {
    fn new(name: &str, operation: u64, member: u64) -> Invocation<'_> {
        Invocation {
            name,
            operation,
            member,
            variables: Environment::new(),
            progress: Progress::default(),
        }
    }
}

impl HookRunner {
    /// Renders the instance's files, and copies them to its sandbox.
    pub(super) async fn write_files(&self, input: Arc<GroupInput>) -> Result<RenderedFiles, String> {
        let dir = self.paths.group();
        let rendered = self.blocking.run(move || files::update(&dir, &input)).await;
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
        let output = self
            .probes
            .run(&roles.probe, &input.environment, limit, |_| {})
            .await;
        let parsed = output
            .and_then(|output| probe_output::parse(&output, &input.topology.instance, roles.election()));
        self.monitor
            .role_probe_failures
            .inc_by(u64::from(parsed.is_err()));
        parsed.map_err(|error| self.probes.redactor.text(&error))
    }

    /// Runs a role hook or the `switchover` before a demotion.
    pub(super) async fn run_role_hook(&self, input: &GroupInput, name: &str) -> Result<(), String> {
        let assignment = &input.assignment;
        self.run(
            input,
            Invocation::new(name, assignment.term, assignment.candidate),
        )
        .await?;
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
    pub(super) async fn reconfigure(&self, input: &GroupInput, digest: u64) -> Result<(), String> {
        // If the hook is interrupted, it must run again even if the files change back.
        self.store_digest(files::RECONFIGURED, 0).await;
        self.run(input, Invocation::new("reconfigure", digest, 0)).await?;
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
        let mut invocation = Invocation {
            progress,
            ..Invocation::new(&task.hook, task.id, task.member)
        };
        let mut set = |name: &str, value| invocation.variables.insert(name.to_owned(), value);
        if task.hook == "shard_add" {
            set("HOLDFAST_INITIAL_SHARDS", task.initial_shards.to_string());
        }
        if !matches!(task.hook.as_str(), "dump" | "load") {
            return self.run(input, invocation).await;
        }
        let file = self.prepare_backup_file().await?;
        let inner = self
            .sandbox
            .as_ref()
            .map_or_else(|| file.clone(), |sandbox| sandbox.backup_file());
        set("HOLDFAST_BACKUP_FILE", inner.to_string_lossy().into_owned());
        let hook = async {
            let hook = self.run(input, invocation);
            match &self.sandbox {
                Some(sandbox) if task.hook == "dump" => sandbox.dump(&file, self.hooks.tag, hook).await,
                Some(sandbox) => sandbox.load(&file, self.hooks.tag, hook).await,
                None => hook.await,
            }
        };
        match task.hook.as_str() {
            "dump" => self.transfer.dump(&input.assignment, &file, hook).await,
            _ => self.transfer.load(&input.assignment, &file, hook).await,
        }
    }

    /// Identifies a goal of this start across agent restarts.
    pub(super) fn goal_digest(&self, goal: &Goal) -> u64 {
        let upstream = goal.upstream.as_ref().map(|peer| (&peer.host, &peer.ports));
        let key = serde_json::json!([self.start.0, goal.term, i32::from(goal.action), upstream]);
        xxh3_64(key.to_string().as_bytes())
    }

    /// Runs a hook. One that is not defined succeeds.
    async fn run(&self, input: &GroupInput, invocation: Invocation<'_>) -> Result<(), String> {
        let name = invocation.name;
        let topology = &input.topology;
        let Some(hook) = input.assignment.hooks.get(name) else {
            return Ok(());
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
        };
        let labels = [("hook", name.to_owned())];
        self.monitor.hook_runs.get_or_create(&labels).inc();
        let instance = &self.name;
        let term = input.assignment.term;
        tracing::info!(instance, hook = name, term, "running a hook");
        let limit = duration_or(hook.timeout_ms, default_limit);
        let result = self
            .hooks
            .run(&hook.command, &environment, limit, keep_tail)
            .await;
        result.map(drop).map_err(|error| {
            self.monitor.hook_failures.get_or_create(&labels).inc();
            tracing::warn!(instance, hook = name, term, error, "hook failed");
            format!("hook {name} failed: {error}")
        })
    }

    /// Returns a path in an empty directory that the instance's user can write to.
    async fn prepare_backup_file(&self) -> Result<PathBuf, String> {
        let dir = self.paths.backup();
        let user = self.hooks.user.clone();
        let file = dir.join("dump");
        let prepare = move || {
            volume::erase(&dir).map_err(|error| format!("cannot remove {}: {error}", dir.display()))?;
            create_owned_directory(&dir, &user)?;
            let protected = crate::privacy::set_mode(&dir, 0o700);
            protected
                .map(|()| file)
                .map_err(|error| format!("cannot protect {}: {error}", dir.display()))
        };
        self.blocking
            .run(prepare)
            .await
            .map_err(|error| error.to_string())?
    }

    /// Stores a digest for the next agent. If that fails, the next agent repeats a hook.
    async fn store_digest(&self, name: &'static str, digest: u64) {
        let dir = self.paths.group();
        let stored = self
            .blocking
            .run(move || files::write_digest(&dir, name, digest))
            .await;
        if let Err(error) = stored.flatten() {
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
