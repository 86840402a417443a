//! What `setup` does to the operating system: users, files and processes.

use super::host::{CONFIG, Layout};
use crate::command::context::shell_quote;
use crate::failure::{Failure, Result};
use crate::progress::WaitNotice;
use auth::certificates::HostRole;
use holdfast_file::WriteOptions;
use nix::unistd::User;
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::time::Instant;

const LOCK: &str = "/run/holdfast-setup.lock";
/// The directories that root's PATH may lack after `su`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a wait keeps its causes to itself, and how many different ones it then prints.
const QUIET_WAIT: Duration = Duration::from_secs(10);
const MAX_CAUSES: usize = 8;

/// Keeps a second `setup` from running at the same time.
pub fn lock() -> Result<File> {
    let opened = File::options().append(true).create(true).mode(0o600).open(LOCK);
    let file = opened.map_err(|error| Failure::failed(format!("cannot open {LOCK}: {error}")))?;
    file.try_lock()
        .map_err(|_| Failure::failed("another `holdfast setup` is running on this host"))?;
    Ok(file)
}

/// A system program, without this process's environment.
pub fn command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("PATH", SYSTEM_PATH)
        .current_dir("/")
        .stdin(Stdio::null());
    command
}

/// Like [`command`], as another user.
pub fn command_as(name: &str, program: impl AsRef<std::ffi::OsStr>) -> Result<Command> {
    let user = user(name)?;
    let mut command = command(program);
    command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    Ok(command)
}

/// Runs a command, and fails with its errors.
pub fn run(command: &mut Command) -> Result {
    let program = command.get_program().display().to_string();
    let arguments: Vec<_> = command
        .get_args()
        .map(|word| word.display().to_string())
        .collect();
    let failed =
        |cause: &str| Failure::failed(format!("`{program} {}` failed: {cause}", arguments.join(" ")));
    let output = command.output().map_err(|error| failed(&error.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim()))
}

pub fn user(name: &str) -> Result<User> {
    let found = User::from_name(name).ok().flatten();
    found.ok_or_else(|| Failure::failed(format!("this host has no user {name}")))
}

pub fn create_user(name: &str) -> Result {
    agent::create_account(name, "Holdfast").map_err(Failure::failed)
}

fn hand_over(file: &File, mode: u32, owner: &User) -> io::Result<()> {
    std::os::unix::fs::fchown(file, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

/// Creates a directory if it is missing, and sets its mode and owner.
pub fn create_directory(path: impl AsRef<Path>, mode: u32, owner: &str) -> Result {
    let path = path.as_ref();
    let owner = user(owner)?;
    let create = || {
        fs::create_dir_all(path)?;
        hand_over(&File::open(path)?, mode, &owner)?;
        sync_parent(path)
    };
    create().map_err(|error| Failure::failed(format!("cannot create {}: {error}", path.display())))
}

/// Replaces a file atomically and durably.
pub fn write(path: impl AsRef<Path>, text: &str, mode: u32, owner: &str) -> Result {
    let path = path.as_ref();
    let owner = user(owner)?;
    let options = WriteOptions {
        owner: Some((owner.uid.as_raw(), owner.gid.as_raw())),
        ..WriteOptions::with_mode(mode)
    };
    holdfast_file::replace(path, text, options)
        .map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())))
}

pub fn read(path: impl AsRef<Path>) -> Result<String> {
    let path = path.as_ref();
    holdfast_file::read(path)
        .map_err(|error| Failure::failed(format!("cannot read {}: {error}", path.display())))
}

/// Whether a directory holds anything. One that is a file system of its own has `lost+found`.
pub fn has_content(directory: &str) -> bool {
    let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name() != "lost+found")
}

pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub fn unit(role: HostRole) -> String {
    format!("holdfast-{role}.service")
}

pub fn systemctl(arguments: &[&str]) -> Result {
    run(command("systemctl").args(arguments))
}

pub fn program() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| "holdfast".into())
}

/// The arguments with which the unit of a role runs Holdfast.
fn arguments(role: HostRole) -> Vec<&'static str> {
    let data_dir = Layout::of(role).data_dir;
    match role {
        HostRole::Controller => vec!["serve", "--config", CONFIG],
        HostRole::Agent => vec!["agent", "--data-dir", data_dir],
        HostRole::Lb => vec!["lb", "--all", "--data-dir", data_dir],
    }
}

/// A shell command that does what the unit of a role does.
pub fn start_command(role: HostRole) -> String {
    let Layout {
        user, environment, ..
    } = Layout::of(role);
    let switch = format!("setpriv --reuid={user} --regid={user} --init-groups");
    let prefix = match role {
        HostRole::Controller => format!("{switch} "),
        HostRole::Agent => String::new(),
        HostRole::Lb => format!("{switch} --inh-caps=+net_bind_service --ambient-caps=+net_bind_service "),
    };
    let script = format!(
        "ARGS=; . {environment}; cd /; exec {prefix}\"$0\" {} $ARGS",
        arguments(role).join(" ")
    );
    format!(
        "sh -ac '{script}' {}",
        shell_quote(&program().display().to_string())
    )
}

/// Whether the process of a role runs, under any supervisor.
pub fn is_running(role: HostRole) -> bool {
    let expected = arguments(role);
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.any(|process| {
        let line = fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        line.split('\0')
            .skip(1)
            .take(expected.len())
            .eq(expected.iter().copied())
    })
}

/// Fails unless the agent runs, and a controller accepts it.
pub fn check_attached() -> Result {
    let marker = crate::command::agent::attachment_marker(&Layout::of(HostRole::Agent).controllers());
    if is_running(HostRole::Agent) && marker.exists() {
        return Ok(());
    }
    Err(Failure::failed(
        "no controller accepts the agent, as when another host has its name; see `journalctl --unit holdfast-agent`",
    ))
}

/// Polls until `is_done` returns true. Its errors count as false, until `limit` has passed. Once the wait is longer
/// than a normal start, each of them is printed once.
pub async fn wait(what: &str, limit: Duration, mut is_done: impl AsyncFnMut() -> Result<bool>) -> Result {
    let started = Instant::now();
    let mut cause = String::new();
    let mut shown = BTreeSet::new();
    let poll = async {
        loop {
            match is_done().await {
                Ok(true) => return,
                Ok(false) => cause.clear(),
                Err(error) => cause = format!(": {error}"),
            }
            let is_due = !cause.is_empty() && started.elapsed() >= QUIET_WAIT && shown.len() < MAX_CAUSES;
            if is_due && shown.insert(cause.clone()) {
                eprintln!("still waiting for {what}{cause}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let waited = WaitNotice::new()
        .on(what, tokio::time::timeout(limit, poll))
        .await;
    waited.map_err(|_| {
        Failure::unavailable(format!("timed out waiting for {what}{cause}")).with_hint(
            "see `holdfast doctor` and `journalctl --unit 'holdfast-*'`, and then repeat the command",
        )
    })
}
