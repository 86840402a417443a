//! Access to the kernel's process table through `/proc`.

use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// Selected fields of `/proc/PID/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessStat {
    pub pid: i32,
    /// The process group id, which is the pid of the group leader.
    pub group: i32,
    /// Start time in clock ticks since boot. Together with the pid, it identifies a process uniquely.
    pub start_time: u64,
    /// Whether the process is a zombie: exited, but not yet reaped.
    pub is_zombie: bool,
}

impl ProcessStat {
    /// Returns whether this process is its group's leader.
    pub fn is_group_leader(&self) -> bool {
        self.pid == self.group
    }
}

/// Returns the kernel's boot id.
pub fn boot_id() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.trim().to_owned()
}

/// Returns the process with this pid, if it exists.
pub fn get(pid: i32) -> Option<ProcessStat> {
    parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Returns all live processes.
pub fn all() -> Vec<ProcessStat> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter_map(get).filter(|stat| !stat.is_zombie).collect()
}

/// Parses `PID (NAME) STATE PARENT GROUP ...`. The name may contain any character.
fn parse(text: &str) -> Option<ProcessStat> {
    let (pid, _) = text.split_once(' ')?;
    let (_, rest) = text.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    Some(ProcessStat {
        pid: pid.parse().ok()?,
        group: fields.get(2)?.parse().ok()?,
        start_time: fields.get(19)?.parse().ok()?,
        is_zombie: matches!(*fields.first()?, "Z" | "X"),
    })
}

/// Returns the CPU time of a process and of the children that it has waited for.
pub fn cpu_time(pid: i32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let times = text.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    let ticks: u64 = times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    Some(Duration::from_millis(
        ticks * 1000 / rustix::param::clock_ticks_per_second(),
    ))
}

/// Returns a process's resident memory, in which a page that it shares with others counts in proportion.
pub fn memory_bytes(pid: i32) -> Option<u64> {
    let field = |file: &str, name: &str| {
        let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        value.split_whitespace().next()?.parse::<u64>().ok()
    };
    let kilobytes = field("smaps_rollup", "Pss:").or_else(|| field("status", "VmRSS:"))?;
    Some(kilobytes * 1024)
}

/// Reads a variable from the environment that a process was started with.
pub fn variable(pid: i32, name: &str) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = environment.split(|byte| *byte == 0);
    let value = variables.find_map(|variable| variable.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    String::from_utf8(value.to_vec()).ok()
}

/// Reads a process's tag, which is its soft limit on file locks.
pub fn tag(pid: i32) -> Option<u64> {
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
    let values = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max file locks"))?;
    values.split_whitespace().next()?.parse().ok()
}

/// Parses the name of a signal that may stop an instance. Returns `None` for an empty name.
pub fn stop_signal(name: &str) -> Result<Option<Signal>, String> {
    Ok(Some(match name {
        "" => return Ok(None),
        "SIGHUP" => Signal::HUP,
        "SIGINT" => Signal::INT,
        "SIGQUIT" => Signal::QUIT,
        "SIGTERM" => Signal::TERM,
        "SIGUSR1" => Signal::USR1,
        "SIGUSR2" => Signal::USR2,
        "SIGWINCH" => Signal::WINCH,
        "SIGPWR" => Signal::POWER,
        "SIGKILL" => Signal::KILL,
        _ => return Err(format!("unknown stop signal {name:?}")),
    }))
}

/// Sends a signal to one process. It is not an error if the process has exited.
pub fn signal(pid: i32, signal: Signal) {
    let sent = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
    if let Some(Err(error)) = sent {
        tracing::debug!(pid, %error, "failed to signal process");
    }
}

/// Sends a signal to a process group.
pub fn signal_group(pid: i32, signal: Signal) {
    let sent = Pid::from_raw(pid).map(|pid| kill_process_group(pid, signal));
    if let Some(Err(error)) = sent {
        tracing::debug!(pid, %error, "failed to signal process group");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_names_with_spaces_and_parentheses() {
        let text = "12 (a) b) (c) S 1 10 10 0 -1 4194304 1 0 0 0 0 0 0 0 20 0 1 0 777 5 6";
        let stat = ProcessStat {
            pid: 12,
            group: 10,
            start_time: 777,
            is_zombie: false,
        };
        assert_eq!(parse(text), Some(stat));
        assert!(parse(&text.replace(" S ", " Z ")).expect("parses").is_zombie);
        assert_eq!(parse("12 (a"), None);
    }

    #[test]
    fn finds_the_current_process() {
        let own_pid = std::process::id() as i32;
        let stat = get(own_pid).expect("it runs");
        assert!(all().contains(&stat), "{stat:?}");
        assert_eq!(variable(own_pid, "PATH"), std::env::var("PATH").ok());
        assert!(!boot_id().is_empty());
    }
}
