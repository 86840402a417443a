//! Spawns an instance's main process.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use proto::driver::LaunchRequest;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::limits::Limit;
use super::marker::{self, ProcessMarker};
use super::{cgroup, exit_status, log, user};

/// Spawns the program with the marker that its children inherit, and in `cgroup` if that can be created.
/// The `limits` are mandatory. Returns as soon as the program is running.
pub fn spawn(
    request: &LaunchRequest,
    mark: &ProcessMarker,
    owner: &str,
    cgroup: Option<&Path>,
    limits: &[Limit],
) -> Result<Child, String> {
    let (program, arguments) = request.command.split_first().ok_or("the command is empty")?;
    let home = Path::new(&request.home);
    let log = log::open(home).and_then(|log| Ok((log.try_clone()?, log)));
    let (out, err) = log.map_err(|error| format!("cannot open the instance's log: {error}"))?;
    let user = user::lookup(user::or_default(&request.user))?;
    if let Some(user) = &user {
        // Programs reopen their log as `/dev/stdout`.
        let owned = [&home.join("log"), Path::new(&request.data)];
        for path in owned.into_iter().filter(|path| !path.as_os_str().is_empty()) {
            let failed = |error| format!("cannot give {} to user {}: {error}", path.display(), user.name);
            user.chown(path).map_err(failed)?;
        }
    }
    let limits = limits.iter().map(Limit::create).collect::<Result<_, _>>()?;
    let cgroup = cgroup.and_then(|path| {
        let warn = |error: &std::io::Error| tracing::warn!(path = %path.display(), %error, "failed to create a cgroup; continuing without");
        cgroup::create(path).inspect_err(warn).ok()
    });
    // A shell in between would get the stop signal that is meant for the program.
    let mut command = if request.is_task && request.stop_signal.is_empty() {
        let recording = exit_status::recording(program, home);
        recording.map_err(|error| format!("cannot create the file for the exit status: {error}"))?
    } else {
        let mut command = Command::new(program);
        command.stdin(Stdio::null());
        command
    };
    command
        .args(arguments)
        .env_clear()
        .envs(&request.environment)
        .env(marker::VARIABLE, mark.text(owner));
    command.current_dir(&request.directory);
    command.stdout(out).stderr(err);
    track(&mut command, mark.tag(owner), cgroup, limits);
    if let Some(user) = user {
        user.apply(&mut command);
    }
    command
        .spawn()
        .map_err(|error| format!("cannot run {program:?} in {:?}: {error}", request.directory))
}

/// Makes a command's processes findable: gives it a tag, a cgroup and its own process group, which also keeps
/// terminal signals to the agent from reaching it. Each is best effort, because the others still apply.
/// The command fails if it cannot join the cgroups in `limits`.
pub fn track(command: &mut Command, tag: u64, cgroup: Option<File>, limits: Vec<File>) {
    mark(command.process_group(0), tag, cgroup, limits);
}

/// Like [`track`], without the process group.
#[expect(unsafe_code, reason = "the child must be marked before it can fork")]
pub fn mark(command: &mut Command, tag: u64, cgroup: Option<File>, limits: Vec<File>) {
    let limit = Rlimit {
        current: Some(tag),
        ..getrlimit(Resource::Locks)
    };
    let mark = move || {
        let _ = setrlimit(Resource::Locks, limit);
        if let Some(procs) = &cgroup {
            let _ = rustix::io::write(procs, b"0");
        }
        for procs in &limits {
            rustix::io::write(procs, b"0")?;
        }
        Ok(())
    };
    // SAFETY: between fork and exec, `mark` makes only system calls and neither allocates nor locks.
    unsafe { command.pre_exec(mark) };
}
