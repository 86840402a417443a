//! Signals, PID files, and child processes that exit with their parent. Uses `unsafe` because the standard
//! library can neither signal another process nor set the parent-death signal.

use holdfast_file::WriteOptions;
use std::io;
use std::path::Path;

/// Requests a graceful shutdown.
pub const TERMINATE: i32 = libc::SIGTERM;
/// Kills a process immediately.
pub const KILL: i32 = libc::SIGKILL;

/// Sends a signal. Fails with `NotFound` if the process does not exist.
#[expect(unsafe_code, reason = "kill(2)")]
pub fn signal(pid: u32, signal: i32) -> io::Result<()> {
    let pid = libc::pid_t::try_from(pid).map_err(io::Error::other)?;
    if pid <= 1 {
        // 0 would address a process group, and 1 is init.
        return Err(io::Error::other("refusing to signal PID 0 or 1"));
    }
    // SAFETY: takes two integers and touches no memory of ours.
    let failed = unsafe { libc::kill(pid, signal) } != 0;
    if failed {
        let error = io::Error::last_os_error();
        let has_exited = error.raw_os_error() == Some(libc::ESRCH);
        Err(if has_exited {
            io::Error::from(io::ErrorKind::NotFound)
        } else {
            error
        })
    } else {
        Ok(())
    }
}

/// Makes the child receive SIGTERM when the spawning thread exits, even if its process is killed.
#[expect(unsafe_code, reason = "prctl(2) between fork and exec")]
pub fn tie_to_parent(command: &mut tokio::process::Command) {
    let parent = std::process::id();
    let tie = move || {
        // SAFETY: prctl and getppid are async-signal-safe and touch no memory of ours.
        let (tied, now) = unsafe {
            (
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM),
                libc::getppid(),
            )
        };
        if tied != 0 {
            return Err(io::Error::last_os_error());
        }
        // The parent may have died before the call above.
        if u32::try_from(now) != Ok(parent) {
            return Err(io::Error::from_raw_os_error(libc::ESRCH));
        }
        Ok(())
    };
    // SAFETY: `tie` runs between fork and exec and makes only the two calls above; it neither allocates nor locks.
    unsafe { command.pre_exec(tie) };
}

/// Writes a PID file atomically.
pub fn write_pid(path: &Path, pid: u32) -> io::Result<()> {
    holdfast_file::replace(path, format!("{pid}\n"), WriteOptions::default())
}

/// Reads a PID file, if it exists and is valid.
pub fn read_pid(path: &Path) -> Option<u32> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Removes a PID file if it still contains `pid`.
pub fn remove_pid(path: &Path, pid: u32) {
    if read_pid(path) == Some(pid) {
        let _ = std::fs::remove_file(path);
    }
}

/// Whether `pid` is running, not a zombie, and has `word` among its arguments.
pub fn is_running_with(pid: u32, word: &Path) -> bool {
    let Ok(line) = std::fs::read(format!("/proc/{pid}/cmdline")) else {
        return false;
    };
    line.split(|byte| *byte == 0)
        .any(|argument| argument == word.as_os_str().as_encoded_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_removes_a_pid_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("pid");
        assert_eq!(read_pid(&path), None);
        write_pid(&path, 17).expect("written");
        write_pid(&path, 18).expect("written");
        assert_eq!(read_pid(&path), Some(18));
        remove_pid(&path, 17);
        assert_eq!(read_pid(&path), Some(18));
        remove_pid(&path, 18);
        assert!(!path.exists());
        assert_eq!(std::fs::read_dir(dir.path()).expect("listed").count(), 0);
    }

    #[test]
    fn never_signals_a_process_group() {
        assert!(signal(0, 0).is_err() && signal(1, 0).is_err() && signal(u32::MAX, 0).is_err());
        assert!(signal(std::process::id(), 0).is_ok());
    }
}
